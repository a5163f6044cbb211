//! Snapshots: the state of one partition up to an offset, which makes the earlier log unnecessary.
//!
//! A snapshot file is a [`checksummed_file`] whose header is a [`Header`]. From format level 4
//! it is a [`manifest`] (version 3), and the rows are in [runs](RunFile) that successive manifests share. Below that
//! level it is a *full snapshot*, which contains all rows:
//!
//! ```text
//! values    each: length u32, crc32c u32 of the value, value; addressed by the offset of the length
//! indexes   see keys
//! ```
//!
//! In version 1, values have no checksum of their own and keys are sorted bytewise. In version 2, keys are in the order
//! of the [memtable](crate::memtable::table::Memtable), into which they are loaded. A value is stored once, no matter
//! how many keys refer to it.
//!
//! **Invariants**
//! * [`Snapshot::open`] verifies every checksum of the snapshot file, and the footer of each run. No input makes it
//!   panic.
//! * Before anything relies on a snapshot, its runs are durable. It is written under a temporary name, synced, read
//!   back from disk and renamed, and the directory is synced (R28).
//! * A snapshot records the log position from which its partition is replayed. Earlier records of the partition are
//!   obsolete (R26).
//!
//! [`header`] describes a snapshot, and [`files`] names the files. [`keys`] encodes the indexes of a full snapshot, and
//! [`write`](mod@write) writes one. [`index_runs`] lists the runs of an index, each of which is a [`run_file`].
//! [`mapped_file`] maps and verifies all these files, and [`skipped_puts`] records the outcomes of conditional puts.
//! [`residency`] remembers which parts of a run are in the page cache, and [`masks`] which rows a split moves.

pub mod checksummed_file;
pub mod files;
mod header;
mod index_runs;
pub mod keys;
pub mod manifest;
mod mapped_file;
mod masks;
mod residency;
mod run_file;
pub mod skipped_puts;
pub mod write;

use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stela_storage::fs::Disk;

use self::checksummed_file::{PREAMBLE_BYTES, VerifiedFile};
use self::keys::Keys;
use self::mapped_file::FileKind;

pub use self::header::Header;
pub use self::index_runs::{IndexRuns, Layer};
pub use self::mapped_file::{CHUNKS_PER_READ, MappedFile};
pub use self::run_file::{RunFile, RunSink, new_run_id};

const KIND: FileKind =
    FileKind { magic: *b"STELASNP", version: MANIFEST, problem: "is not a complete snapshot" };
/// The first format: values without checksums of their own, keys in the order of their bytes.
pub const PLAIN: u32 = 1;
/// The format of full snapshots with a checksum for each value.
const SUMMED: u32 = 2;
/// The format of manifests.
const MANIFEST: u32 = 3;

/// A verified snapshot file, whose runs have not been opened.
pub struct SnapshotFile {
    file: Arc<MappedFile>,
    header: Header,
    format: u32,
}

impl Deref for SnapshotFile {
    type Target = MappedFile;

    fn deref(&self) -> &MappedFile {
        &self.file
    }
}

impl SnapshotFile {
    /// Maps a file and verifies every checksum of it.
    ///
    /// # Errors
    /// Fails on an I/O error or if the file is corrupt. The message names the file and the position.
    pub fn open(disk: &Disk, path: &Path) -> io::Result<Self> {
        let file = MappedFile::open(disk, path, &KIND)?;
        let VerifiedFile { version: format, header, header_at } = file.check()?;

        let invalid_header = |error: &dyn std::fmt::Display| {
            file.invalid(&format!("the header at byte {header_at}: {error}"))
        };
        let header: Header =
            serde_json::from_slice(header).map_err(|error| invalid_header(&error))?;
        header
            .check(header_at as u64, format == MANIFEST)
            .map_err(|error| invalid_header(&error))?;
        Ok(Self { file: Arc::new(file), header, format })
    }

    /// Opens the file that was just written to the [temporary name](files::temp_path_for) of `path`, and reads it back
    /// from disk.
    ///
    /// # Errors
    /// Fails on an I/O error, if the file is corrupt, or if it does not have the `expected` header.
    pub fn open_staged(disk: &Disk, path: &Path, expected: &Header) -> io::Result<Self> {
        let file = Self::open(disk, &files::temp_path_for(path))?;
        file.read_back(disk)?;

        let Header { id, offset, dedup, .. } = file.header();
        if *id != expected.id || *offset != expected.offset || *dedup != expected.dedup {
            return Err(file.invalid("its header is not the one that was written"));
        }
        Ok(file)
    }

    /// Durably renames a [staged](Self::open_staged) file to `path`, which activates it. The log must be durable up to
    /// [`Header::replay_from`], so that no entry is appended before that position after a power loss.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn publish(&mut self, disk: &Disk, path: &Path) -> io::Result<()> {
        files::publish(disk, self.path(), path)?;
        self.set_path(path.to_owned());
        Ok(())
    }

    /// Returns the header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the format version.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Returns whether the file is a manifest, as opposed to a full snapshot.
    #[must_use]
    pub fn is_manifest(&self) -> bool {
        self.header.manifest.is_some()
    }

    /// Returns the file offset at which the body ends and the header starts.
    #[must_use]
    pub fn body_end(&self) -> u64 {
        self.header.indexes.last().map_or(self.header.values_end, |section| section.to)
    }

    /// Updates the path after the file has been renamed.
    pub fn set_path(&mut self, path: PathBuf) {
        // Only a `Snapshot` hands out references to the file.
        if let Some(file) = Arc::get_mut(&mut self.file) {
            file.path = path;
        }
    }

    /// Returns the value section from the file offset `position` onwards.
    #[must_use]
    pub fn values_from(&self, position: u64) -> Option<&[u8]> {
        let offset = usize::try_from(position).ok()?;
        let values =
            self.map().get(PREAMBLE_BYTES..usize::try_from(self.header.values_end).ok()?)?;
        values.get(offset.checked_sub(PREAMBLE_BYTES)?..)
    }

    /// Returns the file offset and the bytes of the entire value section.
    #[must_use]
    pub(crate) fn value_section(&self) -> Option<(u64, &[u8])> {
        Some((PREAMBLE_BYTES as u64, self.values_from(PREAMBLE_BYTES as u64)?))
    }

    /// Returns whether a disk error occurred in this range of the mapping. Call this after reading the bytes.
    #[must_use]
    pub(crate) fn is_unreadable(&self, position: u64, len: usize) -> bool {
        // The offset came from the mapping, so the cast cannot truncate.
        self.map().is_unreadable(position as usize..(position as usize).saturating_add(len))
    }

    /// Returns the keys of an index of a full snapshot with their rows, or nothing if it does not have the index.
    #[must_use]
    pub fn keys(&self, index: usize) -> Keys<'_> {
        let section = self.header.indexes.get(index);
        Keys::new(section.and_then(|section| self.map().get(section.range())).unwrap_or_default())
    }
}

/// An open snapshot with its runs.
pub struct Snapshot {
    file: SnapshotFile,
    runs: Vec<IndexRuns>,
}

impl Deref for Snapshot {
    type Target = SnapshotFile;

    fn deref(&self) -> &SnapshotFile {
        &self.file
    }
}

impl Snapshot {
    /// Opens a snapshot, whose runs are in the same directory.
    ///
    /// # Errors
    /// Fails on an I/O error or if a file is corrupt. The message names the file and the position.
    pub fn open(disk: &Disk, path: &Path) -> io::Result<Self> {
        let file = SnapshotFile::open(disk, path)?;
        let dir = path.parent().unwrap_or(path);
        let runs = file.open_runs(disk, |id| files::run(dir, id))?;
        Ok(Self { file, runs })
    }

    /// Combines a snapshot file with the runs that it lists.
    #[must_use]
    pub fn new(file: SnapshotFile, runs: Vec<IndexRuns>) -> Self {
        Self { file, runs }
    }

    /// Returns the runs of each index, which is nothing for a full snapshot.
    #[must_use]
    pub fn runs(&self) -> &[IndexRuns] {
        &self.runs
    }

    /// Iterates over the runs of all indexes.
    pub fn run_files(&self) -> impl Iterator<Item = &Arc<RunFile>> {
        self.runs.iter().flat_map(IndexRuns::layers).map(|layer| &layer.file)
    }

    /// Returns the snapshot file.
    #[must_use]
    pub fn file(&self) -> &Arc<MappedFile> {
        &self.file.file
    }

    /// Iterates over the runs' files and the snapshot file.
    pub fn files(&self) -> impl Iterator<Item = &Arc<MappedFile>> {
        self.run_files().map(|run| run.file()).chain([self.file()])
    }

    /// Returns the total length of all [files](Self::files).
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.files().map(|file| file.bytes()).sum()
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Snapshot({}, up to {})", self.path().display(), self.header.offset)
    }
}

#[cfg(test)]
mod tests;
