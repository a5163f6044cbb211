//! Decides whether a replica may be deleted or leave the in-sync set. This is allowed only while the partition's leader
//! serves, because a serving leader has all the data (R45).
//!
//! Invariant: this single condition guards every way of removing a replica. The state machine knows whether the
//! leader's tablet is running, and rejects the command otherwise. It cannot know whether the leader's replica is
//! corrupt, because only reports show that and they are not replicated. The leading nameserver therefore checks here
//! right before it proposes, both for operator commands and for its own. The tablet asks the leader once more before it
//! deletes anything.

use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::options::majority_of;
use stela_types::plural::pluralize;

use super::Pass;
use super::impact::{Harm, Loss, impact};
use crate::command::Work;
use crate::job::JobKind;
use crate::observed::Observed;
use crate::op::OpKind;
use crate::order::{Order, TableRef};
use crate::state::{Partition, State};

const NO_LEADER: &str =
    "it has no leader, so this replica may be needed: elect one first (changeleader)";

/// Returns whether an order may take replicas away. If so, the leading nameserver must first call [`removal_blocker`]
/// and, unless the operator forces the order, [`planned_harm`].
#[must_use]
pub fn needs_safety_check(order: &Order) -> bool {
    matches!(
        order,
        Order::DelReplica { .. }
            | Order::Migrate { .. }
            | Order::OfflineEndpoint { .. }
            | Order::SetAlive { alive: false, .. }
            | Order::SetPartition { .. }
            | Order::StartJob { kind: JobKind::PreUpgrade, .. }
    )
}

/// Returns a warning if a deletion lowers `min_insync=majority` to the leader alone. Such a deletion is accepted, because
/// it may be the reaction to a failure.
#[must_use]
pub fn weakened_majority(state: &State, order: &Order) -> Option<String> {
    let Order::DelReplica { table, .. } = order else { return None };
    state.tables.get(&resolve(state, table)?).filter(|table| table.options.min_insync_majority)?;
    let scope = removal_scope(state, order)?;

    let weakened = state.partitions.iter().filter(|(key, partition)| {
        let remaining = partition.replicas.len().saturating_sub(1);
        scope.contains(**key) && state.min_insync(**key) > 1 && majority_of(remaining) == 1
    });
    let count = weakened.count();
    (count > 0).then(|| {
        format!(
            "min_insync=majority falls to 1 in {}, so one disk can lose acknowledged writes; stela table set with \
             replicas=N adds the replicas again",
            pluralize(count, "partition", "partitions")
        )
    })
}

/// Describes how a planned order would interrupt the service of partitions, with the remedy (R22c). The orders that
/// set roles by hand serve to repair a partition, and are not checked.
#[must_use]
pub fn planned_harm(state: &State, observed: &Observed, order: &Order) -> Option<String> {
    let (loss, scope) = match order {
        Order::DelReplica { .. } => (Loss::Removal, removal_scope(state, order)?),
        Order::OfflineEndpoint { .. } => (Loss::Hold, removal_scope(state, order)?),
        Order::Migrate { from, table, pids, to } => {
            let tid = Some(resolve(state, table)?);
            let scope = RemovalScope { tid, pids: Some(pids.clone()), endpoints: vec![from] };
            (Loss::Move(state.tablet(to)?.0), scope)
        }
        Order::StartJob { kind: JobKind::PreUpgrade, endpoints, .. } => {
            let endpoints = endpoints.iter().collect();
            (Loss::Upgrade, RemovalScope { tid: None, pids: None, endpoints })
        }
        _ => return None,
    };

    let tablets = scope.endpoints.iter().filter_map(|endpoint| state.tablet(endpoint));
    let tablets = tablets.map(|(id, _)| id).collect();
    let impact = impact(state, observed, loss, &tablets, |key| scope.contains(key));
    let harms = impact.describe(state, Harm::is_unsafe);

    // An order that is invalid anyway gets the error that OpenMLDB's scripts expect.
    let is_valid = || state.clone().try_order(order.clone()).is_ok();
    (!harms.is_empty() && is_valid()).then(|| harms.join("; "))
}

/// Returns the reason and the remedy if the order would remove or hold a replica that is still needed.
#[must_use]
pub fn removal_blocker(state: &State, observed: &Observed, order: &Order) -> Option<String> {
    let pass = Pass::new(state, observed);
    let is_deletion = matches!(order, Order::DelReplica { .. });
    // With `auto_failover` on, the state machine rejects orders that hold a replica anyway.
    if state.auto_failover() && !is_deletion {
        return None;
    }

    let scope = removal_scope(state, order)?;
    let tablets = scope.endpoints.iter().filter_map(|endpoint| state.tablet(endpoint));
    let tablets: Vec<TabletId> = tablets.map(|(id, _)| id).collect();

    let mut partitions = state.partitions.iter().filter(|(key, _)| scope.contains(**key));
    partitions.find_map(|(key, partition)| {
        let obstacle = |tablet: &TabletId| {
            // Without a leader, the state machine would accept a deletion, and only its operation would fail.
            let is_follower = *tablet != partition.leader && partition.replica(*tablet).is_some();
            if is_deletion && is_follower && !state.is_leader_running(partition) {
                return Some(NO_LEADER.to_owned());
            }
            pass.reason_to_keep(*key, partition, *tablet)
        };
        Some(format!("pid {}: {}", key.pid, tablets.iter().find_map(obstacle)?))
    })
}

/// The replicas that an order removes or holds.
struct RemovalScope<'a> {
    /// The table, or `None` for all tables.
    tid: Option<TableId>,
    /// The partitions, or `None` for all partitions.
    pids: Option<Vec<u32>>,
    endpoints: Vec<&'a String>,
}

impl RemovalScope<'_> {
    fn contains(&self, key: PartitionKey) -> bool {
        self.tid.is_none_or(|tid| tid == key.tid)
            && self.pids.as_ref().is_none_or(|pids| pids.contains(&key.pid.0))
    }
}

fn resolve(state: &State, table: &TableRef) -> Option<TableId> {
    match table {
        TableRef::Name { db, name } => state.table(db, name).map(|table| table.tid),
        TableRef::Id(tid) => Some(*tid),
    }
}

/// Returns the scope of an order, or `None` if the order removes nothing immediately or has an unknown table name.
fn removal_scope<'a>(state: &State, order: &'a Order) -> Option<RemovalScope<'a>> {
    let (tid, pids, endpoints) = match order {
        Order::DelReplica { table, pids, endpoint } => {
            (Some(resolve(state, table)?), Some(pids.clone()), vec![endpoint])
        }
        Order::SetAlive { table, pid, endpoint, alive: false } => {
            (Some(resolve(state, table)?), pid.map(|pid| vec![pid]), vec![endpoint])
        }
        Order::SetPartition { table, pid, rows } => {
            let endpoints = rows.iter().filter(|row| !row.alive).map(|row| &row.endpoint);
            (Some(resolve(state, table)?), Some(vec![*pid]), endpoints.collect())
        }
        Order::OfflineEndpoint { endpoint, .. } => (None, None, vec![endpoint]),
        Order::SetAlive { alive: true, .. }
        | Order::AddReplica { .. }
        | Order::Migrate { .. }
        | Order::ChangeLeader { .. }
        | Order::RecoverEndpoint { .. }
        | Order::RecoverTable { .. }
        | Order::MakeSnapshot { .. }
        | Order::Alter { .. }
        | Order::SetSdkEndpoint { .. }
        | Order::CancelOp(_)
        | Order::DeleteOps(_)
        | Order::StartJob { .. }
        | Order::CancelJob(_)
        | Order::Forget { .. }
        | Order::Adopt { .. }
        | Order::SplitTable { .. }
        | Order::Undrop { .. } => return None,
    };
    Some(RemovalScope { tid, pids, endpoints })
}

impl Pass<'_> {
    /// Returns the reason why the replica on `tablet` must stay for now. Returns `None` if it may go, or if the state
    /// machine would reject its removal anyway.
    pub(super) fn reason_to_keep(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<String> {
        let leads = partition.leader == tablet;
        if leads || partition.replica(tablet).is_none() || !self.state.is_leader_running(partition)
        {
            return None;
        }

        let leader = self.endpoint(partition.leader);
        match self.report(key, partition.leader) {
            Some(report) if report.quarantined && !report.loading => Some(format!(
                "the replica on its leader {leader} is corrupt, and this replica may be the only intact one: let another replica lead first (changeleader)"
            )),
            Some(report) if report.serving && report.epoch == partition.epoch => None,
            _ => Some(format!(
                "its leader {leader} does not serve yet, so this replica may be needed: try again when it does"
            )),
        }
    }

    /// Returns whether the replica on `tablet` may be removed now.
    pub(super) fn may_remove(&self, key: PartitionKey, tablet: TabletId) -> bool {
        self.state.partitions.get(&key).is_none_or(|partition| {
            self.state.is_leader_running(partition)
                && self.reason_to_keep(key, partition, tablet).is_none()
                && self.harm_of_deletion(key, partition, Loss::Removal, tablet).is_none()
        })
    }

    /// Returns whether these operations of one partition may be queued: the first one starts immediately, so it must
    /// not remove a replica that is still needed.
    pub(super) fn may_begin(&self, work: &[Work]) -> bool {
        work.first().is_none_or(|first| {
            first.kind != OpKind::DelReplica || self.may_remove(first.key, first.tablet)
        })
    }
}
