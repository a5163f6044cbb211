//! Locates the entries of one replica in the shared log.
//!
//! **Invariant**: `recent` holds a contiguous range of entries that ends with the last one in the log.

use std::collections::VecDeque;

use stela_replica::epochs::Epochs;
use stela_storage::log::{Log, Position, ReadError, RecordRef};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::history::{HistoryReader, InheritedLog};
use super::log_scan::{EntryLocation, RecoveredReplica};
use super::offset_index::{self, LookupError, OffsetIndex};
use crate::snapshot::Header;

/// The number of entries kept in `recent` even after they are applied, for followers that lag slightly.
const RECENT_ENTRY_COUNT: usize = 256;

/// The reason why an entry of a replica cannot be read from the log.
#[derive(Debug, thiserror::Error)]
pub enum EntryReadError {
    /// The search through the sparse offset index failed.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The record at a known position cannot be read.
    #[error(transparent)]
    Log(#[from] ReadError),
    /// The log does not contain the entry.
    #[error("it is not there")]
    Missing,
}

/// The log position and epoch of an entry.
#[derive(Clone, Copy, Debug)]
pub struct RecentEntry {
    /// The position in the log.
    pub at: Position,
    /// The epoch in which the entry was written.
    pub epoch: Epoch,
}

/// An index of one replica's entries in the log.
pub struct ReplicaLog {
    /// A sparse map from offset to log position.
    pub offset_index: OffsetIndex,
    /// Epochs of the entries in the log, as written (the core's may be ahead while a write fails).
    pub epochs: Epochs,
    /// The highest epoch in the log.
    pub epoch: Epoch,
    /// Whether the log may drop this replica's records, because everything outside its snapshot has been saved to
    /// separate files (R29).
    pub released: bool,
    /// The entries that are arriving with a snapshot which has not been installed yet.
    pub incoming: InheritedLog,
    /// The ID that this snapshot has at its sender.
    pub incoming_snapshot_id: u64,
    /// The entries that arrived with the last installed snapshot.
    inherited: InheritedLog,
    /// The offset of the first entry in `recent`.
    first_recent: Offset,
    /// The positions of all entries from `first_recent` to the end.
    recent: VecDeque<RecentEntry>,
    /// The position from which the log is replayed when the replica is reloaded (R26).
    replay_from: Position,
    /// Whether the record at `replay_from` is the snapshot's `Installed` record, which must be retained.
    installed: bool,
}

impl ReplicaLog {
    /// Creates the index from the state recovered from the log.
    #[must_use]
    pub fn new(recovered: &mut RecoveredReplica) -> Self {
        Self {
            offset_index: std::mem::take(&mut recovered.offset_index),
            epochs: recovered.epochs.clone(),
            epoch: recovered.epoch,
            released: recovered.released,
            incoming: InheritedLog::default(),
            incoming_snapshot_id: 0,
            inherited: std::mem::take(&mut recovered.inherited),
            first_recent: recovered.last.next(),
            recent: VecDeque::new(),
            replay_from: recovered.replay_from,
            installed: recovered.installed,
        }
    }

    /// The last entry in the log.
    #[must_use]
    pub fn last(&self) -> Offset {
        Offset(self.first_recent.0 + self.recent.len() as u64 - 1)
    }

    /// Returns the position and epoch of an entry near the end of the log.
    #[must_use]
    pub fn recent(&self, offset: Offset) -> Option<RecentEntry> {
        let index = offset.0.checked_sub(self.first_recent.0)?;
        self.recent.get(usize::try_from(index).ok()?).copied()
    }

    /// Sets the positions of the last entries after loading.
    pub fn set_recent(&mut self, tail: VecDeque<RecentEntry>) {
        self.first_recent = Offset(self.last().0 + 1 - tail.len() as u64);
        self.recent = tail;
    }

    /// Records an appended entry. `base` is the last offset in the snapshot, and `applied` the last applied offset.
    pub fn appended(&mut self, offset: Offset, entry: RecentEntry, base: Offset, applied: Offset) {
        debug_assert_eq!(offset, self.last().next());

        // A replay can start at the first entry after the snapshot, unless it needs the earlier `Installed` record.
        if offset == base.next() && !self.installed {
            self.replay_from = entry.at;
        }

        self.recent.push_back(entry);
        self.offset_index.push(offset, entry.at);
        self.epochs.appended(entry.epoch, offset);
        self.epoch = self.epoch.max(entry.epoch);

        // Entries that have not been applied stay, however many there are.
        while self.recent.len() > RECENT_ENTRY_COUNT && self.first_recent <= applied {
            self.recent.pop_front();
            self.first_recent = self.first_recent.next();
        }
    }

    /// Discards the entries after `to`, following the truncate record at `record_at`.
    pub fn truncated(&mut self, to: Offset, record_at: Position) {
        if to < self.first_recent {
            self.first_recent = to.next();
            self.recent = VecDeque::new();
        } else {
            let kept_entries =
                usize::try_from(to.0 + 1 - self.first_recent.0).unwrap_or(usize::MAX);
            self.recent.truncate(kept_entries);
        }

        self.offset_index.truncate(to, record_at);
        self.epochs.truncate(to);
    }

    /// Records that a local snapshot is active, so that records before `replay_from` are no longer needed.
    pub fn mark_snapshotted(&mut self, replay_from: Position) {
        self.replay_from = replay_from;
        self.installed = false;
    }

    /// Records that a leader's snapshot has replaced all entries. `position` is the position of the `Installed` record.
    pub fn installed(&mut self, header: &Header, position: Position) {
        let incoming = std::mem::take(&mut self.incoming);
        let first_inherited = incoming.first_before_snapshot(header.offset);
        self.inherited = incoming.into_inherited(first_inherited, header.offset);

        self.epochs = header.epochs.clone();
        self.epoch = self.epoch.max(header.last_epoch);
        self.offset_index = OffsetIndex::default();
        self.first_recent = header.offset.next();
        self.recent = VecDeque::new();
        self.replay_from = position;
        self.installed = true;
        self.released = false;
    }

    /// Returns the position from which the log is replayed when the replica is reloaded (R26).
    #[must_use]
    pub fn replay_from(&self) -> Position {
        self.replay_from
    }

    /// Whether the record at [`replay_from`](Self::replay_from) is the `Installed` record of its snapshot.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.installed
    }

    /// Returns the entries after `offset`, which must not be below the last applied offset.
    #[must_use]
    pub fn entries_after(&self, offset: Offset) -> Vec<EntryLocation> {
        let entries = (self.first_recent.0..).map(Offset).zip(&self.recent);
        let later = entries.filter(|(entry_offset, _)| *entry_offset > offset);
        later
            .map(|(offset, entry)| EntryLocation { offset, epoch: entry.epoch, at: entry.at })
            .collect()
    }

    /// Returns the first offset that is still in the log. A follower that needs an earlier entry needs a snapshot.
    #[must_use]
    pub fn floor(&self) -> Offset {
        self.offset_index.first().map_or(self.first_recent, |first| first.min(self.first_recent))
    }

    /// Returns the last offset that is no longer in the log.
    #[must_use]
    pub fn last_trimmed(&self) -> Offset {
        Offset(self.floor().0.saturating_sub(1))
    }

    /// Returns the first offset of the [history](super::history), from which backups and watches can read.
    #[must_use]
    pub fn history_floor(&self) -> Offset {
        let floor = self.floor();
        let adjoining = self.inherited.offsets().filter(|offsets| offsets.end().next() == floor);
        adjoining.map_or(floor, |offsets| *offsets.start())
    }

    /// Returns a log position at or before all inherited entries, including those that are still arriving.
    #[must_use]
    pub fn inherited_from(&self) -> Option<Position> {
        self.inherited.start().or(self.incoming.start())
    }

    /// Like [`read`](Self::read), for any entry of the history.
    ///
    /// # Errors
    /// Fails if a record cannot be read.
    pub fn read_history(
        &self,
        log: &Log,
        key: PartitionKey,
        from: Offset,
        budget: usize,
    ) -> Result<Vec<RecordRef>, EntryReadError> {
        if from >= self.floor() {
            return self.read(log, key, from, budget);
        }
        Ok(self.inherited.read(log, key, from..=self.last(), budget)?)
    }

    /// Returns a reader of the history as it is now.
    #[must_use]
    pub fn history_reader(&self) -> HistoryReader {
        // The oldest of the recent entries may have lost their mark to a trim.
        let mut own = self.offset_index.clone();
        let oldest_recent = self.recent.front().map(|entry| (self.first_recent, entry.at));
        own.trim(Position(0), oldest_recent);
        HistoryReader { inherited: self.inherited.clone(), own }
    }

    /// Forgets the positions before `start`, where the log is about to be trimmed. `base` and `applied` are as for
    /// [`appended`](Self::appended).
    pub fn trim(&mut self, start: Position, base: Offset, applied: Offset) {
        self.inherited.trim(start);
        self.incoming.trim(start);

        // The first entry after the snapshot must remain findable, even if its mark is trimmed.
        let first = base.next();
        let is_needed = self.last() >= first && self.replay_from >= start && !self.installed;
        self.offset_index.trim(start, is_needed.then_some((first, self.replay_from)));

        while self.recent.front().is_some_and(|entry| entry.at < start)
            && self.first_recent <= applied
        {
            self.recent.pop_front();
            self.first_recent = self.first_recent.next();
        }
    }

    /// Returns the log position of an entry.
    ///
    /// # Errors
    /// Fails if the entry is missing or cannot be read.
    pub fn position_of(
        &self,
        log: &Log,
        key: PartitionKey,
        offset: Offset,
    ) -> Result<Position, EntryReadError> {
        if let Some(recent) = self.recent(offset) {
            return Ok(recent.at);
        }

        let records = offset_index::read_entries(log, &self.offset_index, key, offset, offset, 0)?;
        records.first().map(|record| record.position()).ok_or(EntryReadError::Missing)
    }

    /// Reads up to `budget` bytes of records starting at offset `from`, and at least one record.
    ///
    /// # Errors
    /// Fails if a record cannot be read.
    pub fn read(
        &self,
        log: &Log,
        key: PartitionKey,
        from: Offset,
        budget: usize,
    ) -> Result<Vec<RecordRef>, EntryReadError> {
        if self.recent(from).is_none() {
            return Ok(offset_index::read_entries(
                log,
                &self.offset_index,
                key,
                from,
                self.last(),
                budget,
            )?);
        }

        let mut records = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while let Some(recent) = self.recent(next) {
            let record = log.read(recent.at)?;
            bytes += record.raw().len();
            if bytes > budget && !records.is_empty() {
                break;
            }
            records.push(record);
            next = next.next();
        }
        Ok(records)
    }
}
