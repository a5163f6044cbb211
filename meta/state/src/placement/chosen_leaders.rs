//! Determines which leaders an operator has chosen. Balancing leaves them where they are.
//!
//! The history of a partition marks only the switches of balancing and of jobs, so it records every other handover like
//! an operator's choice. The retained operations show which of those handovers the cluster has made by itself.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::PartitionKey;
use stela_types::level::Level;

use crate::op::{Op, OpKind, OpStatus};
use crate::state::{Partition, State};

pub(super) struct ChosenLeaders {
    level: Level,
    /// The partitions whose last leader change no operator has ordered.
    changed_by_cluster: BTreeSet<PartitionKey>,
}

impl ChosenLeaders {
    pub(super) fn new(state: &State) -> Self {
        let mut last_migrations: BTreeMap<PartitionKey, &Op> = BTreeMap::new();
        let mut changed_by_cluster = BTreeSet::new();

        for op in state.ops.values() {
            if op.kind == OpKind::Migrate && op.is_automatic_move() {
                last_migrations.insert(op.key, op);
            }
            if op.kind != OpKind::ChangeLeader || op.status != OpStatus::Done {
                continue;
            }

            let migration = last_migrations.get(&op.key);
            let is_by_cluster = op.is_automatic_move()
                || has_stepped_down(state, op)
                || migration.is_some_and(|migration| releases_source(op, migration));
            if is_by_cluster {
                changed_by_cluster.insert(op.key);
            } else {
                changed_by_cluster.remove(&op.key);
            }
        }
        Self { level: state.level, changed_by_cluster }
    }

    /// Returns whether an operator has chosen the partition's leader, or may have.
    pub(super) fn contains(&self, key: PartitionKey, partition: &Partition) -> bool {
        // Earlier levels do not mark the switches of balancing.
        if self.level < Level(3) {
            return !partition.failed_over();
        }
        partition.is_leader_chosen() && !self.changed_by_cluster.contains(&key)
    }
}

/// Returns whether the current leader was elected without a planned switch, as when a tablet shuts down. The record of
/// such an election names the new leader, whereas a switch without a target names the old one.
fn has_stepped_down(state: &State, change: &Op) -> bool {
    let Some(partition) = state.partitions.get(&change.key) else { return false };
    let is_forced = partition.history.last().is_some_and(|leadership| leadership.unclean);

    change.to.is_none() && change.tablet == partition.leader && !is_forced
}

/// Returns whether the change moved the leadership off the source of a migration while that was open (R19c).
fn releases_source(change: &Op, migration: &Op) -> bool {
    let was_open = !migration.status.is_final() || migration.version >= change.version;

    change.to.is_none() && change.tablet == migration.tablet && was_open
}
