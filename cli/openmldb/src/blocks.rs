//! Reads the records of a binlog or snapshot file.
//!
//! A file consists of fixed-size *blocks*. A *record* is stored as one or more *fragments*, none of which crosses a
//! block boundary. A *chunk* is the blocks that the reader buffers at a time.
//!
//! * Only complete records with valid checksums are returned, in order.
//! * Corruption is reported, and reading resumes at the next block.
//! * Memory is bounded by one chunk of the file, or one decompressed block, plus one record.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use bytes::Bytes;

use crate::pack;

/// The block size of uncompressed files.
pub const PLAIN_BLOCK_BYTES: usize = 4096;
/// The size of one read. It is small because each record keeps its entire chunk alive.
const CHUNK_BYTES: usize = 16 * PLAIN_BLOCK_BYTES;

/// The size limit of a reassembled record. OpenMLDB's servers accept no request this large.
const MAX_RECORD_BYTES: usize = 256 << 20;

/// The type of a fragment that holds an entire record.
pub const FULL: u8 = 1;
/// The type of the first fragment of a record.
pub const FIRST: u8 = 2;
/// The type of a fragment between the first and the last one.
pub const MIDDLE: u8 = 3;
/// The type of the last fragment of a record.
pub const LAST: u8 = 4;
/// The type of the empty fragment that marks the end of a file.
pub const END: u8 = 5;

/// The block format of a file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BlockFormat {
    /// Uncompressed blocks of [`PLAIN_BLOCK_BYTES`] bytes.
    Plain,
    /// Compressed blocks of 1 MiB.
    Compressed,
}

impl BlockFormat {
    pub(crate) fn from_file_name(name: &str) -> Self {
        if name.ends_with(".zlib") || name.ends_with(".snappy") {
            Self::Compressed
        } else {
            Self::Plain
        }
    }

    /// Returns the size of a block in bytes.
    pub fn block_size(self) -> usize {
        if self == Self::Plain { PLAIN_BLOCK_BYTES } else { pack::BLOCK_BYTES }
    }

    /// Returns the size of a fragment header in bytes: 4 for the checksum, 2 for the length (4 in compressed files),
    /// and 1 for the type.
    pub fn header_size(self) -> usize {
        if self == Self::Plain { 7 } else { 9 }
    }
}

/// An error in reading the chunk that begins at `offset`.
#[derive(Debug, thiserror::Error)]
enum ChunkError {
    /// The rest of the file is lost, because the start of the next chunk is unknown.
    #[error("{error} at byte {offset}")]
    Unreadable { error: io::Error, offset: u64 },
    /// The chunk cannot be decompressed. Reading continues with the next one.
    #[error("{reason} at byte {offset}")]
    Corrupt { reason: &'static str, offset: u64 },
}

#[derive(Debug, PartialEq)]
pub(crate) enum RecordOrCorruption {
    Record(Bytes),
    /// A description of the corruption and its approximate position. Records may be lost there.
    Corruption(String),
}

/// How a file ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Ending {
    /// The writer closed the file with an end marker.
    EndMarker,
    /// The data ends at a record boundary, without an end marker.
    Open,
    /// The data ends in the middle of a record, as after an interrupted write.
    Torn,
}

pub(crate) struct RecordReader<R = File> {
    source: R,
    /// The number of source bytes not read yet.
    remaining: u64,
    form: BlockFormat,
    /// The buffered blocks. Only the last block of a file may be incomplete.
    chunk: Bytes,
    position: usize,
    /// The file offset of the chunk.
    chunk_offset: u64,
    next_chunk_offset: u64,
    /// The fragments collected so far of a record that spans blocks.
    partial_record: Option<Vec<u8>>,
    ending: Option<Ending>,
}

enum Fragment {
    Good {
        kind: u8,
        end: usize,
    },
    Bad(&'static str),
    /// The data ends inside the fragment.
    Torn,
}

impl RecordReader {
    /// Reads from the block that contains offset `from` up to offset `len`.
    pub(crate) fn open(path: &Path, form: BlockFormat, from: u64, len: u64) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let from =
            if form == BlockFormat::Plain { from - from % PLAIN_BLOCK_BYTES as u64 } else { from };
        file.seek(SeekFrom::Start(from))?;

        Ok(Self {
            chunk_offset: from,
            next_chunk_offset: from,
            ..Self::new(file, form, len.saturating_sub(from))
        })
    }
}

impl<R: Read> RecordReader<R> {
    pub(crate) fn new(source: R, form: BlockFormat, len: u64) -> Self {
        let chunk = Bytes::new();
        Self {
            source,
            remaining: len,
            form,
            chunk,
            position: 0,
            chunk_offset: 0,
            next_chunk_offset: 0,
            partial_record: None,
            ending: None,
        }
    }

    /// Returns how the file ended, or `None` if the end has not been reached.
    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// Whether more records follow the end marker. The remains of a torn record do not count.
    pub(crate) fn has_records_after_end(&mut self) -> bool {
        if self.form == BlockFormat::Compressed {
            return self.remaining > 0;
        }

        // The marker may overwrite the start of a torn record, whose leftover data can end anywhere.
        let block_end = self.block_end().min(self.chunk.len());
        if self.has_record_start_in(self.position..block_end) {
            return true;
        }

        // In later blocks, the fragments are aligned again.
        self.position = block_end;
        while self.position < self.chunk.len() || self.fill().unwrap_or(false) {
            let block_end = self.block_end();
            self.position = match self.parse_fragment(self.position, block_end) {
                Fragment::Good { kind: FULL | FIRST, .. } => return true,
                Fragment::Good { end, .. } if block_end - end >= self.form.header_size() => end,
                _ => block_end,
            };
        }
        false
    }

    /// Discards the partial record, and describes corruption at the current position. In a compressed file, only the
    /// start of the block has a file offset.
    fn corruption(&mut self, reason: &str) -> RecordOrCorruption {
        self.partial_record = None;
        let offset_in_chunk =
            if self.form == BlockFormat::Plain { self.position as u64 } else { 0 };
        RecordOrCorruption::Corruption(format!(
            "{reason} at byte {}",
            self.chunk_offset + offset_in_chunk
        ))
    }

    /// Returns the end offset of the current block, even if the data ends earlier.
    fn block_end(&self) -> usize {
        self.position - self.position % self.form.block_size() + self.form.block_size()
    }

    /// Checks the length and the checksum of the fragment at `position` in the chunk.
    fn parse_fragment(&self, position: usize, block_end: usize) -> Fragment {
        let header = self.form.header_size();
        let Some(head) = self.chunk.get(position..position + header) else { return Fragment::Torn };

        let crc = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
        let len = match self.form {
            BlockFormat::Plain => u16::from_le_bytes([head[4], head[5]]).into(),
            BlockFormat::Compressed => {
                u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize
            }
        };

        if len > block_end - position - header {
            return Fragment::Bad("a length that is not valid");
        }
        let end = position + header + len;

        // The type byte directly precedes the data, and the checksum covers both.
        let Some(checksummed) = self.chunk.get(position + header - 1..end) else {
            return Fragment::Torn;
        };

        // A header of zeros is reported separately from other mismatches.
        if masked(crc32c::crc32c(checksummed)) == crc {
            Fragment::Good { kind: checksummed[0], end }
        } else if head.iter().all(|&b| b == 0) {
            Fragment::Bad("zeros")
        } else {
            Fragment::Bad("a checksum mismatch")
        }
    }

    /// Adds a valid fragment to the current record. Returns the record once it is complete.
    fn assemble(&mut self, kind: u8, begin: usize, end: usize) -> Option<RecordOrCorruption> {
        let data = &self.chunk[begin..end];
        match kind {
            FULL | FIRST if self.partial_record.take().is_some_and(|before| !before.is_empty()) => {
                // Rewind, so that the new record is read again after the report.
                self.position = begin - self.form.header_size();
                Some(self.corruption("a record without an end before the one"))
            }
            FULL => Some(RecordOrCorruption::Record(self.chunk.slice(begin..end))),
            FIRST => {
                self.partial_record = Some(data.to_vec());
                None
            }
            MIDDLE
                if self
                    .partial_record
                    .as_ref()
                    .is_some_and(|joined| joined.len() > MAX_RECORD_BYTES) =>
            {
                Some(self.corruption("a record that is too long before the one"))
            }
            MIDDLE => {
                if let Some(joined) = &mut self.partial_record {
                    joined.extend_from_slice(data);
                }
                None
            }
            LAST => {
                let mut joined = self.partial_record.take()?;
                joined.extend_from_slice(data);
                Some(RecordOrCorruption::Record(joined.into()))
            }
            END => {
                self.ending = Some(Ending::EndMarker);
                None
            }
            _ => {
                let corruption = self.corruption("an unknown type of record");
                self.position = self.block_end();
                Some(corruption)
            }
        }
    }

    /// Whether the last fragment, which appears to extend past the end of the file, has a corrupt length instead. That
    /// is the case if its checksum matches the remaining data, or if other records follow.
    fn has_corrupt_length(&self) -> bool {
        let rest = &self.chunk[self.position..];
        let header = self.form.header_size();
        rest.len() >= header
            && (masked(crc32c::crc32c(&rest[header - 1..])).to_le_bytes() == rest[..4]
                || self.has_record_start_in(self.position + 1..self.chunk.len()))
    }

    /// Whether a valid record starts anywhere in `range` of a block.
    fn has_record_start_in(&self, range: std::ops::Range<usize>) -> bool {
        let header = self.form.header_size();
        range.clone().any(|start| {
            let kind = self.chunk.get(start + header - 1);
            matches!(kind, Some(&(FULL | FIRST)))
                && matches!(self.parse_fragment(start, range.end), Fragment::Good { end, .. } if end > start + header)
        })
    }

    /// Reads the next chunk. Returns `false` at the end of the file.
    fn fill(&mut self) -> Result<bool, ChunkError> {
        self.chunk_offset = self.next_chunk_offset;
        self.position = 0;
        self.chunk = Bytes::new();

        let read = match self.form {
            BlockFormat::Plain => {
                let limit = self.remaining.min(CHUNK_BYTES as u64);
                let mut chunk = Vec::with_capacity(limit as usize);
                (&mut self.source).take(limit).read_to_end(&mut chunk).map(|_| {
                    let len = chunk.len() as u64;
                    (Ok(chunk), len)
                })
            }
            BlockFormat::Compressed => pack::read_pack(&mut self.source, self.remaining),
        };

        // After a read error, the rest of the file is abandoned, because the start of the next block is unknown.
        let (unpacked, len) = match read {
            Ok(chunk_and_len) => chunk_and_len,
            Err(error) => {
                self.ending = Some(Ending::Open);
                self.partial_record = None;
                return Err(ChunkError::Unreadable { error, offset: self.chunk_offset });
            }
        };
        self.remaining -= len;
        self.next_chunk_offset += len;

        match unpacked {
            Ok(chunk) => self.chunk = chunk.into(),
            Err(reason) => {
                self.partial_record = None;
                return Err(ChunkError::Corrupt { reason, offset: self.chunk_offset });
            }
        }
        Ok(len > 0)
    }
}

impl<R: Read> Iterator for RecordReader<R> {
    type Item = RecordOrCorruption;

    fn next(&mut self) -> Option<RecordOrCorruption> {
        while self.ending.is_none() {
            if self.position >= self.chunk.len() {
                match self.fill() {
                    Ok(true) => {}
                    Ok(false) if self.partial_record.is_some() => self.ending = Some(Ending::Torn),
                    Ok(false) => self.ending = Some(Ending::Open),
                    Err(error) => return Some(RecordOrCorruption::Corruption(error.to_string())),
                }
                continue;
            }

            // The end of a block is padding if no header fits into it.
            let block_end = self.block_end();
            if block_end - self.position < self.form.header_size() {
                self.position = block_end;
                continue;
            }

            let begin = self.position + self.form.header_size();
            match self.parse_fragment(self.position, block_end) {
                Fragment::Good { kind, end } => {
                    self.position = end;
                    if let Some(item) = self.assemble(kind, begin, end) {
                        return Some(item);
                    }
                }
                Fragment::Bad(reason) => {
                    let corruption = self.corruption(reason);
                    self.position = block_end;
                    return Some(corruption);
                }
                Fragment::Torn => {
                    let is_corrupt = self.has_corrupt_length();
                    let corruption = self.corruption("an invalid length");
                    self.position = self.chunk.len();
                    self.ending = Some(Ending::Torn);
                    if is_corrupt {
                        return Some(corruption);
                    }
                }
            }
        }
        None
    }
}

/// Masks a CRC as LevelDB does before storing it.
pub fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}
