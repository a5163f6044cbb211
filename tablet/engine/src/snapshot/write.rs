//! Writes a full snapshot sequentially, and copies any snapshot file.

use std::io::{self, Read};
use std::path::Path;

use stela_storage::fs::Disk;

use super::checksummed_file::{self, PREAMBLE_BYTES};
use super::header::Header;
use super::keys::{RowPointer, Section};
use super::{KIND, PLAIN, SUMMED};
use crate::format::Format;

const COPY_BLOCK_BYTES: usize = 1 << 20;

/// Copies the snapshot read from `source` to a new, synced file, transforming its header with `header`. `header_at` is
/// the offset at which the source's header starts.
///
/// # Errors
/// Fails on an I/O error, or if the input is not a snapshot that this version can read.
pub fn copy(
    disk: &Disk,
    path: &Path,
    header_at: u64,
    source: &mut dyn Read,
    header: impl FnOnce(Header) -> Header,
) -> io::Result<()> {
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);

    let mut preamble = [0; PREAMBLE_BYTES];
    source.read_exact(&mut preamble)?;
    let version = preamble[8..12].try_into().map(u32::from_le_bytes).unwrap_or_default();
    if preamble[..8] != KIND.magic || !(PLAIN..=KIND.version).contains(&version) {
        return Err(invalid("the data is not a snapshot in a format that this version supports"));
    }

    // The body is copied unchanged, so the positions in the header stay valid.
    let mut file = checksummed_file::Writer::create(disk, path, KIND.magic, version)?;
    let mut remaining_bytes =
        header_at.checked_sub(PREAMBLE_BYTES as u64).ok_or_else(|| invalid("it has no body"))?;
    let mut block = vec![0; COPY_BLOCK_BYTES];
    while remaining_bytes > 0 {
        let len =
            usize::try_from(remaining_bytes).unwrap_or(COPY_BLOCK_BYTES).min(COPY_BLOCK_BYTES);
        source.read_exact(&mut block[..len])?;
        file.extend(&block[..len]);
        file.flush_if_full()?;
        remaining_bytes -= len as u64;
    }

    let mut tail = Vec::new();
    source.read_to_end(&mut tail)?;
    let old_header =
        checksummed_file::header(&tail, header_at).ok_or_else(|| invalid("it has no header"))?;
    file.finish(&header(serde_json::from_slice(old_header)?))
}

/// A snapshot that is being written: values first, then the indexes, one after the other.
pub struct Writer {
    format: Format,
    file: checksummed_file::Writer,
    values_end: Option<u64>,
    indexes: Vec<Section>,
}

impl Writer {
    /// Creates the file, which must not exist yet.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(disk: &Disk, path: &Path, format: Format) -> io::Result<Self> {
        let version = match format {
            Format::Plain => PLAIN,
            Format::Summed => SUMMED,
        };
        let file = checksummed_file::Writer::create(disk, path, KIND.magic, version)?;
        Ok(Self { format, file, values_end: None, indexes: Vec::new() })
    }

    /// The format that decides in which order keys are added.
    #[must_use]
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns the file offset of the next byte.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.file.position()
    }

    /// Returns the number of bytes that a value of length `len` takes in a file of this format.
    #[must_use]
    pub(crate) fn stored_len(format: Format, len: usize) -> u64 {
        // A value is preceded by its `u32` length and, except in the plain format, by a `u32` checksum.
        len as u64 + if format == Format::Plain { 4 } else { 8 }
    }

    /// Appends a value and returns its file offset.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn value(&mut self, value: &[u8]) -> io::Result<u64> {
        let position = self.file.position();
        let len = u32::try_from(value.len()).map_err(io::Error::other)?;
        self.file.extend(&len.to_le_bytes());
        if self.format != Format::Plain {
            self.file.extend(&stela_storage::log::checksum(value).to_le_bytes());
        }
        self.file.extend(value);

        self.file.flush_if_full()?;
        Ok(position)
    }

    /// Starts the next index.
    pub fn index(&mut self) {
        let section = Section::begin(&self.file);
        self.values_end.get_or_insert(section.from);
        self.indexes.push(section);
    }

    /// Appends a key with `count` rows (at least one), newest first. Keys must be added in order.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn key(
        &mut self,
        key: &[u8],
        count: usize,
        rows: impl Iterator<Item = RowPointer>,
    ) -> io::Result<()> {
        match self.indexes.last_mut() {
            Some(section) => section.key(&mut self.file, key, count, rows),
            None => Err(io::Error::other("a key was added before any index was started")),
        }
    }

    /// Fills in the header's section offsets, completes the file and syncs it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(mut self, header: Header) -> io::Result<()> {
        let values_end = self.values_end.unwrap_or(self.file.position());
        let header = Header { values_end, indexes: std::mem::take(&mut self.indexes), ..header };
        self.file.finish(&header)
    }
}
