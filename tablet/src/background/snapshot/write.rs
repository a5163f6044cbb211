//! Writes the files of a planned snapshot. The rows come from a separate store, so the live one keeps serving.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stela_common::fs;
use stela_engine::snapshot::write::Writer;
use stela_engine::snapshot::{Header, Snapshot, SnapshotFile, files};
use stela_engine::store::Store;
use stela_shard::dedup::Dedup;
use stela_types::ids::PartitionKey;

use super::plan::SnapshotPlan;
use super::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::background::snapshot_priority::{MustStop, SnapshotPriority};
use crate::node::workers::Priority;

/// How long one flush continues the passes over a replica's runs. Other flushes wait meanwhile.
const TRIM_TIME_SLICE: Duration = Duration::from_millis(250);

impl Maintenance {
    /// Writes and activates the files of a snapshot. New runs are added to `new_runs`, even after a failure.
    pub(super) fn write_snapshot_files(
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
        let header = Header {
            dedup: dedup.to_snapshot(),
            splits: store.splits().to_vec(),
            ..plan.header.clone()
        };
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
}

fn does_not_fit() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "it does not fit on the disk")
}
