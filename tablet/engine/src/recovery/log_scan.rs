//! Recovers the state of each partition from its snapshots and the log when a tablet starts.
//!
//! The log is scanned once from start to end, and later records override earlier ones (R26). A snapshot gives the
//! position from which records must be replayed. A truncation invalidates the entries after its offset, an installed
//! snapshot invalidates all earlier entries, and a purge invalidates the entire partition.
//!
//! A replica is corrupt if entries are missing or if log recovery reports corruption that affects it (R30). It keeps
//! the entries before the gap, but can neither lead nor count towards a commit until it has been rebuilt. Missing
//! entries do not matter if a later record invalidates them, so the log can be deleted up to the first live record.

use std::collections::BTreeMap;
use std::sync::Arc;

use stela_replica::epochs::Epochs;
use stela_storage::log::{End, Kind, Log, Position, Record, Recovery};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::history::{InheritedLog, InstalledBody};
use super::offset_index::OffsetIndex;
use crate::snapshot::Snapshot;
use crate::snapshot::files::FoundSnapshots;
use stela_shard::dedup::Dedup;

/// The location of a live log entry, which no later record has invalidated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryLocation {
    /// The offset of the entry.
    pub offset: Offset,
    /// The epoch of the entry.
    pub epoch: Epoch,
    /// The position of the entry's record in the log.
    pub at: Position,
}

/// The state of one partition, recovered from its snapshot and the log.
#[derive(Clone, Debug, Default)]
pub struct RecoveredReplica {
    /// The snapshot, which contains the earlier entries.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The position at which replay starts. Earlier records of the partition are obsolete (R26).
    pub replay_from: Position,
    /// Whether the record at `replay_from` is the `Installed` record of the snapshot.
    pub installed: bool,
    /// The highest epoch in which the replica has acted.
    pub epoch: Epoch,
    /// The epochs of all entries, including those in the snapshot.
    pub epochs: Epochs,
    /// The offset of the last entry.
    pub last: Offset,
    /// A lower bound of the commit offset.
    pub commit: Offset,
    /// The reason why the replica may be corrupt or incomplete (R30), or `None` if it is intact.
    pub damage: Option<String>,
    /// The request IDs for deduplication, as of the snapshot (R32).
    pub dedup: Dedup,
    /// The log positions of the entries, including entries in the snapshot that are still in the log.
    pub offset_index: OffsetIndex,
    /// The entries that arrived with the last installed snapshot.
    pub inherited: InheritedLog,
    /// The entries after the snapshot.
    pub entries: Vec<EntryLocation>,
    /// Whether the partition was dropped.
    pub purged: bool,
    /// Whether the partition's records may be deleted from the log.
    pub released: bool,
    /// The error of an unusable local snapshot. It is ignored if the log still has all entries.
    snapshot_error: Option<String>,
    /// The offset after which entries are missing. A later record that invalidates them clears the gap.
    gap_after: Option<Offset>,
    /// The offset of the last entry in `offset_index` that precedes `replay_from`.
    last_obsolete: Option<Offset>,
    /// The `Inherited` records that no `Installed` record has followed yet.
    incoming: InheritedLog,
}

/// Replays the log on top of the snapshots in `snapshots`, and returns the state of each partition.
#[must_use]
pub fn replay(
    log: &Log,
    recovery: &Recovery,
    snapshots: &BTreeMap<PartitionKey, FoundSnapshots>,
) -> BTreeMap<PartitionKey, RecoveredReplica> {
    let mut replicas: BTreeMap<PartitionKey, RecoveredReplica> = snapshots
        .iter()
        .map(|(key, snapshots)| (*key, RecoveredReplica::from_local_snapshot(snapshots)))
        .collect();

    let mut walk = log.walk(log.start());
    while let Some((position, record)) = walk.next_at() {
        if !matches!(record.kind, Kind::Ends | Kind::Vote | Kind::Note) {
            replicas
                .entry(record.partition)
                .or_default()
                .replay_record(position, &record, snapshots);
        }
    }

    for key in recovery.ends.keys() {
        // A partition may have no records left in the log. Its entries must then be in a snapshot, because missing data
        // is never served as empty (guarantee 5).
        replicas.entry(*key).or_default();
    }
    for (key, replica) in &mut replicas {
        replica.finish(recovery.ends.get(key));
    }

    for corruption in &recovery.corruption {
        let end = Position(corruption.at.0 + corruption.bytes);
        for key in &corruption.suspects {
            let replica = replicas.entry(*key).or_default();
            // Corruption is harmless if the snapshot covers that part of the log.
            if end > replica.replay_from {
                replica.mark_corrupt("its entries in the log are corrupt");
            }
        }
    }
    replicas
}

impl RecoveredReplica {
    /// Returns the position from which the log must be retained to recover this replica again, or `None` if the log is
    /// not needed.
    #[must_use]
    pub fn retain_from(&self) -> Option<Position> {
        if self.released {
            return None;
        }
        if self.damage.is_some() || self.installed {
            return Some(self.replay_from);
        }
        self.entries.first().map(|first| first.at)
    }

    /// Returns the position at which the next recovery starts to replay. Earlier records are not needed.
    #[must_use]
    pub fn replay_start(&self) -> Position {
        match self.entries.first() {
            Some(first) if !self.installed => first.at,
            _ => self.replay_from,
        }
    }

    /// Releases the replica's part of the log after its entries have been moved to `lost+found`, and marks the replica
    /// as corrupt.
    pub fn release(&mut self) {
        self.released = true;
        self.entries.clear();
        self.last = self.snapshot_offset();
        self.commit = self.snapshot_offset();
        self.epochs.truncate(self.last);
        self.mark_corrupt("its entries were moved to lost+found");
    }

    fn from_local_snapshot(snapshots: &FoundSnapshots) -> Self {
        match (&snapshots.local, &snapshots.local_error) {
            (Some(snapshot), _) => Self::from_snapshot(snapshot, snapshot.header().replay_from),
            (None, error) => Self { snapshot_error: error.clone(), ..Self::default() },
        }
    }

    /// Returns the state that a snapshot records.
    fn from_snapshot(snapshot: &Arc<Snapshot>, replay_from: Position) -> Self {
        let header = snapshot.header();
        Self {
            replay_from,
            epoch: header.epoch,
            epochs: header.epochs.clone(),
            last: header.offset,
            commit: header.offset,
            damage: header.corruption.clone(),
            dedup: (&header.dedup).into(),
            snapshot: Some(snapshot.clone()),
            ..Self::default()
        }
    }

    fn mark_corrupt(&mut self, reason: impl Into<String>) {
        self.damage.get_or_insert_with(|| reason.into());
    }

    fn snapshot_offset(&self) -> Offset {
        self.snapshot.as_ref().map_or(Offset(0), |snapshot| snapshot.header().offset)
    }

    fn replay_record(
        &mut self,
        position: Position,
        record: &Record<'_>,
        snapshots: &BTreeMap<PartitionKey, FoundSnapshots>,
    ) {
        if record.kind == Kind::Inherited {
            return self.incoming.push(record.offset, position);
        }

        let inherited = self.take_inherited(record);
        if position < self.replay_from {
            self.index_obsolete_record(position, record);
        } else {
            self.replay_live_record(position, record, snapshots);
        }
        if let Some(inherited) = inherited {
            self.inherited = inherited;
        }
    }

    /// Returns the inherited entries that remain after a record, if it replaces or removes the replica.
    fn take_inherited(&mut self, record: &Record<'_>) -> Option<InheritedLog> {
        let first = match record.kind {
            Kind::Installed => InstalledBody::decode(record.body)?.first_inherited,
            Kind::Purge => None,
            _ => return None,
        };
        Some(std::mem::take(&mut self.incoming).into_inherited(first, record.offset))
    }

    fn replay_live_record(
        &mut self,
        position: Position,
        record: &Record<'_>,
        snapshots: &BTreeMap<PartitionKey, FoundSnapshots>,
    ) {
        self.enter_live_records();
        if record.kind != Kind::Purge {
            self.purged = false;
        }

        match record.kind {
            Kind::Entry => self.append_entry(position, record),
            Kind::EpochStart => self.epoch = self.epoch.max(record.epoch),
            Kind::Truncate => self.truncate(record.offset, position),
            Kind::Purge if record.offset == Offset(0) || record.offset >= self.last => {
                *self = Self { purged: true, ..Self::default() };
            }
            // This version never writes a partial purge. The replica must not claim entries that it cannot read.
            Kind::Purge => self.mark_corrupt("a part of it was purged by another version"),
            Kind::Installed => self.install(position, record, snapshots.get(&record.partition)),
            Kind::Ends | Kind::Vote | Kind::Note | Kind::Inherited => {}
        }
    }

    /// Handles a record before `replay_from`, for which only the positions of entries are recorded.
    fn index_obsolete_record(&mut self, position: Position, record: &Record<'_>) {
        match record.kind {
            Kind::Entry => {
                // The index must cover consecutive offsets, so it starts again after a gap.
                if self.last_obsolete.map(Offset::next) != Some(record.offset) {
                    self.offset_index = OffsetIndex::default();
                }
                self.offset_index.push(record.offset, position);
                self.last_obsolete = Some(record.offset);
            }
            Kind::Truncate if self.last_obsolete.is_some_and(|last| record.offset < last) => {
                self.offset_index.truncate(record.offset, position);
                self.last_obsolete = Some(record.offset);
            }
            Kind::Purge | Kind::Installed => {
                self.offset_index = OffsetIndex::default();
                self.last_obsolete = None;
            }
            Kind::Truncate
            | Kind::EpochStart
            | Kind::Ends
            | Kind::Vote
            | Kind::Note
            | Kind::Inherited => {}
        }
    }

    /// Marks the transition from obsolete to live records. The positions of obsolete entries are kept only if they are
    /// contiguous with the live ones.
    fn enter_live_records(&mut self) {
        if self.last_obsolete.take().is_some_and(|last| last != self.last) {
            self.offset_index = OffsetIndex::default();
        }
    }

    fn append_entry(&mut self, position: Position, record: &Record<'_>) {
        // Entries after a gap are unusable, unless a later record closes it.
        if self.gap_after.is_some() {
            return;
        }
        if record.offset != self.last.next() {
            self.gap_after = Some(self.last);
            return;
        }

        self.last = record.offset;
        self.epoch = self.epoch.max(record.epoch);
        if self.epochs.last().is_none_or(|(epoch, _)| epoch != record.epoch) {
            self.epochs.push(record.epoch, record.offset);
        }

        self.offset_index.push(record.offset, position);
        self.entries.push(EntryLocation {
            offset: record.offset,
            epoch: record.epoch,
            at: position,
        });

        // Each record states how far the commit offset lagged behind it.
        let committed = Offset(record.offset.0.saturating_sub(u64::from(record.commit_lag)));
        self.commit = self.commit.max(committed);
    }

    /// Replays a truncation, which closes a gap if it removes the missing entries too.
    fn truncate(&mut self, to: Offset, position: Position) {
        if self.gap_after.is_some_and(|gap| to > gap) || to > self.last {
            // Some of the entries that the truncation keeps are missing.
            self.gap_after.get_or_insert(self.last);
            return;
        }

        self.gap_after = None;
        if to < self.snapshot_offset() {
            return self.mark_corrupt(format!(
                "entries above {to} were truncated, but its snapshot has them up to {}",
                self.snapshot_offset()
            ));
        }

        self.last = to;
        self.commit = self.commit.min(to);
        self.epochs.truncate(to);
        self.offset_index.truncate(to, position);
        self.entries.truncate(self.entries.partition_point(|entry| entry.offset <= to));
    }

    /// Handles the installation of a leader's snapshot, which makes all earlier records obsolete (R26).
    fn install(
        &mut self,
        position: Position,
        record: &Record<'_>,
        snapshots: Option<&FoundSnapshots>,
    ) {
        let epoch = self.epoch;
        let id = InstalledBody::decode(record.body).map(|body| body.snapshot_id);
        let file = id.and_then(|id| snapshots?.installed.get(&id));

        *self = match file {
            Some(Ok(snapshot)) if snapshot.header().offset == record.offset => {
                Self { installed: true, ..Self::from_snapshot(snapshot, position) }
            }
            Some(Ok(_)) => Self::corrupt("the snapshot that it got is another one"),
            Some(Err(error)) => Self::corrupt(&error.to_string()),
            None => Self::corrupt("the snapshot that it got is not there any more"),
        };

        // The replica keeps its own epoch. The epochs in which the sender of the snapshot acted do not count.
        self.epoch = epoch.max(record.epoch);
    }

    fn corrupt(reason: &str) -> Self {
        Self { damage: Some(reason.to_owned()), ..Self::default() }
    }

    /// Ends the scan, and marks the replica as corrupt if entries are missing.
    fn finish(&mut self, end: Option<&End>) {
        self.enter_live_records();
        if self.purged {
            return;
        }

        let snapshot_error = self.snapshot_error.take();
        if let Some(gap) = self.gap_after {
            let missing = || format!("the log does not have its entries after {gap}");
            self.mark_corrupt(snapshot_error.clone().unwrap_or_else(missing));
        }

        // Entries that are missing at the end leave no gap, so the end is compared with the one that the log has
        // recorded.
        let last = self.last;
        let epoch = self.epochs.epoch_at(self.last);
        match end {
            Some(end) => {
                self.epoch = self.epoch.max(end.acted);
                if (last, epoch) != (end.offset, end.epoch) {
                    let missing = format!(
                        "it ends with entry {last} of epoch {epoch}, but had entry {} of epoch {}",
                        end.offset, end.epoch
                    );
                    self.mark_corrupt(snapshot_error.unwrap_or(missing));
                }
            }
            None if self.snapshot.is_some() || snapshot_error.is_some() => {
                self.mark_corrupt("its log does not know of it");
            }
            None => {}
        }
    }
}
