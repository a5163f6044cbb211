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
//! * Entries of a running snapshot are never truncated
//!   ([`Snapshots::forbids_truncation`](crate::replica::snapshots::Snapshots::forbids_truncation)), so a finished file is always
//!   valid.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::fs;
use stela_common::log::Position;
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
use super::snapshot_priority::SnapshotPriority;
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
    rebuilt: u64,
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
    /// Returns the slice size, unless runs would change the result of a deletion that the live store applied without any.
    fn safe_slice_bytes(&self, source: ReplaySource<'_>) -> Result<Option<u64>, ReplayError> {
        let previous = self.previous.as_deref();
        let has_runs = previous.is_some_and(|s| s.runs().iter().any(|runs| !runs.is_empty()));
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
        if let Some(p) = self.node.shard(self.key).partitions.get_mut(&self.key) {
            p.snapshots.end(false);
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
        let made = self.with_snapshot_lock_at(priority, snapshot).await;
        made.inspect_err(|e| tracing::warn!(%key, error = %e, "no snapshot was made"))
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
        let done = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            work(&maintenance)
        });
        done.await.unwrap_or_else(|e| Err(SnapshotError::Unreadable(e.to_string())))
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
        let (offset, began) = (plan.header.offset, std::time::Instant::now());
        let path = files::local(&self.node.files.snapshots_of(key), &plan.header);
        let mut new_runs = Vec::new();
        let written = self.prepare_directory(key, &path).and_then(|()| match kind {
            SnapshotKind::Merge(output) => {
                let active = (plan.previous.as_deref(), plan.rebuilt);
                self.write_merged_manifest(output, active, (&plan.header, &path), &mut new_runs)
            }
            SnapshotKind::Prune => {
                let active = plan.previous.as_deref();
                let active = active.ok_or(SnapshotError::Aborted("the replica has no runs"))?;
                self.write_pruned_manifest(active, &plan.obsolete_runs, &plan.header, &path)
            }
            SnapshotKind::Committed(priority) => {
                self.write_snapshot(&plan, &path, *priority, &mut new_runs)
            }
            SnapshotKind::Salvage | SnapshotKind::Trim => {
                self.write_snapshot(&plan, &path, Priority::Normal, &mut new_runs)
            }
        });
        let made = written.and_then(|new| self.swap_in_snapshot(key, &plan, kind, Arc::new(new)));
        if !kind.keeps_offset()
            && let Some(p) = self.node.shard(key).partitions.get_mut(&key)
        {
            p.snapshots.record_outcome(made.is_ok());
        }
        if let Err(reason) = made {
            self.record_snapshot_failure(key, &plan, &reason);
            if let Err(error) = self.remove_abandoned_files(&plan, &path, &new_runs) {
                tracing::error!(%key, %error, "an inactive snapshot cannot be removed");
                // The file may survive a crash, so its entries must not be truncated.
                if let Some(p) = self.node.shard(key).partitions.get_mut(&key) {
                    p.snapshots.end(true);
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

    /// Creates the partition's directory, and removes the temporary file of an earlier attempt.
    fn prepare_directory(&self, key: PartitionKey, path: &Path) -> Result<(), SnapshotError> {
        let (disk, temp_path) = (self.node.files.disk(), files::temp_path_for(path));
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
        self.quarantine_if_unreadable(key, plan.rebuilt, reason);
        let SnapshotError::Disk(error) = reason else { return };
        // A snapshot that stopped in time to leave the reserve free has not filled the disk.
        if error.raw_os_error().is_some() {
            self.node.resources.note_write_error(error);
        }
        // A flush is small, and may be the only way to free the disk, so it is always retried.
        let is_flush =
            plan.previous.as_ref().map_or(plan.header.manifest.is_some(), |s| s.is_manifest());
        if error.kind() == io::ErrorKind::StorageFull
            && !is_flush
            && let Some(p) = self.node.shard(key).partitions.get_mut(&key)
        {
            p.snapshots.did_not_fit(plan.free, p.store.records());
        }
    }

    /// Quarantines a replica if a flush or a merge has failed because its rows are corrupt.
    pub(crate) fn quarantine_if_unreadable(
        &self,
        key: PartitionKey,
        rebuilt: u64,
        reason: &SnapshotError,
    ) {
        if let SnapshotError::Disk(error) = reason
            && ReadError::is_cause_of(error)
        {
            self.node.quarantine_unless_rebuilt(key, rebuilt, error.to_string());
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
        if plan.previous.as_ref().map(|s| s.path()) != Some(path) && fs::exists(path) {
            fs::remove(disk, path)?;
        }
        new_runs.iter().for_each(|run| _ = disk.remove_file(run));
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
        let kept = if self.node.free_disk_bytes() < reserve { reserve / 4 } else { reserve };
        move || self.node.free_disk_bytes().saturating_sub(kept)
    }

    fn plan_snapshot(
        &self,
        key: PartitionKey,
        kind: &SnapshotKind<'_>,
    ) -> Result<Option<SnapshotPlan>, SnapshotError> {
        let allow_corrupt = matches!(kind, SnapshotKind::Salvage);
        let free = self.node.free_disk_bytes();
        let mut shard = self.node.shard(key);
        let uncleans = |p: &LocalReplica| p.core.view().map_or(0, |v| v.uncleans);
        let p = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;
        if !p.health.is_intact() && !allow_corrupt {
            return Err(Refusal::from(Code::Quarantined).into());
        }
        if let Some(loading) = p.loading() {
            return Err(loading.refusal().into());
        }
        // A corrupt replica that retains too much log is snapshotted even while paused.
        if p.snapshots.paused && !allow_corrupt {
            let text = "snapshots of the table are paused: use recoversnapshot";
            return Err(Refusal::new(Code::TableNotNormal, text).into());
        }
        // Only committed entries go into a snapshot, although uncommitted ones may be visible (R28).
        let offset =
            if kind.keeps_offset() { p.store.base() } else { p.applied.min(p.core.commit()) };
        if offset == Offset(0) || offset < p.store.base() {
            return Ok(None);
        }
        let is_prune = matches!(kind, SnapshotKind::Prune);
        let obsolete_runs = if is_prune { self.prunable_runs(p) } else { Vec::new() };
        if is_prune && obsolete_runs.is_empty() {
            return Ok(None);
        }
        let keeps_position = kind.keeps_offset() && !p.entries.is_installed();
        let replay_from = if p.last() > offset && keeps_position {
            p.entries.replay_from()
        } else if p.last() > offset {
            p.entries
                .position_of(&self.node.log, key, offset.next())
                .map_err(|e| SnapshotError::Unreadable(e.to_string()))?
        } else {
            // The partition's entries are appended under this lock, so the log has no later ones.
            self.node.log.end()
        };
        let mut epochs = p.entries.epochs.clone();
        epochs.truncate(offset);
        let mut markers = p.store.markers().clone();
        markers.truncate(offset);
        let table = p.store.table().clone();
        let manifest = self.node.uses_runs(p).then(|| next_manifest(p, offset));
        // A corrupt replica may be unable to read its runs, and a running merge needs its inputs to remain.
        let may_merge = !allow_corrupt && !self.merges.is_merging(key);
        let slice_bytes = manifest.as_ref().and_then(|_| self.flush_slice_bytes(&p.store, free));
        p.snapshots.begin(offset);
        Ok(Some(SnapshotPlan {
            header: Header {
                id: rand::random(),
                key,
                created_index: table.created_index,
                offset,
                last_epoch: epochs.epoch_at(offset),
                epoch: p.entries.epoch,
                epochs,
                dedup: Default::default(),
                replay_from,
                uncleans: uncleans(p),
                corruption: p.health.corruption().map(Into::into),
                values_end: 0,
                indexes: Vec::new(),
                manifest,
                markers,
                expiry: Vec::new(),
            },
            table,
            previous: p.store.snapshot().cloned(),
            offset_index: p.entries.offset_index.clone(),
            rebuilt: p.rebuild_count,
            expires: p.store.expires(),
            free,
            max_merged_bytes: if may_merge { self.node.config.runs.flush_merge_bytes } else { 0 },
            slice_bytes,
            obsolete_runs,
            begins_trim_passes: matches!(kind, SnapshotKind::Trim),
        }))
    }

    /// Writes and verifies the files of a snapshot with the committed entries. New runs are added to `new_runs`.
    fn write_snapshot(
        &self,
        plan: &SnapshotPlan,
        path: &Path,
        priority: Priority,
        new_runs: &mut Vec<PathBuf>,
    ) -> Result<Snapshot, SnapshotError> {
        let key = plan.header.key;
        let priority = SnapshotPriority::new(priority, &self.snapshot_demand, Instant::now());
        let snapshot_space_left = self.snapshot_space_left();
        let is_flush = plan.previous.as_ref().is_none_or(|previous| previous.is_manifest())
            && plan.header.manifest.is_some();
        let space_left = || if is_flush { self.flush_space_left() } else { snapshot_space_left() };
        let go_on = || self.check_not_stopping().is_ok() && space_left() > 0;

        // The separate store is flushed whenever its memtables hold a full slice.
        let dir = self.node.files.snapshots_of(key);
        let mut flush = |store: &mut Store| {
            let store = &mut *store;
            let dir = &dir;
            let new_runs = &mut *new_runs;
            priority.run(move |must_stop| {
                store.trim_memtable_keys(must_stop)?;
                self.flush_store(store, dir, plan.max_merged_bytes, new_runs, must_stop)
            })
        };
        let source = ReplaySource { log: &self.node.log, offset_index: &plan.offset_index, key };
        let slice_bytes = plan.safe_slice_bytes(source)?.unwrap_or(u64::MAX);
        let is_slice_full =
            |store: &Store| store.memtable_bytes() > slice_bytes && !store.is_partly_applied();
        let mut flush_full_slice = |store: &mut Store| -> io::Result<()> {
            if is_slice_full(store) {
                let runs = flush(store)?;
                store.adopt_flushed_runs(runs);
            }
            Ok(())
        };

        // The store begins with the rows of the previous snapshot.
        let (mut store, mut dedup) = match &plan.previous {
            Some(below) => {
                // Data that was corrupted since it was opened must not get a new checksum.
                below.verify().map_err(|e| SnapshotError::corrupt(&e))?;
                let dedup = Dedup::from(&below.header().dedup);
                (Store::load_with(plan.table.clone(), below, &mut flush_full_slice)?, dedup)
            }
            None => (Store::new(plan.table.clone()), Dedup::default()),
        };
        store.set_expires(plan.expires);

        // The replay pauses when a slice is full or the priority rises, and then continues where it stopped.
        let to = plan.header.offset;
        let mut replayed = store.base();
        while replayed < to && go_on() {
            flush_full_slice(&mut store)?;
            replayed = priority.run(|must_stop| {
                let should_continue =
                    |store: &Store| go_on() && !is_slice_full(store) && !must_stop();
                source.replay(replayed.next(), to, &mut store, Some(&mut dedup), &should_continue)
            })?;
        }
        self.check_not_stopping()?;
        let does_not_fit =
            || io::Error::new(io::ErrorKind::StorageFull, "it does not fit on the disk");
        if replayed < to {
            return Err(does_not_fit().into());
        }

        // From format level 4 on, a snapshot is a manifest of runs.
        let header = Header { dedup: dedup.to_snapshot(), ..plan.header.clone() };
        if header.manifest.is_some() {
            priority.run(|must_stop| -> io::Result<()> {
                store.trim_memtable_keys(must_stop)?;
                // A corrupt replica may be unable to read its runs.
                if header.corruption.is_some() {
                    return Ok(());
                }
                if plan.begins_trim_passes {
                    store.begin_trim_passes();
                }
                let until = Instant::now() + TRIM_TIME_SLICE;
                Ok(store.trim_runs(&self.node.log, &|| Instant::now() < until && !must_stop())?)
            })?;
            let runs = priority.run(|must_stop| {
                self.flush_store(&store, &dir, plan.max_merged_bytes, new_runs, must_stop)
            })?;
            let header = Header { expiry: store.expiry_to_save(), ..header };
            drop(store);
            return self.write_manifest(&header, runs, path);
        }

        // Below that level, one file holds all rows.
        let header = Header { expiry: store.expiry_to_save(), ..header };
        let temp_path = files::temp_path_for(path);
        let mut writer =
            Writer::create(self.node.files.disk(), &temp_path, self.node.config.data_format)?;
        store
            .save(&self.node.log, &mut writer, &go_on)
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
            let p = unchanged_replica(&mut shard, key, plan)?;
            if !p.store.has_changed_runs() && !p.store.is_partly_applied() {
                if p.entries.is_installed() || p.last() == p.store.base() {
                    let replay_from = self.replay_position(p, key, p.store.base(), replay_from)?;
                    p.entries.mark_snapshotted(replay_from);
                }
                let before = p.store.replace_manifest(snapshot);
                shard.mark_report_changed(key);
                drop(shard);
                drop(before);
                return Ok(());
            }
        }
        let mut store = Store::load(plan.table.clone(), snapshot)?;
        let mut have = store.base();
        loop {
            let (places, to) = {
                let mut shard = self.node.shard(key);
                let p = unchanged_replica(&mut shard, key, plan)?;
                // The live table definition has every index that the applied entries refer to.
                store.set_table(p.store.table().clone());
                // Apply the last entries under the lock, unless that takes too long.
                let until = Instant::now() + LOCK_TIME_LIMIT;
                while have < p.applied && Instant::now() < until {
                    let next = have.next();
                    let at = p
                        .entries
                        .position_of(&self.node.log, key, next)
                        .map_err(|e| SnapshotError::Unreadable(e.to_string()))?;
                    let record = self.node.log.read(at).map_err(io::Error::other)?;
                    let applied =
                        store.apply_step(&self.node.log, at, record.body(), DiskAccess::NoWait);
                    match applied.map_err(|e| SnapshotError::Unreadable(e.to_string()))? {
                        Applied::Done | Applied::Existed => have = next,
                        // The replay below waits for the disk without the lock.
                        Applied::Partly if store.take_pending_read().is_some() => break,
                        Applied::Partly => {}
                        Applied::NotYet => {
                            let reason = "an entry names an index that is not there";
                            return Err(SnapshotError::Aborted(reason));
                        }
                    }
                }
                if have >= p.applied
                    && p.store.is_applying_long_entry()
                    && !store.is_partly_applied()
                {
                    let at = p.entries.position_of(&self.node.log, key, have.next());
                    let at = at.map_err(|e| SnapshotError::Unreadable(e.to_string()))?;
                    drop(shard);
                    self.apply_ahead(&mut store, at)?;
                    continue;
                }
                if have >= p.applied {
                    let replay_from = self.replay_position(p, key, store.base(), replay_from)?;
                    let before = p.swap_store(store, replay_from);
                    shard.mark_report_changed(key);
                    drop(shard);
                    drop(before);
                    return Ok(());
                }
                (p.entries.offset_index.clone(), p.applied)
            };
            let source = ReplaySource { log: &self.node.log, offset_index: &places, key };
            let go_on = |_: &Store| self.check_not_stopping().is_ok();
            have = source.replay(have.next(), to, &mut store, None, &go_on)?;
            self.check_not_stopping()?;
        }
    }

    /// Applies the long entry at `at` to a store that is not live yet. The entry would otherwise start over after the
    /// swap, so that deleted rows would reappear for a while, and frequent snapshots would keep it from ever finishing.
    fn apply_ahead(&self, store: &mut Store, at: Position) -> Result<(), SnapshotError> {
        let record = self.node.log.read(at).map_err(io::Error::other)?;
        loop {
            self.check_not_stopping()?;
            let step = store.apply_step_ahead(&self.node.log, at, record.body());
            if step.map_err(|e| SnapshotError::Unreadable(e.to_string()))? {
                return Ok(());
            }
        }
    }

    /// Returns the position of the first entry after `base`, or `planned` if there is none.
    fn replay_position(
        &self,
        p: &LocalReplica,
        key: PartitionKey,
        base: Offset,
        planned: Position,
    ) -> Result<Position, SnapshotError> {
        if p.last() <= base {
            return Ok(planned);
        }
        let position = p.entries.position_of(&self.node.log, key, base.next());
        position.map_err(|e| SnapshotError::Unreadable(e.to_string()))
    }
}

/// Returns the manifest that follows the active snapshot of a replica, without its runs.
fn next_manifest(p: &LocalReplica, offset: Offset) -> Manifest {
    let active = p.store.snapshot().and_then(|snapshot| snapshot.header().manifest.as_ref());
    let mut skipped_puts = p.skipped_puts.clone();
    skipped_puts.forget_up_to(p.entries.last_trimmed());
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
    let p = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;
    let id = |snapshot: Option<&Arc<Snapshot>>| snapshot.map(|s| s.header().id);
    if p.rebuild_count != plan.rebuilt
        || id(p.store.snapshot()) != id(plan.previous.as_ref())
        || p.health.is_intact() == plan.header.corruption.is_some()
    {
        return Err(SnapshotError::Aborted(
            "entries were rolled back, or the replica became corrupt",
        ));
    }
    Ok(p)
}
