//! Queues, starts and ends operations, and rolls back those that fail.
//!
//! Invariants: a finished operation never changes. An open operation is in its partition's queue, and only the head of
//! the queue and recoveries can be running. At most [`MAX_RETAINED_OPS`] operations are retained; the oldest finished
//! one is deleted first. Preconditions are checked when an operation is ordered and again when it starts. An operation
//! that cannot start fails.

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{JobId, OpId, PartitionKey, TableId, TabletId};
use stela_types::level::Level;

use super::op_error::OpError;
use super::{Outcome, Step};
use crate::command::Work;
use crate::event::ATTRIBUTION_LEVEL;
use crate::object::Key;
use crate::op::{Op, OpKind, OpStatus, Task};
use crate::reply::Reply;
use crate::state::{MAX_RETAINED_OPS, Switch};

/// The parameters of an operation, except its kind. They are documented at the fields of `Op` with the same names.
#[derive(Clone, Copy, Default)]
pub(super) struct OpParams {
    pub(super) tablet: TabletId,
    pub(super) to: Option<TabletId>,
    pub(super) parent: Option<OpId>,
    pub(super) job: Option<JobId>,
    pub(super) limit: u32,
    pub(super) hold: bool,
    pub(super) maintains: bool,
}

impl OpParams {
    pub(super) fn tablet(tablet: TabletId) -> Self {
        Self { tablet, ..Self::default() }
    }
}

impl Step<'_> {
    /// Records a change that the current command makes directly, as an already finished operation.
    pub(super) fn record(&mut self, kind: OpKind, key: PartitionKey, tablet: TabletId, auto: bool) {
        self.record_with_remark(kind, key, tablet, auto, "");
    }

    /// Records an already finished operation with a remark.
    pub(super) fn record_with_remark(
        &mut self,
        kind: OpKind,
        key: PartitionKey,
        tablet: TabletId,
        auto: bool,
        reason: &str,
    ) {
        // The elections of a dropped table would displace the records that operators look for.
        if auto && self.state.level >= ATTRIBUTION_LEVEL && self.state.is_dropped(key.tid) {
            return;
        }

        let op = self.insert_op(kind, key, OpParams::tablet(tablet), auto);
        self.mark_started(op);
        self.finish(op, OpStatus::Done, reason);
    }

    /// Appends an operation to its partition's queue. It starts immediately if it is its turn, it copies no data
    /// and it has no concurrency limit.
    pub(super) fn enqueue(&mut self, kind: OpKind, key: PartitionKey, params: OpParams) -> OpId {
        let op = self.insert_op(kind, key, params, false);
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            partition.queue.push(op);
        }
        self.changed.insert(Key::Partition(key));

        let may_start =
            self.partition(key).is_ok_and(|partition| self.state.may_start(partition, op));
        if may_start && !kind.is_transfer() && params.limit == 0 {
            self.begin(op);
        }
        op
    }

    /// Inserts a child operation in its parent's position in the queue, and starts it immediately.
    fn begin_child(&mut self, parent: OpId, kind: OpKind, tablet: TabletId) {
        let Some(parent_op) = self.state.ops.get(&parent).cloned() else { return };
        let params = OpParams {
            tablet,
            to: kind.is_switch().then_some(tablet),
            parent: Some(parent),
            job: parent_op.job,
            limit: parent_op.limit,
            hold: false,
            maintains: parent_op.maintains,
        };
        let child = self.insert_op(kind, parent_op.key, params, false);

        if let Some(partition) = self.state.partitions.get_mut(&parent_op.key) {
            let position = partition.queue.iter().position(|id| *id == parent).unwrap_or(0);
            partition.queue.insert(position, child);
            self.changed.insert(Key::Partition(parent_op.key));
        }
        self.begin(child);
    }

    /// Stores a new operation without queuing or starting it. `auto` marks a change that the cluster decided on.
    pub(super) fn insert_op(
        &mut self,
        kind: OpKind,
        key: PartitionKey,
        params: OpParams,
        auto: bool,
    ) -> OpId {
        let table = self.state.tables.get(&key.tid);
        let (db, name) =
            table.map(|table| (table.db.clone(), table.name.clone())).unwrap_or_default();

        self.state.counters.op += 1;
        let id = OpId(self.state.counters.op);
        let op = Op {
            kind,
            db,
            name,
            key,
            tablet: params.tablet,
            status: OpStatus::Inited,
            auto,
            task: String::new(),
            start: 0,
            end: 0,
            version: self.version(),
            to: params.to,
            parent: params.parent,
            job: params.job,
            limit: params.limit,
            hold: params.hold,
            maintains: params.maintains,
            reason: String::new(),
        };

        self.state.ops.insert(id, op);
        self.changed.insert(Key::Op(id));
        self.prune_ops();
        id
    }

    pub(super) fn mark_started(&mut self, id: OpId) {
        let version = self.version();
        let now_seconds = self.now / 1000;
        if let Some(op) = self.state.ops.get_mut(&id) {
            op.status = OpStatus::Doing;
            // The time 0 is reserved for an operation that has not started.
            op.start = now_seconds.max(1);
            op.task = op.kind.first_task().word().into();
            op.version = version;
            self.changed.insert(Key::Op(id));
        }
    }

    /// Starts a queued operation, as decided by the planner.
    pub(super) fn start_op(&mut self, id: OpId) -> Outcome {
        let op = self.open_op(id)?;
        if !self.state.may_start(self.partition(op.key)?, id) {
            return Err(Code::OpNotOpen.into());
        }
        self.begin(id);
        Ok(Reply::Done)
    }

    /// Starts an operation and performs its first step. The operation fails if that step does.
    fn begin(&mut self, id: OpId) {
        self.mark_started(id);
        let Some(op) = self.state.ops.get(&id).cloned() else { return };

        let started = match op.kind {
            OpKind::ChangeLeader | OpKind::ReLoadTable => self.begin_switch(id, &op),
            OpKind::OfflineReplica | OpKind::UpdatePartitionStatus => {
                self.hold(op.key, op.tablet);
                self.end_op(id, OpStatus::Done, "");
                Ok(())
            }
            OpKind::RecoverTable => self.begin_recovery(id, &op),
            OpKind::AddReplica => self.begin_copy(id, &op),
            OpKind::Migrate => self.may_migrate(&op).and_then(|()| self.begin_copy(id, &op)),
            OpKind::DelReplica => self.drop_replica(op.key, op.tablet).map(|()| {
                self.set_task(id, Task::DropTable);
            }),
            OpKind::MakeSnapshot
            | OpKind::ReAddReplica
            | OpKind::AddIndex
            | OpKind::Backup
            | OpKind::SplitPartition => Ok(()),
        };

        if let Err(reason) = started {
            self.end_op(id, OpStatus::Failed, &reason.to_string());
        }
    }

    fn begin_switch(&mut self, id: OpId, op: &Op) -> Result<(), OpError> {
        if op.hold {
            self.hold(op.key, op.tablet);
        }

        // No switch is needed if the target already leads, or if the held replica no longer does.
        let has_desired_leader = self.state.partitions.get(&op.key).is_some_and(|partition| {
            let is_desired = match op.to {
                Some(to) => to == partition.leader,
                None => op.hold && partition.leader != op.tablet,
            };
            self.state.is_leader_running(partition) && is_desired
        });
        if has_desired_leader {
            self.end_op(id, OpStatus::Done, "");
            return Ok(());
        }

        if let Some(to) = op.to {
            let partition = self.partition(op.key).map_err(OpError::Rejected)?;
            self.check_switch_target(partition, to).map_err(OpError::IneligibleCandidate)?;
        }

        if let Some(partition) = self.state.partitions.get_mut(&op.key) {
            partition.switch = Some(Switch { target: op.to, op: id });
            self.changed.insert(Key::Partition(op.key));
        }
        Ok(())
    }

    /// Releases a held replica (R22). If the partition has a leader, that leader adds the replica back to the in-sync
    /// set (R8, R21). Otherwise the replica becomes the leader, if possible.
    fn begin_recovery(&mut self, id: OpId, op: &Op) -> Result<(), OpError> {
        if !self.state.is_healthy(op.tablet) {
            return Err(Code::TabletNotHealthy.into());
        }
        if self.partition(op.key).map_err(OpError::Rejected)?.replica(op.tablet).is_none() {
            return Err(OpError::NoReplicaAt { endpoint: self.state.endpoint(op.tablet) });
        }

        self.release(op.key, op.tablet);
        let partition = self.partition(op.key).map_err(OpError::Rejected)?;
        let has_leader = self.state.is_leader_running(partition);
        let is_only_replica = partition.replicas.len() == 1;
        let child = if has_leader && self.state.is_alive(partition, op.tablet) {
            None
        } else if !has_leader
            && partition.switch.is_none()
            && self.state.is_electable(partition, op.tablet)
        {
            Some(if is_only_replica { OpKind::ReLoadTable } else { OpKind::ChangeLeader })
        } else {
            Some(OpKind::ReAddReplica)
        };

        // The child enters the queue before its parent leaves it.
        if let Some(kind) = child {
            self.begin_child(id, kind, op.tablet);
        }
        self.end_op(id, OpStatus::Done, "");
        Ok(())
    }

    fn begin_copy(&mut self, id: OpId, op: &Op) -> Result<(), OpError> {
        let to = op.to.unwrap_or(op.tablet);
        if !self.state.is_healthy(to) {
            return Err(Code::TabletNotHealthy.into());
        }
        self.add_replica(op.key, to)?;
        self.set_task(id, Task::SendSnapshot);
        Ok(())
    }

    fn may_migrate(&self, op: &Op) -> Result<(), OpError> {
        let partition = self.partition(op.key).map_err(OpError::Rejected)?;
        if partition.replica(op.tablet).is_none() {
            return Err(OpError::NoSourceReplica);
        }
        if partition.leader == op.tablet {
            return Err(OpError::MigratesLeader);
        }
        Ok(())
    }

    fn set_task(&mut self, id: OpId, task: Task) {
        let version = self.version();
        if let Some(op) = self.state.ops.get_mut(&id) {
            op.task = task.word().into();
            op.version = version;
            self.changed.insert(Key::Op(id));
        }
    }

    /// Performs the second half of a `Migrate`: removes the old replica once the new one is in sync.
    pub(super) fn remove_replica(&mut self, id: OpId) -> Outcome {
        let op = self.open_op(id)?.clone();
        let partition = self.partition(op.key)?;
        let target_in_sync = op.to.is_some_and(|to| self.state.is_alive(partition, to));
        if op.kind != OpKind::Migrate || op.status != OpStatus::Doing || !target_in_sync {
            return Err(Code::OpNotOpen.into());
        }

        match self.drop_replica(op.key, op.tablet) {
            Ok(()) => self.set_task(id, Task::DropTable),
            Err(reason) => {
                self.set_task(id, Task::DelReplica);
                self.end_op(id, OpStatus::Failed, &reason.to_string());
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn end_by_plan(&mut self, id: OpId, status: OpStatus, reason: &str) -> Outcome {
        self.open_op(id)?;
        if !status.is_final() {
            return Err(Code::InvalidParameter.into());
        }
        self.end_op(id, status, reason);
        Ok(Reply::Done)
    }

    fn open_op(&self, id: OpId) -> Result<&Op, Refusal> {
        let open = self.state.ops.get(&id).filter(|op| !op.status.is_final());
        open.ok_or_else(|| Code::OpNotOpen.into())
    }

    /// Ends an open operation. If it was still copying a replica, the incomplete replica is removed.
    pub(super) fn end_op(&mut self, id: OpId, status: OpStatus, reason: &str) {
        let Some(op) = self.state.ops.get(&id).filter(|op| !op.status.is_final()).cloned() else {
            return;
        };

        if let Some(partition) = self.state.partitions.get_mut(&op.key) {
            if partition.switch.is_some_and(|switch| switch.op == id) {
                partition.switch = None;
            }
            partition.queue.retain(|queued| *queued != id);
            self.changed.insert(Key::Partition(op.key));
        }

        // Once the source of a migration is removed, the new replica has taken its place. Lower levels remove it
        // anyway.
        let has_replaced_source = self.state.level >= Level(4)
            && op.kind == OpKind::Migrate
            && op.task == Task::DropTable.word();
        let was_copying = op.status == OpStatus::Doing && !has_replaced_source;
        if was_copying
            && status != OpStatus::Done
            && let Some(to) = op.copies_to()
        {
            // This fails if the new replica has become the leader or the partition has none. The replica is then kept
            // like any other.
            let _ = self.drop_replica(op.key, to);
        }

        if let Some(partition) = self.state.partitions.get_mut(&op.key) {
            partition.clear_reached_target();
        }

        self.finish(id, status, reason);
        if op.kind == OpKind::AddIndex {
            self.finish_backfill(op.key.tid, status);
        }
    }

    /// Queues the backfill of a table's new index in each partition.
    pub(super) fn start_backfill(&mut self, tid: TableId) {
        let leaders: Vec<_> =
            self.state.partitions_of(tid).map(|(pid, partition)| (pid, partition.leader)).collect();
        for (pid, leader) in leaders {
            self.enqueue(OpKind::AddIndex, PartitionKey { tid, pid }, OpParams::tablet(leader));
        }
    }

    pub(super) fn is_backfill_running(&self, tid: TableId) -> bool {
        let is_open =
            |op: &Op| op.kind == OpKind::AddIndex && op.key.tid == tid && !op.status.is_final();
        self.state.ops.values().any(is_open)
    }

    /// Completes a new index once all partitions have backfilled it. If one of them fails, the index is deleted. On a
    /// standby, the primary decides both.
    fn finish_backfill(&mut self, tid: TableId, status: OpStatus) {
        if status == OpStatus::Done && self.is_backfill_running(tid) {
            return;
        }
        let is_replicated = self.state.tables.get(&tid).is_some_and(|table| table.stream.is_some());
        if is_replicated && self.standby().is_ok() {
            return;
        }

        let Some(mut table) = self.state.tables.get(&tid).cloned() else { return };
        let Some(position) = table.filling().map(|(position, _)| position) else { return };
        table.indexes[position].added.filling = false;
        table.indexes[position].deleted = status != OpStatus::Done;
        // A promoted standby may have several unfinished indexes.
        let has_next = status == OpStatus::Done && table.filling().is_some();
        self.redefine(table);
        if has_next {
            self.start_backfill(tid);
        }
    }

    /// Records the final status of an operation. Unlike [`Self::end_op`], it leaves the partition unchanged.
    fn finish(&mut self, id: OpId, status: OpStatus, reason: &str) {
        let version = self.version();
        let now_seconds = self.now / 1000;
        let Some(op) = self.state.ops.get_mut(&id) else { return };

        op.status = status;
        reason.clone_into(&mut op.reason);
        if status == OpStatus::Done {
            op.task.clear();
        }
        op.end = now_seconds.max(op.start).max(1);
        op.version = version;

        let job = op.job;
        self.changed.insert(Key::Op(id));
        if let Some(job) = job {
            self.count_finished_op(job, status);
        }
    }

    fn prune_ops(&mut self) {
        while self.state.ops.len() > MAX_RETAINED_OPS {
            let oldest =
                self.state.ops.iter().find(|(_, op)| op.status.is_final()).map(|(id, _)| *id);
            let Some(id) = oldest else { return };
            self.forget_op(id);
        }
    }

    pub(super) fn forget_op(&mut self, id: OpId) {
        self.state.ops.remove(&id);
        self.changed.insert(Key::Op(id));
    }

    /// Updates the status or task of a running operation. An automatic operation is canceled instead of continuing
    /// while `auto_failover` is off (R21).
    pub(super) fn update_op(&mut self, id: OpId, status: OpStatus, task: &str) -> Outcome {
        let op = self.open_op(id)?;
        if op.status == OpStatus::Inited {
            return Err(Code::OpNotOpen.into());
        }

        let must_cancel = op.auto && !self.state.allows_automatic_changes() && !status.is_final();
        let status = if must_cancel { OpStatus::Canceled } else { status };
        if status.is_final() {
            self.end_op(id, status, "");
            return Ok(Reply::Done);
        }

        let version = self.version();
        if let Some(op) = self.state.ops.get_mut(&id) {
            task.clone_into(&mut op.task);
            op.version = version;
            self.changed.insert(Key::Op(id));
        }
        Ok(Reply::Done)
    }

    /// Queues an operation for a job, or a maintenance operation if `job` is `None`.
    pub(super) fn enqueue_work(&mut self, job: Option<JobId>, work: &Work) {
        let maintains = job.is_none() && self.state.level >= Level(3);
        let params =
            OpParams { tablet: work.tablet, to: work.to, job, maintains, ..OpParams::default() };
        if self.state.partitions.contains_key(&work.key) {
            self.enqueue(work.kind, work.key, params);
        }
    }

    /// Queues maintenance operations on idle partitions, unless `auto_failover` has been turned off in the meantime
    /// (R21). The steps towards a declared replica count carry out an operator's order, and do not depend on it.
    pub(super) fn maintain(&mut self, work: &[Work]) -> Outcome {
        let resizes = |piece: &Work| {
            let partition = self.state.partitions.get(&piece.key);
            matches!(piece.kind, OpKind::AddReplica | OpKind::DelReplica)
                && partition.is_some_and(|partition| partition.target_replicas.is_some())
        };
        if !self.state.auto_failover() && (work.is_empty() || !work.iter().all(resizes)) {
            return Err(Refusal::new(Code::AutoFailoverEnabled, "auto_failover is disabled"));
        }

        // The idle partitions are determined first, because one partition may get several operations.
        let is_idle = |key: &PartitionKey| {
            self.state.partitions.get(key).is_some_and(|partition| partition.queue.is_empty())
        };
        let idle: BTreeSet<PartitionKey> =
            work.iter().map(|piece| piece.key).filter(is_idle).collect();
        for piece in work.iter().filter(|piece| idle.contains(&piece.key)) {
            self.enqueue_work(None, piece);
        }
        Ok(Reply::Done)
    }
}
