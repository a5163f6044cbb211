//! Reads the records of a binlog or snapshot file.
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
pub const BLOCK: usize = 4096;
/// The size of one read. It is small because each record keeps its entire chunk alive.
const CHUNK: usize = 16 * BLOCK;

/// The size limit of a reassembled record. OpenMLDB's servers accept no request this large.
const LONGEST: usize = 256 << 20;

/// The type of a fragment that holds an entire record.
pub const WHOLE: u8 = 1;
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
pub enum Form {
    /// Uncompressed blocks of [`BLOCK`] bytes.
    Plain,
    /// Compressed blocks of 1 MiB.
    Packed,
}

impl Form {
    pub(crate) fn of(name: &str) -> Self {
        if name.ends_with(".zlib") || name.ends_with(".snappy") {
            Self::Packed
        } else {
            Self::Plain
        }
    }

    /// Returns the size of a block in bytes.
    pub fn block(self) -> usize {
        if self == Self::Plain { BLOCK } else { pack::BLOCK }
    }

    /// Returns the size of a fragment header in bytes.
    pub fn header(self) -> usize {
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
    #[error("{what} at byte {offset}")]
    Corrupt { what: &'static str, offset: u64 },
}

#[derive(Debug, PartialEq)]
pub(crate) enum RecordOrDamage {
    Record(Bytes),
    /// A description of the corruption and its approximate position. Records may be lost there.
    Damage(String),
}

/// How a file ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Ending {
    /// The writer closed the file with an end marker.
    Mark,
    /// The data ends at a record boundary, without an end marker.
    Open,
    /// The data ends in the middle of a record, as after an interrupted write.
    Torn,
}

pub(crate) struct Records<R = File> {
    source: R,
    /// The number of source bytes not read yet.
    left: u64,
    form: Form,
    /// The buffered blocks. Only the last block of a file may be incomplete.
    chunk: Bytes,
    at: usize,
    /// The file offset of the chunk.
    begins: u64,
    next: u64,
    /// The fragments collected so far of a record that spans blocks.
    joined: Option<Vec<u8>>,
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

impl Records {
    /// Reads from the block that contains offset `from` up to offset `len`.
    pub(crate) fn open(path: &Path, form: Form, from: u64, len: u64) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let from = if form == Form::Plain { from - from % BLOCK as u64 } else { from };
        file.seek(SeekFrom::Start(from))?;
        Ok(Self { begins: from, next: from, ..Self::new(file, form, len.saturating_sub(from)) })
    }
}

impl<R: Read> Records<R> {
    pub(crate) fn new(source: R, form: Form, left: u64) -> Self {
        let chunk = Bytes::new();
        Self { source, left, form, chunk, at: 0, begins: 0, next: 0, joined: None, ending: None }
    }

    /// Returns how the file ended, or `None` if the end has not been reached.
    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// Whether more records follow the end marker. The remains of a torn record do not count.
    pub(crate) fn goes_on(&mut self) -> bool {
        if self.form == Form::Packed {
            return self.left > 0;
        }
        // The marker may overwrite the start of a torn record, whose leftover data can end anywhere.
        let block_end = self.block_end().min(self.chunk.len());
        if self.begins_within(self.at..block_end) {
            return true;
        }
        self.at = block_end;
        while self.at < self.chunk.len() || self.fill().unwrap_or(false) {
            let block_end = self.block_end();
            self.at = match self.fragment(self.at, block_end) {
                Fragment::Good { kind: WHOLE | FIRST, .. } => return true,
                Fragment::Good { end, .. } if block_end - end >= self.form.header() => end,
                _ => block_end,
            };
        }
        false
    }

    fn damage(&mut self, what: &str) -> RecordOrDamage {
        self.joined = None;
        let offset_in_chunk = if self.form == Form::Plain { self.at as u64 } else { 0 };
        RecordOrDamage::Damage(format!("{what} at byte {}", self.begins + offset_in_chunk))
    }

    /// Returns the end offset of the current block, even if the data ends earlier.
    fn block_end(&self) -> usize {
        self.at - self.at % self.form.block() + self.form.block()
    }

    fn fragment(&self, at: usize, block_end: usize) -> Fragment {
        let header = self.form.header();
        let Some(head) = self.chunk.get(at..at + header) else { return Fragment::Torn };
        let crc = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
        let len = match self.form {
            Form::Plain => u16::from_le_bytes([head[4], head[5]]).into(),
            Form::Packed => u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize,
        };
        if len > block_end - at - header {
            return Fragment::Bad("a length that is not valid");
        }
        let end = at + header + len;
        // The type byte directly precedes the data, and the checksum covers both.
        let Some(summed) = self.chunk.get(at + header - 1..end) else { return Fragment::Torn };
        if masked(crc32c::crc32c(summed)) == crc {
            Fragment::Good { kind: summed[0], end }
        } else if head.iter().all(|&b| b == 0) {
            Fragment::Bad("zeros")
        } else {
            Fragment::Bad("a wrong checksum")
        }
    }

    fn join(&mut self, kind: u8, begin: usize, end: usize) -> Option<RecordOrDamage> {
        let data = &self.chunk[begin..end];
        match kind {
            WHOLE | FIRST if self.joined.take().is_some_and(|before| !before.is_empty()) => {
                self.at = begin - self.form.header();
                Some(self.damage("a record without an end before the one"))
            }
            WHOLE => Some(RecordOrDamage::Record(self.chunk.slice(begin..end))),
            FIRST => {
                self.joined = Some(data.to_vec());
                None
            }
            MIDDLE if self.joined.as_ref().is_some_and(|joined| joined.len() > LONGEST) => {
                Some(self.damage("a record that is too long before the one"))
            }
            MIDDLE => {
                if let Some(joined) = &mut self.joined {
                    joined.extend_from_slice(data);
                }
                None
            }
            LAST => {
                let mut joined = self.joined.take()?;
                joined.extend_from_slice(data);
                Some(RecordOrDamage::Record(joined.into()))
            }
            END => {
                self.ending = Some(Ending::Mark);
                None
            }
            _ => {
                let damage = self.damage("an unknown type of record");
                self.at = self.block_end();
                Some(damage)
            }
        }
    }

    /// Whether the last fragment, which appears to extend past the end of the file, has a corrupt length instead. That
    /// is the case if its checksum matches the remaining data, or if other records follow.
    fn only_looks_torn(&self) -> bool {
        let rest = &self.chunk[self.at..];
        let header = self.form.header();
        rest.len() >= header
            && (masked(crc32c::crc32c(&rest[header - 1..])).to_le_bytes() == rest[..4]
                || self.begins_within(self.at + 1..self.chunk.len()))
    }

    /// Whether a valid record starts anywhere in `range` of a block.
    fn begins_within(&self, range: std::ops::Range<usize>) -> bool {
        let header = self.form.header();
        range.clone().any(|at| {
            let kind = self.chunk.get(at + header - 1);
            matches!(kind, Some(&(WHOLE | FIRST)))
                && matches!(self.fragment(at, range.end), Fragment::Good { end, .. } if end > at + header)
        })
    }

    /// Reads the next chunk. Returns `false` at the end of the file.
    fn fill(&mut self) -> Result<bool, ChunkError> {
        (self.begins, self.at) = (self.next, 0);
        self.chunk = Bytes::new();
        let read = match self.form {
            Form::Plain => {
                let want = self.left.min(CHUNK as u64);
                let mut chunk = Vec::with_capacity(want as usize);
                (&mut self.source).take(want).read_to_end(&mut chunk).map(|_| {
                    let len = chunk.len() as u64;
                    (Ok(chunk), len)
                })
            }
            Form::Packed => pack::read(&mut self.source, self.left),
        };
        // After a read error, the rest of the file is abandoned, because the start of the next block is unknown.
        let (unpacked, len) =
            read.inspect_err(|_| self.ending = Some(Ending::Open)).map_err(|error| {
                self.joined = None;
                ChunkError::Unreadable { error, offset: self.begins }
            })?;
        self.left -= len;
        self.next += len;
        self.chunk = unpacked
            .inspect_err(|_| self.joined = None)
            .map_err(|what| ChunkError::Corrupt { what, offset: self.begins })?
            .into();
        Ok(len > 0)
    }
}

impl<R: Read> Iterator for Records<R> {
    type Item = RecordOrDamage;

    fn next(&mut self) -> Option<RecordOrDamage> {
        while self.ending.is_none() {
            if self.at >= self.chunk.len() {
                match self.fill() {
                    Ok(true) => {}
                    Ok(false) if self.joined.is_some() => self.ending = Some(Ending::Torn),
                    Ok(false) => self.ending = Some(Ending::Open),
                    Err(error) => return Some(RecordOrDamage::Damage(error.to_string())),
                }
                continue;
            }
            let block_end = self.block_end();
            if block_end - self.at < self.form.header() {
                self.at = block_end;
                continue;
            }
            let begin = self.at + self.form.header();
            match self.fragment(self.at, block_end) {
                Fragment::Good { kind, end } => {
                    self.at = end;
                    if let Some(found) = self.join(kind, begin, end) {
                        return Some(found);
                    }
                }
                Fragment::Bad(what) => {
                    let damage = self.damage(what);
                    self.at = block_end;
                    return Some(damage);
                }
                Fragment::Torn => {
                    let is_corrupt = self.only_looks_torn();
                    let damage = self.damage("a wrong length");
                    (self.at, self.ending) = (self.chunk.len(), Some(Ending::Torn));
                    if is_corrupt {
                        return Some(damage);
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
