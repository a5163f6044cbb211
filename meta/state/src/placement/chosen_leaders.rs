//! Determines which leaders an operator has chosen. Balancing leaves them where they are.
//!
//! The history of a partition marks only the switches of balancing and of jobs. It records every other handover like an
//! operator's choice, and every election without a handover like a failover. It therefore decides only if the retained
//! operations do not.

use std::collections::BTreeMap;

use stela_types::ids::PartitionKey;
use stela_types::level::Level;

use crate::op::{Op, OpKind, OpStatus};
use crate::state::{Partition, State};

/// The party that chose the new leader in a leader change.
#[derive(Clone, Copy)]
enum ChosenBy {
    Cluster,
    Operator,
    Unknown,
}

pub(super) struct ChosenLeaders {
    level: Level,
    /// The classification of the last retained leader change of each partition.
    last_changes: BTreeMap<PartitionKey, ChosenBy>,
}

impl ChosenLeaders {
    pub(super) fn new(state: &State) -> Self {
        let mut last_migrations: BTreeMap<PartitionKey, &Op> = BTreeMap::new();
        let mut last_changes = BTreeMap::new();

        for op in state.ops.values() {
            if op.kind == OpKind::Migrate && op.is_automatic_move() {
                last_migrations.insert(op.key, op);
            }
            if op.kind == OpKind::ChangeLeader
                && op.status == OpStatus::Done
                && let Some(partition) = state.partitions.get(&op.key)
            {
                let migration = last_migrations.get(&op.key).copied();
                last_changes.insert(op.key, classify(op, partition, migration));
            }
        }
        Self { level: state.level, last_changes }
    }

    /// Returns whether an operator has chosen the partition's leader, or may have.
    pub(super) fn contains(&self, key: PartitionKey, partition: &Partition) -> bool {
        // Earlier levels do not mark the switches of balancing.
        if self.level < Level(3) {
            return !partition.failed_over();
        }

        match self.last_changes.get(&key) {
            Some(ChosenBy::Cluster) => false,
            Some(ChosenBy::Operator) => true,
            Some(ChosenBy::Unknown) | None => partition.is_leader_chosen(),
        }
    }
}

/// Classifies a completed leader change. `migration` is the partition's last automatic move before it.
fn classify(change: &Op, partition: &Partition, migration: Option<&Op>) -> ChosenBy {
    let is_by_cluster = change.is_automatic_move()
        || has_stepped_down(change, partition)
        || migration.is_some_and(|migration| releases_source(change, migration));
    // A recovery elects its replica in a child operation, because the partition has no other leader.
    let names_leader = change.to == Some(partition.leader) && change.parent.is_none();

    if is_by_cluster {
        ChosenBy::Cluster
    } else if names_leader {
        ChosenBy::Operator
    } else {
        ChosenBy::Unknown
    }
}

/// Returns whether the current leader was elected without a planned switch, as when a tablet shuts down. The record of
/// such an election names the new leader, whereas a switch without a target names the old one.
fn has_stepped_down(change: &Op, partition: &Partition) -> bool {
    let is_forced = partition.history.last().is_some_and(|leadership| leadership.unclean);

    change.to.is_none() && change.tablet == partition.leader && !is_forced
}

/// Returns whether the change moved the leadership off the source of a migration while that was open (R19c).
fn releases_source(change: &Op, migration: &Op) -> bool {
    let was_open = !migration.status.is_final() || migration.version >= change.version;

    change.to.is_none() && change.tablet == migration.tablet && was_open
}
