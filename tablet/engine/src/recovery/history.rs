//! The *history* of a replica: the committed entries that backups and watches can still read.
//!
//! A replica that is copied as a snapshot would have no entry before that snapshot. It therefore *inherits* the entries
//! that its sender has retained, and appends them to the log as `Inherited` records. The `Installed` record of the
//! snapshot follows them, and names the first one. From then on, they are trimmed like any other part of the log:
//!
//! ```text
//! Inherited 7, 8, 9 | Installed 9, inherits from 7 | Entry 10, 11     history: 7 to 11, replicated: 10 to 11
//! ```
//!
//! **Invariants**
//! * Inherited entries are never applied or sent to a follower's log, so replication does not depend on them.
//! * They count only if they end at the snapshot, so the records of an interrupted copy are ignored.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use stela_storage::log::{self, Kind, Log, Malformed, NewRecord, Position, RecordRef};
use stela_types::ids::{Offset, PartitionKey};

use super::offset_index::{self, LookupError, OffsetIndex};

/// The positions of consecutive `Inherited` records of one partition.
#[derive(Clone, Debug, Default)]
pub struct InheritedLog {
    index: OffsetIndex,
    /// Earlier entries in the index are left over from an interrupted copy.
    first: Offset,
    last: Offset,
}

impl InheritedLog {
    /// Records an appended record. Unless it continues the earlier ones, these are forgotten.
    pub fn push(&mut self, offset: Offset, position: Position) {
        if offset != self.last.next() {
            *self = Self::default();
        }
        self.index.push(offset, position);
        self.last = offset;
    }

    /// Returns the offsets of the entries, unless there are none.
    #[must_use]
    pub fn offsets(&self) -> Option<RangeInclusive<Offset>> {
        Some(self.index.first()?.max(self.first)..=self.last)
    }

    /// Returns the offset of the first entry, if the entries lead up to a snapshot at `offset`.
    #[must_use]
    pub fn first_before_snapshot(&self, offset: Offset) -> Option<Offset> {
        let (first, last) = self.offsets()?.into_inner();
        (last == offset).then_some(first)
    }

    /// Returns the entries that a snapshot at `offset` inherits, if its `Installed` record names the `first` one.
    pub(super) fn into_inherited(self, first: Option<Offset>, offset: Offset) -> Self {
        match first {
            Some(first) if self.last == offset => Self { first, ..self },
            _ => Self::default(),
        }
    }

    /// Returns a log position at or before the first entry.
    pub(super) fn start(&self) -> Option<Position> {
        self.index.before(*self.offsets()?.start())
    }

    /// Forgets the entries before `start`, where the log is about to be trimmed.
    pub(super) fn trim(&mut self, start: Position) {
        self.index.trim(start, None);
    }

    /// Like [`offset_index::read_entries`], but ends at the last inherited entry.
    pub(super) fn read(
        &self,
        log: &Log,
        key: PartitionKey,
        offsets: RangeInclusive<Offset>,
        budget: usize,
    ) -> Result<Vec<RecordRef>, LookupError> {
        let (from, to) = offsets.into_inner();
        if !self.offsets().is_some_and(|offsets| offsets.contains(&from)) {
            return Err(LookupError::Gone(from));
        }

        let offsets = from..=to.min(self.last);
        offset_index::read_records(log, &self.index, Kind::Inherited, key, offsets, budget)
    }
}

/// The body of an `Installed` record: `snapshot ID u64`, and from format level 6 optionally `first inherited u64`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InstalledBody {
    /// The ID of the snapshot.
    pub snapshot_id: u64,
    /// The first of the `Inherited` records that lead up to the snapshot.
    pub first_inherited: Option<Offset>,
}

impl InstalledBody {
    /// Returns the bytes of the body.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut body = self.snapshot_id.to_le_bytes().to_vec();
        body.extend(self.first_inherited.iter().flat_map(|first| first.0.to_le_bytes()));
        body
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let (id, rest) = body.split_first_chunk()?;
        let first_inherited = rest.first_chunk().map(|first| Offset(u64::from_le_bytes(*first)));
        Some(Self { snapshot_id: u64::from_le_bytes(*id), first_inherited })
    }
}

/// A copy of the positions of a replica's history, with which it can be read without the replica's lock.
#[derive(Clone, Debug)]
pub struct HistoryReader {
    pub(super) inherited: InheritedLog,
    pub(super) own: OffsetIndex,
}

impl HistoryReader {
    /// Reads at least the first of the entries, and then as many as fit into `budget` bytes. It may stop earlier.
    ///
    /// # Errors
    /// Fails if the log no longer has the entries or cannot be read.
    pub fn read(
        &self,
        log: &Log,
        key: PartitionKey,
        offsets: RangeInclusive<Offset>,
        budget: usize,
    ) -> Result<Vec<RecordRef>, LookupError> {
        if *offsets.start() <= self.inherited.last {
            return self.inherited.read(log, key, offsets, budget);
        }
        offset_index::read_records(log, &self.own, Kind::Entry, key, offsets, budget)
    }
}

/// Verifies a record of the history, and returns its bytes as an ordinary entry.
///
/// # Errors
/// Fails if the record is corrupt, so that corrupt bytes never get a fresh checksum.
pub fn verified_entry(record: &RecordRef) -> Result<Cow<'_, [u8]>, Malformed> {
    let verified = log::parse(record.raw()).next().unwrap_or(Err(Malformed("it is empty")))?;
    if verified.kind == Kind::Entry {
        return Ok(Cow::Borrowed(verified.raw));
    }

    let entry = NewRecord {
        kind: Kind::Entry,
        partition: verified.partition,
        offset: verified.offset,
        epoch: verified.epoch,
        commit_lag: 0,
        body: &[verified.body],
    };
    entry.to_bytes().map(Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inherited(offsets: impl IntoIterator<Item = u64>) -> InheritedLog {
        let mut log = InheritedLog::default();
        for (position, offset) in (1..).zip(offsets) {
            log.push(Offset(offset), Position(position << 20));
        }
        log
    }

    #[test]
    fn entries_before_a_gap_or_a_restart_are_forgotten() {
        assert_eq!(inherited([]).offsets(), None);
        assert_eq!(inherited([1, 2, 3]).offsets(), Some(Offset(1)..=Offset(3)));
        assert_eq!(inherited([3, 4, 7, 8]).offsets(), Some(Offset(7)..=Offset(8)));
        assert_eq!(inherited([3, 4, 5, 4]).offsets(), Some(Offset(4)..=Offset(4)));
    }

    #[test]
    fn snapshot_inherits_only_the_entries_that_its_record_names() {
        let adopted = |first: Option<u64>, snapshot: u64| {
            inherited(3..=9).into_inherited(first.map(Offset), Offset(snapshot)).offsets()
        };
        assert_eq!(adopted(Some(6), 9), Some(Offset(6)..=Offset(9)));
        assert_eq!(adopted(Some(1), 9), Some(Offset(3)..=Offset(9)), "the first were trimmed");
        assert_eq!(adopted(Some(6), 10), None);
        assert_eq!(adopted(None, 9), None);
    }

    #[test]
    fn installed_body_round_trips() {
        for first_inherited in [None, Some(Offset(7))] {
            let body = InstalledBody { snapshot_id: u64::MAX - 1, first_inherited };
            assert_eq!(InstalledBody::decode(&body.encode()), Some(body));
        }
        assert_eq!(InstalledBody::decode(&[1, 2]), None);
    }
}
