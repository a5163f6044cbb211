//! Writes large files on a disk that a log uses, too.
//!
//! A sync of the log waits for everything that the disk has been given before. So a large file is given to it in small
//! parts, each of which is written before the next one. That does not make it durable: a sync at its end does.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd as _;

use rustix::io::Errno;

use super::File;

/// The bytes that the disk is given at a time. With four times as many, a sync of a log beside it takes twice as long,
/// and the file is not written faster.
const PART: usize = 128 << 10;

impl File {
    /// Writes bytes at `at`, like [`write_at`](Self::write_at), and has the disk take them part by part.
    ///
    /// # Errors
    /// The disk refused. What is in the file is not known then, and it must not be synced again.
    pub fn write_steadily(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        for (part, at) in bytes.chunks(PART).zip((at..).step_by(PART)) {
            self.write_at(part, at)?;
            write_back(self.inner(), at, part.len())?;
        }
        Ok(())
    }
}

fn write_back(file: &std::fs::File, at: u64, len: usize) -> io::Result<()> {
    let (at, len) =
        (at.try_into().map_err(io::Error::other)?, len.try_into().map_err(io::Error::other)?);
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call gets no memory, and the descriptor is open as long as `file` is borrowed.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    let unsupported = [Errno::NOSYS, Errno::INVAL, Errno::SPIPE].map(Errno::raw_os_error);
    // Such a file system writes the part when it likes, and at the latest when the file is synced.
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
    fn every_part_is_where_it_belongs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("large");
        let file = Disk::real().create_new(&path).unwrap();
        let bytes: Vec<u8> = (0..3 * PART + 5000).map(|n| (n % 251) as u8).collect();
        let (first, rest) = bytes.split_at(PART + 777);
        file.write_steadily(first, 0).unwrap();
        file.write_steadily(rest, first.len() as u64).unwrap();
        assert!(read(&path).unwrap() == bytes);
        file.write_steadily(&[], 0).unwrap();
        let readable = Disk::real().open(&path).unwrap();
        assert!(readable.write_steadily(&bytes, 0).is_err(), "it is open for reading only");
    }
}
