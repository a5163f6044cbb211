//! Makes a snapshot of a partition while it keeps serving reads and writes.
//!
//! Without holding a lock, a separate store is built from the previous snapshot and the entries up to the current
//! commit offset (R28). It is written to a file, which is read back and loaded. Entries committed in the meantime are
//! applied to it, and the result replaces the live store. The previous file is then removed. A failure at any step
//! leaves the live store unchanged.
//!
//! **Invariants**
//! * No snapshot is made while snapshots are paused, except for a corrupt replica that retains too much log (R29).
//! * Snapshots are made one at a time, so only one partition needs twice its memory.
//! * Entries of a running snapshot are never truncated
//!   ([`Snapshots::forbids_truncation`](crate::replica::snapshots::Snapshots::forbids_truncation)), so a finished file is always
//!   valid.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use stela_common::fs;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;

use stela_replica::message::Input;
use stela_shard::replica::Applied;
use stela_shard::step::step;

use super::{Node, SECTION_TIME_LIMIT, Shard};
use crate::replica::LocalReplica;
use crate::snapshot::write::Writer;
use crate::snapshot::{Header, Snapshot, files};
use crate::store::Store;
use crate::store::offset_index::OffsetIndex;
use crate::store::replay::ReplaySource;
use stela_shard::dedup::Dedup;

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

impl Node {
    /// Makes a snapshot of a partition. Returns the last entry in it, or 0 if nothing is committed yet.
    ///
    /// # Errors
    /// Fails if the replica is missing, corrupt, loading or paused, or on an I/O error.
    pub async fn make_snapshot(self: &Arc<Self>, key: PartitionKey) -> Result<Offset, Refusal> {
        let _snapshot_lock = self.snapshots.lock().await;
        let node = self.clone();
        let made =
            tokio::task::spawn_blocking(move || node.make_snapshot_blocking(key, false)).await;
        let made = made.unwrap_or_else(|e| Err(SnapshotError::Unreadable(e.to_string())));
        made.inspect_err(|e| tracing::warn!(%key, error = %e, "no snapshot was made"))
            .map_err(Into::into)
    }

    /// Makes a snapshot on the current thread. A corrupt replica gets a snapshot of its readable data only if
    /// `allow_corrupt` is set.
    pub(super) fn make_snapshot_blocking(
        &self,
        key: PartitionKey,
        allow_corrupt: bool,
    ) -> Result<Offset, SnapshotError> {
        let Some(plan) = self.plan_snapshot(key, allow_corrupt)? else { return Ok(Offset(0)) };
        let running_guard = RunningSnapshotGuard { node: self, key };
        let (offset, began) = (plan.header.offset, std::time::Instant::now());
        let path = files::local(&self.files.snapshots_of(key), plan.header.replay_from, offset);
        let temp_path = files::temp_path_for(&path);
        let made = self
            .write_snapshot(key, &plan, &temp_path, &path)
            .and_then(|snapshot| self.swap_in_snapshot(key, &plan, snapshot));
        if let Err(reason) = made {
            // A snapshot that stopped in time to leave the reserve free has not filled the disk.
            if let SnapshotError::Disk(error) = &reason
                && error.raw_os_error().is_some()
            {
                self.note_write_error(error);
            }
            if matches!(&reason, SnapshotError::Disk(e) if e.kind() == io::ErrorKind::StorageFull)
                && let Some(p) = self.shard(key).partitions.get_mut(&key)
            {
                p.snapshots.did_not_fit(plan.free, p.store.records());
            }
            // Best effort: the next start removes it too.
            let _ = self.files.disk().remove_file(&temp_path);
            let before = plan.previous.as_ref().map(|s| s.path());
            if before != Some(path.as_path())
                && fs::exists(&path)
                && let Err(error) = fs::remove(self.files.disk(), &path)
            {
                tracing::error!(%key, %error, "a snapshot that is not in force cannot be removed");
                // The file may survive a crash, so its entries must not be truncated.
                if let Some(p) = self.shard(key).partitions.get_mut(&key) {
                    p.snapshots.end(true);
                }
                std::mem::forget(running_guard);
            }
            return Err(reason);
        }
        // From now on the core, rather than the node, protects the snapshot's entries from truncation.
        self.with_section(key, |section| step(section, key, Input::Snapshot(offset), &[]));
        self.remove_obsolete_snapshots(key);
        tracing::info!(%key, %offset, ms = began.elapsed().as_millis(), "a snapshot was made");
        Ok(offset)
    }

    fn check_not_stopping(&self) -> Result<(), SnapshotError> {
        if self.stop.is_cancelled() {
            Err(SnapshotError::Aborted("the tablet stops"))
        } else {
            Ok(())
        }
    }

    /// Returns a function that reports how many more bytes a snapshot started now may write. A snapshot must not use
    /// the disk reserve, which would make puts fail. If they already fail, it may use most of the reserve, because it
    /// can shorten the log.
    fn snapshot_space_left(&self) -> impl Fn() -> u64 + '_ {
        let reserve = self.config.disk_reserve;
        let kept = if self.free_disk_bytes() < reserve { reserve / 4 } else { reserve };
        move || self.free_disk_bytes().saturating_sub(kept)
    }

    /// Returns the free disk space in bytes.
    pub(super) fn free_disk_bytes(&self) -> u64 {
        fs::free_bytes(self.files.dir()).map_or(u64::MAX, |space| space.available)
    }

    fn plan_snapshot(
        &self,
        key: PartitionKey,
        allow_corrupt: bool,
    ) -> Result<Option<SnapshotPlan>, SnapshotError> {
        let free = self.free_disk_bytes();
        let mut shard = self.shard(key);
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
        let offset = p.applied.min(p.core.commit());
        if offset == Offset(0) || offset < p.store.base() {
            return Ok(None);
        }
        let replay_from = if p.last() > offset {
            p.entries
                .position_of(&self.log, key, offset.next())
                .map_err(|e| SnapshotError::Unreadable(e.to_string()))?
        } else {
            // The partition's entries are appended under this lock, so the log has no later ones.
            self.log.end()
        };
        let mut epochs = p.entries.epochs.clone();
        epochs.truncate(offset);
        let table = p.store.table().clone();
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
            },
            table,
            previous: p.store.snapshot().cloned(),
            offset_index: p.entries.offset_index.clone(),
            rebuilt: p.rebuild_count,
            expires: p.store.expires(),
            free,
        }))
    }

    /// Writes the snapshot to a temporary file, verifies it, and renames it to its final path.
    fn write_snapshot(
        &self,
        key: PartitionKey,
        plan: &SnapshotPlan,
        temp_path: &Path,
        path: &Path,
    ) -> Result<Arc<Snapshot>, SnapshotError> {
        let space_left = self.snapshot_space_left();
        let go_on = || self.check_not_stopping().is_ok() && space_left() > 0;
        let disk = self.files.disk();
        let (mut store, mut dedup) = match &plan.previous {
            Some(below) => {
                // Data that was corrupted since it was opened must not get a new checksum.
                below.verify()?;
                let dedup = Dedup::from(&below.header().dedup);
                (Store::load(plan.table.clone(), below.clone())?, dedup)
            }
            None => (Store::new(plan.table.clone()), Dedup::default()),
        };
        store.set_expires(plan.expires);
        let source = ReplaySource { log: &self.log, offset_index: &plan.offset_index, key };
        let (from, to) = (store.base().next(), plan.header.offset);
        source
            .replay(from, to, &mut store, Some(&mut dedup), &go_on)
            .map_err(|e| SnapshotError::Unreadable(e.to_string()))?;
        self.check_not_stopping()?;

        fs::create_dir_all(disk, self.files.snapshots_of(key))?;
        if fs::exists(temp_path) {
            disk.remove_file(temp_path)?;
        }
        let mut writer = Writer::create(disk, temp_path, self.config.data_format)?;
        store.save(&self.log, &mut writer, &go_on).map_err(|error| match space_left() {
            0 => io::Error::new(io::ErrorKind::StorageFull, "it does not fit on the disk"),
            _ => error,
        })?;
        drop(store);
        let header = Header { dedup: dedup.to_snapshot(), ..plan.header.clone() };
        writer.finish(header.clone())?;
        let mut snapshot = Snapshot::open(disk, temp_path)?;
        snapshot.read_back(disk)?;
        let found = snapshot.header();
        if (found.id, found.offset, &found.dedup) != (header.id, header.offset, &header.dedup) {
            return Err(snapshot.invalid("its header is not the one that was written").into());
        }
        self.check_not_stopping()?;
        self.budget.lock().spend(snapshot.bytes());
        files::publish(disk, temp_path, path)?;
        snapshot.set_path(path.to_owned());
        Ok(Arc::new(snapshot))
    }

    /// Replaces the live store with one built from the new snapshot and the entries since.
    fn swap_in_snapshot(
        &self,
        key: PartitionKey,
        plan: &SnapshotPlan,
        snapshot: Arc<Snapshot>,
    ) -> Result<(), SnapshotError> {
        let replay_from = snapshot.header().replay_from;
        let mut store = Store::load(plan.table.clone(), snapshot)?;
        let mut have = store.base();
        loop {
            let (places, to) = {
                let mut shard = self.shard(key);
                let p = unchanged_replica(&mut shard, key, plan)?;
                // The live table definition has every index that the applied entries refer to.
                store.set_table(p.store.table().clone());
                // Apply the last entries under the lock, unless that takes too long.
                let until = Instant::now() + SECTION_TIME_LIMIT;
                while have < p.applied && Instant::now() < until {
                    let next = have.next();
                    let at = p
                        .entries
                        .position_of(&self.log, key, next)
                        .map_err(|e| SnapshotError::Unreadable(e.to_string()))?;
                    let record = self.log.read(at).map_err(io::Error::other)?;
                    let applied = store.apply_step(&self.log, at, record.body());
                    match applied.map_err(|e| SnapshotError::Unreadable(e.to_string()))? {
                        Applied::Done | Applied::Existed => have = next,
                        Applied::Partly => {}
                        Applied::NotYet => {
                            let reason = "an entry names an index that is not there";
                            return Err(SnapshotError::Aborted(reason));
                        }
                    }
                }
                if have >= p.applied {
                    let first = store.base().next();
                    let replay_from = match p.last() >= first {
                        true => p
                            .entries
                            .position_of(&self.log, key, first)
                            .map_err(|e| SnapshotError::Unreadable(e.to_string()))?,
                        false => replay_from,
                    };
                    let before = p.swap_store(store, replay_from);
                    shard.mark_report_changed(key);
                    drop(shard);
                    drop(before);
                    return Ok(());
                }
                (p.entries.offset_index.clone(), p.applied)
            };
            let source = ReplaySource { log: &self.log, offset_index: &places, key };
            let go_on = || self.check_not_stopping().is_ok();
            have = source
                .replay(have.next(), to, &mut store, None, &go_on)
                .map_err(|e| SnapshotError::Unreadable(e.to_string()))?;
            self.check_not_stopping()?;
        }
    }
}

/// Returns the replica, unless it was rebuilt or its health changed since the plan was made.
fn unchanged_replica<'a>(
    shard: &'a mut Shard,
    key: PartitionKey,
    plan: &SnapshotPlan,
) -> Result<&'a mut LocalReplica, SnapshotError> {
    let p = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;
    if p.rebuild_count != plan.rebuilt || p.health.is_intact() == plan.header.corruption.is_some() {
        return Err(SnapshotError::Aborted(
            "entries were rolled back, or the replica became corrupt",
        ));
    }
    Ok(p)
}
