//! Where the entries of one replica are in the log.
//!
//! **Invariant**: `recent` holds an unbroken run of entries that ends with the last one in the log.

use std::collections::VecDeque;

use stela_common::log::{Log, Position, ReadError, RecordRef};
use stela_replica::epochs::Epochs;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use crate::snapshot::Header;
use crate::store::places::{self, Places, Unreadable};
use crate::store::recover::{Loaded, Loading};

/// Readable entries whose places are kept in `recent`, for followers that are a little behind.
const RECENT: usize = 256;

/// The reason why an entry of a replica cannot be read from the log.
#[derive(Debug, thiserror::Error)]
pub enum EntryReadError {
    /// The search through the sparse offset index failed.
    #[error(transparent)]
    Lookup(#[from] Unreadable),
    /// The record at a known position cannot be read.
    #[error(transparent)]
    Log(#[from] ReadError),
    /// The log does not contain the entry.
    #[error("it is not there")]
    Missing,
}

/// The place and the epoch of an entry.
#[derive(Clone, Copy, Debug)]
pub struct Recent {
    /// Its place.
    pub at: Position,
    /// Its epoch.
    pub epoch: Epoch,
}

/// What the log has of one replica.
pub struct Entries {
    /// From offset to place.
    pub places: Places,
    /// Epochs of the entries in the log, as written (the core's may be ahead while a write fails).
    pub epochs: Epochs,
    /// The highest epoch in the log.
    pub epoch: Epoch,
    /// The log may delete what it has of the replica: what cannot be in a snapshot is in files of its own (R29).
    pub released: bool,
    /// The run of entries at the end of the log: the first one's offset, and their places.
    recent: (Offset, VecDeque<Recent>),
    /// Earlier records are not read when the replica is loaded again (R26).
    replay_from: Position,
    /// The record at `replay_from` is the `Installed` record of its snapshot, which has to stay.
    installed: bool,
}

impl Entries {
    /// What was found in the log.
    #[must_use]
    pub fn new(loaded: &mut Loaded) -> Self {
        Self {
            places: std::mem::take(&mut loaded.places),
            epochs: loaded.epochs.clone(),
            epoch: loaded.epoch,
            released: loaded.released,
            recent: (loaded.last.next(), VecDeque::new()),
            replay_from: loaded.replay_from,
            installed: loaded.installed,
        }
    }

    /// The last entry in the log.
    #[must_use]
    pub fn last(&self) -> Offset {
        Offset(self.recent.0.0 + self.recent.1.len() as u64 - 1)
    }

    /// The place of an entry near the end of the log.
    #[must_use]
    pub fn recent(&self, offset: Offset) -> Option<Recent> {
        let at = offset.0.checked_sub(self.recent.0.0)?;
        self.recent.1.get(usize::try_from(at).ok()?).copied()
    }

    /// Sets the places of the last entries, when they are known.
    pub fn set_recent(&mut self, tail: VecDeque<Recent>) {
        self.recent = (Offset(self.last().0 + 1 - tail.len() as u64), tail);
    }

    /// An entry is in the log. `base` is the last one in the snapshot, `applied` the last readable one.
    pub fn appended(&mut self, offset: Offset, new: Recent, base: Offset, applied: Offset) {
        debug_assert_eq!(offset, self.last().next());
        if offset == base.next() && !self.installed {
            self.replay_from = new.at;
        }
        self.recent.1.push_back(new);
        self.places.push(offset, new.at);
        self.epochs.appended(new.epoch, offset);
        self.epoch = self.epoch.max(new.epoch);
        while self.recent.1.len() > RECENT && self.recent.0 <= applied {
            self.recent.1.pop_front();
            self.recent.0 = self.recent.0.next();
        }
    }

    /// Entries above `to` are void, by the record at `cut`.
    pub fn truncated(&mut self, to: Offset, cut: Position) {
        if to < self.recent.0 {
            self.recent = (to.next(), VecDeque::new());
        } else {
            let left = usize::try_from(to.0 + 1 - self.recent.0.0).unwrap_or(usize::MAX);
            self.recent.1.truncate(left);
        }
        self.places.truncate(to, cut);
        self.epochs.truncate(to);
    }

    /// A snapshot that was made here is in force: earlier records are not needed.
    pub fn covered(&mut self, replay_from: Position) {
        (self.replay_from, self.installed) = (replay_from, false);
    }

    /// A leader's snapshot has replaced all entries, by the record at `at`.
    pub fn installed(&mut self, header: &Header, at: Position) {
        self.epochs = header.epochs.clone();
        self.epoch = self.epoch.max(header.last_epoch);
        self.places = Places::default();
        self.recent = (header.offset.next(), VecDeque::new());
        (self.replay_from, self.installed, self.released) = (at, true, false);
    }

    /// Earlier records are not read when the replica is loaded again (R26).
    #[must_use]
    pub fn replay_from(&self) -> Position {
        self.replay_from
    }

    /// Whether the record at [`replay_from`](Self::replay_from) is the `Installed` record of its snapshot.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.installed
    }

    /// The entries behind that one, which is not before the last readable one.
    #[must_use]
    pub fn behind(&self, offset: Offset) -> Vec<Loading> {
        let all = (self.recent.0.0..).map(Offset).zip(&self.recent.1);
        let behind = all.filter(|(o, _)| *o > offset);
        behind.map(|(offset, r)| Loading { offset, epoch: r.epoch, at: r.at }).collect()
    }

    /// The first entry that the log still has of it: a follower that needs an earlier one needs a snapshot.
    #[must_use]
    pub fn floor(&self) -> Offset {
        self.places.first().map_or(self.recent.0, |first| first.min(self.recent.0))
    }

    /// Entries up to there are not in the log any more.
    #[must_use]
    pub fn below(&self) -> Offset {
        Offset(self.floor().0.saturating_sub(1))
    }

    /// The log before `start` is about to be deleted. `base` and `applied` are as for [`appended`](Self::appended).
    pub fn trim(&mut self, start: Position, base: Offset, applied: Offset) {
        let first = base.next();
        let needed = (self.last() >= first && self.replay_from >= start)
            .then_some((first, self.replay_from))
            .filter(|_| !self.installed);
        self.places.trim(start, needed);
        while self.recent.1.front().is_some_and(|r| r.at < start) && self.recent.0 <= applied {
            self.recent.1.pop_front();
            self.recent.0 = self.recent.0.next();
        }
    }

    /// The place of an entry that the log has.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn place(
        &self,
        log: &Log,
        key: PartitionKey,
        offset: Offset,
    ) -> Result<Position, EntryReadError> {
        if let Some(recent) = self.recent(offset) {
            return Ok(recent.at);
        }
        let found = places::read_entries(log, &self.places, key, offset, offset, 0)?;
        found.first().map(|r| r.position()).ok_or(EntryReadError::Missing)
    }

    /// The records of the entries from an offset on: as many as the budget, in bytes, allows, and at least one.
    ///
    /// # Errors
    /// One cannot be read.
    pub fn read(
        &self,
        log: &Log,
        key: PartitionKey,
        from: Offset,
        budget: usize,
    ) -> Result<Vec<RecordRef>, EntryReadError> {
        if self.recent(from).is_none() {
            return Ok(places::read_entries(log, &self.places, key, from, self.last(), budget)?);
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
