//! Replaces a corrupt or lagging replica with its leader's snapshot (R26).
//!
//! The steps are ordered so that a crash at any point leaves either the old or the new state:
//! 1. The runs, and then the snapshot file, are made durable under their final names.
//! 2. The replica is suspended.
//! 3. Entries and snapshots that the leader lacks are saved in `lost+found`.
//! 4. The `Installed` record is synced.
//! 5. The store, request IDs, epochs, log positions and core are rebuilt.
//! 6. The old snapshots are removed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::fs::{self, Disk, SyncReason};
use stela_common::log::{AppendError, Kind, NewRecord, Position};
use stela_engine::format::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use stela_engine::recovery::history::InstalledBody;
use stela_engine::snapshot::{Header, Snapshot, SnapshotFile, files};
use stela_engine::store::Store;
use stela_shard::restart::suspend;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;

use super::lost_found::PeerLog;
use super::snapshot::SnapshotError;
use crate::background::Maintenance;
use crate::node::{Node, Shard};
use crate::replica::LocalReplica;

/// The suspension lasts until the installation has ended.
const SUSPEND_INDEFINITELY: Duration = Duration::MAX;
/// How long to wait for the replica to accept the snapshot. A core that is rejoining its leader briefly does not expect
/// one.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Ends the suspension of a replica when the installation finishes or fails.
struct SuspensionGuard<'a> {
    node: &'a Node,
    key: PartitionKey,
}

impl Drop for SuspensionGuard<'_> {
    fn drop(&mut self) {
        let mut shard = self.node.shard(self.key);
        if let Some(replica) = shard.partitions.get_mut(&self.key) {
            replica.health.end_suspension();
        }
    }
}

/// The runs that an installation has added to the partition's directory. They are moved back when this is dropped, so
/// that a retry need not fetch them again.
struct MovedRuns<'a> {
    disk: &'a Disk,
    /// The previous and the current path of each run.
    paths: Vec<(PathBuf, PathBuf)>,
}

impl MovedRuns<'_> {
    /// Durably moves the runs of a snapshot from `incoming` to `dir`.
    fn move_in(
        &mut self,
        key: PartitionKey,
        header: &Header,
        incoming: &Path,
        dir: &Path,
    ) -> io::Result<()> {
        let Some(manifest) = &header.manifest else { return Ok(()) };
        for run in manifest.runs() {
            let from = files::run_of_partition(incoming, key, run.id);
            let to = files::run(dir, run.id);
            self.disk.open_write(&from)?.sync(SyncReason::Replace)?;

            // The active snapshot may have the same run, and then still needs it after a failure.
            let is_new = !fs::exists(&to);
            self.disk.rename(&from, &to)?;
            if is_new {
                self.paths.push((from, to));
            } else if fs::exists(&from) {
                // A rename has no effect if both names are links to one file.
                fs::remove(self.disk, &from)?;
            }
        }

        self.disk.sync_dir(dir, SyncReason::Replace)
    }
}

impl Drop for MovedRuns<'_> {
    fn drop(&mut self) {
        // Best effort: a run that stays is removed when the next snapshot becomes active.
        for (previous, current) in &self.paths {
            let _ = self.disk.rename(current, previous);
        }
    }
}

impl Maintenance {
    /// Replaces the replica of a partition with a leader's snapshot.
    ///
    /// `file` must be on the same file system as the tablet's directory, into which it is moved. Its runs must
    /// be in the [directory of incoming files](files::run_of_partition), and verified. `common` is the last
    /// entry shared with the leader; later entries are saved in `lost+found`. If it is unknown, the commit offset is
    /// used. `may_replace` is checked under the lock, just before the replica is suspended.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt or belongs to another partition or table, if the replica does not accept it, or
    /// on an I/O error. The old replica is then unchanged, and the file stays in place unless it is corrupt.
    pub async fn install_snapshot(
        self: &Arc<Self>,
        key: PartitionKey,
        file: PathBuf,
        common: Option<Offset>,
        may_replace: fn(&LocalReplica) -> bool,
    ) -> Result<Offset, Refusal> {
        let read_back = true;
        self.install_exclusively(key, file, common, may_replace, read_back).await
    }

    /// Installs a snapshot from a backup into an empty replica. No data is replaced and the backup still exists, so the
    /// file is not read back from disk now; the periodic scrub verifies it later.
    ///
    /// # Errors
    /// Like [`install_snapshot`](Self::install_snapshot).
    pub(crate) async fn install_restored(
        self: &Arc<Self>,
        key: PartitionKey,
        file: PathBuf,
        may_replace: fn(&LocalReplica) -> bool,
    ) -> Result<Offset, Refusal> {
        let read_back = false;
        self.install_exclusively(key, file, Some(Offset(0)), may_replace, read_back).await
    }

    /// Installs a snapshot under the snapshot lock. With `read_back`, the file is first verified on the disk.
    async fn install_exclusively(
        self: &Arc<Self>,
        key: PartitionKey,
        file: PathBuf,
        common: Option<Offset>,
        may_replace: fn(&LocalReplica) -> bool,
        read_back: bool,
    ) -> Result<Offset, Refusal> {
        let install = move |maintenance: &Self| {
            maintenance.install(key, &file, common, may_replace, read_back)
        };
        let installed = self.with_snapshot_lock(install).await;
        installed
            .inspect_err(
                |error| tracing::warn!(%key, %error, "cannot install the leader's snapshot"),
            )
            .map_err(Into::into)
    }

    /// Performs the steps that the module lists. The caller holds the snapshot lock.
    fn install(
        &self,
        key: PartitionKey,
        file: &Path,
        common: Option<Offset>,
        may_replace: fn(&LocalReplica) -> bool,
        read_back: bool,
    ) -> Result<Offset, SnapshotError> {
        let disk = self.node.files.disk();
        let mut snapshot = SnapshotFile::open(disk, file)?;
        let table = self.validate_snapshot(key, &snapshot)?;
        let dir = self.node.files.snapshots_of(key);
        let incoming = self.node.files.incoming_dir();

        // A run that cannot be opened must not replace an active run with the same ID.
        snapshot.open_runs(disk, |id| files::run_of_partition(&incoming, key, id))?;

        fs::create_dir_all(disk, &dir)?;
        let path = files::installed(&dir, snapshot.header().id);
        disk.open_write(file)?.sync(SyncReason::Replace)?;
        if read_back {
            snapshot.read_back(disk).inspect_err(|_| _ = fs::remove(disk, file))?;
        }

        // The runs get their final names before the snapshot that lists them.
        let mut moved = MovedRuns { disk, paths: Vec::new() };
        moved.move_in(key, snapshot.header(), &incoming, &dir)?;
        let runs = snapshot.open_runs(disk, |id| files::run(&dir, id))?;
        files::publish(disk, file, &path)?;
        snapshot.set_path(path.clone());

        let snapshot = Arc::new(Snapshot::new(snapshot, runs));
        let store = Store::load(table, snapshot.clone()).inspect_err(|_| {
            // Best effort: the file is inactive, and is removed when the next snapshot becomes active.
            let _ = fs::remove(disk, &path);
        })?;

        // The old replica remains the valid one until the `Installed` record is durable.
        let _suspended = SuspensionGuard { node: &self.node, key };
        let recorded =
            self.suspend(key, snapshot.header(), common, may_replace).and_then(|leader_log| {
                self.save_replaced_data(key, &snapshot, leader_log, &moved)?;
                self.append_installed_record(key, &snapshot, |shard| {
                    shard.partitions.contains_key(&key)
                })
            });
        let (record_start, record_end) = recorded.inspect_err(|_| {
            // Best effort, as above; it can still be installed later.
            let _ = files::publish(disk, &path, file);
        })?;

        // The record is in the log now, so the runs must not be moved back even if a later step fails.
        moved.paths.clear();
        self.await_synced(record_end)?;

        self.replace_replica(key, store, &snapshot, record_start)?;
        let offset = snapshot.header().offset;
        tracing::info!(%key, %offset, "a leader's snapshot is installed");
        self.node.remove_obsolete_snapshots(key);
        Ok(offset)
    }

    /// Saves the data that the leader lacks, and checks that the new snapshot is still complete afterwards.
    fn save_replaced_data(
        &self,
        key: PartitionKey,
        snapshot: &Snapshot,
        leader_log: PeerLog,
        moved: &MovedRuns<'_>,
    ) -> Result<(), SnapshotError> {
        let own_runs = moved.paths.iter().map(|(_, current)| current.clone()).collect();
        self.save_divergent_data(key, &PeerLog { own_runs, ..leader_log })?;

        // Without hard links, saving moves the runs that both snapshots have.
        if !snapshot.files().all(|file| fs::exists(file.path())) {
            return Err(SnapshotError::Aborted("one of its runs was moved to lost+found"));
        }
        Ok(())
    }

    /// Restarts the replica from a snapshot, whose `Installed` record is at `record_start`.
    fn replace_replica(
        &self,
        key: PartitionKey,
        mut store: Store,
        snapshot: &Arc<Snapshot>,
        record_start: Position,
    ) -> Result<(), Refusal> {
        let mut shard = self.node.shard(key);
        let replica = shard.partitions.get_mut(&key).ok_or(Code::TableNotFound)?;
        store.set_table(replica.store.table().clone());
        let replaced = replica.replace_with_snapshot(store, snapshot, record_start);
        shard.mark_report_changed(key);

        // The old state is freed without the lock.
        drop(shard);
        drop(replaced);
        self.node.signals.report.notify_one();
        Ok(())
    }

    /// Waits until the replica may be replaced, and suspends it. Returns what the leader is known to have.
    fn suspend(
        &self,
        key: PartitionKey,
        new: &Header,
        common: Option<Offset>,
        may_replace: fn(&LocalReplica) -> bool,
    ) -> Result<PeerLog, SnapshotError> {
        let deadline = Millis::now().plus(ACCEPT_TIMEOUT);
        loop {
            let leader_log = self.node.with_shard(key, |context| {
                let replica = context.shard.partitions.get(&key);
                let replica = replica.ok_or(Refusal::from(Code::TableNotFound))?;
                if replica.core.leads() && !replica.health.is_suspended() {
                    return Err(Refusal::from(Code::TableIsLeader));
                }
                // The snapshot lacks the rows of a child that may still have to be seeded (S6).
                let keeps_child_rows =
                    !self.node.splits.may_replace(key, &replica.store, &new.splits);
                if keeps_child_rows || !may_replace(replica) {
                    return Ok(None);
                }

                let common = common.unwrap_or_else(|| replica.applied.min(replica.core.commit()));
                let leader_log = if replica.health.is_intact() {
                    PeerLog { common, ..PeerLog::default() }
                } else {
                    // A corrupt replica does not know which of its entries are readable.
                    PeerLog {
                        common,
                        epochs: new.epochs.clone(),
                        last: new.offset,
                        own_runs: Vec::new(),
                    }
                };
                suspend(context, key, SUSPEND_INDEFINITELY);
                Ok(Some(leader_log))
            })?;
            if let Some(leader_log) = leader_log {
                return Ok(leader_log);
            }

            if Millis::now() > deadline || self.node.stop.is_cancelled() {
                return Err(SnapshotError::Aborted("the replica is not expecting a snapshot"));
            }
            std::thread::sleep(ACCEPT_POLL_INTERVAL);
        }
    }

    /// Checks that the snapshot belongs to this partition and table, and returns the table.
    fn validate_snapshot(
        &self,
        key: PartitionKey,
        snapshot: &SnapshotFile,
    ) -> Result<Arc<Table>, SnapshotError> {
        let shard = self.node.shard(key);
        let replica = shard.partitions.get(&key).ok_or(Refusal::from(Code::TableNotFound))?;
        let header = snapshot.header();
        let table = replica.store.table();

        if header.key != key {
            return Err(snapshot.invalid(&format!("it is of partition {}", header.key)).into());
        }
        if header.created_index != table.created_index {
            return Err(snapshot.invalid("it is of another creation of the table").into());
        }

        // The leader may have learned of a format level or an index before this tablet.
        if snapshot.is_manifest() && self.node.level() < RUNS_LEVEL {
            return Err(SnapshotError::Aborted(
                "it needs format level 4, which is not active here",
            ));
        }
        let needs_level_5 = !header.expiry.is_empty() || !header.splits.is_empty();
        if needs_level_5 && self.node.level() < EXPIRY_RULES_LEVEL {
            return Err(SnapshotError::Aborted(
                "it needs format level 5, which is not active here",
            ));
        }
        if header.index_count() > table.indexes.len() {
            return Err(SnapshotError::Aborted("this replica does not know yet of an index in it"));
        }

        if let Some(reason) = &header.corruption {
            return Err(snapshot.invalid(&format!("its copy was corrupt: {reason}")).into());
        }
        Ok(table.clone())
    }

    /// Appends the `Installed` record that activates the snapshot, if the replica is still assigned. Returns the
    /// record's start and end positions.
    pub(crate) fn append_installed_record(
        &self,
        key: PartitionKey,
        snapshot: &Snapshot,
        is_assigned: impl FnOnce(&Shard) -> bool,
    ) -> Result<(Position, Position), SnapshotError> {
        // Every record of a partition is appended under its shard's lock.
        let shard = self.node.shard(key);
        if !is_assigned(&shard) {
            return Err(Refusal::from(Code::TableNotFound).into());
        }

        let header = snapshot.header();
        let incoming = shard.partitions.get(&key).map(|replica| &replica.entries.incoming);
        let first_inherited = incoming.and_then(|log| log.first_before_snapshot(header.offset));
        let body = InstalledBody { snapshot_id: header.id, first_inherited }.encode();
        let record = NewRecord {
            kind: Kind::Installed,
            partition: key,
            offset: header.offset,
            epoch: header.last_epoch,
            commit_lag: 0,
            body: &[&body],
        };
        let appended = self.node.log.append(&[record]).map_err(|error| match error {
            AppendError::Io(error) => SnapshotError::Disk(error),
            error => SnapshotError::Unreadable(error.to_string()),
        })?;

        let start = appended.positions.first().copied().unwrap_or_default();
        Ok((start, appended.end))
    }

    /// Blocks until the log is synced up to `end`.
    pub(crate) fn await_synced(&self, end: Position) -> Result<(), SnapshotError> {
        let mut synced = self.node.log.watch_synced();
        if *synced.borrow() >= end {
            return Ok(());
        }

        self.node.log.request_sync();
        let runtime = tokio::runtime::Handle::current();
        match runtime.block_on(synced.wait_for(|to| *to >= end)) {
            Ok(_) => Ok(()),
            Err(_) => Err(SnapshotError::Aborted("the log has ended")),
        }
    }
}
