//! Writes large files without stalling a log on the same disk.
//!
//! A log sync waits for all writes already submitted to the disk. A large file is therefore submitted in small chunks,
//! each written back before the next. This does not make the file durable; it still needs a final sync.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd as _;

use rustix::io::Errno;

use super::File;

/// The number of bytes submitted to the disk at a time. With chunks four times as large, a concurrent log sync takes
/// twice as long, and the file is written no faster.
pub(super) const CHUNK_BYTES: usize = 128 << 10;

impl File {
    /// Like [`write_at`](Self::write_at), but waits for the writeback of each chunk before it writes the next.
    ///
    /// # Errors
    /// An I/O error. The contents of the file are then undefined, and it must not be synced again.
    pub fn write_paced(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        for (chunk, offset) in bytes.chunks(CHUNK_BYTES).zip((offset..).step_by(CHUNK_BYTES)) {
            self.write_at(chunk, offset)?;
            write_back(self.inner(), offset, chunk.len())?;
        }
        Ok(())
    }

    /// Like [`write_paced`](Self::write_paced), for a file that grows by pieces of any size. Only the chunks that
    /// `bytes` completes are written back, so that small pieces share one request to the disk.
    ///
    /// # Errors
    /// An I/O error. The contents of the file are then undefined, and it must not be synced again.
    pub fn append_paced(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)?;

        let chunk_bytes = CHUNK_BYTES as u64;
        let end = offset + bytes.len() as u64;
        for chunk in offset / chunk_bytes..end / chunk_bytes {
            write_back(self.inner(), chunk * chunk_bytes, CHUNK_BYTES)?;
        }
        Ok(())
    }
}

fn write_back(file: &std::fs::File, offset: u64, len: usize) -> io::Result<()> {
    let offset = offset.try_into().map_err(io::Error::other)?;
    let len = len.try_into().map_err(io::Error::other)?;
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;

    // SAFETY: the call takes no pointers, and the descriptor stays open while `file` is borrowed.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    let unsupported = [Errno::NOSYS, Errno::INVAL, Errno::SPIPE].map(Errno::raw_os_error);
    // A file system without `sync_file_range` writes the chunk on its own schedule, at the latest when the file is
    // synced.
    if error.raw_os_error().is_some_and(|errno| unsupported.contains(&errno)) {
        Ok(())
    } else {
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::{Disk, read};

    #[test]
    fn chunks_are_written_at_their_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("large");
        let file = Disk::real().create_new(&path).unwrap();
        let bytes: Vec<u8> = (0..3 * CHUNK_BYTES + 5000).map(|n| (n % 251) as u8).collect();
        let (first, rest) = bytes.split_at(CHUNK_BYTES + 777);
        file.write_paced(first, 0).unwrap();
        file.write_paced(rest, first.len() as u64).unwrap();
        assert!(read(&path).unwrap() == bytes);
        file.write_paced(&[], 0).unwrap();
        let readable = Disk::real().open(&path).unwrap();
        assert!(readable.write_paced(&bytes, 0).is_err(), "it is open for reading only");
    }
}
