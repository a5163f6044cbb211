//! Snapshots: the live rows of one partition up to an offset, in one file that is used only if it is intact.
//!
//! A snapshot is a [`checksummed_file`] with this body:
//!
//! ```text
//! values    each: length u32, crc32c u32 of the value, value; addressed by the offset of the length
//! indexes   see keys
//! ```
//!
//! Its header is a [`Header`]. In version 1, values have no checksum of their own and keys are sorted bytewise. Since
//! version 2, keys are in the order of the in-memory [index](crate::store::index::Index), in which they are also
//! loaded. **Invariants**
//! * A value is stored once, no matter how many keys refer to it; loading an index reads no value.
//! * [`Snapshot::open`] verifies every checksum, so later reads need no further checks. No input makes it panic.
//! * Before anything relies on a file, it is written under a temporary name, synced, read back from disk and renamed,
//!   and the directory is synced (R28).
//! * A snapshot records the log position from which its partition is replayed. Earlier records of the partition are
//!   obsolete (R26).
//!
//! [`header`] describes a snapshot, [`keys`] encodes its indexes, [`write`](mod@write) writes one, and [`files`] names
//! the files.

pub mod files;
pub mod header;
pub mod keys;
pub mod write;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use stela_common::fs::Disk;
use stela_common::log::Map;

pub use header::Header;
use keys::Keys;

use crate::checksummed_file::{
    self, CHECKSUM_CHUNK_BYTES, FileCorruption, PREAMBLE_BYTES, VerifiedFile,
};

const MAGIC: [u8; 8] = *b"STELASNP";
/// The format that this version writes, and the newest that it reads.
const FORMAT: u32 = 2;
/// The first format: values without checksums of their own, keys in the order of their bytes.
pub const PLAIN: u32 = 1;
/// The number of checksum chunks that are read from disk at a time (1 MiB).
pub const CHUNKS_PER_READ: usize = (1 << 20) / CHECKSUM_CHUNK_BYTES;

/// An open snapshot: mapped, with every checksum verified.
pub struct Snapshot {
    path: PathBuf,
    map: Map,
    header: Header,
    format: u32,
}

impl Snapshot {
    /// Maps a file and verifies every checksum of it.
    ///
    /// # Errors
    /// Fails on an I/O error or if the file is corrupt. The message names the file and the position.
    pub fn open(disk: &Disk, path: &Path) -> io::Result<Self> {
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let map = disk.open(path).and_then(|file| Map::new(&file)).map_err(named)?;
        map.sequential(true);
        let (header, format) =
            check(map.all()).map_err(|corruption| invalid(path, &corruption.into_message(&map)))?;
        map.sequential(false);
        Ok(Self { path: path.to_owned(), map, header, format })
    }

    /// Verifies every checksum again. Call this before copying data, which may have been corrupted since the file was
    /// opened.
    ///
    /// # Errors
    /// Returns `InvalidData` with the file name and the position of the corruption.
    pub fn verify(&self) -> io::Result<()> {
        self.map.sequential(true);
        let checked = check(self.map.all());
        self.map.sequential(false);
        checked.map(drop).map_err(|corruption| self.invalid(&corruption.into_message(&self.map)))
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
        let verified = disk
            .open(&self.path)
            .and_then(|file| checksummed_file::verify_on_disk(&file, self.map.all(), chunks));
        verified.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.path.display())))
    }

    /// Verifies a range of chunks and returns their bytes. If the range includes the last chunk, the checksums and
    /// footer are returned too.
    ///
    /// # Errors
    /// Returns `InvalidData` with the file name and the position of the corruption.
    pub fn verified(&self, chunks: Range<usize>) -> io::Result<&[u8]> {
        self.map.read_ahead(chunks.start * CHECKSUM_CHUNK_BYTES..chunks.end * CHECKSUM_CHUNK_BYTES);
        checksummed_file::verified(self.map.all(), chunks)
            .map_err(|corruption| self.invalid(&corruption.into_message(&self.map)))
    }

    /// Returns the file offset at which the values and indexes end and the header starts.
    #[must_use]
    pub fn body_end(&self) -> u64 {
        self.header.indexes.last().map_or(self.header.values_end, |section| section.to)
    }

    /// Verifies the entire file by reading it from disk.
    ///
    /// # Errors
    /// See [`verify_on_disk`](Self::verify_on_disk).
    pub fn read_back(&self, disk: &Disk) -> io::Result<()> {
        let chunks = self.chunks();
        let mut steps = (0..chunks).step_by(CHUNKS_PER_READ);
        steps.try_for_each(|from| {
            self.verify_on_disk(disk, from..chunks.min(from + CHUNKS_PER_READ))
        })
    }

    /// The header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the map of the file.
    #[must_use]
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Updates the path after the file has been renamed.
    pub(crate) fn set_path(&mut self, path: PathBuf) {
        self.path = path;
    }

    /// The length of the file in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Returns the format version, 1 or 2.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Returns the value section from file offset `place` onwards.
    #[must_use]
    pub fn values_from(&self, position: u64) -> Option<&[u8]> {
        let at = usize::try_from(position).ok()?;
        let values = self.map.get(PREAMBLE_BYTES..usize::try_from(self.header.values_end).ok()?)?;
        values.get(at.checked_sub(PREAMBLE_BYTES)?..)
    }

    /// Returns the file offset and the bytes of the entire value section.
    #[must_use]
    pub fn value_section(&self) -> Option<(u64, &[u8])> {
        Some((PREAMBLE_BYTES as u64, self.values_from(PREAMBLE_BYTES as u64)?))
    }

    /// Returns whether a disk error occurred in this range of the mapping. Call this after reading the bytes.
    #[must_use]
    pub fn is_unreadable(&self, position: u64, len: usize) -> bool {
        // The offset came from the mapping, so the cast cannot truncate.
        self.map.is_unreadable(position as usize..(position as usize).saturating_add(len))
    }

    /// The keys of an index with their rows; empty if the snapshot does not have the index.
    #[must_use]
    pub fn keys(&self, index: usize) -> Keys<'_> {
        let section = self.header.indexes.get(index);
        Keys::new(section.and_then(|s| self.map.get(s.range())).unwrap_or_default())
    }

    /// Builds an error that describes why this file is invalid.
    pub(crate) fn invalid(&self, what: &str) -> io::Error {
        invalid(&self.path, what)
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Snapshot({}, up to {})", self.path.display(), self.header.offset)
    }
}

fn invalid(path: &Path, what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{} is not a whole snapshot: {what}", path.display()),
    )
}

/// Verifies an entire file, and returns its header and format version.
fn check(file: &[u8]) -> Result<(Header, u32), FileCorruption> {
    let VerifiedFile { version, header, header_at } = checksummed_file::check(file, MAGIC, FORMAT)?;
    let invalid_header =
        |e: &dyn std::fmt::Display| FileCorruption(format!("the header at byte {header_at}: {e}"));
    let header: Header = serde_json::from_slice(header).map_err(|e| invalid_header(&e))?;
    header.check(header_at as u64).map_err(|e| invalid_header(&e))?;
    Ok((header, version))
}

#[cfg(test)]
mod tests;
