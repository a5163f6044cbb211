//! Brings tables to their declared number of replicas (R22d).
//!
//! Invariant: only a partition with a pending target changes, so that `addreplica` and `delreplica` are never undone.

use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::plural::pluralize;

use super::Pass;
use crate::command::Command;
use crate::observed::Observed;
use crate::placement::{Initiator, Layout};
use crate::state::State;

/// The part of a change of a table's replica count that is still to be done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaChange {
    /// The number of partitions that do not have their replicas yet.
    pub partitions_left: usize,
    /// The progress of the running copies, or the reason why nothing runs, with its remedy.
    pub detail: String,
    /// Whether no operation is running or can start.
    pub is_blocked: bool,
}

/// Returns the progress of a change of the table's replica count, or `None` if none is pending.
#[must_use]
pub fn replica_change(state: &State, observed: &Observed, tid: TableId) -> Option<ReplicaChange> {
    let pending =
        state.partitions_of(tid).filter(|(_, partition)| partition.target_replicas.is_some());
    let pending: Vec<PartitionKey> = pending.map(|(pid, _)| PartitionKey { tid, pid }).collect();
    let first = *pending.first()?;

    let pass = Pass::new(state, observed);
    let is_busy = |key: &PartitionKey| {
        let partition = &state.partitions[key];
        !partition.queue.is_empty() && pass.has_leader(*key, partition)
    };
    let is_running = pending.iter().any(is_busy);
    let obstacle = if is_running { None } else { pass.resize_obstacle(first) };
    let copies = || pass.describe_copies(|key, _| key.tid == tid).unwrap_or_default();

    Some(ReplicaChange {
        partitions_left: pending.len(),
        is_blocked: obstacle.is_some(),
        detail: obstacle.unwrap_or_else(copies),
    })
}

impl Pass<'_> {
    /// Raises the replica count of the tables that got fewer than declared, once more tablets have joined.
    pub(super) fn complete_replica_counts(&mut self) {
        let tablets = self.state.tablets.iter();
        let available = tablets.filter(|(id, tablet)| !tablet.leaving && self.is_alive(**id));
        let available = u32::try_from(available.count()).unwrap_or(u32::MAX);

        for table in self.state.tables.values().filter(|table| table.hidden.is_none()) {
            let replicas = table.declared_replicas.min(available);
            if replicas > table.replica_num {
                self.commands.push(Command::CompleteReplicas { tid: table.tid, replicas });
            }
        }
    }

    /// Returns whether a partition has not reached its target yet.
    pub(super) fn has_pending_targets(&self) -> bool {
        self.state.partitions.values().any(|partition| partition.target_replicas.is_some())
    }

    /// Adds or removes one replica in each of up to `limit` partitions.
    pub(super) fn resize(&self, layout: &mut Layout<'_>, limit: usize) {
        let has_leader = |key: PartitionKey| {
            self.state.partitions.get(&key).is_some_and(|partition| self.is_led(key, partition))
        };
        let may_remove = |key: PartitionKey, tablet: TabletId| self.may_remove(key, tablet);
        layout.resize(limit, has_leader, may_remove);
    }

    /// Returns why an idle partition does not approach its target, or `None` if its next step is about to start.
    fn resize_obstacle(&self, key: PartitionKey) -> Option<String> {
        if let Some((id, job)) = self.state.jobs.iter().find(|(_, job)| job.is_exclusive()) {
            return Some(format!("job {id} ({}) has to end first", job.kind.word()));
        }

        let mut layout = Layout::new(self.state, self.observed, Initiator::Cluster);
        self.resize(&mut layout, usize::MAX);
        if self.observed.awaits_reports || layout.into_work().iter().any(|op| op.key.tid == key.tid)
        {
            return None;
        }

        let partition = &self.state.partitions[&key];
        let replicas = pluralize(partition.replicas.len(), "replica", "replicas");
        let cause = if !self.is_led(key, partition) {
            "it has no leader: see stela doctor"
        } else if self.observed.paused.contains(&key) {
            "an operator has canceled its last operation, which is retried later"
        } else if partition.is_growing() {
            "no other tablet is online and has room for one: start or add a tablet"
        } else {
            "removing one would stop writes: wait until its other replicas are in sync"
        };
        Some(format!("pid {} has {replicas}, and {cause}", key.pid))
    }
}
