//! Reads the state of each partition from snapshots and log when a tablet starts.
//!
//! The log is read once from front to back, and later records overrule earlier ones (R26). A snapshot says from where
//! on records count; a truncation voids entries, an installed snapshot all entries before it, and a purge everything of
//! a partition. A partition is damaged (R30) if entries are missing or recovery reports damage: it keeps the entries
//! before the gap, and neither leads nor counts until it has been rebuilt. Missing entries do not matter if a later
//! record makes them void, so the log can be deleted up to the first record that is in force.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stela_common::log::{End, Kind, Log, Position, Record, Recovery};
use stela_replica::epochs::Epochs;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::checkpoint::Saved;
use super::places::Places;
use crate::snapshot::Snapshot;
use crate::snapshot::files::FoundSnapshots;
use stela_shard::dedup::Dedup;

/// An entry that is in force.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loading {
    /// Its offset.
    pub offset: Offset,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its place.
    pub at: Position,
}

/// The state of one partition, read from its snapshot and its log.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// The snapshot, which has the earlier entries.
    pub snapshot: Option<Arc<Snapshot>>,
    /// Earlier records of the partition are dead (R26).
    pub replay_from: Position,
    /// Whether the record at `replay_from` is the `Installed` record of the snapshot.
    pub installed: bool,
    /// The highest epoch that the replica acted in.
    pub epoch: Epoch,
    /// Epochs of the entries, those in the snapshot included.
    pub epochs: Epochs,
    /// The last entry.
    pub last: Offset,
    /// A lower bound of the commit offset.
    pub commit: Offset,
    /// Why the copy is not known to be whole (R30).
    pub damage: Option<String>,
    /// The request ids at the snapshot, or at the saved indexes (R32).
    pub dedup: Dedup,
    /// The places of entries, including those in the snapshot that the log still has.
    pub places: Places,
    /// The entries behind the snapshot.
    pub entries: Vec<Loading>,
    /// The saved indexes, which have the entries between the snapshot and `entries`.
    pub saved: Option<Saved>,
    /// Whether the partition was dropped.
    pub purged: bool,
    /// Whether the log may delete its records.
    pub released: bool,
    /// What is wrong with its snapshot; it does not matter if the log still has all entries.
    wrong: Option<String>,
    /// Entries behind this one are missing, unless they are void.
    gap: Option<Offset>,
    /// The last entry in `places` that is before `replay_from`.
    dead: Option<Offset>,
}

/// Reads the log, on top of the snapshots that were found.
#[must_use]
pub fn replay(
    log: &Log,
    recovery: &Recovery,
    found: &BTreeMap<PartitionKey, FoundSnapshots>,
) -> BTreeMap<PartitionKey, Loaded> {
    let mut loaded: BTreeMap<PartitionKey, Loaded> =
        found.iter().map(|(key, found)| (*key, Loaded::begin(found))).collect();
    let mut walk = log.walk(log.start());
    while let Some((at, record)) = walk.next_at() {
        if !matches!(record.kind, Kind::Ends | Kind::Vote | Kind::Note) {
            loaded.entry(record.partition).or_default().take(at, &record, found);
        }
    }
    for key in recovery.ends.keys() {
        // Entries that the log has deleted must be in a snapshot (promise 5).
        loaded.entry(*key).or_default();
    }
    for (key, partition) in &mut loaded {
        partition.finish(recovery.ends.get(key));
    }
    for damage in &recovery.damage {
        let end = Position(damage.at.0 + damage.bytes);
        for key in &damage.suspects {
            let partition = loaded.entry(*key).or_default();
            // Damage before the end of its snapshot does not matter.
            if end > partition.replay_from {
                partition.damaged("its entries in the log are damaged");
            }
        }
    }
    loaded
}

impl Loaded {
    /// The position from which the log is needed to load it again; `None`: the log is not needed.
    #[must_use]
    pub fn needs(&self) -> Option<Position> {
        if self.released {
            return None;
        }
        if self.damage.is_some() || self.installed {
            return Some(self.replay_from);
        }
        self.entries.first().map(|first| first.at)
    }

    /// Earlier records are not read when it is loaded again.
    #[must_use]
    pub fn counts_from(&self) -> Position {
        let first = self.entries.first().filter(|_| !self.installed && self.saved.is_none());
        first.map_or(self.replay_from, |first| first.at)
    }

    /// Its entries have been moved out of the log.
    pub fn release(&mut self) {
        self.released = true;
        self.entries.clear();
        (self.last, self.commit) = (self.base(), self.base());
        self.epochs.truncate(self.last);
        self.damaged("its entries were moved to lost+found");
    }

    fn begin(found: &FoundSnapshots) -> Self {
        match (&found.local, &found.wrong) {
            (Some(snapshot), _) => Self::of(snapshot, snapshot.header().replay_from),
            (None, wrong) => Self { wrong: wrong.clone(), ..Self::default() },
        }
    }

    /// The state in a snapshot.
    fn of(snapshot: &Arc<Snapshot>, replay_from: Position) -> Self {
        let header = snapshot.header();
        Self {
            replay_from,
            epoch: header.epoch,
            epochs: header.epochs.clone(),
            last: header.offset,
            commit: header.offset,
            damage: header.damaged.clone(),
            dedup: (&header.dedup).into(),
            snapshot: Some(snapshot.clone()),
            ..Self::default()
        }
    }

    fn damaged(&mut self, why: impl Into<String>) {
        self.damage.get_or_insert_with(|| why.into());
    }

    fn base(&self) -> Offset {
        self.snapshot.as_ref().map_or(Offset(0), |s| s.header().offset)
    }

    fn take(
        &mut self,
        at: Position,
        record: &Record<'_>,
        found: &BTreeMap<PartitionKey, FoundSnapshots>,
    ) {
        if at < self.replay_from {
            return self.pass(at, record);
        }
        self.cross();
        if record.kind != Kind::Purge {
            self.purged = false;
        }
        match record.kind {
            Kind::Entry => self.entry(at, record),
            Kind::EpochStart => self.epoch = self.epoch.max(record.epoch),
            Kind::Truncate => self.truncate(record.offset, at),
            Kind::Purge if record.offset == Offset(0) || record.offset >= self.last => {
                *self = Self { purged: true, ..Self::default() };
            }
            // This version does not write it. The copy must not claim entries that it cannot read.
            Kind::Purge => self.damaged("a part of it was purged by another version"),
            Kind::Installed => self.install(at, record, found.get(&record.partition)),
            Kind::Ends | Kind::Vote | Kind::Note => {}
        }
    }

    /// Handles a record before `replay_from`: only the places of entries are recorded.
    fn pass(&mut self, at: Position, record: &Record<'_>) {
        match record.kind {
            Kind::Entry => {
                if self.dead.map(Offset::next) != Some(record.offset) {
                    self.places = Places::default();
                }
                self.places.push(record.offset, at);
                self.dead = Some(record.offset);
            }
            Kind::Truncate if self.dead.is_some_and(|last| record.offset < last) => {
                self.places.truncate(record.offset, at);
                self.dead = Some(record.offset);
            }
            Kind::Purge | Kind::Installed => {
                (self.places, self.dead) = (Places::default(), None);
            }
            Kind::Truncate | Kind::EpochStart | Kind::Ends | Kind::Vote | Kind::Note => {}
        }
    }

    /// The following records are in force. Earlier places are kept if they lead up to them.
    fn cross(&mut self) {
        if self.dead.take().is_some_and(|last| last != self.last) {
            self.places = Places::default();
        }
    }

    fn entry(&mut self, at: Position, record: &Record<'_>) {
        if self.gap.is_some() {
            return;
        }
        if record.offset != self.last.next() {
            self.gap = Some(self.last);
            return;
        }
        self.last = record.offset;
        self.epoch = self.epoch.max(record.epoch);
        if self.epochs.last().is_none_or(|(epoch, _)| epoch != record.epoch) {
            self.epochs.push(record.epoch, record.offset);
        }
        self.places.push(record.offset, at);
        self.entries.push(Loading { offset: record.offset, epoch: record.epoch, at });
        let known = Offset(record.offset.0.saturating_sub(u64::from(record.commit_lag)));
        self.commit = self.commit.max(known);
    }

    fn truncate(&mut self, to: Offset, at: Position) {
        if self.gap.is_some_and(|gap| to > gap) || to > self.last {
            // The remaining entries are not here.
            self.gap.get_or_insert(self.last);
            return;
        }
        self.gap = None;
        if to < self.base() {
            return self.damaged(format!(
                "entries above {to} were cut, but its snapshot has them up to {}",
                self.base()
            ));
        }
        self.last = to;
        self.commit = self.commit.min(to);
        self.epochs.truncate(to);
        self.places.truncate(to, at);
        self.entries.truncate(self.entries.partition_point(|e| e.offset <= to));
    }

    /// A leader's snapshot took effect here: earlier records are dead (R26).
    fn install(&mut self, at: Position, record: &Record<'_>, found: Option<&FoundSnapshots>) {
        let epoch = self.epoch;
        let id = record.body.first_chunk().map(|id| u64::from_le_bytes(*id));
        let file = id.and_then(|id| found?.installed.get(&id));
        *self = match file {
            Some(Ok(snapshot)) if snapshot.header().offset == record.offset => {
                Self { installed: true, ..Self::of(snapshot, at) }
            }
            Some(Ok(_)) => Self::without("the snapshot that it got is another one"),
            Some(Err(why)) => Self::without(&why.to_string()),
            None => Self::without("the snapshot that it got is not there any more"),
        };
        // Its own epoch stays: those in which the other replica acted do not count.
        self.epoch = epoch.max(record.epoch);
    }

    fn without(why: &str) -> Self {
        Self { damage: Some(why.to_owned()), ..Self::default() }
    }

    fn finish(&mut self, end: Option<&End>) {
        self.cross();
        if self.purged {
            return;
        }
        let wrong = self.wrong.take();
        if let Some(gap) = self.gap {
            let missing = || format!("the log does not have its entries behind {gap}");
            self.damaged(wrong.clone().unwrap_or_else(missing));
        }
        let (last, epoch) = (self.last, self.epochs.epoch_at(self.last));
        match end {
            Some(end) => {
                self.epoch = self.epoch.max(end.acted);
                if (last, epoch) != (end.offset, end.epoch) {
                    let missing = format!(
                        "it ends with entry {last} of epoch {epoch}, but had entry {} of epoch {}",
                        end.offset, end.epoch
                    );
                    self.damaged(wrong.unwrap_or(missing));
                }
            }
            None if self.snapshot.is_some() || wrong.is_some() => {
                self.damaged("its log does not know of it");
            }
            None => {}
        }
    }
}
