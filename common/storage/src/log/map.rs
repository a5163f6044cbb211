//! Read-only memory maps of files.
//!
//! **Invariants**: a map has the length that the file had when it was mapped, and the file is never shortened while
//! mapped. Slices cover only bytes that no longer change. Pages that the disk cannot read are replaced with filler,
//! which fails every checksum.
//!
//! Maps are advised for random access, because the kernel would otherwise read its entire read-ahead window for each
//! row. Sequential readers request their own [read-ahead](Map::read_ahead).
#![allow(unsafe_code)]

use std::io;
use std::ops::Range;

use super::map_limit::{self, MapPermit};
use super::unreadable::MapRegistration;
use crate::fs::File;

/// The unit of explicit read-ahead, which is the smallest window that Linux uses by default.
const READ_AHEAD_STEP_BYTES: usize = 128 << 10;

/// A read-only map of a whole file, such as a segment or a snapshot.
pub struct Map {
    /// The registration with the `SIGBUS` handler, which must be dropped before the map. If it is `None`, an unreadable
    /// page crashes the process.
    registered: Option<MapRegistration>,
    /// `None` for an empty file, which cannot be mapped, and for a copy.
    map: Option<memmap2::Mmap>,
    /// The content of a file that is not mapped.
    copy: Box<[u8]>,
    _permit: Option<MapPermit>,
}

impl Map {
    /// Maps the file at its current length. The owner of the file must not shorten it while a map exists, nor change
    /// bytes that may be borrowed as a slice. The log writes only after its end, and recovery writes the same bytes
    /// again; snapshots are complete before they are mapped.
    pub fn new(file: &File) -> io::Result<Self> {
        if file.is_empty()? {
            return Ok(Self::of_bytes(&[]));
        }

        // SAFETY: the directory lock keeps other processes away from the file. This process never shortens a mapped
        // file or changes bytes that have been handed out as a slice (see above; slices are taken only below the
        // published end).
        let map = unsafe { memmap2::Mmap::map(file.inner()) }.map_err(map_limit::with_remedy)?;
        let map = Self {
            registered: MapRegistration::new(&map),
            map: Some(map),
            copy: Box::default(),
            _permit: Some(MapPermit::new()),
        };
        map.sequential(false);
        Ok(map)
    }

    /// Like [`new`](Self::new), for a file that never changes. If the process is running out of memory maps, a small
    /// file is copied to the heap instead.
    pub fn of_immutable(file: &File) -> io::Result<Self> {
        let map = Self::new(file)?;
        if !map_limit::must_copy(map.len()) {
            return Ok(map);
        }

        map.read_ahead(0..map.len());
        Ok(Self::of_bytes(map.all()))
    }

    fn of_bytes(bytes: &[u8]) -> Self {
        Self { registered: None, map: None, copy: bytes.into(), _permit: None }
    }

    /// Returns the length of the map in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all().len()
    }

    /// Returns the heap usage in bytes, which is 0 unless the file was copied.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.copy.len()
    }

    /// Returns whether the map is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes in `range`, or `None` if it is out of bounds.
    #[inline]
    #[must_use]
    pub fn get(&self, range: Range<usize>) -> Option<&[u8]> {
        self.all().get(range)
    }

    /// [Prefetches](prefetch) up to 128 bytes starting at `offset`.
    #[inline]
    pub fn fetch(&self, offset: usize) {
        prefetch(self.get(offset..(offset + 128).min(self.len())).unwrap_or_default());
    }

    /// Returns all bytes. The caller must drop the slice before the file is written to again.
    #[inline]
    #[must_use]
    pub fn all(&self) -> &[u8] {
        self.map.as_deref().unwrap_or(&self.copy)
    }

    /// Returns the range from the first to the last page that the disk has failed to read.
    #[must_use]
    pub fn unreadable(&self) -> Option<Range<usize>> {
        let unreadable = self.registered.as_ref()?.unreadable()?;
        Some(unreadable.start..unreadable.end.min(self.len()))
    }

    /// Returns whether any of these bytes may have been replaced because the disk could not read them.
    #[must_use]
    pub fn is_unreadable(&self, range: Range<usize>) -> bool {
        self.unreadable().is_some_and(|pages| pages.start < range.end && range.start < pages.end)
    }

    /// Advises the kernel whether the entire map will be read sequentially or at random.
    pub fn sequential(&self, sequential: bool) {
        let advice = if sequential { memmap2::Advice::Sequential } else { memmap2::Advice::Random };
        if let Some(Err(error)) = self.map.as_ref().map(|map| map.advise(advice)) {
            tracing::debug!(%error, "madvise");
        }
    }

    /// Starts reading a range into the page cache, without waiting for the disk. The range may extend past the end.
    pub fn read_ahead(&self, range: Range<usize>) {
        let Some(map) = &self.map else { return };
        // The kernel truncates each request to the device's limit.
        for start in (range.start..range.end.min(map.len())).step_by(READ_AHEAD_STEP_BYTES) {
            let len = READ_AHEAD_STEP_BYTES.min(range.end.min(map.len()) - start);
            if let Err(error) = map.advise_range(memmap2::Advice::WillNeed, start, len) {
                tracing::debug!(%error, "madvise");
            }
        }
    }

    /// Requests the read-ahead for a sequential reader that has advanced over `range`. Most calls do nothing.
    #[inline]
    pub fn read_ahead_after(&self, range: Range<usize>) {
        if range.start / READ_AHEAD_STEP_BYTES < range.end / READ_AHEAD_STEP_BYTES {
            self.read_ahead(range.start..range.end + 2 * READ_AHEAD_STEP_BYTES);
        }
    }

    /// Returns whether a range is in the page cache, so that reading it will not wait for the disk. The result is also
    /// `true` if the kernel cannot tell.
    #[must_use]
    pub fn is_resident(&self, range: Range<usize>) -> bool {
        const PAGES_PER_CALL: usize = 256;
        if self.map.is_none() {
            return true;
        }

        let page = rustix::param::page_size();
        let Some(bytes) = self.get(range.start / page * page..range.end.min(self.len())) else {
            return true;
        };

        bytes.chunks(PAGES_PER_CALL * page).all(|chunk| {
            let mut states = [0u8; PAGES_PER_CALL];
            // SAFETY: the chunk is mapped and starts at a page boundary, and `states` has a byte for each of its pages.
            let result = unsafe {
                libc::mincore(chunk.as_ptr().cast_mut().cast(), chunk.len(), states.as_mut_ptr())
            };
            result != 0 || states[..chunk.len().div_ceil(page)].iter().all(|state| state & 1 == 1)
        })
    }

    /// Reads a range into the page cache, and waits until it is there.
    pub fn load(&self, range: Range<usize>) {
        let bytes = self.get(range.start..range.end.min(self.len())).unwrap_or_default();
        self.read_ahead(range);
        for byte in bytes.iter().step_by(rustix::param::page_size()).chain(bytes.last()) {
            std::hint::black_box(*byte);
        }
    }
}

impl std::fmt::Debug for Map {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Map({} bytes)", self.len())
    }
}

/// Starts loading these bytes into the CPU cache, without waiting for them.
#[inline]
pub fn prefetch(bytes: &[u8]) {
    const CACHE_LINE_BYTES: usize = 64;

    // A chain of iterators would not be unrolled for a constant length.
    for line in 0..bytes.len().div_ceil(CACHE_LINE_BYTES) {
        prefetch_line(&bytes[line * CACHE_LINE_BYTES]);
    }

    // The last byte may be in a cache line of its own.
    if let Some(last) = bytes.last() {
        prefetch_line(last);
    }
}

#[inline(always)]
fn prefetch_line(byte: &u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch has no observable effect, and the address comes from a valid reference.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(byte).cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    std::hint::black_box(*byte);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_read_like_a_map() {
        let copy = Map::of_bytes(b"sorted run");

        copy.load(0..100);
        assert_eq!(copy.get(7..10), Some(&b"run"[..]));
        assert_eq!(copy.get(7..11), None);
        assert_eq!(copy.heap_bytes(), copy.len());
        assert!(copy.is_resident(0..10) && !copy.is_unreadable(0..10));
    }
}
