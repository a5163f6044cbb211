//! A file of zeros that gives up its space when the fences or a table record cannot be stored on a full disk.
//!
//! Another program can use up the disk reserve. A tablet that cannot store these files applies no decision, not even
//! the shorter TTL or the dropped table that would free space, and goes offline.
//!
//! Invariant: the file holds no data, so it is never synced, and may be missing or short.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use stela_common::fs::{self, Disk};
use tokio_util::sync::CancellationToken;

const FILE_NAME: &str = "ballast";
const BALLAST_BYTES: u64 = 1 << 20;
/// The space that is released beyond a file's size, for partial blocks and the file system's metadata.
const RELEASE_MARGIN_BYTES: u64 = 16 << 10;
/// The ballast grows only while this much space is free.
const MIN_FREE_BYTES: u64 = 8 * BALLAST_BYTES;
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the ballast in `dir` at its full size until the tablet stops.
pub(crate) async fn maintain(dir: PathBuf, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let dir = dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || refill(&dir)).await {
            tracing::debug!(%error, "cannot refill the ballast file");
        }
        stop.run_until_cancelled(tokio::time::sleep(REFILL_INTERVAL)).await;
    }
}

fn refill(dir: &Path) -> io::Result<()> {
    if fs::free_bytes(dir)?.available < MIN_FREE_BYTES {
        return Ok(());
    }

    let mut file = fs::open_append(dir.join(FILE_NAME))?;
    let missing = BALLAST_BYTES.saturating_sub(file.metadata()?.len());
    io::copy(&mut io::repeat(0).take(missing), &mut file).map(drop)
}

/// Runs `write`, which stores `bytes` bytes. While the disk is full, it shrinks the ballast in `dir` and retries.
///
/// # Errors
/// Returns the last error of `write`.
pub(crate) fn retry_if_full(
    dir: &Path,
    bytes: usize,
    write: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    loop {
        let Err(error) = write() else { return Ok(()) };
        let is_full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        if !is_full || !shrink(dir, bytes as u64 + RELEASE_MARGIN_BYTES).unwrap_or(false) {
            return Err(error);
        }
    }
}

/// Frees up to `bytes` bytes, and returns whether any were left.
fn shrink(dir: &Path, bytes: u64) -> io::Result<bool> {
    let file = Disk::real().open_write(&dir.join(FILE_NAME))?;
    let length = file.len()?;
    file.set_len(length.saturating_sub(bytes))?;
    Ok(length > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_shrinks_the_ballast_and_only_as_far_as_needed() {
        let dir = tempfile::tempdir().unwrap();
        let released =
            || BALLAST_BYTES - fs::read(dir.path().join(FILE_NAME)).unwrap().len() as u64;
        let write = |needed: u64, kind: io::ErrorKind| {
            retry_if_full(dir.path(), 0, || {
                if released() < needed { Err(kind.into()) } else { Ok(()) }
            })
        };
        refill(dir.path()).unwrap();

        write(1, io::ErrorKind::PermissionDenied).unwrap_err();
        assert_eq!(released(), 0);
        write(RELEASE_MARGIN_BYTES + 1, io::ErrorKind::StorageFull).unwrap();
        assert_eq!(released(), 2 * RELEASE_MARGIN_BYTES);
        write(u64::MAX, io::ErrorKind::QuotaExceeded).unwrap_err();
        assert_eq!(released(), BALLAST_BYTES);

        refill(dir.path()).unwrap();
        assert_eq!(released(), 0);
    }
}
