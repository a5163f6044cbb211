//! Makes a snapshot of a partition while it keeps serving reads and writes.
//!
//! Without holding a lock, a separate store is built from the previous snapshot and the entries up to the current
//! commit offset (R28). It is [flushed](super::flush) to runs or, below format level 4, written to a full snapshot. The
//! files are read back and loaded. Entries committed in the meantime are applied to them, and the result replaces the
//! live store. Obsolete files are then removed. A failure at any step leaves the live store unchanged.
//!
//! **Invariants**
//! * No snapshot is made while snapshots are paused, except for a corrupt replica that retains too much log (R29).
//! * A flush normally holds only one slice of the separate store in memory, and writes a run for each slice. A full
//!   snapshot needs twice the partition's memory, so snapshots are made one at a time.
//! * Entries of a running snapshot are [never truncated](crate::replica::snapshots::Snapshots::forbids_truncation), so
//!   a finished file is always valid.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::fs;
use stela_common::log::{Log, Position};
use stela_engine::recovery::offset_index::OffsetIndex;
use stela_engine::recovery::replay::{ReplayError, ReplaySource};
use stela_engine::rows::error::ReadError;
use stela_engine::snapshot::manifest::Manifest;
use stela_engine::snapshot::write::Writer;
use stela_engine::snapshot::{Header, Snapshot, SnapshotFile, files};
use stela_engine::store::Store;
use stela_replica::message::Input;
use stela_runs::DiskAccess;
use stela_shard::dedup::Dedup;
use stela_shard::replica::{Applied, ApplyError};
use stela_shard::step::step;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;

use super::merge::MergeOutput;
use super::snapshot_priority::{MustStop, SnapshotPriority};
use crate::background::Maintenance;
use crate::node::workers::Priority;
use crate::node::{LOCK_TIME_LIMIT, Node, Shard};
use crate::replica::LocalReplica;

/// How long one flush continues the passes over a replica's runs. Other flushes wait meanwhile.
const TRIM_TIME_SLICE: Duration = Duration::from_millis(250);

/// The reason why a snapshot could not be made or installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The partition is missing, corrupt, or otherwise not in a state to be snapshotted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An I/O error occurred, or a file is corrupt.
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// Entries cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The tablet is stopping, or the partition changed in a way that invalidates the snapshot.
    #[error("aborted: {0}")]
    Aborted(&'static str),
}

impl SnapshotError {
    /// Creates the error for entries that cannot be read.
    fn unreadable(cause: impl std::fmt::Display) -> Self {
        Self::Unreadable(cause.to_string())
    }

    /// Creates the error for data of the replica that is corrupt.
    fn corrupt(cause: &dyn std::fmt::Display) -> Self {
        Self::Disk(ReadError::Corrupt(cause.to_string().into()).into())
    }
}

impl From<ReplayError> for SnapshotError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::CorruptRecord { .. }
            | ReplayError::Apply { cause: ApplyError::LocalCorruption(_), .. } => {
                Self::corrupt(&error)
            }
            _ => Self::Unreadable(error.to_string()),
        }
    }
}

impl From<SnapshotError> for Refusal {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Refused(refusal) => refusal,
            SnapshotError::Disk(e) if e.kind() == io::ErrorKind::StorageFull => {
                Self::new(Code::DiskFull, format!("no snapshot was made: {e}"))
            }
            other => Self::new(Code::WriteDataFailed, format!("no snapshot was made: {other}")),
        }
    }
}

/// The purpose of a snapshot.
pub(crate) enum SnapshotKind<'a> {
    /// The snapshot adds the committed entries to the previous one, and begins at the given CPU priority.
    Committed(Priority),
    /// Like [`Committed`](Self::Committed), but begins to trim the runs however few of their rows have expired.
    Trim,
    /// It saves the readable data of a corrupt replica, even while snapshots are paused.
    Salvage,
    /// It has the same rows as the previous snapshot, and replaces some runs with the output of a merge.
    Merge(MergeOutput<'a>),
    /// It is at the offset of the previous snapshot, and lacks the runs whose rows later entries have removed.
    Prune,
}

impl SnapshotKind<'_> {
    /// Returns whether the snapshot only changes the runs of the previous one, without adding entries.
    fn keeps_offset(&self) -> bool {
        matches!(self, Self::Merge(_) | Self::Prune)
    }
}

/// The inputs of a snapshot, captured under the shard lock.
struct SnapshotPlan {
    header: Header,
    table: Arc<Table>,
    previous: Option<Arc<Snapshot>>,
    offset_index: OffsetIndex,
    rebuild_count: u64,
    /// Whether expiry is enabled for the store.
    expires: bool,
    /// Free disk space, in bytes.
    free: u64,
    /// The limit on the size of the runs that a flush merges into its output.
    max_merged_bytes: u64,
    /// The size at which the memtables of the separate store are written to runs, if they may be sliced.
    slice_bytes: Option<u64>,
    /// The IDs of the runs that the snapshot prunes.
    obsolete_runs: Vec<u64>,
    /// Whether the snapshot begins a pass over every index that may have expired rows.
    begins_trim_passes: bool,
}

impl SnapshotPlan {
    fn replay_source<'a>(&'a self, log: &'a Log) -> ReplaySource<'a> {
        ReplaySource { log, offset_index: &self.offset_index, key: self.header.key }
    }

    /// Returns the slice size, unless runs would change the result of a deletion that the live store applied without any.
    fn safe_slice_bytes(&self, source: ReplaySource<'_>) -> Result<Option<u64>, ReplayError> {
        let previous = self.previous.as_deref();
        let has_runs =
            previous.is_some_and(|snapshot| snapshot.runs().iter().any(|runs| !runs.is_empty()));
        if self.slice_bytes.is_none() || has_runs || self.table.indexes.len() == 1 {
            return Ok(self.slice_bytes);
        }

        let from = previous.map_or(Offset(0), |snapshot| snapshot.header().offset).next();
        let must_not_slice = source.has_deletion_by_position(from, self.header.offset)?;
        Ok(self.slice_bytes.filter(|_| !must_not_slice))
    }
}

/// Marks the snapshot as no longer running when dropped.
struct RunningSnapshotGuard<'a> {
    node: &'a Node,
    key: PartitionKey,
}

impl Drop for RunningSnapshotGuard<'_> {
    fn drop(&mut self) {
        if let Some(replica) = self.node.shard(self.key).partitions.get_mut(&self.key) {
            replica.snapshots.end(false);
        }
    }
}

impl Maintenance {
    /// Makes a snapshot of a partition. Returns the last entry in it, or 0 if nothing is committed yet.
    ///
    /// # Errors
    /// Fails if the replica is missing, corrupt, loading or paused, or on an I/O error.
    pub async fn make_snapshot(self: &Arc<Self>, key: PartitionKey) -> Result<Offset, Refusal> {
        self.make_snapshot_at(key, Priority::Normal).await
    }

    /// Like [`make_snapshot`](Self::make_snapshot), but begins at the given priority.
    pub(crate) async fn make_snapshot_at(
        self: &Arc<Self>,
        key: PartitionKey,
        priority: Priority,
    ) -> Result<Offset, Refusal> {
        let snapshot =
            move |maintenance: &Self| maintenance.snapshot(key, &SnapshotKind::Committed(priority));
        let outcome = self.with_snapshot_lock_at(priority, snapshot).await;
        outcome
            .inspect_err(|error| tracing::warn!(%key, %error, "no snapshot was made"))
            .map_err(Into::into)
    }

    /// Runs `work` on a blocking thread that holds the snapshot lock, even if the caller stops waiting.
    pub(crate) async fn with_snapshot_lock<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, SnapshotError> {
        self.with_snapshot_lock_at(Priority::Normal, work).await
    }

    /// Like [`with_snapshot_lock`](Self::with_snapshot_lock). The running snapshot inherits `priority` during the wait.
    pub(crate) async fn with_snapshot_lock_at<T: Send + 'static>(
        self: &Arc<Self>,
        priority: Priority,
        work: impl FnOnce(&Self) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, SnapshotError> {
        let waiter = (priority == Priority::Normal).then(|| self.snapshot_demand.add_waiter());
        let lock = self.snapshot_lock.clone().lock_owned().await;
        drop(waiter);

        let maintenance = self.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            work(&maintenance)
        });
        task.await.unwrap_or_else(|error| Err(SnapshotError::Unreadable(error.to_string())))
    }

    /// Makes a snapshot on the current thread. The caller holds the snapshot lock.
    pub(crate) fn snapshot(
        &self,
        key: PartitionKey,
        kind: &SnapshotKind<'_>,
    ) -> Result<Offset, SnapshotError> {
        let Some(plan) = self.plan_snapshot(key, kind)? else {
            if kind.keeps_offset() {
                return Err(SnapshotError::Aborted("the replica has changed"));
            }
            return Ok(Offset(0));
        };

        let running_guard = RunningSnapshotGuard { node: &self.node, key };
        let offset = plan.header.offset;
        let began = Instant::now();
        let path = files::local(&self.node.files.snapshots_of(key), &plan.header);
        let mut new_runs = Vec::new();
        let written = self.write_snapshot_files(&plan, kind, &path, &mut new_runs);
        let outcome =
            written.and_then(|new| self.swap_in_snapshot(key, &plan, kind, Arc::new(new)));
        if !kind.keeps_offset()
            && let Some(replica) = self.node.shard(key).partitions.get_mut(&key)
        {
            replica.snapshots.record_outcome(outcome.is_ok());
        }

        if let Err(reason) = outcome {
            self.record_snapshot_failure(key, &plan, &reason);
            if let Err(error) = self.remove_abandoned_files(&plan, &path, &new_runs) {
                tracing::error!(%key, %error, "an inactive snapshot cannot be removed");
                // The file may survive a crash, so its entries must not be truncated.
                if let Some(replica) = self.node.shard(key).partitions.get_mut(&key) {
                    replica.snapshots.end(true);
                }
                std::mem::forget(running_guard);
            }
            return Err(reason);
        }

        // From now on the core, rather than the node, protects the snapshot's entries from truncation.
        self.node.with_shard(key, |context| step(context, key, Input::Snapshot(offset), &[]));
        self.node.remove_obsolete_snapshots(key);
        if !kind.keeps_offset() {
            tracing::info!(%key, %offset, ms = began.elapsed().as_millis(), "a snapshot was made");
        }
        Ok(offset)
    }

    /// Writes and activates the files of a snapshot. New runs are added to `new_runs`, even after a failure.
    fn write_snapshot_files(
        &self,
        plan: &SnapshotPlan,
        kind: &SnapshotKind<'_>,
        path: &Path,
        new_runs: &mut Vec<PathBuf>,
    ) -> Result<Snapshot, SnapshotError> {
        let header = &plan.header;
        self.prepare_directory(header.key, path)?;

        let active = plan.previous.as_deref();
        match kind {
            SnapshotKind::Merge(output) => self.write_merged_manifest(
                output,
                active,
                plan.rebuild_count,
                header,
                path,
                new_runs,
            ),
            SnapshotKind::Prune => {
                let active = active.ok_or(SnapshotError::Aborted("the replica has no runs"))?;
                self.write_pruned_manifest(active, &plan.obsolete_runs, header, path)
            }
            SnapshotKind::Committed(priority) => {
                self.write_snapshot(plan, path, *priority, new_runs)
            }
            SnapshotKind::Salvage | SnapshotKind::Trim => {
                self.write_snapshot(plan, path, Priority::Normal, new_runs)
            }
        }
    }

    /// Creates the partition's directory, and removes the temporary file of an earlier attempt.
    fn prepare_directory(&self, key: PartitionKey, path: &Path) -> Result<(), SnapshotError> {
        let disk = self.node.files.disk();
        let temp_path = files::temp_path_for(path);
        fs::create_dir_all(disk, self.node.files.snapshots_of(key))?;
        if fs::exists(&temp_path) {
            disk.remove_file(&temp_path)?;
        }
        Ok(())
    }

    fn record_snapshot_failure(
        &self,
        key: PartitionKey,
        plan: &SnapshotPlan,
        reason: &SnapshotError,
    ) {
        self.quarantine_if_unreadable(key, plan.rebuild_count, reason);
        let SnapshotError::Disk(error) = reason else { return };

        // A snapshot that stopped in time to leave the reserve free has not filled the disk.
        if error.raw_os_error().is_some() {
            self.node.resources.note_write_error(error);
        }

        // A flush is small, and may be the only way to free the disk, so it is always retried.
        let is_flush = match &plan.previous {
            Some(previous) => previous.is_manifest(),
            None => plan.header.manifest.is_some(),
        };
        if error.kind() == io::ErrorKind::StorageFull
            && !is_flush
            && let Some(replica) = self.node.shard(key).partitions.get_mut(&key)
        {
            replica.snapshots.did_not_fit(plan.free, replica.store.records());
        }
    }

    /// Quarantines a replica if a flush or a merge has failed because its rows are corrupt.
    pub(crate) fn quarantine_if_unreadable(
        &self,
        key: PartitionKey,
        rebuild_count: u64,
        reason: &SnapshotError,
    ) {
        if let SnapshotError::Disk(error) = reason
            && ReadError::is_cause_of(error)
        {
            self.node.quarantine_unless_rebuilt(key, rebuild_count, error.to_string());
        }
    }

    /// Removes the files of a snapshot that has failed. Its runs stay if the snapshot itself cannot be removed.
    fn remove_abandoned_files(
        &self,
        plan: &SnapshotPlan,
        path: &Path,
        new_runs: &[PathBuf],
    ) -> io::Result<()> {
        let disk = self.node.files.disk();
        // Temporary files and unlisted runs are removed at the next start too, so errors about them are ignored.
        let _ = disk.remove_file(&files::temp_path_for(path));
        if plan.previous.as_ref().map(|snapshot| snapshot.path()) != Some(path) && fs::exists(path)
        {
            fs::remove(disk, path)?;
        }
        for run in new_runs {
            let _ = disk.remove_file(run);
        }
        Ok(())
    }

    pub(crate) fn check_not_stopping(&self) -> Result<(), SnapshotError> {
        if self.node.stop.is_cancelled() {
            Err(SnapshotError::Aborted("the tablet stops"))
        } else {
            Ok(())
        }
    }

    /// Returns a function that reports how many more bytes a full snapshot or a merge may write. It must not use
    /// the disk reserve, which would make puts fail. If they already fail, it may use most of the reserve, because it
    /// can shorten the log.
    pub(crate) fn snapshot_space_left(&self) -> impl Fn() -> u64 + '_ {
        let reserve = self.node.config.disk_reserve;
        let kept_bytes = if self.node.free_disk_bytes() < reserve { reserve / 4 } else { reserve };
        move || self.node.free_disk_bytes().saturating_sub(kept_bytes)
    }

    /// Captures the inputs of a snapshot and marks it as running. Returns `None` if there is nothing to write.
    fn plan_snapshot(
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
        }
    }

    /// Returns the position of a replica's entry in the log.
    fn entry_position(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        offset: Offset,
    ) -> Result<Position, SnapshotError> {
        replica.entries.position_of(&self.node.log, key, offset).map_err(SnapshotError::unreadable)
    }

    /// Writes and verifies the files of a snapshot with the committed entries. New runs are added to `new_runs`.
    fn write_snapshot(
        &self,
        plan: &SnapshotPlan,
        path: &Path,
        priority: Priority,
        new_runs: &mut Vec<PathBuf>,
    ) -> Result<Snapshot, SnapshotError> {
        let priority = SnapshotPriority::new(priority, &self.snapshot_demand, Instant::now());
        let snapshot_space_left = self.snapshot_space_left();
        let is_flush = plan.previous.as_ref().is_none_or(|previous| previous.is_manifest())
            && plan.header.manifest.is_some();
        let space_left = || if is_flush { self.flush_space_left() } else { snapshot_space_left() };

        let (mut store, dedup) =
            self.build_separate_store(plan, &priority, &space_left, new_runs)?;
        let header = Header { dedup: dedup.to_snapshot(), ..plan.header.clone() };
        if header.manifest.is_none() {
            return self.write_full_snapshot(store, header, path, &space_left);
        }

        // From format level 4 on, a snapshot is a manifest of runs.
        priority.run(|must_stop| self.trim_store(&mut store, plan, must_stop))?;
        let dir = self.node.files.snapshots_of(header.key);
        let runs = priority.run(|must_stop| {
            self.flush_store(&store, &dir, plan.max_merged_bytes, new_runs, must_stop)
        })?;

        let header = Header { expiry: store.expiry_to_save(), ..header };
        drop(store);
        self.write_manifest(&header, runs, path)
    }

    /// Rebuilds the rows and the request IDs at the snapshot's offset. Runs of full slices are added to `new_runs`.
    fn build_separate_store(
        &self,
        plan: &SnapshotPlan,
        priority: &SnapshotPriority<'_>,
        space_left: &(impl Fn() -> u64 + Sync),
        new_runs: &mut Vec<PathBuf>,
    ) -> Result<(Store, Dedup), SnapshotError> {
        let may_continue = || self.check_not_stopping().is_ok() && space_left() > 0;
        let source = plan.replay_source(&self.node.log);

        // The separate store is flushed whenever its memtables hold a full slice.
        let dir = self.node.files.snapshots_of(plan.header.key);
        let slice_bytes = plan.safe_slice_bytes(source)?.unwrap_or(u64::MAX);
        let is_slice_full =
            |store: &Store| store.memtable_bytes() > slice_bytes && !store.is_partly_applied();
        let mut flush_full_slice = |store: &mut Store| -> io::Result<()> {
            if is_slice_full(store) {
                let runs = priority.run(|must_stop| {
                    store.trim_memtable_keys(must_stop)?;
                    self.flush_store(store, &dir, plan.max_merged_bytes, new_runs, must_stop)
                })?;
                store.adopt_flushed_runs(runs);
            }
            Ok(())
        };

        // The store begins with the rows of the previous snapshot.
        let (mut store, mut dedup) = match &plan.previous {
            Some(previous) => {
                // Data that was corrupted since it was opened must not get a new checksum.
                previous.verify().map_err(|error| SnapshotError::corrupt(&error))?;
                let dedup = Dedup::from(&previous.header().dedup);
                (Store::load_with(plan.table.clone(), previous, &mut flush_full_slice)?, dedup)
            }
            None => (Store::new(plan.table.clone()), Dedup::default()),
        };
        store.set_expires(plan.expires);

        // The replay pauses when a slice is full or the priority rises, and then continues where it stopped.
        let last = plan.header.offset;
        let mut replayed = store.base();
        while replayed < last && may_continue() {
            flush_full_slice(&mut store)?;
            replayed = priority.run(|must_stop| {
                let should_continue =
                    |store: &Store| may_continue() && !is_slice_full(store) && !must_stop();
                source.replay(replayed.next(), last, &mut store, Some(&mut dedup), &should_continue)
            })?;
        }

        self.check_not_stopping()?;
        if replayed < last {
            return Err(does_not_fit().into());
        }
        Ok((store, dedup))
    }

    /// Drops the rows that count as removed from the memtables, and for a limited time from the runs.
    fn trim_store(
        &self,
        store: &mut Store,
        plan: &SnapshotPlan,
        must_stop: MustStop<'_>,
    ) -> io::Result<()> {
        store.trim_memtable_keys(must_stop)?;

        // A corrupt replica may be unable to read its runs.
        if plan.header.corruption.is_some() {
            return Ok(());
        }

        if plan.begins_trim_passes {
            store.begin_trim_passes();
        }
        let deadline = Instant::now() + TRIM_TIME_SLICE;
        Ok(store.trim_runs(&self.node.log, &|| Instant::now() < deadline && !must_stop())?)
    }

    /// Writes all rows of a store to one file, as required below format level 4.
    fn write_full_snapshot(
        &self,
        store: Store,
        header: Header,
        path: &Path,
        space_left: &impl Fn() -> u64,
    ) -> Result<Snapshot, SnapshotError> {
        let may_continue = || self.check_not_stopping().is_ok() && space_left() > 0;
        let header = Header { expiry: store.expiry_to_save(), ..header };

        let temp_path = files::temp_path_for(path);
        let mut writer =
            Writer::create(self.node.files.disk(), &temp_path, self.node.config.data_format)?;
        store
            .save(&self.node.log, &mut writer, &may_continue)
            .map_err(|error| if space_left() == 0 { does_not_fit() } else { error })?;
        drop(store);
        writer.finish(header.clone())?;

        let file = SnapshotFile::open_staged(self.node.files.disk(), path, &header)?;
        Ok(Snapshot::new(self.publish(file, path)?, Vec::new()))
    }

    /// Activates a staged snapshot file by renaming it to `path`.
    pub(crate) fn publish(
        &self,
        mut file: SnapshotFile,
        path: &Path,
    ) -> Result<SnapshotFile, SnapshotError> {
        // After a power loss, new entries must not be appended before the replay position.
        self.await_synced(file.header().replay_from)?;
        self.check_not_stopping()?;

        self.budget.lock().spend(file.bytes());
        file.publish(self.node.files.disk(), path)?;
        Ok(file)
    }

    /// Replaces the live store with one built from the new snapshot and the entries since.
    fn swap_in_snapshot(
        &self,
        key: PartitionKey,
        plan: &SnapshotPlan,
        kind: &SnapshotKind<'_>,
        snapshot: Arc<Snapshot>,
    ) -> Result<(), SnapshotError> {
        let replay_from = snapshot.header().replay_from;

        if matches!(kind, SnapshotKind::Merge(_)) {
            // The memtables stay valid, unless later entries have removed rows from the replaced runs.
            let mut shard = self.node.shard(key);
            let replica = unchanged_replica(&mut shard, key, plan)?;
            if !replica.store.has_changed_runs() && !replica.store.is_partly_applied() {
                if replica.entries.is_installed() || replica.last() == replica.store.base() {
                    let replay_from =
                        self.replay_position(replica, key, replica.store.base(), replay_from)?;
                    replica.entries.mark_snapshotted(replay_from);
                }
                let replaced = replica.store.replace_manifest(snapshot);

                shard.mark_report_changed(key);
                drop(shard);
                drop(replaced);
                return Ok(());
            }
        }

        let store = Store::load(plan.table.clone(), snapshot)?;
        self.catch_up_and_swap(key, plan, store, replay_from)
    }

    /// Applies entries to `store` until it has caught up with the live store, which it then replaces.
    fn catch_up_and_swap(
        &self,
        key: PartitionKey,
        plan: &SnapshotPlan,
        mut store: Store,
        replay_from: Position,
    ) -> Result<(), SnapshotError> {
        let mut applied = store.base();
        loop {
            let mut shard = self.node.shard(key);
            let replica = unchanged_replica(&mut shard, key, plan)?;
            // The live table definition has every index that the applied entries refer to.
            store.set_table(replica.store.table().clone());
            applied = self.apply_under_lock(replica, key, &mut store, applied)?;

            // The remaining entries are replayed without the lock, so more may arrive meanwhile.
            if applied < replica.applied {
                let offset_index = replica.entries.offset_index.clone();
                let last = replica.applied;
                drop(shard);

                let source = ReplaySource { log: &self.node.log, offset_index: &offset_index, key };
                let may_continue = |_: &Store| self.check_not_stopping().is_ok();
                applied = source.replay(applied.next(), last, &mut store, None, &may_continue)?;
                self.check_not_stopping()?;
                continue;
            }

            if replica.store.is_applying_long_entry() && !store.is_partly_applied() {
                let position = self.entry_position(replica, key, applied.next())?;
                drop(shard);
                self.apply_ahead(&mut store, position)?;
                continue;
            }

            let replay_from = self.replay_position(replica, key, store.base(), replay_from)?;
            let replaced = replica.swap_store(store, replay_from);
            shard.mark_report_changed(key);

            // The old store is freed without the lock.
            drop(shard);
            drop(replaced);
            return Ok(());
        }
    }

    /// Applies the replica's entries after `applied` to `store`, until that takes too long or needs the disk. Returns
    /// the last entry that `store` has.
    fn apply_under_lock(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        store: &mut Store,
        mut applied: Offset,
    ) -> Result<Offset, SnapshotError> {
        let log = &self.node.log;
        let deadline = Instant::now() + LOCK_TIME_LIMIT;
        while applied < replica.applied && Instant::now() < deadline {
            let position = self.entry_position(replica, key, applied.next())?;
            let record = log.read(position).map_err(io::Error::other)?;

            let outcome = store.apply_step(log, position, record.body(), DiskAccess::NoWait);
            match outcome.map_err(SnapshotError::unreadable)? {
                Applied::Done | Applied::Existed => applied = applied.next(),
                // The caller waits for the disk without the lock.
                Applied::Partly if store.take_pending_read().is_some() => break,
                Applied::Partly => {}
                Applied::NotYet => {
                    let reason = "an entry names an index that is not there";
                    return Err(SnapshotError::Aborted(reason));
                }
            }
        }
        Ok(applied)
    }

    /// Applies the long entry at `position` to a store that is not live yet. The entry would otherwise start over after
    /// the swap, so that deleted rows would reappear for a while, and frequent snapshots would keep it from finishing.
    fn apply_ahead(&self, store: &mut Store, position: Position) -> Result<(), SnapshotError> {
        let record = self.node.log.read(position).map_err(io::Error::other)?;
        loop {
            self.check_not_stopping()?;
            let step = store.apply_step_ahead(&self.node.log, position, record.body());
            if step.map_err(SnapshotError::unreadable)? {
                return Ok(());
            }
        }
    }

    /// Returns the position of the first entry after `base`, or `planned` if there is none.
    fn replay_position(
        &self,
        replica: &LocalReplica,
        key: PartitionKey,
        base: Offset,
        planned: Position,
    ) -> Result<Position, SnapshotError> {
        if replica.last() <= base {
            return Ok(planned);
        }
        self.entry_position(replica, key, base.next())
    }
}

fn does_not_fit() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "it does not fit on the disk")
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

/// Returns the manifest that follows the active snapshot of a replica, without its runs.
fn next_manifest(replica: &LocalReplica, offset: Offset) -> Manifest {
    let active = replica.store.snapshot().and_then(|snapshot| snapshot.header().manifest.as_ref());
    let mut skipped_puts = replica.skipped_puts.clone();
    skipped_puts.forget_up_to(replica.entries.last_trimmed());
    skipped_puts.truncate(offset);
    let sequence = active.map_or(0, |manifest| manifest.sequence).saturating_add(1);
    Manifest { sequence, indexes: Vec::new(), skipped_puts }
}

/// Returns the replica, unless it was rebuilt or its health changed since the plan was made.
fn unchanged_replica<'a>(
    shard: &'a mut Shard,
    key: PartitionKey,
    plan: &SnapshotPlan,
) -> Result<&'a mut LocalReplica, SnapshotError> {
    let replica = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;

    let id = |snapshot: Option<&Arc<Snapshot>>| snapshot.map(|snapshot| snapshot.header().id);
    if replica.rebuild_count != plan.rebuild_count
        || id(replica.store.snapshot()) != id(plan.previous.as_ref())
        || replica.health.is_intact() == plan.header.corruption.is_some()
    {
        return Err(SnapshotError::Aborted(
            "entries were rolled back, or the replica became corrupt",
        ));
    }
    Ok(replica)
}
