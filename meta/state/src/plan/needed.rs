//! Whether a copy may be deleted, or leave the in-sync set: only if its leader serves, as that has everything (R45).
//!
//! Invariant: this is the one condition for every way in which a copy goes. Applying a command knows whether the
//! leader's tablet runs, and refuses if not. It does not know whether its copy is damaged: only reports say that, which
//! are not replicated. So the leading nameserver asks here right before it proposes, for operators' commands and for its
//! own. The tablet asks the leader once more before it deletes anything.

use stela_types::ids::{PartitionKey, TabletId};

use super::{Observed, Pass};
use crate::command::Work;
use crate::op::OpKind;
use crate::order::{Order, TableRef};
use crate::state::{Partition, State};

/// Returns whether an order may take copies away. The leading nameserver must ask [`needed`] then.
#[must_use]
pub fn takes_copies(order: &Order) -> bool {
    matches!(
        order,
        Order::DelReplica { .. }
            | Order::OfflineEndpoint { .. }
            | Order::SetAlive { alive: false, .. }
            | Order::SetPartition { .. }
    )
}

/// The reason why a copy that the order would take away must stay, and what to do.
#[must_use]
pub fn needed(state: &State, observed: &Observed, order: &Order) -> Option<String> {
    let pass = Pass::new(state, observed);
    // Replicas are held by hand only, which applying checks.
    if state.auto_failover() && !matches!(order, Order::DelReplica { .. }) {
        return None;
    }
    let table = |table: &TableRef| match table {
        TableRef::Name { db, name } => state.table(db, name).map(|t| t.tid),
        TableRef::Id(tid) => Some(*tid),
    };
    let (table, pids, endpoints) = match order {
        Order::DelReplica { table: of, pids, endpoint } => {
            (Some(table(of)?), Some(pids.clone()), vec![endpoint])
        }
        Order::SetAlive { table: of, pid, endpoint, alive: false } => {
            (Some(table(of)?), pid.map(|pid| vec![pid]), vec![endpoint])
        }
        Order::SetPartition { table: of, pid, rows } => {
            let held = rows.iter().filter(|row| !row.alive).map(|row| &row.endpoint);
            (Some(table(of)?), Some(vec![*pid]), held.collect())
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
        | Order::Undrop { .. } => return None,
    };
    let named = |key: &PartitionKey| {
        table.is_none_or(|tid| tid == key.tid)
            && pids.as_ref().is_none_or(|pids| pids.contains(&key.pid.0))
    };
    let tablets: Vec<TabletId> =
        endpoints.into_iter().filter_map(|e| state.tablet(e)).map(|(id, _)| id).collect();
    let mut partitions = state.partitions.iter().filter(|(key, _)| named(key));
    partitions.find_map(|(key, partition)| {
        let why = tablets.iter().find_map(|tablet| pass.needs(*key, partition, *tablet))?;
        Some(format!("pid {}: {why}", key.pid))
    })
}

impl Pass<'_> {
    /// The reason why the copy on that tablet must stay for now. `None` also where applying refuses to take it.
    pub(super) fn needs(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<String> {
        let leads = partition.leader == tablet;
        if leads || partition.replica(tablet).is_none() || !self.state.leader_runs(partition) {
            return None;
        }
        let leader = self.endpoint(partition.leader);
        match self.report(key, partition.leader) {
            Some(report) if report.quarantined && !report.loading => Some(format!(
                "the copy of its leader {leader} is damaged, and this one may be the only whole one: let another replica lead first (changeleader)"
            )),
            Some(report) if report.serving && report.epoch == partition.epoch => None,
            _ => Some(format!(
                "its leader {leader} does not serve yet, so this copy may be needed: try again when it does"
            )),
        }
    }

    /// Returns whether the first of these operations of one partition, which begins at once, takes no copy that is
    /// needed.
    pub(super) fn may_begin(&self, work: &[Work]) -> bool {
        work.first().is_none_or(|first| {
            let partition = self.state.partitions.get(&first.key);
            first.kind != OpKind::DelReplica
                || partition.is_none_or(|p| self.needs(first.key, p, first.tablet).is_none())
        })
    }
}
