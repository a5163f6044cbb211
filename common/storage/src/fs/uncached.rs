//! Reads files from the disk, bypassing the page cache, which would hide data that the disk has lost.
//!
//! Reads use `O_DIRECT`. If the file system does not support it, the pages are evicted from the cache first, except for
//! mapped and dirty ones.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use rustix::fs::Advice;
use rustix::io::Errno;

use super::File;
use super::paced::CHUNK_BYTES;

/// `O_DIRECT` requires addresses, offsets and lengths to be block-aligned. No disk has larger blocks than this.
const BLOCK_BYTES: usize = 4096;

impl File {
    /// Reads a range of the file from the disk.
    ///
    /// # Errors
    /// `InvalidData` if the disk cannot read the range or the file is too short. Other errors do not imply that the
    /// data is corrupt.
    pub fn read_from_disk(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let block = BLOCK_BYTES as u64;
        let start = range.start / block * block;
        let end = range.end.next_multiple_of(block);
        let len = |from: u64, to: u64| usize::try_from(to - from).map_err(io::Error::other);
        let leading_bytes = len(start, range.start)?;
        let range_bytes = len(range.start, range.end)?;
        let aligned_bytes = len(start, end)?;

        // One extra block leaves space to start at an aligned address.
        let mut buffer = vec![0; aligned_bytes + BLOCK_BYTES];
        let buffer_start = buffer.as_ptr().align_offset(BLOCK_BYTES).min(BLOCK_BYTES);
        let bytes = &mut buffer[buffer_start..buffer_start + aligned_bytes];

        // Without direct I/O, evicting the pages makes an ordinary read go to the disk.
        let read = match self.reopen_direct().and_then(|file| fill(&file, bytes, start)) {
            Err(error) if !is_unreadable(&error) => {
                self.evict_range(start, end - start)?;
                fill(self.inner(), bytes, start)
            }
            read => read,
        };

        let invalid_data = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
        match read {
            Ok(read) if read >= leading_bytes + range_bytes => {
                buffer.truncate(buffer_start + leading_bytes + range_bytes);
                buffer.drain(..buffer_start + leading_bytes);
                Ok(buffer)
            }
            Ok(_) => Err(invalid_data("the file is shorter than it was".into())),
            Err(error) if is_unreadable(&error) => {
                Err(invalid_data(format!("the disk cannot read it ({error})")))
            }
            Err(error) => Err(error),
        }
    }

    /// Evicts the file from the page cache, except for mapped and dirty pages, so that the next read comes from the
    /// disk.
    pub fn drop_from_cache(&self) -> io::Result<()> {
        self.evict_range(0, 0)
    }

    /// Evicts the file's pages before `offset` from the page cache. An incomplete last block stays cached, because the
    /// next write needs it.
    pub fn drop_from_cache_before(&self, offset: u64) -> io::Result<()> {
        match offset / BLOCK_BYTES as u64 * BLOCK_BYTES as u64 {
            0 => Ok(()),
            aligned => self.evict_range(0, aligned),
        }
    }

    /// Evicts a range from the page cache. A length of 0 extends to the end of the file.
    fn evict_range(&self, from: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fadvise(self.inner(), from, NonZeroU64::new(len), Advice::DontNeed)?)
    }

    /// Reopens the file with `O_DIRECT`. This works even if it has been renamed or removed.
    fn reopen_direct(&self) -> io::Result<std::fs::File> {
        let path = format!("/proc/self/fd/{}", self.inner().as_raw_fd());
        std::fs::OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)
    }
}

/// Returns whether this is a media error, which different kinds of disk report with different codes.
fn is_unreadable(error: &io::Error) -> bool {
    let errors = [Errno::IO, Errno::NODATA, Errno::ILSEQ];
    errors.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Reads until `bytes` is full or the file ends, and returns the number of bytes read.
fn fill(file: &std::fs::File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < bytes.len() {
        // A log sync waits for the requests that the disk has already received, so each one is small.
        let end = bytes.len().min(read + CHUNK_BYTES);
        match file.read_at(&mut bytes[read..end], offset + read as u64) {
            Ok(0) => break,
            Ok(count) => read += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }

        // A partial block means the end of the file, and a further read would be unaligned.
        if !read.is_multiple_of(BLOCK_BYTES) {
            break;
        }
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::fs::{Disk, write};

    fn check(dir: &Path) {
        let path = dir.join("uncached");
        let bytes: Vec<u8> = (0..5 * BLOCK_BYTES + 100).map(|n| (n % 251) as u8).collect();
        write(&path, &bytes).unwrap();
        let file = Disk::real().open(&path).unwrap();

        let edges = [
            0,
            1,
            BLOCK_BYTES - 1,
            BLOCK_BYTES,
            BLOCK_BYTES + 1,
            3 * BLOCK_BYTES,
            5 * BLOCK_BYTES + 99,
            bytes.len(),
        ];
        for from in edges {
            for to in edges.into_iter().filter(|to| *to >= from) {
                let read = file.read_from_disk(from as u64..to as u64).unwrap();
                assert_eq!(read, bytes[from..to], "{from}..{to}");
            }
        }

        let beyond = file.read_from_disk(10..bytes.len() as u64 + 1).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::InvalidData);
        file.drop_from_cache().unwrap();

        // The file is still readable after it has been unlinked.
        crate::fs::remove_file(&path).unwrap();
        assert_eq!(file.read_from_disk(7..9).unwrap(), bytes[7..9]);
    }

    #[test]
    fn every_range_has_the_bytes_of_the_file() {
        check(tempfile::tempdir().unwrap().path());
        // Also test tmpfs, on which older kernels reject O_DIRECT.
        if let Ok(dir) = tempfile::tempdir_in("/dev/shm") {
            check(dir.path());
        }
    }
}
