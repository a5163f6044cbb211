//! Snapshots: the live rows of one partition up to an offset, in one file that is used only if it is undamaged.
//!
//! A [`checksummed_file`] file, whose body is:
//!
//! ```text
//! values    each: length u32, crc32c u32 of the value, value               a place is where a length stands
//! indexes   see keys
//! ```
//!
//! Its header is a [`Header`]. In version 1 values have no checksum of their own, and keys ascend. Since version 2 keys
//! are in the order of [`Index::from`](crate::store::index::Index::from), in which they are also loaded. **Invariants**
//! * A value is stored once, no matter how many keys refer to it; loading an index reads no value.
//! * [`Snapshot::open`] verifies every checksum; the snapshot that it returns is read without further checks. No input
//!   makes it panic.
//! * A file is written under a temporary name, synced, read back from the disk and renamed, and the directory synced,
//!   before anything relies on it (R28).
//! * A snapshot names the position in the log from which its partition is replayed on top of it: earlier records of the
//!   partition are dead (R26).
//!
//! [`header`] describes a snapshot, [`keys`] are its indexes, [`write`](mod@write) writes one, [`files`] names the
//! files.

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

use crate::checksummed_file::{self, CHUNK, Checked, HEAD, Wrong};

const MAGIC: [u8; 8] = *b"STELASNP";
/// The format that this version writes, and the newest that it reads.
const FORMAT: u32 = 2;
/// The first format: values without checksums of their own, keys in the order of their bytes.
pub const PLAIN: u32 = 1;
/// The chunks that are read from the disk at a time: 1 MiB.
pub const AT_ONCE: usize = (1 << 20) / CHUNK;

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
    /// The disk refused, or the file is not a whole snapshot: the text names the file and the place.
    pub fn open(disk: &Disk, path: &Path) -> io::Result<Self> {
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let map = disk.open(path).and_then(|file| Map::new(&file)).map_err(named)?;
        map.sequential(true);
        let (header, format) = check(map.all()).map_err(|wrong| invalid(path, &wrong.of(&map)))?;
        map.sequential(false);
        Ok(Self { path: path.to_owned(), map, header, format })
    }

    /// Verifies every checksum again: before data is copied that may have been corrupted since.
    ///
    /// # Errors
    /// Names the file and the place.
    pub fn verify(&self) -> io::Result<()> {
        check(self.map.all()).map(drop).map_err(|wrong| self.invalid(&wrong.of(&self.map)))
    }

    /// How many checksums there are.
    #[must_use]
    pub fn chunks(&self) -> usize {
        checksummed_file::chunks(self.map.all())
    }

    /// Verifies some of the checksums again, as the disk has the file and not the page cache.
    ///
    /// # Errors
    /// `InvalidData`, `NotFound`: the file is damaged or gone. The text names it and the place.
    pub fn verify_on_disk(&self, disk: &Disk, chunks: Range<usize>) -> io::Result<()> {
        let verified = disk
            .open(&self.path)
            .and_then(|file| checksummed_file::verify_on_disk(&file, self.map.all(), chunks));
        verified.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.path.display())))
    }

    /// Some chunks of the file, verified. What stands behind the last one comes with it.
    ///
    /// # Errors
    /// `InvalidData`: they are damaged. The text names the file and the place.
    pub fn verified(&self, chunks: Range<usize>) -> io::Result<&[u8]> {
        checksummed_file::verified(self.map.all(), chunks)
            .map_err(|wrong| self.invalid(&wrong.of(&self.map)))
    }

    /// Where its header begins, behind values and indexes.
    #[must_use]
    pub fn body(&self) -> u64 {
        self.header.indexes.last().map_or(self.header.values_end, |section| section.to)
    }

    /// Reads back from the disk what was written.
    ///
    /// # Errors
    /// See [`verify_on_disk`](Self::verify_on_disk).
    pub fn read_back(&self, disk: &Disk) -> io::Result<()> {
        let chunks = self.chunks();
        let mut steps = (0..chunks).step_by(AT_ONCE);
        steps.try_for_each(|from| self.verify_on_disk(disk, from..chunks.min(from + AT_ONCE)))
    }

    /// The header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file was renamed.
    pub(crate) fn renamed(&mut self, path: PathBuf) {
        self.path = path;
    }

    /// The length of the file in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Its format: 1, or 2.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.format
    }

    /// The values from a place on.
    #[must_use]
    pub fn from(&self, place: u64) -> Option<&[u8]> {
        let at = usize::try_from(place).ok()?;
        let values = self.map.get(HEAD..usize::try_from(self.header.values_end).ok()?)?;
        values.get(at.checked_sub(HEAD)?..)
    }

    /// All values, and the place of the first.
    #[must_use]
    pub fn whole(&self) -> Option<(u64, &[u8])> {
        Some((HEAD as u64, self.from(HEAD as u64)?))
    }

    /// Whether the disk could not read bytes there. To be asked after they were read.
    #[must_use]
    pub fn is_unreadable(&self, place: u64, len: usize) -> bool {
        // It was a place in the map: no truncation.
        self.map.is_unreadable(place as usize..(place as usize).saturating_add(len))
    }

    /// The keys of an index with their rows; empty if the snapshot does not have the index.
    #[must_use]
    pub fn keys(&self, index: usize) -> Keys<'_> {
        let section = self.header.indexes.get(index);
        Keys::new(section.and_then(|s| self.map.get(s.range())).unwrap_or_default())
    }

    /// An error with what is wrong with this file.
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

/// Verifies a whole file.
fn check(file: &[u8]) -> Result<(Header, u32), Wrong> {
    let Checked { version, header, header_at } = checksummed_file::check(file, MAGIC, FORMAT)?;
    let wrong = |e: &dyn std::fmt::Display| Wrong(format!("the header at byte {header_at}: {e}"));
    let header: Header = serde_json::from_slice(header).map_err(|e| wrong(&e))?;
    header.check(header_at as u64).map_err(|e| wrong(&e))?;
    Ok((header, version))
}

#[cfg(test)]
mod tests;
