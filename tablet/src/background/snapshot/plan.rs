//! Captures the inputs of a snapshot under the shard lock, so that it can be written without the lock.

use std::sync::Arc;

use stela_common::log::{Log, Position};
use stela_engine::entry::accepted_at;
use stela_engine::format::ENTRY_TIMES_LEVEL;
use stela_engine::recovery::offset_index::OffsetIndex;
use stela_engine::recovery::replay::{ReplayError, ReplaySource};
use stela_engine::snapshot::manifest::Manifest;
use stela_engine::snapshot::{Header, Snapshot};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;
use stela_types::wire::View;

use super::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::replica::LocalReplica;

/// The inputs of a snapshot, captured under the shard lock.
pub(super) struct SnapshotPlan {
    pub(super) header: Header,
    pub(super) table: Arc<Table>,
    pub(super) previous: Option<Arc<Snapshot>>,
    pub(super) offset_index: OffsetIndex,
    pub(super) rebuild_count: u64,
    /// Whether expiry is enabled for the store.
    pub(super) expires: bool,
    /// Free disk space, in bytes.
    pub(super) free: u64,
    /// The limit on the size of the runs that a flush merges into its output.
    pub(super) max_merged_bytes: u64,
    /// The size at which the memtables of the separate store are written to runs, if they may be sliced.
    pub(super) slice_bytes: Option<u64>,
    /// The IDs of the runs that the snapshot prunes.
    pub(super) obsolete_runs: Vec<u64>,
    /// Whether the snapshot begins a pass over every index that may have expired rows.
    pub(super) begins_trim_passes: bool,
}

impl SnapshotPlan {
    pub(super) fn replay_source<'a>(&'a self, log: &'a Log) -> ReplaySource<'a> {
        ReplaySource { log, offset_index: &self.offset_index, key: self.header.key }
    }

    /// Returns the slice size, or `None` if the flush must write all rows at once.
    ///
    /// Some deletions find their rows in other indexes by the positions of the values, which runs do not have. If the
    /// live store applied such a deletion without runs, replaying it after a flushed slice could give another result.
    pub(super) fn safe_slice_bytes(
        &self,
        source: ReplaySource<'_>,
    ) -> Result<Option<u64>, ReplayError> {
        let previous = self.previous.as_deref();
        let has_runs =
            previous.is_some_and(|snapshot| snapshot.runs().iter().any(|runs| !runs.is_empty()));
        if self.slice_bytes.is_none() || has_runs || self.table.indexes.len() == 1 {
            return Ok(self.slice_bytes);
        }

        let from = previous.map_or(Offset(0), |snapshot| snapshot.header().offset).next();
        let must_not_slice = source.has_deletion_by_position(from, self.header.offset)?;
        Ok(if must_not_slice { None } else { self.slice_bytes })
    }
}

impl Maintenance {
    /// Captures the inputs of a snapshot and marks it as running. Returns `None` if there is nothing to write.
    pub(super) fn plan_snapshot(
        &self,
        key: PartitionKey,
        kind: &SnapshotKind<'_>,
    ) -> Result<Option<SnapshotPlan>, SnapshotError> {
        let allow_corrupt = matches!(kind, SnapshotKind::Salvage);
        let free = self.node.free_disk_bytes();
        let mut shard = self.node.shard(key);
        let replica = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;
        check_may_snapshot(replica, allow_corrupt)?;

        // Only committed entries go into a snapshot, although uncommitted ones may be visible (R28).
        let offset = if kind.keeps_offset() {
            replica.store.base()
        } else {
            replica.applied.min(replica.core.commit())
        };
        if offset == Offset(0) || offset < replica.store.base() {
            return Ok(None);
        }

        let is_prune = matches!(kind, SnapshotKind::Prune);
        let obsolete_runs = if is_prune { self.prunable_runs(replica) } else { Vec::new() };
        if is_prune && obsolete_runs.is_empty() {
            return Ok(None);
        }

        let replay_from = self.planned_replay_position(replica, key, offset, kind)?;
        let header = self.snapshot_header(replica, key, offset, replay_from);

        // A corrupt replica may be unable to read its runs, and a running merge needs its inputs to remain.
        let may_merge = !allow_corrupt && !self.merges.is_merging(key);
        let slice_bytes = if header.manifest.is_some() {
            self.flush_slice_bytes(&replica.store, free)
        } else {
            None
        };

        replica.snapshots.begin(offset);
        Ok(Some(SnapshotPlan {
            header,
            table: replica.store.table().clone(),
            previous: replica.store.snapshot().cloned(),
            offset_index: replica.entries.offset_index.clone(),
            rebuild_count: replica.rebuild_count,
            expires: replica.store.expires(),
            free,
            max_merged_bytes: if may_merge { self.node.config.runs.flush_merge_bytes } else { 0 },
            slice_bytes,
            obsolete_runs,
            begins_trim_passes: matches!(kind, SnapshotKind::Trim),
        }))
    }

    /// Returns the position from which recovery replays the log after a snapshot at `offset`.
    fn planned_replay_position(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        offset: Offset,
        kind: &SnapshotKind<'_>,
    ) -> Result<Position, SnapshotError> {
        if replica.last() <= offset {
            // The partition's entries are appended under the shard lock, so the log has no later ones.
            return Ok(self.node.log.end());
        }
        if kind.keeps_offset() && !replica.entries.is_installed() {
            return Ok(replica.entries.replay_from());
        }
        self.entry_position(replica, key, offset.next())
    }

    /// Returns the header of a snapshot at `offset`, without the parts that only replaying its entries yields.
    fn snapshot_header(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        offset: Offset,
        replay_from: Position,
    ) -> Header {
        let mut epochs = replica.entries.epochs.clone();
        epochs.truncate(offset);
        let mut markers = replica.store.markers().clone();
        markers.truncate(offset);

        Header {
            id: rand::random(),
            key,
            created_index: replica.store.table().created_index,
            offset,
            last_epoch: epochs.epoch_at(offset),
            epoch: replica.entries.epoch,
            epochs,
            dedup: Default::default(),
            replay_from,
            uncleans: replica.core.view().map_or(0, |view| view.uncleans),
            corruption: replica.health.corruption().map(Into::into),
            values_end: 0,
            indexes: Vec::new(),
            manifest: self.node.uses_runs(replica).then(|| next_manifest(replica, offset)),
            markers,
            expiry: Vec::new(),
            splits: Vec::new(),
            entry_times: self.entry_times(replica, key, offset),
        }
    }

    /// Returns the times by which a backup recognizes its last entry once the log has been trimmed.
    fn entry_times(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        offset: Offset,
    ) -> Vec<(Offset, u64)> {
        let previous = replica.store.snapshot().map(|snapshot| snapshot.header());
        if self.node.level() < ENTRY_TIMES_LEVEL || offset == replica.store.base() {
            return previous.map_or_else(Vec::new, |previous| previous.entry_times.clone());
        }

        // The replay reports an unreadable entry.
        let records = replica.entries.read(&self.node.log, key, offset, 0).unwrap_or_default();
        let time = records.first().map_or(u64::MAX, |record| accepted_at(record.body()));
        Header::entry_times_after(previous, (offset, time))
    }

    /// Returns the position of a replica's entry in the log.
    pub(super) fn entry_position(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        offset: Offset,
    ) -> Result<Position, SnapshotError> {
        replica.entries.position_of(&self.node.log, key, offset).map_err(SnapshotError::unreadable)
    }
}

/// Checks that the state of a replica allows a snapshot.
fn check_may_snapshot(replica: &LocalReplica, allow_corrupt: bool) -> Result<(), Refusal> {
    if !replica.health.is_intact() && !allow_corrupt {
        return Err(Code::Quarantined.into());
    }
    if let Some(loading) = replica.loading() {
        return Err(loading.refusal());
    }

    // A corrupt replica that retains too much log is snapshotted even while paused.
    if replica.snapshots.paused && !allow_corrupt {
        let text = "snapshots of the table are paused: use recoversnapshot";
        return Err(Refusal::new(Code::TableNotNormal, text));
    }
    Ok(())
}

/// Returns whether a replica's log may start at a split point. A child has no earlier entries, but retries still need
/// the outcomes that it has inherited.
fn log_may_start_at_split(replica: &LocalReplica, trimmed: Offset) -> bool {
    let has_point =
        |view: &View| view.split_points.iter().any(|point| point.last.offset == trimmed);
    replica.store.table().split.is_some() && replica.core.view().is_none_or(has_point)
}

/// Returns the manifest that follows the active snapshot of a replica, without its runs.
fn next_manifest(replica: &LocalReplica, offset: Offset) -> Manifest {
    let active = replica.store.snapshot().and_then(|snapshot| snapshot.header().manifest.as_ref());
    let mut skipped_puts = replica.skipped_puts.clone();
    let trimmed = Offset(replica.entries.history_floor().0.saturating_sub(1));
    if !log_may_start_at_split(replica, trimmed) {
        skipped_puts.forget_up_to(trimmed);
    }
    skipped_puts.truncate(offset);
    let sequence = active.map_or(0, |manifest| manifest.sequence).saturating_add(1);
    Manifest { sequence, indexes: Vec::new(), skipped_puts }
}
