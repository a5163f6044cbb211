//! Keeps the process below the kernel's limit on memory maps, `vm.max_map_count`.
//!
//! Every index of every replica has its own files, so many small tables can reach the limit with little data. Small
//! files therefore leave the last maps to large files, the log and the allocator.

use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The limit of Linux, unless an administrator or the distribution has changed it.
const DEFAULT_LIMIT: usize = 65_530;
/// A file up to this size is copied once half of the maps are in use.
const TINY_FILE_BYTES: usize = 64 << 10;
/// A file up to this size is copied once three quarters of the maps are in use.
const SMALL_FILE_BYTES: usize = 1 << 20;

static MAPS_IN_USE: AtomicUsize = AtomicUsize::new(0);
static LIMIT: LazyLock<usize> = LazyLock::new(|| {
    let text = crate::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    text.trim().parse().unwrap_or(DEFAULT_LIMIT)
});

/// Counts a map as being in use until it is dropped.
pub(super) struct MapPermit(());

impl MapPermit {
    pub(super) fn new() -> Self {
        MAPS_IN_USE.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for MapPermit {
    fn drop(&mut self) {
        MAPS_IN_USE.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether a file of this size must be copied to the heap instead of staying mapped.
pub(super) fn must_copy(file_bytes: usize) -> bool {
    MAPS_IN_USE.load(Ordering::Relaxed) > allowed_maps(file_bytes, *LIMIT)
}

/// Returns the number of maps up to which a file of this size stays mapped.
fn allowed_maps(file_bytes: usize, limit: usize) -> usize {
    if file_bytes <= TINY_FILE_BYTES {
        limit / 2
    } else if file_bytes <= SMALL_FILE_BYTES {
        limit / 4 * 3
    } else {
        usize::MAX
    }
}

/// Adds the remedy to the error with which the kernel refuses a map.
pub(super) fn with_remedy(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::OutOfMemory {
        return error;
    }
    let maps = MAPS_IN_USE.load(Ordering::Relaxed);
    let limit = *LIMIT;
    let text =
        format!("{error}, with {maps} files mapped: raise vm.max_map_count, which was {limit}");
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_leave_a_quarter_of_the_maps_to_large_ones() {
        let sizes = [1, 64 << 10, (64 << 10) + 1, 1 << 20, (1 << 20) + 1];
        let allowed = sizes.map(|bytes| allowed_maps(bytes, 1000));
        assert_eq!(allowed, [500, 500, 750, 750, usize::MAX]);
    }

    #[test]
    fn a_refused_map_names_the_kernel_setting() {
        let refused = with_remedy(io::Error::from_raw_os_error(libc::ENOMEM));
        assert!(refused.to_string().contains("raise vm.max_map_count"), "{refused}");

        let other = with_remedy(io::Error::from_raw_os_error(libc::EIO));
        assert_eq!(other.raw_os_error(), Some(libc::EIO));
    }
}
