//! Adds and removes replicas of the partitions that have a pending target.

use std::cmp::Reverse;

use stela_types::ids::{PartitionKey, TabletId};

use super::layout::{Layout, PartitionIndex, TabletIndex};
use super::spread::{Concentration, zone_count};
use super::targets::Purpose;
use crate::op::OpKind;

/// A pass stops growing once this many partitions have found no tablet, because each search examines all tablets.
const MAX_FAILED_SEARCHES: usize = 1_000;

impl Layout<'_> {
    /// Adds or removes one replica in each partition that has a target and a leader. Those with the fewest replicas
    /// come first, because they are most at risk.
    pub(crate) fn resize(
        &mut self,
        limit: usize,
        has_leader: impl Fn(PartitionKey) -> bool,
        may_remove: impl Fn(PartitionKey, TabletId) -> bool,
    ) {
        let mut pending: Vec<(PartitionIndex, usize)> = (0..self.partitions.len())
            .filter_map(|index| Some((index, self.target_of(index)?)))
            .collect();
        pending.sort_by_key(|(index, _)| self.partitions[*index].replicas.len());

        let mut failed_searches = 0;
        for (index, target) in pending {
            let partition = &self.partitions[index];
            if self.planned() >= limit {
                return;
            }
            if !partition.is_movable() || !has_leader(partition.key) {
                continue;
            }

            if partition.replicas.len() > target {
                self.shrink(index, &may_remove);
            } else if partition.replicas.len() < target && failed_searches < MAX_FAILED_SEARCHES {
                failed_searches += usize::from(!self.grow(index));
            }
        }
    }

    /// Returns the pending target of a partition, unless its table is hidden.
    fn target_of(&self, index: PartitionIndex) -> Option<usize> {
        let state = self.conditions.state;
        let key = self.partitions[index].key;
        let target = state.partitions.get(&key)?.target_replicas?;
        state.tables.get(&key.tid)?.hidden.is_none().then_some(target as usize)
    }

    /// Adds a replica on the best tablet. Returns whether one fits anywhere.
    fn grow(&mut self, index: PartitionIndex) -> bool {
        let Some(to) = self.best_target(index, None, Purpose::Growth) else { return false };
        self.plan_operation(index, OpKind::AddReplica, to, Some(to));
        self.add_replica(index, to);
        true
    }

    /// Removes the follower that the partition needs least.
    fn shrink(
        &mut self,
        index: PartitionIndex,
        may_remove: impl Fn(PartitionKey, TabletId) -> bool,
    ) {
        let partition = &self.partitions[index];
        let table = self.table_of(index);
        let others = |from: TabletIndex| self.domains(index, move |other| other.tablet != from);
        let required_zones = table.min_zones.min(zone_count(self.domains(index, |_| true)));

        let removable = partition.replicas.iter().filter(|replica| {
            replica.tablet != partition.leader
                && (!replica.electable || zone_count(others(replica.tablet)) >= required_zones)
                && may_remove(partition.key, self.tablets[replica.tablet].id)
        });
        let least_needed = removable.min_by_key(|replica| {
            let tablet = &self.tablets[replica.tablet];
            (
                tablet.healthy,
                replica.electable,
                !tablet.leaving,
                Concentration::of(others(replica.tablet), table.leader_zone),
                Reverse(tablet.impairment),
                Reverse(self.fullness(replica.tablet)),
            )
        });

        if let Some(from) = least_needed.map(|replica| replica.tablet) {
            self.plan_operation(index, OpKind::DelReplica, from, None);
            self.remove_replica(index, from);
        }
    }
}
