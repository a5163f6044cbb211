//! A checksummed file format. A file is used only if it is complete and intact.
//!
//! ```text
//! magic, 8 bytes | version u32 | 0 u32
//! body      format-specific, starting at byte 16
//! header    JSON
//! sums      crc32c u32 of each 64 KiB of all preceding bytes
//! foot      magic | version u32 | crc32c u32 of the foot | header at u64 | sums at u64
//!           | crc32c u32 of the sums | 0 u32
//! ```
//!
//! All integers are little-endian. **Invariants**
//! * Every byte is covered by one checksum, and the checksums themselves by another. No input makes [`check`] panic.
//! * The file is flushed in small steps, so the final sync is short and log syncs do not queue behind a gigabyte of
//!   dirty data.

use std::io;
use std::ops::Range;
use std::path::Path;

use stela_storage::fs::{Disk, File, SyncReason};
use stela_storage::log::Map;

/// Size of the preamble before the body.
pub const PREAMBLE_BYTES: usize = 16;
pub(crate) const FILE_FOOTER_BYTES: usize = 40;
/// Number of bytes covered by each checksum.
pub const CHECKSUM_CHUNK_BYTES: usize = 64 << 10;
/// Number of bytes written to the file at a time; a multiple of [`CHECKSUM_CHUNK_BYTES`].
const WRITE_BUFFER_BYTES: usize = 1 << 20;

// These are the byte offsets of the footer's fields, which follow its magic.
const VERSION_FIELD: usize = 8;
const FOOTER_CRC_FIELD: usize = 12;
const HEADER_AT_FIELD: usize = 16;
const SUMS_AT_FIELD: usize = 24;
const SUMS_CRC_FIELD: usize = 32;

/// A description of the corruption in a file, including its position.
pub struct FileCorruption(pub String);

impl FileCorruption {
    /// Returns the error message for a mapped file, noting if the cause is a disk read error.
    #[must_use]
    pub fn into_message(self, map: &Map) -> String {
        match map.unreadable() {
            Some(_) => format!("{}: the disk cannot read it", self.0),
            None => self.0,
        }
    }
}

fn corruption<T>(description: impl Into<String>) -> Result<T, FileCorruption> {
    Err(FileCorruption(description.into()))
}

/// A file that is being written.
pub struct Writer {
    magic: [u8; 8],
    version: u32,
    file: File,
    buffer: Vec<u8>,
    /// The file offset at which the buffer will be written.
    file_offset: u64,
    sums: Vec<u8>,
}

impl Writer {
    /// Creates the file, which must not exist yet.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(disk: &Disk, path: &Path, magic: [u8; 8], version: u32) -> io::Result<Self> {
        let mut buffer = Vec::with_capacity(WRITE_BUFFER_BYTES + WRITE_BUFFER_BYTES / 4);
        buffer.extend(magic);
        buffer.extend(version.to_le_bytes());
        buffer.resize(PREAMBLE_BYTES, 0);
        let file = disk.create_new(path)?;
        Ok(Self { magic, version, file, buffer, file_offset: 0, sums: Vec::new() })
    }

    /// The position of the next byte.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.file_offset + self.buffer.len() as u64
    }

    /// Appends bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Appends bytes with a length prefix.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn append_length_prefixed(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.extend(&len.to_le_bytes());
        self.extend(bytes);
        self.flush_if_full()
    }

    /// Writes the complete chunks in the buffer to the file if the buffer is full.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() < WRITE_BUFFER_BYTES {
            return Ok(());
        }
        self.write_buffered(self.buffer.len() / CHECKSUM_CHUNK_BYTES * CHECKSUM_CHUNK_BYTES)
    }

    /// Writes the first `len` bytes of the buffer and records their checksums.
    fn write_buffered(&mut self, len: usize) -> io::Result<()> {
        assert!(
            self.file_offset.is_multiple_of(CHECKSUM_CHUNK_BYTES as u64),
            "only the last chunk may be partial"
        );

        self.file.write_paced(&self.buffer[..len], self.file_offset)?;
        for chunk in self.buffer[..len].chunks(CHECKSUM_CHUNK_BYTES) {
            self.sums.extend(crc32c::crc32c(chunk).to_le_bytes());
        }

        self.buffer.drain(..len);
        self.file_offset += len as u64;
        Ok(())
    }

    /// Completes the file with a header, and syncs it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(mut self, header: &impl serde::Serialize) -> io::Result<()> {
        let header_at = self.position();
        serde_json::to_writer(&mut self.buffer, header)?;
        self.write_buffered(self.buffer.len())?;

        let mut footer = [0; FILE_FOOTER_BYTES];
        footer[..8].copy_from_slice(&self.magic);
        footer[VERSION_FIELD..][..4].copy_from_slice(&self.version.to_le_bytes());
        footer[HEADER_AT_FIELD..][..8].copy_from_slice(&header_at.to_le_bytes());
        footer[SUMS_AT_FIELD..][..8].copy_from_slice(&self.file_offset.to_le_bytes());
        footer[SUMS_CRC_FIELD..][..4].copy_from_slice(&crc32c::crc32c(&self.sums).to_le_bytes());
        let crc = foot_crc(&footer);
        footer[FOOTER_CRC_FIELD..][..4].copy_from_slice(&crc.to_le_bytes());

        self.file.write_at(&[&self.sums[..], &footer].concat(), self.file_offset)?;
        self.file.sync(SyncReason::Replace)
    }
}

/// A verified file.
pub struct VerifiedFile<'a> {
    /// The format version.
    pub version: u32,
    /// The JSON header.
    pub header: &'a [u8],
    /// The position of the header, at which the body ends.
    pub header_at: usize,
}

/// Verifies an entire file. `newest` is the highest format version that the caller can read.
///
/// # Errors
/// Returns the first corruption found.
pub fn check(file: &[u8], magic: [u8; 8], newest: u32) -> Result<VerifiedFile<'_>, FileCorruption> {
    let frame = check_frame(file, magic, newest)?;
    verified(file, 0..chunks(file))?;
    Ok(frame)
}

/// Like [`check`], but verifies neither the body nor the header.
///
/// # Errors
/// Returns the first corruption found.
pub(crate) fn check_frame(
    file: &[u8],
    magic: [u8; 8],
    newest: u32,
) -> Result<VerifiedFile<'_>, FileCorruption> {
    // The footer has its own checksum, and locates everything else.
    let truncated = || FileCorruption(format!("it ends after {} bytes", file.len()));
    let (body, footer) = file.split_last_chunk::<FILE_FOOTER_BYTES>().ok_or_else(truncated)?;
    let version = u32_at(footer, VERSION_FIELD).ok_or_else(truncated)?;
    if footer[..8] != magic || u32_at(footer, FOOTER_CRC_FIELD) != Some(foot_crc(footer)) {
        return corruption(format!("no foot at byte {}", body.len()));
    }
    if version > newest {
        return corruption(format!("it has format {version}, newer than {newest}"));
    }

    let read_offset = |field: usize| {
        u64_at(footer, field).and_then(|offset| usize::try_from(offset).ok()).ok_or_else(truncated)
    };
    let header_at = read_offset(HEADER_AT_FIELD)?;
    let sums_at = read_offset(SUMS_AT_FIELD)?;
    let (data, sums) = body
        .split_at_checked(sums_at)
        .ok_or_else(|| FileCorruption("the footer does not match the file size".into()))?;

    // There must be one checksum per chunk, and the footer has the checksum of them all.
    if sums.len() != data.len().div_ceil(CHECKSUM_CHUNK_BYTES) * 4 {
        return corruption(format!("it has {} bytes of checksums at byte {sums_at}", sums.len()));
    }
    if u32_at(footer, SUMS_CRC_FIELD) != Some(crc32c::crc32c(sums)) {
        return corruption(format!("the checksums at byte {sums_at} are corrupt"));
    }

    // The preamble and the footer begin with the same magic and version. A corrupt first chunk is the more precise
    // explanation of a mismatch, so it is reported first.
    let shared_bytes = VERSION_FIELD + size_of::<u32>();
    if data.get(..shared_bytes) != file.get(body.len()..body.len() + shared_bytes) {
        verified(file, 0..chunks(file).min(1))?;
        return corruption("the preamble does not match the footer");
    }

    let header = data.get(header_at..).unwrap_or_default();
    Ok(VerifiedFile { version, header, header_at })
}

/// Extracts the header from `tail`, the bytes of a file from `header_at` to its end. Returns `None` if the footer does
/// not match.
#[must_use]
pub fn header(tail: &[u8], header_at: u64) -> Option<&[u8]> {
    let footer = tail.last_chunk::<FILE_FOOTER_BYTES>()?;
    if u32_at(footer, FOOTER_CRC_FIELD) != Some(foot_crc(footer))
        || u64_at(footer, HEADER_AT_FIELD) != Some(header_at)
    {
        return None;
    }

    let sums_at = u64_at(footer, SUMS_AT_FIELD)?;
    let header_len = sums_at.checked_sub(header_at)?;
    tail.get(..usize::try_from(header_len).ok()?)
}

/// Returns the number of checksummed chunks in a verified file.
#[must_use]
pub fn chunks(file: &[u8]) -> usize {
    split_data_and_checksums(file).map_or(0, |(data, _)| data.len().div_ceil(CHECKSUM_CHUNK_BYTES))
}

/// Re-verifies a range of chunks of an already verified file and returns their bytes. If the range includes the last
/// chunk, the checksums and footer are returned too.
///
/// # Errors
/// Returns the first corrupt chunk.
pub fn verified(file: &[u8], chunks: Range<usize>) -> Result<&[u8], FileCorruption> {
    let (data, sums) = split_data_and_checksums(file).unwrap_or_default();
    let from = chunks.start * CHECKSUM_CHUNK_BYTES;
    let to = (chunks.end * CHECKSUM_CHUNK_BYTES).min(data.len());
    let Some(bytes) = data.get(from..to) else { return corruption("the footer is corrupt") };

    for (number, chunk) in (chunks.start..).zip(bytes.chunks(CHECKSUM_CHUNK_BYTES)) {
        let sum = sums.as_chunks().0.get(number).map(|sum| u32::from_le_bytes(*sum));
        if sum != Some(crc32c::crc32c(chunk)) {
            return corruption(format!(
                "{} bytes at byte {} are corrupt",
                chunk.len(),
                number * CHECKSUM_CHUNK_BYTES
            ));
        }
    }

    Ok(if to == data.len() { &file[from..] } else { &file[from..to] })
}

/// Re-verifies a range of chunks by reading from disk instead of the page cache. `map` is the same file, verified when
/// it was opened. If the range includes the last chunk, the checksums and footer are verified too.
///
/// # Errors
/// Returns `InvalidData` for corruption. Other errors do not imply that the data is corrupt.
pub fn verify_on_disk(file: &File, map: &[u8], chunks: Range<usize>) -> io::Result<()> {
    let corrupt = |len: usize, offset: usize| {
        let text = format!("{len} bytes at byte {offset} are corrupt");
        Err(io::Error::new(io::ErrorKind::InvalidData, text))
    };

    let (data, sums) = split_data_and_checksums(map).unwrap_or_default();
    let from = chunks.start * CHECKSUM_CHUNK_BYTES;
    let to = (chunks.end * CHECKSUM_CHUNK_BYTES).min(data.len());

    let trailer = if to == data.len() { &map[to..] } else { &[] };
    let disk_bytes = file.read_from_disk(from as u64..(to + trailer.len()) as u64)?;
    let (disk_bytes, disk_trailer) = disk_bytes.split_at(to - from);

    for (number, chunk) in (chunks.start..).zip(disk_bytes.chunks(CHECKSUM_CHUNK_BYTES)) {
        let sum = sums.as_chunks().0.get(number).map(|sum| u32::from_le_bytes(*sum));
        if sum != Some(crc32c::crc32c(chunk)) {
            return corrupt(chunk.len(), number * CHECKSUM_CHUNK_BYTES);
        }
    }
    if disk_trailer == trailer { Ok(()) } else { corrupt(trailer.len(), to) }
}

/// Splits a file into its checksummed data and the checksums.
fn split_data_and_checksums(file: &[u8]) -> Option<(&[u8], &[u8])> {
    let (body, footer) = file.split_last_chunk::<FILE_FOOTER_BYTES>()?;
    let sums_at = u64_at(footer, SUMS_AT_FIELD)?;
    body.split_at_checked(usize::try_from(sums_at).ok()?)
}

/// Returns the checksum of a footer, which covers everything but its own field.
pub(crate) fn foot_crc(footer: &[u8; FILE_FOOTER_BYTES]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&footer[..FOOTER_CRC_FIELD]), &footer[HEADER_AT_FIELD..])
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().map(|field| u32::from_le_bytes(*field))
}

/// Reads a little-endian `u64` at byte offset `offset`.
#[must_use]
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    bytes.get(offset..)?.first_chunk().map(|field| u64::from_le_bytes(*field))
}

/// Converts two file offsets into a slice range.
#[must_use]
pub fn span(from: u64, to: u64) -> Range<usize> {
    // The length of a mapped file fits into `usize`, so an offset that does not is out of bounds anyway.
    usize::try_from(from).unwrap_or(usize::MAX)..usize::try_from(to).unwrap_or(usize::MAX)
}
