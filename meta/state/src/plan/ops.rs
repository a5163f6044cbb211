//! Plans the next step of each open operation.
//!
//! Invariants: only the head of each partition's queue adds or removes replicas, and a slow operation delays neither
//! other partitions nor recovery (R22b). A tablet receives only a few transfers at a time. An operation ends if its
//! tablets are gone or it times out.

use std::collections::BTreeMap;

use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::Pass;
use super::elect::LeaderCounts;
use super::impact::Loss;
use crate::command::Command;
use crate::mutations::NoMutations;
use crate::op::{Op, OpKind, OpStatus, Task};
use crate::queue::RECOVERY_PRECEDENCE_LEVEL;
use crate::state::{Partition, State};

/// The number of replicas that a tablet receives concurrently.
const MAX_TRANSFERS_PER_TABLET: usize = 2;

/// The number of running operations per tablet.
struct RunningOps {
    transfers: BTreeMap<TabletId, usize>,
    recoveries: BTreeMap<TabletId, usize>,
}

impl RunningOps {
    fn new(state: &State) -> Self {
        let mut running = Self { transfers: BTreeMap::new(), recoveries: BTreeMap::new() };
        for (_, op) in state.partitions.values().flat_map(|partition| state.running_ops(partition))
        {
            running.add(op);
        }
        running
    }

    fn add(&mut self, op: &Op) {
        if let Some(to) = op.copies_to() {
            *self.transfers.entry(to).or_default() += 1;
        }
        if op.limit > 0 {
            *self.recoveries.entry(op.tablet).or_default() += 1;
        }
    }

    /// Returns whether the limits allow the operation to begin.
    fn has_capacity(&self, op: &Op) -> bool {
        let count = |counts: &BTreeMap<TabletId, usize>, id| counts.get(&id).copied().unwrap_or(0);
        op.copies_to().is_none_or(|to| count(&self.transfers, to) < MAX_TRANSFERS_PER_TABLET)
            && (op.limit == 0 || count(&self.recoveries, op.tablet) < op.limit as usize)
    }
}

/// Returns the command that ends an operation successfully.
fn complete(op: OpId) -> Command {
    Command::EndOp { op, status: OpStatus::Done, why: String::new() }
}

/// Returns the command that ends an operation with a failure.
fn fail(op: OpId, reason: &str) -> Command {
    Command::EndOp { op, status: OpStatus::Failed, why: reason.into() }
}

impl Pass<'_> {
    /// Plans one step for each partition, because a step may invalidate those of the partition's other operations. The
    /// operations that may overtake others come first.
    pub(super) fn advance_ops(&mut self) {
        let mut running = RunningOps::new(self.state);
        for (key, partition) in &self.state.partitions {
            let ops = self.state.open_ops(partition);
            let recoveries = ops.clone().filter(|(_, op)| op.is_recovery());
            let mut ops = recoveries.chain(ops.filter(|(_, op)| !op.is_recovery()));
            let step =
                ops.find_map(|(id, op)| self.advance_op(*key, partition, (id, op), &mut running));
            self.commands.extend(step);
        }
    }

    fn advance_op(
        &self,
        key: PartitionKey,
        partition: &Partition,
        (id, op): (OpId, &Op),
        running: &mut RunningOps,
    ) -> Option<Command> {
        if op.status == OpStatus::Doing {
            return self
                .abort_copy(key, partition, id, op)
                .or_else(|| self.next_step(key, partition, id, op));
        }

        if !self.state.may_start(partition, id) {
            return None;
        }
        if let Some(abort) = self.abort_copy(key, partition, id, op) {
            return Some(abort);
        }

        // Other replicas may have failed while the deletion was queued.
        if op.kind == OpKind::DelReplica
            && !self.observed.awaits_reports
            && self.reason_to_keep(key, partition, op.tablet).is_none()
            && let Some(harm) = self.harm_of_deletion(key, partition, Loss::Removal, op.tablet)
        {
            return Some(fail(id, &format!("the partition {}", harm.effect())));
        }

        // A former replica on the target must be deleted first. If the target is gone, the operation starts and fails.
        let is_target_ready = op.copies_to().is_none_or(|to| {
            self.is_gone(to)
                || (self.state.is_healthy(to)
                    && self.will_be_healthy(to)
                    && !self.is_being_dropped(key, to))
        });
        // A replica is not deleted while it may be the only intact one.
        let is_safe = op.kind != OpKind::DelReplica
            || (self.reason_to_keep(key, partition, op.tablet).is_none()
                && self.harm_of_deletion(key, partition, Loss::Removal, op.tablet).is_none());
        let has_capacity = running.has_capacity(op) || self.is_urgent_recovery(key, partition, op);
        if !is_target_ready || !is_safe || !has_capacity {
            return None;
        }

        running.add(op);
        Some(Command::StartOp { op: id })
    }

    /// Returns whether the operation recovers a replica of a partition that rejects writes. It must not wait for the
    /// recoveries of other partitions, which may be unable to finish (R22b).
    fn is_urgent_recovery(&self, key: PartitionKey, partition: &Partition, op: &Op) -> bool {
        let trusted = partition.in_sync.iter().filter(|member| !member.untrusted);
        let accepts_writes = self.has_leader(key, partition)
            && self.state.meets_minimums(key, trusted.map(|member| member.tablet));

        self.state.level >= RECOVERY_PRECEDENCE_LEVEL
            && op.kind == OpKind::RecoverTable
            && !accepts_writes
    }

    /// Returns whether a tablet has been offline for so long that operations no longer wait for it (R19c).
    fn is_gone(&self, tablet: TabletId) -> bool {
        !self.state.is_healthy(tablet) && !self.observed.briefly_offline.contains(&tablet)
    }

    fn is_being_dropped(&self, key: PartitionKey, tablet: TabletId) -> bool {
        self.state.removals.get(&key).is_some_and(|removals| removals.contains_key(&tablet))
    }

    /// Returns the next command of a running operation, or `None` if the operation has to wait.
    fn next_step(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: OpId,
        op: &Op,
    ) -> Option<Command> {
        match op.kind {
            OpKind::AddReplica => match op.to {
                Some(to) if self.state.is_alive(partition, to) => Some(complete(id)),
                Some(to) => self.await_catch_up(key, partition, (id, op), to, Task::SendSnapshot),
                None => Some(fail(id, "it names no tablet")),
            },
            OpKind::Migrate => self.next_migration_step(key, partition, id, op),
            OpKind::DelReplica => self.await_deletion(key, id, op.tablet),
            OpKind::ReAddReplica => self.next_rejoin_step(key, partition, id, op),
            OpKind::MakeSnapshot if partition.leader != op.tablet => {
                Some(fail(id, "another replica leads now"))
            }
            OpKind::MakeSnapshot if self.observed.overdue.contains(&id) => {
                Some(fail(id, "it took too long"))
            }
            OpKind::AddIndex if !self.state.is_filling(key.tid) => {
                Some(fail(id, "the index was deleted"))
            }
            // A switch ends with an election, or is canceled by the `switch` module.
            OpKind::MakeSnapshot
            | OpKind::AddIndex
            | OpKind::Backup
            | OpKind::SplitPartition
            | OpKind::ChangeLeader
            | OpKind::ReLoadTable => None,
            // These operations finish as soon as they start.
            OpKind::OfflineReplica | OpKind::RecoverTable | OpKind::UpdatePartitionStatus => {
                Some(complete(id))
            }
        }
    }

    /// Advances a migration: the new replica catches up, and then the source is removed and deleted.
    fn next_migration_step(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: OpId,
        op: &Op,
    ) -> Option<Command> {
        let Some(to) = op.to else { return Some(fail(id, "it names no tablet")) };
        if partition.replica(op.tablet).is_none() {
            return self.await_deletion(key, id, op.tablet);
        }

        // A mere suspicion may have elected the source, so the cluster's own moves keep their copy (R19c).
        let is_source_leader = partition.leader == op.tablet;
        let may_hand_over = self.state.level >= RECOVERY_PRECEDENCE_LEVEL && op.is_automatic_move();
        if is_source_leader && (!may_hand_over || self.observed.overdue.contains(&id)) {
            return Some(fail(id, "src_endpoint has become the leader"));
        }

        // If another replica goes offline in this batch, the next pass decides whether the move is still safe.
        let is_current = |tablet| self.state.is_healthy(tablet) == self.will_be_healthy(tablet);
        let is_stable = partition.replicas.iter().all(|replica| is_current(replica.tablet));
        let is_ready = self.state.is_alive(partition, to)
            && is_stable
            && self.is_led(key, partition)
            && partition.switch.is_none();

        if is_ready && is_source_leader {
            Some(Command::Switch { key, target: None })
        } else if is_ready && self.reason_to_keep(key, partition, op.tablet).is_none() {
            self.finish_move(key, partition, (id, op), to)
        } else {
            self.await_catch_up(key, partition, (id, op), to, Task::SendSnapshot)
        }
    }

    /// Removes the source of a move, unless the partition has come to depend on it. An operator's own move was checked
    /// when it was ordered, and may have been forced.
    fn finish_move(
        &self,
        key: PartitionKey,
        partition: &Partition,
        (id, op): (OpId, &Op),
        to: TabletId,
    ) -> Option<Command> {
        let harm = self.harm_of_deletion(key, partition, Loss::Move(to), op.tablet);
        let is_writable = self.state.meets_minimums(key, partition.trusted_members());

        // An operation that takes the target away waits behind this one, so waiting for the target would never end.
        let is_final = self.is_live(key, partition, to) || self.is_taken_away(partition, to);
        match harm.filter(|_| op.is_automatic_move() && is_writable) {
            None => Some(Command::RemoveReplica { op: id }),
            Some(harm) if is_final && !self.observed.awaits_reports => {
                Some(fail(id, &format!("the partition {}", harm.effect())))
            }
            Some(_) => self.await_catch_up(key, partition, (id, op), to, Task::SendSnapshot),
        }
    }

    /// Advances an operation that brings an existing replica back into the in-sync set.
    fn next_rejoin_step(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: OpId,
        op: &Op,
    ) -> Option<Command> {
        let is_trusted = partition.doubt(op.tablet).is_none();
        if is_trusted && self.state.is_alive(partition, op.tablet) {
            return Some(complete(id));
        }
        if partition.is_held(op.tablet) {
            return Some(fail(id, "the replica is held back again"));
        }

        // Make way for the next operation, which may recover a replica that can lead. At higher levels, that
        // operation overtakes this one.
        let expects_leader = self.has_leader(key, partition)
            || self.election::<NoMutations>(key, partition, &LeaderCounts::default()).is_some();
        if partition.queue.len() > 1
            && !expects_leader
            && self.state.level < RECOVERY_PRECEDENCE_LEVEL
        {
            return Some(fail(id, "the partition has no leader that could bring it up to date"));
        }

        self.await_catch_up(key, partition, (id, op), op.tablet, Task::LoadTable)
    }

    /// Fails an operation whose replica on `tablet` cannot catch up, and otherwise keeps its task up to date.
    fn await_catch_up(
        &self,
        key: PartitionKey,
        partition: &Partition,
        (id, op): (OpId, &Op),
        tablet: TabletId,
        first_task: Task,
    ) -> Option<Command> {
        if partition.replica(tablet).is_none() {
            return Some(fail(id, "the replica was removed"));
        }

        // A failed operation removes its new replica, so it must not fail while that replica is needed.
        if partition.member(tablet).is_some()
            && self.reason_to_keep(key, partition, tablet).is_some()
        {
            return None;
        }
        if self.is_gone(tablet) {
            return Some(fail(id, "the tablet is offline"));
        }
        if self.observed.overdue.contains(&id) {
            return Some(fail(id, "it did not catch up in time"));
        }

        let has_joined =
            self.report(key, tablet).is_some_and(|report| report.epoch == partition.epoch);
        let task = if has_joined { Task::CheckBinlogSyncProgress } else { first_task };
        if op.task == task.word() {
            return None;
        }
        Some(Command::UpdateOp { op: id, status: OpStatus::Doing, task: task.word().into() })
    }

    /// Completes an operation once the tablet has deleted the replica, or is offline and will confirm when it returns.
    fn await_deletion(&self, key: PartitionKey, id: OpId, tablet: TabletId) -> Option<Command> {
        if self.is_being_dropped(key, tablet) && self.state.is_healthy(tablet) {
            return None;
        }
        Some(complete(id))
    }

    /// Confirms removed replicas that tablets have deleted (R37).
    pub(super) fn confirm_removed(&mut self) {
        for (key, removals) in &self.state.removals {
            let deleted =
                removals.keys().filter(|tablet| self.observed.removed.contains(&(*key, **tablet)));
            self.commands.extend(
                deleted.map(|tablet| Command::ConfirmRemoved { key: *key, tablet: *tablet }),
            );
        }
    }
}
