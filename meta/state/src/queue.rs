//! Decides which of a partition's open operations may start.
//!
//! Operations start in the order of their queue, one at a time. From level 5 on, recovery overtakes the others, because
//! they may be waiting for the very leader or replica that it brings back (R22b).

use std::collections::BTreeSet;

use stela_types::ids::{OpId, TabletId};
use stela_types::level::Level;

use crate::op::{Op, OpKind, OpStatus};
use crate::state::{Partition, State};

/// The format level from which recovery overtakes other operations and jobs.
pub(crate) const RECOVERY_PRECEDENCE_LEVEL: Level = Level(5);

impl Op {
    /// Returns whether an operator ordered the operation to hold, release or elect a replica.
    pub(crate) fn is_recovery(&self) -> bool {
        let changes_role = self.kind.is_switch()
            || matches!(
                self.kind,
                OpKind::OfflineReplica | OpKind::UpdatePartitionStatus | OpKind::RecoverTable
            );
        changes_role && !self.is_automatic_move()
    }

    /// Returns whether the operation ends once the replica on `tablet` is in sync.
    pub(crate) fn brings_in_sync(&self, tablet: TabletId) -> bool {
        self.copies_to() == Some(tablet)
            || (self.kind == OpKind::ReAddReplica && self.tablet == tablet)
    }

    /// Returns whether this recovery must wait for an operation that was queued before it.
    fn waits_for(&self, earlier: &Self) -> bool {
        // A leader change may be waiting for this very recovery, so only holds and releases keep their order.
        let holds_or_releases =
            earlier.is_recovery() && (earlier.hold || !earlier.kind.is_switch());
        let concerns_same_replica = holds_or_releases && earlier.tablet == self.tablet;
        let prepares_next_leader = self.to.is_some_and(|target| earlier.brings_in_sync(target));

        concerns_same_replica || prepares_next_leader
    }
}

impl State {
    /// Returns the open operations of a partition, in the order of its queue.
    pub fn open_ops<'a>(
        &'a self,
        partition: &'a Partition,
    ) -> impl Iterator<Item = (OpId, &'a Op)> + Clone {
        partition.queue.iter().filter_map(|id| Some((*id, self.ops.get(id)?)))
    }

    /// Returns the operations of a partition that have started and not ended.
    pub fn running_ops<'a>(
        &'a self,
        partition: &'a Partition,
    ) -> impl Iterator<Item = (OpId, &'a Op)> {
        self.open_ops(partition).filter(|(_, op)| op.status == OpStatus::Doing)
    }

    /// Returns the number of replicas that a partition will have if its open operations succeed.
    pub(crate) fn replicas_after_queue(&self, partition: &Partition) -> usize {
        let mut tablets: BTreeSet<TabletId> =
            partition.replicas.iter().map(|replica| replica.tablet).collect();
        for (_, op) in self.open_ops(partition) {
            tablets.extend(op.copies_to());
            if matches!(op.kind, OpKind::Migrate | OpKind::DelReplica) {
                tablets.remove(&op.tablet);
            }
        }
        tablets.len()
    }

    /// Returns whether it is the turn of a queued operation.
    pub(crate) fn may_start(&self, partition: &Partition, id: OpId) -> bool {
        let Some(op) = self.ops.get(&id).filter(|op| op.status == OpStatus::Inited) else {
            return false;
        };
        let overtakes = self.level >= RECOVERY_PRECEDENCE_LEVEL && op.is_recovery();

        // A leader change, wherever it is in the queue, ends within seconds. It runs alone, except for the release of a
        // replica, which may be its only candidate.
        let releases_replica = overtakes && op.kind == OpKind::RecoverTable;
        if partition.switch.is_some() && !releases_replica {
            return false;
        }

        // The head of the queue has no earlier operations. Any other one must be able to overtake all of them.
        let mut earlier = self.open_ops(partition).take_while(|(other, _)| *other != id);
        earlier.all(|(_, earlier)| overtakes && !op.waits_for(earlier))
    }
}
