//! Decides whether a replica may be deleted or leave the in-sync set. This is allowed only while the partition's leader
//! serves, because a serving leader has all the data (R45).
//!
//! Invariant: this single condition guards every way of removing a replica. The state machine knows whether the
//! leader's tablet is running, and rejects the command otherwise. It cannot know whether the leader's replica is
//! corrupt, because only reports show that and they are not replicated. The leading nameserver therefore checks here
//! right before it proposes, both for operator commands and for its own. The tablet asks the leader once more before it
//! deletes anything.

use stela_types::ids::{PartitionKey, TableId, TabletId};

use super::Pass;
use crate::command::Work;
use crate::observed::Observed;
use crate::op::OpKind;
use crate::order::{Order, TableRef};
use crate::state::{Partition, State};

/// Returns whether an order may remove or hold replicas. If so, the leading nameserver must first call
/// [`removal_blocker`].
#[must_use]
pub fn may_remove_replicas(order: &Order) -> bool {
    matches!(
        order,
        Order::DelReplica { .. }
            | Order::OfflineEndpoint { .. }
            | Order::SetAlive { alive: false, .. }
            | Order::SetPartition { .. }
    )
}

/// Returns the reason and the remedy if the order would remove or hold a replica that is still needed.
#[must_use]
pub fn removal_blocker(state: &State, observed: &Observed, order: &Order) -> Option<String> {
    let pass = Pass::new(state, observed);
    // With `auto_failover` on, the state machine rejects orders that hold a replica anyway.
    if state.auto_failover() && !matches!(order, Order::DelReplica { .. }) {
        return None;
    }

    let scope = removal_scope(state, order)?;
    let tablets = scope.endpoints.iter().filter_map(|endpoint| state.tablet(endpoint));
    let tablets: Vec<TabletId> = tablets.map(|(id, _)| id).collect();

    let mut partitions = state.partitions.iter().filter(|(key, _)| scope.contains(**key));
    partitions.find_map(|(key, partition)| {
        let reason =
            tablets.iter().find_map(|tablet| pass.reason_to_keep(*key, partition, *tablet))?;
        Some(format!("pid {}: {reason}", key.pid))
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

/// Returns the scope of an order, or `None` if the order removes nothing or has an unknown table name.
fn removal_scope<'a>(state: &State, order: &'a Order) -> Option<RemovalScope<'a>> {
    let resolve = |table: &TableRef| match table {
        TableRef::Name { db, name } => state.table(db, name).map(|table| table.tid),
        TableRef::Id(tid) => Some(*tid),
    };

    let (tid, pids, endpoints) = match order {
        Order::DelReplica { table, pids, endpoint } => {
            (Some(resolve(table)?), Some(pids.clone()), vec![endpoint])
        }
        Order::SetAlive { table, pid, endpoint, alive: false } => {
            (Some(resolve(table)?), pid.map(|pid| vec![pid]), vec![endpoint])
        }
        Order::SetPartition { table, pid, rows } => {
            let endpoints = rows.iter().filter(|row| !row.alive).map(|row| &row.endpoint);
            (Some(resolve(table)?), Some(vec![*pid]), endpoints.collect())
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
