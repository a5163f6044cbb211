//! Aborts replica copies that the cluster or a job started, once they can no longer succeed or would do harm. Aborting
//! a copy removes the new replica, so the partition is as it was before.

use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::Pass;
use crate::command::Command;
use crate::job::JobKind;
use crate::op::{Op, OpKind, OpStatus};
use crate::state::Partition;

impl Pass<'_> {
    /// Returns the command that aborts the partition's current operation, if it is a copy that must not continue.
    pub(super) fn abort_copy(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: OpId,
        op: &Op,
    ) -> Option<Command> {
        if self.removes_replica_that_was_not_copied(id, op) {
            return Some(Command::EndOp {
                op: id,
                status: OpStatus::Canceled,
                why: "the replica was not copied".into(),
            });
        }

        if !op.is_automatic_move() {
            return None;
        }
        let to = op.copies_to()?;
        let source = if op.kind == OpKind::Migrate { op.tablet } else { partition.leader };
        let is_complete = partition.member(to).is_some();
        if partition.replica(source).is_none()
            || (is_complete && self.reason_to_keep(key, partition, to).is_some())
        {
            return None;
        }

        let end = |status, why: String| Some(Command::EndOp { op: id, status, why });
        if !is_complete && self.observed.low_on_space.contains(&to) {
            return end(
                OpStatus::Failed,
                format!("{} is running out of memory or disk space", self.endpoint(to)),
            );
        }

        let reason = self.reason_to_cancel_copy(partition, op, source, to)?;
        end(OpStatus::Canceled, reason.into())
    }

    /// Returns why a copy from `source` to `to` should be canceled although it could succeed.
    fn reason_to_cancel_copy(
        &self,
        partition: &Partition,
        op: &Op,
        source: TabletId,
        to: TabletId,
    ) -> Option<&'static str> {
        // A copy that replaces a lost replica or empties a tablet must be made in any case.
        let is_leaving = |id| self.state.tablets.get(&id).is_none_or(|tablet| tablet.leaving);
        let is_optional = self.state.is_alive(partition, source) && !is_leaving(source);

        let is_complete = partition.member(to).is_some();
        if is_complete {
            let is_harmful = is_optional
                && op.kind == OpKind::Migrate
                && self.conditions.concentrates(partition, source, to);
            return is_harmful.then_some("the move would now lower the fault tolerance");
        }

        // Only maintenance yields to more important work.
        if !op.maintains {
            None
        } else if is_leaving(to) {
            Some("the target tablet is being drained")
        } else if is_optional && self.is_needed_by_job(partition) {
            Some("a job needs the partition")
        } else if op.kind == OpKind::AddReplica
            && partition.queue.len() == 1
            && partition
                .target_replicas
                .is_some_and(|target| partition.replicas.len() > target as usize)
        {
            Some("the table's replica count was lowered")
        } else if is_optional
            && self.state.auto_failover()
            && !self.observed.switch_failed
            && self.needs_urgent_switch(partition)
        {
            Some("the leader must move first")
        } else {
            None
        }
    }

    /// Returns whether the operation is the last of the three steps that move a leader's replica, and the first one,
    /// which copies it, has not succeeded.
    fn removes_replica_that_was_not_copied(&self, id: OpId, op: &Op) -> bool {
        let is_failed_copy = |first: &Op| {
            (first.key, first.kind) == (op.key, OpKind::AddReplica)
                && first.status != OpStatus::Done
        };

        // The steps (add, switch, delete) have consecutive IDs, so the copy's ID is lower by two.
        (op.kind, op.status) == (OpKind::DelReplica, OpStatus::Inited)
            && op.is_automatic_move()
            && self.state.ops.get(&OpId(id.0.saturating_sub(2))).is_some_and(is_failed_copy)
    }

    /// Returns whether the open job has to move a replica or the leader of this partition.
    pub(super) fn is_needed_by_job(&self, partition: &Partition) -> bool {
        self.state.jobs.values().filter(|job| !job.status.is_final()).any(|job| match job.kind {
            JobKind::ScaleIn => job.tablets.iter().any(|id| partition.replica(*id).is_some()),
            JobKind::PreUpgrade => self.needs_handover(job, partition),
            JobKind::PostUpgrade => job.tablets.iter().any(|id| partition.replica(*id).is_some()),
            JobKind::RecoverData | JobKind::ScaleOut | JobKind::Split => false,
        })
    }

    /// Returns whether the leader delays or rejects writes, and a follower would do better.
    pub(super) fn needs_urgent_switch(&self, partition: &Partition) -> bool {
        let current = self.conditions.impairment(partition.leader);
        partition.in_sync.iter().any(|member| {
            self.conditions.impairment(member.tablet).relieves(current)
                && self.state.is_electable(partition, member.tablet)
        })
    }
}
