//! Moves a replica onto its new snapshot, without losing the entries that it has applied since the plan was made.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use stela_common::log::Position;
use stela_engine::recovery::replay::ReplaySource;
use stela_engine::snapshot::Snapshot;
use stela_engine::store::Store;
use stela_runs::DiskAccess;
use stela_shard::replica::Applied;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};

use super::plan::SnapshotPlan;
use super::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::node::{LOCK_TIME_LIMIT, Shard};
use crate::replica::LocalReplica;

impl Maintenance {
    /// Replaces the live store with one built from the new snapshot and the entries since.
    pub(super) fn swap_in_snapshot(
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

            // The new store has caught up, except for a long entry that the live store is still applying.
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
                Applied::NotYet | Applied::AwaitsSeed => {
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

/// Returns the replica, unless it was rebuilt or its health changed since the plan was made.
fn unchanged_replica<'a>(
    shard: &'a mut Shard,
    key: PartitionKey,
    plan: &SnapshotPlan,
) -> Result<&'a mut LocalReplica, SnapshotError> {
    let replica = shard.partitions.get_mut(&key).ok_or(Refusal::from(Code::TableNotFound))?;

    let id = |snapshot: Option<&Arc<Snapshot>>| snapshot.map(|snapshot| snapshot.header().id);
    let was_rebuilt = replica.rebuild_count != plan.rebuild_count;
    let has_other_snapshot = id(replica.store.snapshot()) != id(plan.previous.as_ref());
    let was_intact = plan.header.corruption.is_none();
    if was_rebuilt || has_other_snapshot || replica.health.is_intact() != was_intact {
        return Err(SnapshotError::Aborted(
            "entries were rolled back, or the replica became corrupt",
        ));
    }
    Ok(replica)
}
