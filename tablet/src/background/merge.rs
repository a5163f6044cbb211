//! Merges neighboring runs of an index while the partition keeps serving reads and writes.
//!
//! The merge reads the runs of the active manifest without holding a lock, and writes its output under a temporary
//! name. It then writes a manifest at the same offset, in which the output replaces the inputs. Flushes continue
//! meanwhile.
//!
//! A merge is *required* if its index has too many runs, and otherwise *optional*. A *long entry*, such as a large
//! deletion, takes many steps to apply. Installing a merge would repeat these steps, so an optional merge waits for it.
//! An optional merge is abandoned if its partition begins to split, because the child would keep the inputs.
//!
//! **Invariants**
//! * The inputs are removed only after the new manifest is active, so a crash or a full disk loses nothing.
//! * A row that is removed from an input during the merge is dead in the output.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::fs;
use stela_engine::merge::{Splice, merge_runs};
use stela_engine::seed::prepare_runs;
use stela_engine::snapshot::{Header, IndexRuns, Layer, Snapshot, files, new_run_id};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;

use super::snapshot::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::node::transfer::ByteRateLimiter;
use crate::node::workers::{self, Priority};
use crate::replica::LocalReplica;

/// How long a merge works between two pauses.
const WORK_SLICE: Duration = Duration::from_millis(10);
/// The limit on one sleep, so that a merge notices soon that the tablet is stopping.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// An optional merge pauses for this multiple of its working time while writes arrive.
const PAUSE_FACTOR_FOR_WRITES: u32 = 1;
/// An optional merge pauses for this multiple of its working time while a backup runs.
const PAUSE_FACTOR_FOR_BACKUP: u32 = 9;
/// How often a finished merge checks whether the long entry that it waits for has been applied.
const LONG_ENTRY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of a tablet's merges.
pub(crate) struct Merges {
    /// The partition and the ID of each run that a merge is reading. The lock may be taken while a shard is locked.
    inputs: Mutex<BTreeSet<(PartitionKey, u64)>>,
    rate_limit: ByteRateLimiter,
    /// The number of backups to which optional merges yield the disk.
    backups: AtomicU64,
    /// The number of merges that are running.
    pub(crate) running: AtomicU64,
    /// The total size of the runs that merges have written.
    pub(crate) written_bytes: AtomicU64,
}

impl Merges {
    pub(crate) fn new(bytes_s: u64) -> Self {
        Self {
            inputs: Mutex::default(),
            rate_limit: ByteRateLimiter::new(bytes_s),
            backups: AtomicU64::new(0),
            running: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
        }
    }

    /// Returns whether a merge is reading a run.
    pub(crate) fn is_reading(&self, key: PartitionKey, run: u64) -> bool {
        self.inputs.lock().contains(&(key, run))
    }

    /// Returns whether a merge is reading any run of a partition.
    pub(crate) fn is_merging(&self, key: PartitionKey) -> bool {
        self.inputs.lock().range((key, 0)..=(key, u64::MAX)).next().is_some()
    }

    /// Slows optional merges until the guard is dropped. They do not stop, because a backup can take hours.
    pub(crate) fn yield_to_backup(&self) -> BackupGuard<'_> {
        self.backups.fetch_add(1, Ordering::Relaxed);
        BackupGuard(self)
    }

    /// Returns how long an optional merge pauses after it has worked for the time `worked`.
    fn optional_pause(&self, worked: Duration, are_writes_expected: bool) -> Duration {
        let factor = if self.backups.load(Ordering::Relaxed) > 0 {
            PAUSE_FACTOR_FOR_BACKUP
        } else if are_writes_expected {
            PAUSE_FACTOR_FOR_WRITES
        } else {
            0
        };
        worked.min(MAX_PAUSE) * factor
    }
}

/// Counts a backup as running until it is dropped.
pub(crate) struct BackupGuard<'a>(&'a Merges);

impl Drop for BackupGuard<'_> {
    fn drop(&mut self) {
        self.0.backups.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The inputs of a merge. No other merge reads them until the plan is dropped.
pub(crate) struct MergePlan {
    merges: Arc<Merges>,
    key: PartitionKey,
    index: usize,
    inputs: Vec<Layer>,
    table: Arc<Table>,
    rebuild_count: u64,
    /// The number of splits that the replica had applied.
    split_count: usize,
    /// Whether the index has too many runs, in which case the merge does not pause for writes or backups.
    pub(crate) is_required: bool,
}

impl MergePlan {
    pub(crate) fn input_ids(&self) -> impl Iterator<Item = u64> {
        self.inputs.iter().map(|layer| layer.file.id())
    }
}

impl Drop for MergePlan {
    fn drop(&mut self) {
        let mut busy = self.merges.inputs.lock();
        for id in self.input_ids() {
            busy.remove(&(self.key, id));
        }
        self.merges.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The output of a merge, under its temporary name.
pub(crate) struct MergeOutput<'a> {
    plan: &'a MergePlan,
    id: u64,
}

/// Returns whether a replica prepares for a split, or its active snapshot still has the rows of a child.
pub(super) fn has_pending_split(key: PartitionKey, replica: &LocalReplica) -> bool {
    let store = &replica.store;
    let defined = store.table().partitioning().key_space(key.pid);
    replica.is_preparing_split()
        || store.key_space(key.pid).modulus < defined.modulus
        || store.has_unflushed_split()
}

impl Maintenance {
    /// Reserves the runs at these positions in an index of the active manifest. Returns `None` if they do not exist, or
    /// if another merge is reading one of them.
    pub(crate) fn plan_merge(
        &self,
        key: PartitionKey,
        index: usize,
        runs: Range<usize>,
    ) -> Option<MergePlan> {
        let shard = self.node.shard(key);
        let replica = shard.partitions.get(&key)?;
        let inputs = replica.store.snapshot()?.runs().get(index)?.layers().get(runs)?.to_vec();

        let mut busy = self.merges.inputs.lock();
        let ids = || inputs.iter().map(|layer| (key, layer.file.id()));
        if inputs.is_empty() || ids().any(|id| busy.contains(&id)) {
            return None;
        }
        busy.extend(ids());
        self.merges.running.fetch_add(1, Ordering::Relaxed);

        Some(MergePlan {
            merges: self.merges.clone(),
            key,
            index,
            inputs,
            table: replica.store.table().clone(),
            rebuild_count: replica.rebuild_count,
            split_count: replica.store.splits().len(),
            is_required: false,
        })
    }

    /// Performs a merge. A replica whose runs turn out to be corrupt is quarantined.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the replica has changed so that the output is obsolete. The inputs then stay
    /// active.
    pub(crate) async fn merge(self: &Arc<Self>, plan: MergePlan) -> Result<(), SnapshotError> {
        let key = plan.key;
        let plan = Arc::new(plan);
        let id = new_run_id();
        let began = Instant::now();
        let path = files::merge_output(&self.node.files.snapshots_of(key), id);

        let merged = self.write_and_install_merge(&plan, path.clone(), id).await;
        if let Some(replica) = self.node.shard(key).partitions.get_mut(&key) {
            replica.snapshots.has_merge_failed = matches!(merged, Err(SnapshotError::Disk(_)));
        }

        match merged {
            Ok(bytes) => {
                self.merges.written_bytes.fetch_add(bytes, Ordering::Relaxed);
                let runs = plan.inputs.len();
                let ms = began.elapsed().as_millis();
                tracing::info!(%key, index = plan.index, runs, bytes, ms, "merged runs");
                Ok(())
            }
            Err(error) => {
                self.quarantine_if_unreadable(key, plan.rebuild_count, &error);
                let disk = self.node.files.disk().clone();
                // Best effort: the next start removes the file too.
                let _ = tokio::task::spawn_blocking(move || disk.remove_file(&path)).await;
                Err(error)
            }
        }
    }

    /// Writes the output of a merge to `path` and activates it. Returns its size.
    async fn write_and_install_merge(
        self: &Arc<Self>,
        plan: &Arc<MergePlan>,
        path: PathBuf,
        id: u64,
    ) -> Result<u64, SnapshotError> {
        let write = {
            let maintenance = self.clone();
            let plan = plan.clone();
            move || maintenance.write_merged_run(&plan, &path, id)
        };
        let written = workers::spawn_low_priority(write).await.map_err(io::Error::other)?;
        // A write that has stopped for a split must not count as an I/O error.
        self.check_not_splitting(plan)?;
        let bytes = written?;
        if !plan.is_required {
            self.await_long_entry(plan.key).await?;
        }

        // Only the installation excludes flushes.
        let priority = if plan.is_required { Priority::Normal } else { Priority::Low };
        let plan = plan.clone();
        let install = move |maintenance: &Self| {
            maintenance.install_merge(MergeOutput { plan: &plan, id }, priority)
        };
        self.with_snapshot_lock_at(priority, install).await?;
        Ok(bytes)
    }

    /// Fails if the merge is optional, and its replica is splitting or has split since the plan was made.
    fn check_not_splitting(&self, plan: &MergePlan) -> Result<(), SnapshotError> {
        let key = plan.key;
        let is_splitting = |replica: &LocalReplica| {
            has_pending_split(key, replica) || replica.store.splits().len() != plan.split_count
        };
        if !plan.is_required && self.node.shard(key).partitions.get(&key).is_some_and(is_splitting)
        {
            return Err(SnapshotError::Aborted("the partition is splitting"));
        }
        Ok(())
    }

    /// Waits until the replica is not in the middle of a long entry, which installing a merge would apply a second
    /// time.
    async fn await_long_entry(&self, key: PartitionKey) -> Result<(), SnapshotError> {
        // A corrupt replica never finishes its entry.
        let is_applying = |replica: &LocalReplica| {
            replica.may_snapshot() && replica.store.is_applying_long_entry()
        };
        while self.node.shard(key).partitions.get(&key).is_some_and(is_applying) {
            self.check_not_stopping()?;
            tokio::time::sleep(LONG_ENTRY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Replaces the inputs of a merge with its output. The caller holds the snapshot lock.
    fn install_merge(
        &self,
        output: MergeOutput<'_>,
        priority: Priority,
    ) -> Result<Offset, SnapshotError> {
        let key = output.plan.key;
        self.check_not_splitting(output.plan)?;

        // Every merge would replay a long entry that has changed the runs. A flush replays it once and for all.
        let needs_flush = |replica: &LocalReplica| {
            replica.store.has_applied_long_entry() && replica.store.has_changed_runs()
        };
        let is_flushed_first = self.node.shard(key).partitions.get(&key).is_some_and(needs_flush);
        if is_flushed_first {
            let flushed = self.snapshot(key, &SnapshotKind::Committed(priority));
            if let Err(error) = flushed {
                tracing::warn!(%key, %error, "no snapshot was made before a merge");
            }
        }

        self.snapshot(key, &SnapshotKind::Merge(output))
    }

    /// Writes the output of a merge, within the budgets for CPU time and disk bandwidth. Returns its size.
    fn write_merged_run(&self, plan: &MergePlan, path: &Path, id: u64) -> io::Result<u64> {
        let write_check = self.write_check(self.snapshot_space_left());
        let check = || {
            self.check_not_splitting(plan).map_err(io::Error::other)?;
            write_check()
        };

        let slice_start = Cell::new(Instant::now());
        let slice_bytes = Cell::new(0);
        let on_write = |bytes: usize| {
            slice_bytes.set(slice_bytes.get() + bytes);
            let worked = slice_start.get().elapsed();
            if worked < WORK_SLICE {
                return Ok(());
            }

            // Every merge obeys the rate limit, and an optional one also yields to writes and backups.
            let mut pause = self.merges.rate_limit.reserve_now(slice_bytes.take());
            if !plan.is_required {
                let recent_writes = &self.node.resources.recent_writes;
                let has_writes = recent_writes.are_expected(self.node.log.end(), Instant::now());
                pause = pause.max(self.merges.optional_pause(worked, has_writes));
            }
            self.pause_merge(plan.key, pause, &check)?;
            slice_start.set(Instant::now());
            Ok(())
        };

        check()?;
        let level = self.node.level();
        let mut fill =
            |sink: &mut dyn io::Write| merge_runs(sink, &plan.table, level, &plan.inputs);
        Ok(self.write_run(path, id, &on_write, &mut fill)?.file().bytes())
    }

    /// Sleeps for `pause`. Fails early if `check` does, or if the replica is removed.
    fn pause_merge(
        &self,
        key: PartitionKey,
        mut pause: Duration,
        check: &impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        loop {
            check()?;
            if !self.node.shard(key).partitions.contains_key(&key) {
                return Err(io::Error::other(Refusal::from(Code::TableNotFound)));
            }
            if pause.is_zero() {
                return Ok(());
            }

            std::thread::sleep(pause.min(MAX_PAUSE));
            pause = pause.saturating_sub(MAX_PAUSE);
        }
    }

    /// Gives the output of a merge its final name, which is added to `created`, and writes the manifest that follows
    /// `active`.
    pub(crate) fn write_merged_manifest(
        &self,
        MergeOutput { plan, id }: &MergeOutput<'_>,
        active: Option<&Snapshot>,
        rebuild_count: u64,
        header: &Header,
        path: &Path,
        created: &mut Vec<PathBuf>,
    ) -> Result<Snapshot, SnapshotError> {
        let obsolete = || SnapshotError::Aborted("the runs were replaced during the merge");
        let active = active.filter(|_| rebuild_count == plan.rebuild_count).ok_or_else(obsolete)?;
        let splice = Splice::plan(active.runs(), plan.index, &plan.inputs)?.ok_or_else(obsolete)?;

        let dir = self.node.files.snapshots_of(plan.key);
        created.push(files::run(&dir, *id));
        let runs = splice.apply(self.node.files.disk(), &dir, *id)?;
        self.keep_prepared(plan.key, &runs[plan.index], *id)?;

        let header = header.with_state_of(active.header());
        self.write_manifest(&header, runs, path)
    }

    /// Prepares the output of a merge if its replica is about to split, so that writes do not wait for that (S2).
    fn keep_prepared(&self, key: PartitionKey, runs: &IndexRuns, output_id: u64) -> io::Result<()> {
        let next_child = |replica: &LocalReplica| {
            replica.is_preparing_split().then(|| replica.store.key_space(key.pid).child_half())
        };
        let child = self.node.shard(key).partitions.get(&key).and_then(next_child);

        let output = runs.layers().iter().find(|layer| layer.file.id() == output_id);
        let Some((output, child)) = output.zip(child) else { return Ok(()) };
        prepare_runs(std::slice::from_ref(&output.file), child)
    }

    /// Removes the outputs of merges that a crash has interrupted. No merge may be running.
    pub(crate) fn remove_unfinished_merges(&self) -> io::Result<()> {
        let paths = files::list(&self.node.files.snapshots())?.into_values().flatten();
        for path in paths.filter(|path| files::is_merge_output(path)) {
            fs::remove(self.node.files.disk(), &path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_optional_merge_works_a_tenth_of_the_time_until_the_last_backup_ends() {
        let merges = Merges::new(0);
        let first = merges.yield_to_backup();
        let second = merges.yield_to_backup();

        drop(first);
        assert_eq!(merges.optional_pause(WORK_SLICE, false), 9 * WORK_SLICE);
        assert_eq!(merges.optional_pause(WORK_SLICE, true), 9 * WORK_SLICE);

        drop(second);
        assert_eq!(merges.optional_pause(WORK_SLICE, false), Duration::ZERO);
        assert_eq!(merges.optional_pause(WORK_SLICE, true), WORK_SLICE);
    }
}
