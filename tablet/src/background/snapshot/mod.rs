//! Makes a snapshot of a partition while it keeps serving reads and writes.
//!
//! Without holding a lock, a separate store is built from the previous snapshot and the entries up to the current
//! commit offset (R28). It is [flushed](super::flush) to runs or, below format level 4, written to a full snapshot. The
//! files are read back and loaded. Entries committed in the meantime are applied to them, and the result replaces the
//! live store. Obsolete files are then removed. A failure at any step leaves the live store unchanged.
//!
//! The steps are in [`plan`], [`mod@write`] and [`swap`].
//!
//! **Invariants**
//! * No snapshot is made while snapshots are paused, except for a corrupt replica that retains too much log (R29).
//! * A flush normally holds only one slice of the separate store in memory, and writes a run for each slice. A full
//!   snapshot needs twice the partition's memory, so snapshots are made one at a time.
//! * Entries of a running snapshot are [never truncated](crate::replica::snapshots::SnapshotState::forbids_truncation), so
//!   a finished file is always valid.

mod error;
mod plan;
mod swap;
mod write;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use stela_common::fs;
use stela_engine::rows::error::ReadError;
use stela_engine::snapshot::files;
use stela_replica::message::Input;
use stela_shard::step::step;
use stela_types::code::Refusal;
use stela_types::ids::{Offset, PartitionKey};

use self::plan::SnapshotPlan;
use crate::background::Maintenance;
use crate::background::merge::MergeOutput;
use crate::node::Node;
use crate::node::workers::Priority;

pub(crate) use self::error::SnapshotError;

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

/// Marks the snapshot as no longer running when dropped.
struct RunningSnapshotGuard<'a> {
    node: &'a Node,
    key: PartitionKey,
}

impl Drop for RunningSnapshotGuard<'_> {
    fn drop(&mut self) {
        if let Some(replica) = self.node.shard(self.key).partitions.get_mut(&self.key) {
            let is_file_kept = false;
            replica.snapshots.end(is_file_kept);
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
                    let is_file_kept = true;
                    replica.snapshots.end(is_file_kept);
                }
                // Dropping the guard would end that protection.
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
        let is_active = plan.previous.as_ref().is_some_and(|snapshot| snapshot.path() == path);
        if !is_active && fs::exists(path) {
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
}
