//! Reads records, either by position or sequentially. Reads are zero-copy, and take a lock only to look up a segment.
//!
//! **Invariants**
//! * Only bytes below the published end are read. A record keeps the map of its segment alive, and a segment with
//!   readers is not recycled.
//! * A walk skips the log's internal records, and corrupt ranges, which recovery has already reported.

use std::ops::Range;
use std::sync::Arc;

use super::record::{self, Kind, Record};
use super::segment::HEADER;
use super::segments::SegmentHandle;
use super::shared::Shared;
use super::{Position, ReadError, batch};
use stela_types::ids::{Epoch, Offset, PartitionKey};

/// A record that keeps its segment alive.
#[derive(Clone)]
pub struct RecordRef {
    segment: SegmentHandle,
    range: Range<u64>,
    kind: Kind,
    partition: PartitionKey,
    offset: Offset,
    epoch: Epoch,
    commit_lag: u32,
}

impl RecordRef {
    /// Returns the position of the record.
    #[must_use]
    pub fn position(&self) -> Position {
        self.segment.position(self.range.start)
    }

    /// Returns the kind of the record.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the partition of the record.
    #[must_use]
    pub fn partition(&self) -> PartitionKey {
        self.partition
    }

    /// See [`Kind`].
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// See [`Kind`].
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// See [`NewRecord::commit_lag`](super::NewRecord::commit_lag).
    #[must_use]
    pub fn commit_lag(&self) -> u32 {
        self.commit_lag
    }

    /// Returns the header and body as stored on disk, including the checksum.
    #[inline]
    #[must_use]
    pub fn raw(&self) -> &[u8] {
        self.segment.bytes(self.range.clone()).unwrap_or_default()
    }

    /// Returns the body.
    #[inline]
    #[must_use]
    pub fn body(&self) -> &[u8] {
        self.raw().get(record::RECORD_HEADER..).unwrap_or_default()
    }
}

impl std::fmt::Debug for RecordRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?} {} {}@{} {:?}",
            self.kind,
            self.partition,
            self.offset,
            self.epoch,
            self.position()
        )
    }
}

/// A reference that keeps a segment mapped. It lets callers that store positions inside records, such as those of
/// values, read them without going through the log.
#[derive(Clone)]
pub struct SegmentRef {
    segment: SegmentHandle,
    limit: u64,
}

impl SegmentRef {
    /// Returns the bytes from `position` to the end of the data that was written when this reference was taken. Returns
    /// `None` if `position` is outside the segment or in a corrupt range.
    #[inline]
    #[must_use]
    pub fn from(&self, position: Position) -> Option<&[u8]> {
        let byte = position.0.checked_sub(self.segment.base)?;
        if byte < HEADER || byte > self.limit || self.segment.hole(byte).is_some() {
            return None;
        }
        self.segment.bytes(byte..self.limit)
    }

    /// Returns the position of the first batch, and all bytes that [`from`](Self::from) can return. Returns `None` if
    /// the segment has corrupt ranges.
    #[must_use]
    pub fn intact_bytes(&self) -> Option<(Position, &[u8])> {
        let bytes = self.segment.bytes(HEADER..self.limit)?;
        (!self.segment.has_holes()).then_some((self.segment.position(HEADER), bytes))
    }

    /// Returns whether the disk failed to read any of these bytes. Call this after reading them.
    #[must_use]
    pub fn is_unreadable(&self, position: Position, len: usize) -> bool {
        let byte = position.0.saturating_sub(self.segment.base) as usize;
        self.segment.map.is_unreadable(byte..byte.saturating_add(len))
    }

    /// Returns the map of the segment and the offset of `position` in it, for a caller that manages the page cache.
    #[must_use]
    pub fn locate(&self, position: Position) -> (&super::Map, usize) {
        (&self.segment.map, position.0.saturating_sub(self.segment.base) as usize)
    }

    /// Prefetches the first bytes of the record at `position` into the CPU cache.
    #[inline]
    pub fn fetch(&self, position: Position) {
        if let Some(byte) = position.0.checked_sub(self.segment.base) {
            self.segment.map.fetch(byte as usize);
        }
    }

    /// Returns the record that starts at `position`.
    #[inline]
    #[must_use]
    pub fn record(&self, position: Position) -> Option<Record<'_>> {
        let bytes = self.from(position).filter(|bytes| !batch::starts_with_header(bytes))?;
        record::decode(bytes).ok()
    }
}

impl std::fmt::Debug for SegmentRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SegmentRef({})", self.segment.number)
    }
}

impl Shared {
    #[inline]
    pub(super) fn hold(&self, position: Position) -> Result<SegmentRef, ReadError> {
        let end = self.end();
        let Some(segment) = self.segment(position) else {
            let start = self.start();
            return Err(if position < start {
                ReadError::Purged { at: position, start }
            } else {
                ReadError::Absent { at: position }
            });
        };

        let byte = position.0 - segment.base;
        if byte < HEADER || segment.hole(byte).is_some() {
            return Err(ReadError::Absent { at: position });
        }

        let (limit, _) = segment.end(end);
        Ok(SegmentRef { segment, limit })
    }

    #[inline]
    pub(super) fn read(&self, position: Position) -> Result<RecordRef, ReadError> {
        let SegmentRef { segment, limit } = self.hold(position)?;
        let byte = position.0 - segment.base;

        let absent = Err(ReadError::Absent { at: position });
        let Some(bytes) = segment.bytes(byte..limit) else { return absent };
        if batch::starts_with_header(bytes) {
            return absent;
        }
        let Ok(record) = record::decode(bytes) else { return absent };

        Ok(RecordRef {
            range: byte..byte + record.raw.len() as u64,
            kind: record.kind,
            partition: record.partition,
            offset: record.offset,
            epoch: record.epoch,
            commit_lag: record.commit_lag,
            segment,
        })
    }
}

/// A cursor over the records of the log. It can continue after more records have been appended.
pub struct Walk {
    log: Arc<Shared>,
    position: Position,
    /// The end of the record that was returned last.
    previous_end: Position,
    segment: Option<SegmentHandle>,
}

impl Walk {
    pub(super) fn new(log: Arc<Shared>, from: Position) -> Self {
        Self { log, position: from, previous_end: from, segment: None }
    }

    /// Returns the next record, or `None` at the current end of the log.
    #[allow(clippy::should_implement_trait)] // a lending iterator
    pub fn next(&mut self) -> Option<Record<'_>> {
        self.next_at().map(|(_, record)| record)
    }

    /// Returns the next record and its position.
    pub fn next_at(&mut self) -> Option<(Position, Record<'_>)> {
        let end = self.seek_next_record()?;
        let position = std::mem::replace(&mut self.position, end);
        let segment = self.segment.as_deref()?;

        // Batch headers lie between the records, so the range starts at the end of the previous record.
        let from = std::mem::replace(&mut self.previous_end, end).0.max(segment.base);
        segment
            .map
            .read_ahead_after((from - segment.base) as usize..(end.0 - segment.base) as usize);

        let bytes = segment.bytes(position.0 - segment.base..end.0 - segment.base)?;
        Some((position, record::decode(bytes).ok()?))
    }

    /// Returns the position of the record that [`next`](Self::next) will return, or the end of the log if there is none
    /// yet.
    pub fn position(&mut self) -> Position {
        if self.seek_next_record().is_none() {
            self.position = self.position.max(self.log.end());
        }
        self.position
    }

    /// Advances to the next record that is not internal to the log, and returns its end.
    fn seek_next_record(&mut self) -> Option<Position> {
        loop {
            // Read the end before looking up the segment. If the segment is sealed in between, its own end is still
            // correct for this end of the log.
            let end = self.log.end();
            let segment = match self.segment.take() {
                Some(segment) => segment,
                None => self.log.segment_from(self.position.0 / self.log.length)?,
            };

            self.position = self.position.max(segment.position(HEADER));
            let (limit, sealed) = segment.end(end);
            let mut byte = self.position.0 - segment.base;
            while let Some((start, record)) = segment.record(byte, limit) {
                byte = start + record.raw.len() as u64;
                if record.kind != Kind::Ends {
                    let record_end = segment.position(byte);
                    self.position = segment.position(start);
                    self.segment = Some(segment);
                    return Some(record_end);
                }
            }

            // This segment is exhausted. The walk stays on it until it is sealed and has a successor.
            self.position = segment.position(byte.max(limit));
            let next = if sealed { self.log.segment_from(segment.number + 1) } else { None };
            if next.is_none() {
                self.segment = Some(segment);
                return None;
            }
            self.segment = next;
        }
    }
}
