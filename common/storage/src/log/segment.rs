//! A segment file, its memory map, and the format of its header page.
//!
//! ```text
//! magic 8 B | version u32 | crc32c u32 | log identity 16 B | number u64 | segment length u64 | 0 ...
//! twice, at 0 and at 2048
//! ```
//!
//! **Crashes**: the header, the opening batch and the owner's first batch are written to a spare file in one write, and
//! the file is then renamed. A segment file therefore has a valid header or, after a power loss, a stale one with
//! another number, which is ignored. The header is stored twice, so that one bad sector does not destroy the log id.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::batch::{self, BATCH_HEADER};
use super::record::{self, Record};
use super::{LogId, Map, Position};
use crate::fs::File;

/// The length of a segment's header page, after which the first batch begins.
pub(super) const HEADER: u64 = 4096;
/// The format version of headers, batches and records that this version writes, and the newest that it reads.
pub(super) const FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"STELALOG";
const HEADER_COPY_BYTES: usize = 64;
const HEADER_COPY_OFFSETS: [usize; 2] = [0, 2048];

/// The fields of a segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: LogId,
    pub(super) number: u64,
    pub(super) length: u64,
}

/// The result of reading a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FoundHeader {
    Valid(Header),
    Newer(u32),
    None,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut copy = [0; HEADER_COPY_BYTES];
        copy[0..8].copy_from_slice(&MAGIC);
        copy[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        copy[16..32].copy_from_slice(&self.id.0);
        copy[32..40].copy_from_slice(&self.number.to_le_bytes());
        copy[40..48].copy_from_slice(&self.length.to_le_bytes());
        let crc = header_crc(&copy);
        copy[12..16].copy_from_slice(&crc.to_le_bytes());

        let mut page = vec![0; HEADER as usize];
        for offset in HEADER_COPY_OFFSETS {
            page[offset..offset + HEADER_COPY_BYTES].copy_from_slice(&copy);
        }
        page
    }

    /// Parses the header in the first bytes of a file.
    pub(super) fn decode(page: &[u8]) -> FoundHeader {
        let copies = HEADER_COPY_OFFSETS
            .iter()
            .filter_map(|offset| page.get(*offset..)?.first_chunk::<HEADER_COPY_BYTES>());
        copies
            .map(Self::decode_copy)
            .find(|header| *header != FoundHeader::None)
            .unwrap_or(FoundHeader::None)
    }

    fn decode_copy(copy: &[u8; HEADER_COPY_BYTES]) -> FoundHeader {
        let u32_at =
            |i: usize| u32::from_le_bytes([copy[i], copy[i + 1], copy[i + 2], copy[i + 3]]);
        let u64_at = |i: usize| u64::from(u32_at(i)) | u64::from(u32_at(i + 4)) << 32;

        if copy[0..8] != MAGIC || header_crc(copy) != u32_at(12) {
            return FoundHeader::None;
        }
        let version = u32_at(8);
        if version != FORMAT {
            return FoundHeader::Newer(version);
        }

        let mut id = [0; 16];
        id.copy_from_slice(&copy[16..32]);
        FoundHeader::Valid(Self { id: LogId(id), number: u64_at(32), length: u64_at(40) })
    }
}

fn header_crc(copy: &[u8; HEADER_COPY_BYTES]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&copy[..12]), &copy[16..])
}

/// A segment in use.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    /// The position of byte 0.
    pub(super) base: u64,
    pub(super) file: File,
    pub(super) map: Map,
    /// Corrupt or truncated ranges between batches, in order.
    holes: Vec<Range<u64>>,
    /// The end of the last batch, or [`ACTIVE`] while batches are still appended.
    end: AtomicU64,
}

const ACTIVE: u64 = u64::MAX;

impl Segment {
    pub(super) fn new(number: u64, length: u64, file: File, map: Map) -> Self {
        Self {
            number,
            base: number * length,
            file,
            map,
            holes: Vec::new(),
            end: AtomicU64::new(ACTIVE),
        }
    }

    pub(super) fn with_holes(mut self, holes: Vec<Range<u64>>) -> Self {
        self.holes = holes;
        self
    }

    /// Seals the segment, so that `end` is the end of its last batch.
    pub(super) fn seal(&self, end: u64) {
        self.end.store(end, Ordering::Release);
    }

    /// Opens the segment for appends again.
    pub(super) fn unseal(&self) {
        self.end.store(ACTIVE, Ordering::Release);
    }

    /// Returns the end of the last visible batch, given that the log ends at `log_end`, and whether the segment is
    /// sealed.
    #[inline]
    pub(super) fn end(&self, log_end: Position) -> (u64, bool) {
        let (end, sealed) = match self.end.load(Ordering::Acquire) {
            ACTIVE => (log_end.0.saturating_sub(self.base), false),
            end => (end, true),
        };
        // A corrupt file may be shorter than its recorded end.
        (end.min(self.map.len() as u64), sealed)
    }

    /// Returns the offset and contents of the first record that starts at or after `byte` and before `limit`.
    #[inline]
    pub(super) fn record(&self, mut byte: u64, limit: u64) -> Option<(u64, Record<'_>)> {
        loop {
            if let Some(hole) = self.hole(byte) {
                byte = hole.end;
                continue;
            }

            let bytes = self.bytes(byte..limit).filter(|bytes| !bytes.is_empty())?;
            if batch::starts_with_header(bytes) {
                byte += BATCH_HEADER as u64;
                continue;
            }

            return match record::decode(bytes) {
                Ok(record) => Some((byte, record)),
                Err(fault) => {
                    let at = self.position(byte);
                    tracing::error!(%at, ?fault, "the log was corrupted after it was opened: the rest of a segment is unreadable");
                    None
                }
            };
        }
    }

    /// Returns the hole that contains `byte`, if any.
    #[inline]
    pub(super) fn hole(&self, byte: u64) -> Option<&Range<u64>> {
        self.holes.iter().find(|hole| hole.contains(&byte))
    }

    pub(super) fn has_holes(&self) -> bool {
        !self.holes.is_empty()
    }

    pub(super) fn position(&self, byte: u64) -> Position {
        Position(self.base + byte)
    }

    /// Returns the bytes in `range`, or `None` if the file is too short.
    #[inline]
    pub(super) fn bytes(&self, range: Range<u64>) -> Option<&[u8]> {
        // The casts are lossless, because a segment is at most 1 GiB.
        self.map.get(range.start as usize..range.end as usize)
    }
}
