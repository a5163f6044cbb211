//! Applies operator commands. Each one resolves its names and checks all preconditions. It then queues operations, or
//! changes the state immediately (`updatetablealive`, `settablepartition`, `setttl` and similar commands).
//!
//! Invariants: a rejected order changes nothing, even if only one of many partitions fails a check. Error codes,
//! messages and the sequence of checks match OpenMLDB's nameserver. Orders for work that the cluster does automatically
//! are rejected while `auto_failover` is on (R21).

use std::cmp::Ordering;
use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{OpId, PartitionId, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::ops::OpParams;
use super::{Outcome, Step};
use crate::command::Elect;
use crate::object::Key;
use crate::op::{CANCELED_BY_OPERATOR, Op, OpKind, OpStatus};
use crate::order::{Candidate, Order, Row, TableRef, Which};
use crate::reply::Reply;
use crate::state::Partition;

/// The highest accepted concurrency (`name_server_task_max_concurrency`).
const MAX_CONCURRENCY: u32 = 8;

impl Step<'_> {
    pub(super) fn order(&mut self, order: &Order) -> Outcome {
        match order {
            Order::AddReplica { table, pids, endpoint } => self.add_replicas(table, pids, endpoint),
            Order::DelReplica { table, pids, endpoint } => self.del_replicas(table, pids, endpoint),
            Order::Migrate { from, table, pids, to } => self.migrate(from, table, pids, to),
            Order::ChangeLeader { table, pid, candidate, always } => {
                self.change_leader(table, *pid, candidate, *always)
            }
            Order::OfflineEndpoint { endpoint, concurrency } => {
                self.offline_endpoint(endpoint, *concurrency)
            }
            Order::RecoverEndpoint { endpoint, need_restore, concurrency } => {
                self.recover_endpoint(endpoint, *need_restore, *concurrency)
            }
            Order::RecoverTable { table, pid, endpoint } => {
                self.recover_table(table, *pid, endpoint)
            }
            Order::SetAlive { table, pid, endpoint, alive } => {
                self.set_alive(table, *pid, endpoint, *alive)
            }
            Order::SetPartition { table, pid, rows } => self.set_partition(table, *pid, rows),
            Order::MakeSnapshot { table, pid } => self.make_snapshot(table, *pid),
            Order::Alter { table, change } => self.alter(table, change),
            Order::SetSdkEndpoint { server, endpoint } => self.set_sdk_endpoint(server, endpoint),
            Order::CancelOp(id) => self.cancel_op(*id),
            Order::DeleteOps(which) => self.delete_ops(which),
            Order::StartJob { kind, endpoints, allow_single_replica } => {
                self.start_job(*kind, endpoints, *allow_single_replica)
            }
            Order::CancelJob(id) => self.cancel_job(*id),
            Order::Forget { endpoint } => self.forget_tablet(endpoint),
            Order::Undrop { table, name } => self.undrop(table, name),
            Order::Adopt { table, partitions } => self.adopt(table, partitions),
            Order::SplitTable { table, partitions } => self.split_table(table, *partitions),
        }
    }

    fn require_manual_mode(&self) -> Result<(), Refusal> {
        if self.state.auto_failover() { Err(Code::AutoFailoverEnabled.into()) } else { Ok(()) }
    }

    pub(super) fn table_of(&self, table: &TableRef) -> Result<&Table, Refusal> {
        let resolved = match table {
            TableRef::Name { db, name } => self.state.table(db, name),
            TableRef::Id(tid) => self.state.tables.get(tid).filter(|table| table.hidden.is_none()),
        };
        resolved.ok_or_else(|| Code::TableNotFound.into())
    }

    fn key_of(&self, table: &TableRef, pid: u32) -> Result<PartitionKey, Refusal> {
        let tid = self.table_of(table)?.tid;
        let key = PartitionKey { tid, pid: PartitionId(pid) };
        self.partition(key).map(|_| key)
    }

    pub(super) fn tablet_at(&self, endpoint: &str) -> Result<TabletId, Refusal> {
        self.state.tablet(endpoint).map(|(id, _)| id).ok_or_else(|| Code::EndpointNotFound.into())
    }

    /// Returns the healthy tablet at `endpoint`, or fails with `error_code`.
    fn healthy_at(&self, endpoint: &str, error_code: Code) -> Result<TabletId, Refusal> {
        let healthy = self.state.tablet(endpoint).filter(|(_, tablet)| tablet.healthy);
        healthy.map(|(id, _)| id).ok_or_else(|| error_code.into())
    }

    /// Returns the tablet at `endpoint` from which a replica is to be removed. From level 2 on, it may be offline.
    fn source_at(&self, endpoint: &str, error_code: Code) -> Result<TabletId, Refusal> {
        if self.state.level < Level(2) {
            return self.healthy_at(endpoint, error_code);
        }
        self.state.tablet(endpoint).map(|(id, _)| id).ok_or_else(|| error_code.into())
    }

    fn add_replicas(&mut self, table: &TableRef, pids: &[u32], endpoint: &str) -> Outcome {
        let tid = self.table_of(table)?.tid;
        let to = self.healthy_at(endpoint, Code::TabletNotHealthy)?;
        let keys = keys(tid, pids);

        for key in &keys {
            let partition = self.partition(*key).map_err(|_| Code::InvalidParameter)?;
            if partition.replica(to).is_some() || self.is_replica_pending(partition, to) {
                let text = format!("pid {} is exist in {endpoint}", key.pid);
                return Err(Refusal::new(Code::PidExists, text));
            }
        }

        for key in keys {
            self.yield_target(key, Ordering::Greater);
            let params = OpParams { to: Some(to), ..OpParams::tablet(to) };
            self.enqueue(OpKind::AddReplica, key, params);
        }
        Ok(Reply::Done)
    }

    /// Returns whether a queued or running operation will add a replica on `to`.
    fn is_replica_pending(&self, partition: &Partition, to: TabletId) -> bool {
        let mut ops = partition.queue.iter().filter_map(|id| self.state.ops.get(id));
        ops.any(|op| op.copies_to() == Some(to))
    }

    fn del_replicas(&mut self, table: &TableRef, pids: &[u32], endpoint: &str) -> Outcome {
        let tid = self.table_of(table)?.tid;
        let from = self.source_at(endpoint, Code::TabletNotHealthy)?;
        let keys = keys(tid, pids);

        for key in &keys {
            let partition = self.partition(*key).map_err(|_| {
                Refusal::new(Code::InvalidParameter, "max pid is greater than partition size")
            })?;
            if partition.replica(from).is_none() {
                let text = format!("pid {} is not in {endpoint}", key.pid);
                return Err(Refusal::new(Code::PidNotFound, text));
            }
            if partition.leader == from {
                let text = format!("can not del leader. pid {} endpoint {endpoint}", key.pid);
                return Err(Refusal::new(Code::TableIsLeader, text));
            }
        }

        for key in keys {
            self.yield_target(key, Ordering::Less);
            self.enqueue(OpKind::DelReplica, key, OpParams::tablet(from));
        }
        Ok(Reply::Done)
    }

    fn migrate(&mut self, from: &str, table: &TableRef, pids: &[u32], to: &str) -> Outcome {
        self.require_manual_mode()?;
        let source = self.source_at(from, Code::SourceNotHealthy)?;
        let destination = self.healthy_at(to, Code::DestinationNotHealthy)?;
        let table = self.table_of(table)?;
        let name = table.name.clone();
        let keys = keys(table.tid, pids);

        for key in &keys {
            let failed = |text: String| Err(Refusal::new(Code::MigrateFailed, text));
            let pid = key.pid;
            let partition = self.partition(*key)?;
            let leader = self.state.endpoint(partition.leader);
            if !self.state.is_leader_running(partition) {
                return failed(format!("leader[{leader}] is offline. name[{name}] pid[{pid}]"));
            }
            if partition.leader == source {
                return failed(format!("cannot migrate leader. name[{name}] pid[{pid}]"));
            }
            if partition.replica(source).is_none() {
                return failed(format!(
                    "src_endpoint[{from}] has not partition[{pid}]. name[{name}]"
                ));
            }
            if partition.replica(destination).is_some()
                || self.is_replica_pending(partition, destination)
            {
                return failed(format!(
                    "partition[{pid}] is already in des_endpoint[{to}]. name[{name}]"
                ));
            }
        }

        for key in keys {
            let params = OpParams { to: Some(destination), ..OpParams::tablet(source) };
            self.enqueue(OpKind::Migrate, key, params);
        }
        Ok(Reply::Done)
    }

    /// Queues a change of leader. With `always`, the order is accepted even while `auto_failover` is on.
    fn change_leader(
        &mut self,
        table: &TableRef,
        pid: u32,
        candidate: &Candidate,
        always: bool,
    ) -> Outcome {
        if !always {
            self.require_manual_mode()?;
        }

        let key = self.key_of(table, pid)?;
        let partition = self.partition(key)?;
        let has_leader = self.state.is_leader_running(partition);
        if partition.replicas.len() < 2 && has_leader {
            return Err(Refusal::new(Code::HasNoFollower, "no follower"));
        }
        if *candidate == Candidate::IfNobodyLeads
            && has_leader
            && self.state.is_alive(partition, partition.leader)
        {
            return Err(Code::LeaderIsAlive.into());
        }

        let is_candidate = |id: TabletId| {
            self.state.may_lead(partition, id) && (!has_leader || id != partition.leader)
        };
        let to = match candidate {
            Candidate::Endpoint(endpoint) => {
                let to = self.state.tablet(endpoint).map(|(id, _)| id);
                // A replica that is not in sync catches up first, if the partition has a leader (R22).
                let is_acceptable = |id: &TabletId| {
                    let can_catch_up = has_leader && *id != partition.leader;
                    is_candidate(*id)
                        || (can_catch_up && self.check_switch_target(partition, *id).is_ok())
                };
                Some(to.filter(is_acceptable).ok_or(Code::CreateOpFailed)?)
            }
            _ if partition.replicas.iter().any(|replica| is_candidate(replica.tablet)) => None,
            _ => {
                let text = Code::NoAliveFollower.text();
                return Err(Refusal::new(Code::NoAliveFollower, text));
            }
        };

        let params = OpParams { to, ..OpParams::tablet(to.unwrap_or(partition.leader)) };
        self.enqueue(OpKind::ChangeLeader, key, params);
        Ok(Reply::Done)
    }

    /// Queues the operations that hold a tablet's replicas and move its leaders away. `concurrency` is only validated.
    fn offline_endpoint(&mut self, endpoint: &str, concurrency: u32) -> Outcome {
        self.require_manual_mode()?;
        let tablet = self.tablet_at(endpoint)?;
        if concurrency > MAX_CONCURRENCY {
            return Err(Code::InvalidParameter.into());
        }

        for key in self.keys_on(tablet) {
            let Some(partition) = self.state.partitions.get(&key) else { continue };
            let has_leader = self.state.is_leader_running(partition);
            let has_successor = partition.replicas.iter().any(|replica| {
                replica.tablet != tablet && self.state.may_lead(partition, replica.tablet)
            });
            let kind = if partition.replicas.len() == 1 {
                OpKind::UpdatePartitionStatus
            } else if has_leader && partition.leader != tablet {
                OpKind::OfflineReplica
            } else if has_successor {
                OpKind::ChangeLeader
            } else {
                // No other replica could lead, so nothing would be gained.
                continue;
            };

            let hold = kind == OpKind::ChangeLeader;
            self.enqueue(kind, key, OpParams { hold, ..OpParams::tablet(tablet) });
        }
        Ok(Reply::Done)
    }

    /// Queues the recovery of a tablet's replicas. With `need_restore`, former leaders then get their leadership back.
    fn recover_endpoint(
        &mut self,
        endpoint: &str,
        need_restore: bool,
        concurrency: u32,
    ) -> Outcome {
        self.require_manual_mode()?;
        let tablet = self.tablet_at(endpoint)?;
        if !self.state.is_healthy(tablet) {
            return Err(Code::TabletNotHealthy.into());
        }
        if concurrency > MAX_CONCURRENCY {
            return Err(Code::InvalidParameter.into());
        }

        for key in self.keys_on(tablet) {
            let Some(partition) = self.state.partitions.get(&key) else { continue };
            let is_only_replica = partition.replicas.len() == 1;
            if self.state.is_alive(partition, tablet) && !is_only_replica {
                continue;
            }

            let was_leader = partition.replica(tablet).is_some_and(|replica| replica.was_leader);
            let params = OpParams { limit: concurrency, ..OpParams::tablet(tablet) };
            self.enqueue(OpKind::RecoverTable, key, params);
            if need_restore && was_leader {
                let params = OpParams { to: Some(tablet), limit: concurrency, ..params };
                self.enqueue(OpKind::ChangeLeader, key, params);
            }
        }
        Ok(Reply::Done)
    }

    fn recover_table(&mut self, table: &TableRef, pid: u32, endpoint: &str) -> Outcome {
        self.require_manual_mode()?;
        self.table_of(table)?;
        let tablet = self.tablet_at(endpoint)?;
        if !self.state.is_healthy(tablet) {
            return Err(Code::TabletNotHealthy.into());
        }

        let key = self.key_of(table, pid)?;
        if self.partition(key)?.replica(tablet).is_none() {
            return Err(Code::PidNotFound.into());
        }

        self.enqueue(OpKind::RecoverTable, key, OpParams::tablet(tablet));
        Ok(Reply::Done)
    }

    /// Applies `updatetablealive`, which holds or releases replicas (R22). `yes` never adds a member to the in-sync
    /// set. If the partition has no leader, this replica is elected, or another one if this replica may lack writes.
    fn set_alive(
        &mut self,
        table: &TableRef,
        pid: Option<u32>,
        endpoint: &str,
        alive: bool,
    ) -> Outcome {
        self.require_manual_mode()?;
        let tid = self.table_of(table)?.tid;
        let tablet = self.tablet_at(endpoint)?;
        let keys_on_tablet = self.keys_on(tablet).into_iter();
        let keys: Vec<PartitionKey> = keys_on_tablet
            .filter(|key| key.tid == tid && pid.is_none_or(|pid| pid == key.pid.0))
            .collect();
        if keys.is_empty() {
            return Err(Code::NoPidUpdated.into());
        }

        if !alive {
            for key in keys {
                self.hold(key, tablet);
            }
            return Ok(Reply::Done);
        }

        // The leaders are chosen before anything changes, because one partition without any rejects the whole order.
        let mut elections = Vec::new();
        for key in &keys {
            let partition = self.partition(*key)?;
            if self.state.is_leader_running(partition) {
                continue;
            }
            let leader = match self.ineligibility_reason(partition, tablet) {
                None => tablet,
                Some(reason) => self.substitute_leader(partition, tablet).ok_or_else(|| {
                    Refusal::new(Code::InvalidParameter, format!("pid {}: {reason}", key.pid))
                })?,
            };
            elections.push((*key, leader));
        }

        for key in keys {
            self.release(key, tablet);
        }
        for (key, leader) in elections {
            self.elect_manually(key, leader)?;
        }
        Ok(Reply::Done)
    }

    /// Returns the reason why the replica cannot be elected in a leaderless partition, or `None` if it can. A hold does
    /// not count as a reason.
    fn ineligibility_reason(&self, partition: &Partition, tablet: TabletId) -> Option<String> {
        let endpoint = self.state.endpoint(tablet);
        if !self.state.is_healthy(tablet) {
            return Some(format!("{endpoint} is offline: start it first"));
        }

        let member = partition.member(tablet);
        let registered = self.state.tablets.get(&tablet).map(|tablet| tablet.incarnation);
        let is_trusted = member
            .is_some_and(|member| !member.untrusted && Some(member.incarnation) == registered);
        if is_trusted || partition.is_confirmed_eligible(tablet) {
            return None;
        }

        // The message names the replicas that the operator could choose instead.
        let intact =
            partition.in_sync.iter().filter(|member| !member.untrusted).map(|member| member.tablet);
        let eligible = partition
            .eligibility
            .replicas
            .iter()
            .copied()
            .filter(|id| partition.is_confirmed_eligible(*id));
        let intact: Vec<String> =
            intact.chain(eligible).map(|id| self.state.endpoint(id)).collect();

        Some(if intact.is_empty() {
            format!(
                "{endpoint} may lack acknowledged writes, and so may all others; stela ops elect --unclean decides"
            )
        } else {
            format!("{endpoint} may lack acknowledged writes, {} does not", intact.join(" or "))
        })
    }

    /// Returns a replica that can lead without loss and bring the one on `tablet` up to date. Returns `None` below
    /// level 3.
    fn substitute_leader(&self, partition: &Partition, tablet: TabletId) -> Option<TabletId> {
        if self.state.level < Level(3) || !self.state.is_healthy(tablet) {
            return None;
        }
        let others = || {
            partition
                .replicas
                .iter()
                .map(|replica| replica.tablet)
                .filter(|id| self.state.may_lead(partition, *id))
        };
        let member = others().find(|id| partition.member(*id).is_some());
        member.or_else(|| others().find(|id| partition.is_confirmed_eligible(*id)))
    }

    fn elect_manually(&mut self, key: PartitionKey, leader: TabletId) -> Outcome {
        let expected = self.partition(key)?.version;
        let candidate = (leader, self.tablet_of(leader)?.incarnation);
        let elect = Elect { auto: false, ..Elect::automatic(key, expected, candidate) };
        self.elect::<crate::mutations::NoMutations>(&elect)
    }

    /// Applies `settablepartition`, which sets the leader and the held replicas from a file. The file cannot add or
    /// remove replicas, because a new replica needs its data first.
    fn set_partition(&mut self, table: &TableRef, pid: u32, rows: &[Row]) -> Outcome {
        self.require_manual_mode()?;
        let key = self.key_of(table, pid)?;
        let partition = self.partition(key)?.clone();

        let mut listed = BTreeSet::new();
        for row in rows {
            listed.insert(self.tablet_at(&row.endpoint)?);
        }
        let existing: BTreeSet<TabletId> =
            partition.replicas.iter().map(|replica| replica.tablet).collect();
        if listed != existing || listed.len() != rows.len() {
            let text = "other replicas than there are: use addreplica and delreplica";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        // Without a running leader, the listed one is elected immediately. Otherwise it takes over by a switch.
        let leader_row = rows.iter().find(|row| row.leader && row.alive);
        let leader = leader_row.map(|row| self.tablet_at(&row.endpoint)).transpose()?;
        let has_leader = self.state.is_leader_running(&partition);
        if !has_leader
            && let Some(leader) = leader
            && let Some(reason) = self.ineligibility_reason(&partition, leader)
        {
            return Err(Refusal::new(Code::InvalidParameter, reason));
        }
        if leader
            .is_some_and(|id| has_leader && id != partition.leader && !self.state.is_healthy(id))
        {
            return Err(Code::TabletNotHealthy.into());
        }

        for row in rows {
            let tablet = self.tablet_at(&row.endpoint)?;
            if row.alive { self.release(key, tablet) } else { self.hold(key, tablet) }
        }
        match leader {
            Some(leader) if !has_leader => self.elect_manually(key, leader),
            Some(leader) if leader != partition.leader => {
                let params = OpParams { to: Some(leader), ..OpParams::tablet(leader) };
                self.enqueue(OpKind::ChangeLeader, key, params);
                Ok(Reply::Done)
            }
            _ => Ok(Reply::Done),
        }
    }

    fn make_snapshot(&mut self, table: &TableRef, pid: u32) -> Outcome {
        let key = self.key_of(table, pid)?;
        let partition = self.partition(key)?;
        if !self.state.is_leader_running(partition) {
            return Err(Code::CreateOpFailed.into());
        }
        let leader = partition.leader;
        self.enqueue(OpKind::MakeSnapshot, key, OpParams::tablet(leader));
        Ok(Reply::Done)
    }

    fn set_sdk_endpoint(&mut self, server: &str, endpoint: &str) -> Outcome {
        let tablet = self.healthy_at(server, Code::ServerNotFound)?;
        let mut others = self.state.tablets.iter().filter(|(id, _)| **id != tablet);
        if !endpoint.is_empty() && others.any(|(_, other)| other.sdk_endpoint == endpoint) {
            return Err(Code::SdkEndpointTaken.into());
        }

        if let Some(tablet) = self.state.tablets.get_mut(&tablet) {
            endpoint.clone_into(&mut tablet.sdk_endpoint);
        }
        self.changed.insert(Key::Tablet(tablet));
        Ok(Reply::Done)
    }

    /// Cancels an operation. From level 4 on, a move that the cluster or a job started can be canceled even with
    /// `auto_failover` on, and the remaining steps of that move are canceled with it.
    fn cancel_op(&mut self, id: OpId) -> Outcome {
        let is_automatic = |op: &&Op| self.state.level >= Level(4) && op.is_automatic_move();
        let automatic = self.state.ops.get(&id).filter(is_automatic);
        if automatic.is_none() {
            self.require_manual_mode()?;
        }
        if self.state.ops.get(&id).is_none_or(|op| op.status.is_final()) {
            return Err(Code::OpNotOpen.into());
        }

        let mut steps = vec![id];
        if let Some(op) = automatic
            && let Some(partition) = self.state.partitions.get(&op.key)
        {
            for (step, queued) in self.state.open_ops(partition) {
                if step > id && queued.is_automatic_move() {
                    steps.push(step);
                }
            }
        }

        for step in steps {
            self.end_op(step, OpStatus::Canceled, CANCELED_BY_OPERATOR);
        }
        Ok(Reply::Done)
    }

    fn delete_ops(&mut self, which: &Which) -> Outcome {
        let ids: Vec<OpId> = match which {
            Which::Id(id) if self.state.ops.contains_key(id) => vec![*id],
            Which::Id(_) => return Err(Code::OpNotFound.into()),
            Which::Ended { status, db } => {
                let is_match = |op: &Op| {
                    op.status == *status && status.is_final() && (db.is_empty() || op.db == *db)
                };
                self.state.ops.iter().filter(|(_, op)| is_match(op)).map(|(id, _)| *id).collect()
            }
        };

        for id in ids {
            self.end_op(id, OpStatus::Canceled, "deleted by an operator");
            self.forget_op(id);
        }
        Ok(Reply::Done)
    }

    /// Returns the partitions that have a replica on `tablet`.
    pub(super) fn keys_on(&self, tablet: TabletId) -> Vec<PartitionKey> {
        let partitions = self
            .state
            .partitions
            .iter()
            .filter(|(_, partition)| partition.replica(tablet).is_some());
        partitions.map(|(key, _)| *key).collect()
    }
}

/// Returns the keys of the given partitions, without duplicates.
fn keys(tid: TableId, pids: &[u32]) -> BTreeSet<PartitionKey> {
    pids.iter().map(|pid| PartitionKey { tid, pid: PartitionId(*pid) }).collect()
}
