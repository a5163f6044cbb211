//! A sparse index from a partition's offsets to positions in the log, like Kafka's offset index.
//!
//! The index keeps about one *mark*, a pair of an offset and a log position, per 32 KiB of log. A lookup scans the log
//! from the last mark at or before its offset.
//!
//! **Invariants** (R26, R27)
//! * Marks ascend in both offset and position.
//! * Each entry between two marks is the first record with its offset after the earlier mark's position. A truncation
//!   adds a mark after the entries that it removed, whose offsets are not below that mark's. A removed entry is
//!   therefore never mistaken for its replacement.

use std::ops::RangeInclusive;

use stela_storage::log::{Kind, Log, Position, ReadError, RecordRef};
use stela_types::ids::{Offset, PartitionKey};

/// The approximate distance between two marks.
const MARK_INTERVAL_BYTES: u64 = 32 << 10;

/// The sparse offset index of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OffsetIndex(Vec<(Offset, Position)>);

/// The reason why entries could not be read from the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LookupError {
    /// The entry has been deleted from the log, or never existed.
    #[error("the log does not have entry {0} any more")]
    Gone(Offset),
    /// The log ended, or was corrupt, before the entry was found.
    #[error("entry {0} is not where it should be: the log is corrupt")]
    Missing(Offset),
    /// Reading the log failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl OffsetIndex {
    /// Records the position of a newly appended entry.
    pub fn push(&mut self, offset: Offset, position: Position) {
        match self.0.last_mut() {
            // A truncation sets its mark before the next entry arrives. Move the mark forward to skip the records of
            // other partitions in between.
            Some((last, mark_position)) if *last == offset => {
                *mark_position = (*mark_position).max(position)
            }
            // No mark is added out of order, or close to the previous one.
            Some((last, mark_position))
                if *last > offset
                    || position.0.saturating_sub(mark_position.0) < MARK_INTERVAL_BYTES => {}
            _ => self.0.push((offset, position)),
        }
    }

    /// Removes the entries after `to`. Their replacements follow the truncation record at `truncated_at`.
    pub fn truncate(&mut self, to: Offset, truncated_at: Position) {
        self.0.truncate(self.0.partition_point(|(offset, _)| *offset <= to));
        self.0.push((to.next(), truncated_at));
    }

    /// Returns the first offset that can be found.
    #[must_use]
    pub fn first(&self) -> Option<Offset> {
        self.0.first().map(|(offset, _)| *offset)
    }

    /// Drops the marks before `start`, after that part of the log has been deleted. `needed`, an entry at or after
    /// `start`, remains findable.
    pub fn trim(&mut self, start: Position, needed: Option<(Offset, Position)>) {
        self.0.drain(..self.0.partition_point(|(_, position)| *position < start));
        if let Some((offset, position)) = needed
            && self.first().is_none_or(|first| first > offset)
        {
            self.0.insert(0, (offset, position));
        }
    }

    /// Returns the part of the index that finds at least the `bytes` of log from the entry `offset` on. Later entries
    /// are not found reliably, so the second result is the last offset that may be looked up, unless all may.
    #[must_use]
    pub fn slice(&self, offset: Offset, bytes: u64) -> (Self, Option<Offset>) {
        let first = self.0.partition_point(|(mark, _)| *mark <= offset).saturating_sub(1);
        let marks =
            usize::try_from(bytes / MARK_INTERVAL_BYTES).unwrap_or(usize::MAX).saturating_add(1);
        let end = self.0.len().min(first.saturating_add(marks));
        let last_offset = self.0.get(end).map(|(next, _)| Offset(next.0 - 1));
        (Self(self.0[first..end].to_vec()), last_offset)
    }

    /// Returns a log position at or before the entries from `offset` on.
    #[must_use]
    pub fn before(&self, offset: Offset) -> Option<Position> {
        self.find(offset).map(|(position, _)| position)
    }

    /// Returns the position of the mark at or before `offset`, and the offset of the next mark.
    fn find(&self, offset: Offset) -> Option<(Position, Option<Offset>)> {
        let next_mark = self.0.partition_point(|(mark, _)| *mark <= offset);
        let (_, position) = self.0.get(next_mark.checked_sub(1)?)?;
        Some((*position, self.0.get(next_mark).map(|(mark, _)| *mark)))
    }
}

/// Reads the entries `from..=to`: at least one, and then as many as fit into `budget` bytes.
///
/// # Errors
/// Fails if the log no longer has the entries or cannot be read.
pub fn read_entries(
    log: &Log,
    offset_index: &OffsetIndex,
    key: PartitionKey,
    from: Offset,
    to: Offset,
    budget: usize,
) -> Result<Vec<RecordRef>, LookupError> {
    read_records(log, offset_index, Kind::Entry, key, from..=to, budget)
}

/// Like [`read_entries`], for an index of records of this `kind`.
pub(super) fn read_records(
    log: &Log,
    offset_index: &OffsetIndex,
    kind: Kind,
    key: PartitionKey,
    offsets: RangeInclusive<Offset>,
    budget: usize,
) -> Result<Vec<RecordRef>, LookupError> {
    let (from, to) = offsets.into_inner();
    let mut records = Vec::new();
    let mut next = from;
    let mut bytes = 0;

    'marks: while next <= to {
        let (mark_position, next_mark) = offset_index.find(next).ok_or(LookupError::Gone(next))?;
        let mut walk = log.walk(mark_position);
        loop {
            let position = walk.position();
            let Some(record) = walk.next() else { return Err(LookupError::Missing(next)) };
            if record.partition != key || record.kind != kind || record.offset != next {
                continue;
            }

            bytes += record.raw.len();
            if bytes > budget && !records.is_empty() {
                return Ok(records);
            }
            records.push(log.read(position)?);
            next = next.next();
            if next > to {
                return Ok(records);
            }

            // The search restarts at each mark, because truncated entries may precede it.
            if next_mark == Some(next) {
                continue 'marks;
            }
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_mark_moves_to_the_next_entry() {
        let mut index = OffsetIndex::default();
        index.push(Offset(1), Position(100));
        index.push(Offset(2), Position(200));
        index.truncate(Offset(1), Position(300));
        assert_eq!(index.find(Offset(2)), Some((Position(300), None)));
        index.push(Offset(2), Position(900_000));
        assert_eq!(index.find(Offset(2)), Some((Position(900_000), None)));
        assert_eq!(index.find(Offset(1)), Some((Position(100), Some(Offset(2)))));
    }
}
