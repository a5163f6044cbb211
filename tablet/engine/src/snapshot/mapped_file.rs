//! A mapped [`checksummed_file`], which can be verified again at any time.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use stela_storage::fs::{Disk, SyncReason};
use stela_storage::log::Map;

use super::checksummed_file::{self, CHECKSUM_CHUNK_BYTES, FileCorruption, VerifiedFile};

/// The number of checksum chunks that are read from disk at a time (1 MiB).
pub const CHUNKS_PER_READ: usize = (1 << 20) / CHECKSUM_CHUNK_BYTES;

/// Identifies a kind of file.
pub(super) struct FileKind {
    pub(super) magic: [u8; 8],
    /// The newest format version that this version reads.
    pub(super) version: u32,
    /// The words between the path and the reason in an error message.
    pub(super) problem: &'static str,
}

/// A snapshot, a manifest or a run. The map stays valid after the file has been removed.
pub struct MappedFile {
    pub(super) path: PathBuf,
    map: Map,
    kind: &'static FileKind,
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl MappedFile {
    pub(super) fn open(disk: &Disk, path: &Path, kind: &'static FileKind) -> io::Result<Self> {
        let map = disk.open(path).and_then(|file| Map::of_immutable(&file));
        Ok(Self { path: path.to_owned(), map: map.map_err(|error| with_path(path, &error))?, kind })
    }

    /// Verifies the entire file.
    pub(super) fn check(&self) -> io::Result<VerifiedFile<'_>> {
        self.map.sequential(true);
        let checked = checksummed_file::check(self.map.all(), self.kind.magic, self.kind.version);
        self.map.sequential(false);
        checked.map_err(|corruption| self.corrupt(corruption))
    }

    /// Verifies only the footer and the table of checksums.
    pub(super) fn check_frame(&self) -> io::Result<VerifiedFile<'_>> {
        let checksum_bytes = self.map.len() / CHECKSUM_CHUNK_BYTES * size_of::<u32>();
        self.map.read_ahead(self.map.len() - checksum_bytes..self.map.len());
        checksummed_file::check_frame(self.map.all(), self.kind.magic, self.kind.version)
            .map_err(|corruption| self.corrupt(corruption))
    }

    /// Verifies every checksum. Call this before copying data, which may have been corrupted since the file was opened.
    ///
    /// # Errors
    /// Returns `InvalidData` with the file name and the position of the corruption.
    pub fn verify(&self) -> io::Result<()> {
        self.check().map(drop)
    }

    /// Returns the number of checksummed chunks.
    #[must_use]
    pub fn chunks(&self) -> usize {
        checksummed_file::chunks(self.map.all())
    }

    /// Verifies a range of chunks by reading from disk instead of the page cache.
    ///
    /// # Errors
    /// Returns `InvalidData` if the file is corrupt, and `NotFound` if it is gone. The message names the file.
    pub fn verify_on_disk(&self, disk: &Disk, chunks: Range<usize>) -> io::Result<()> {
        disk.open(&self.path)
            .and_then(|file| checksummed_file::verify_on_disk(&file, self.map.all(), chunks))
            .map_err(|error| with_path(&self.path, &error))
    }

    /// Verifies a range of chunks and returns their bytes. If the range includes the last chunk, the checksums and
    /// footer are returned too.
    ///
    /// # Errors
    /// Returns `InvalidData` with the file name and the position of the corruption.
    pub fn verified(&self, chunks: Range<usize>) -> io::Result<&[u8]> {
        self.map.read_ahead(chunks.start * CHECKSUM_CHUNK_BYTES..chunks.end * CHECKSUM_CHUNK_BYTES);
        checksummed_file::verified(self.map.all(), chunks)
            .map_err(|corruption| self.corrupt(corruption))
    }

    /// Copies bytes without verifying them.
    ///
    /// # Errors
    /// Fails if the range is outside the file, or the disk cannot read it.
    pub fn copy_range(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let range = checksummed_file::span(offset, offset.saturating_add(len as u64));
        self.map.read_ahead(range.clone());
        let bytes = self.map.get(range.clone()).map(<[u8]>::to_vec);

        // A disk error shows only after the bytes have been accessed.
        match bytes {
            Some(bytes) if !self.map.is_unreadable(range) => Ok(bytes),
            _ => Err(self.invalid(&format!("the bytes from {offset} cannot be read"))),
        }
    }

    /// Verifies the entire file by reading it from disk.
    ///
    /// # Errors
    /// See [`verify_on_disk`](Self::verify_on_disk).
    pub fn read_back(&self, disk: &Disk) -> io::Result<()> {
        let chunks = self.chunks();
        for from in (0..chunks).step_by(CHUNKS_PER_READ) {
            self.verify_on_disk(disk, from..chunks.min(from + CHUNKS_PER_READ))?;
        }
        Ok(())
    }

    /// Writes the verified content to a new file, and syncs it.
    pub(super) fn copy_to(&self, disk: &Disk, path: &Path) -> io::Result<()> {
        let copy = disk.create_new(path)?;
        let chunks = self.chunks();
        for from in (0..chunks).step_by(CHUNKS_PER_READ) {
            let bytes = self.verified(from..chunks.min(from + CHUNKS_PER_READ))?;
            copy.write_paced(bytes, (from * CHECKSUM_CHUNK_BYTES) as u64)?;
        }
        copy.sync(SyncReason::Replace)
    }

    /// Returns the map of the file.
    #[must_use]
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Returns the path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the length of the file in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Builds an error that describes why this file is invalid.
    pub fn invalid(&self, reason: &str) -> io::Error {
        let text = format!("{} {}: {reason}", self.path.display(), self.kind.problem);
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    pub(super) fn corrupt(&self, corruption: FileCorruption) -> io::Error {
        self.invalid(&corruption.into_message(&self.map))
    }
}
