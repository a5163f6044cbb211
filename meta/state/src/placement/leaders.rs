//! Moves leaders to more suitable tablets, and spreads the leaders of each table evenly.
//!
//! Balancing first reduces the sum of the squared leader counts per table and tablet, and then that of the total
//! counts. It only moves a leader between equally suitable tablets, so it never reverses another move.

use std::collections::BTreeSet;

use stela_types::ids::TabletId;

use super::conditions::{Impairment, LeaderCount};
use super::layout::{Initiator, Layout, PartitionIndex, TabletIndex};
use super::load::Loads;
use super::targets::Purpose;
use crate::op::OpKind;

impl Layout<'_> {
    /// Returns the best replica to take over from the partition's leader.
    pub(super) fn best_successor(&self, index: PartitionIndex) -> Option<TabletIndex> {
        let table = self.table_of(index);
        self.partitions[index].successors().min_by_key(|next| {
            let balance = self.conditions.balance_rank(self.leader_count(table, *next));
            (self.suitability(table, *next), balance, *next)
        })
    }

    /// Returns whether balancing may move the partition's leader.
    pub(super) fn is_leader_movable(&self, index: PartitionIndex) -> bool {
        let partition = &self.partitions[index];
        partition.is_movable() && !partition.pinned && self.tablets[partition.leader].healthy
    }

    /// Returns the followers that are fit to lead, as suitable as the current leader, and have not shed the partition.
    pub(super) fn peers_of_leader(
        &self,
        index: PartitionIndex,
    ) -> impl Iterator<Item = TabletIndex> {
        let partition = &self.partitions[index];
        let table = self.table_of(index);
        let shed = &self.conditions.observed.shed;
        let current = self.suitability(table, partition.leader);

        partition.successors().filter(move |next| {
            current.impairment == Impairment::None
                && self.suitability(table, *next) == current
                && (self.initiator == Initiator::Operator
                    || !shed.contains(&(partition.key, self.tablets[*next].id)))
        })
    }

    /// Moves leaders off tablets that delay or reject writes, even if an operator chose them.
    pub(crate) fn evacuate_leaders(&mut self, limit: usize) {
        for index in 0..self.partitions.len() {
            let partition = &self.partitions[index];
            let leader = &self.tablets[partition.leader];
            if self.planned() < limit
                && !partition.busy
                && leader.healthy
                && leader.impairment >= Impairment::Slow
                && let Some(next) = self.best_successor(index)
                && self.tablets[next].impairment.relieves(leader.impairment)
            {
                self.move_leader(index, next);
            }
        }
    }

    /// Moves leaders into their table's `leader_zone`, and off tablets that are about to be stopped.
    pub(crate) fn move_leaders_to_preferred_tablets(&mut self, limit: usize) {
        for index in 0..self.partitions.len() {
            let table = self.table_of(index);
            let current = self.suitability(table, self.partitions[index].leader);
            if self.planned() < limit
                && (current.outside_zone || current.impairment != Impairment::None)
                && self.is_leader_movable(index)
                && let Some(next) = self.best_successor(index)
                && self.tablets[next].impairment == Impairment::None
                && self.suitability(table, next) < current
            {
                self.move_leader(index, next);
            }
        }
    }

    /// Evens out the leaders of each table, and then all leaders. Automatic moves must not overload their target.
    pub(crate) fn balance_leaders(&mut self, limit: usize) {
        let mut loads = Loads::new(self);
        let respects_load = self.initiator == Initiator::Cluster;
        if self.conditions.state.leaders_together() || (respects_load && loads.may_be_changing()) {
            return;
        }

        for index in 0..self.partitions.len() {
            if self.planned() >= limit {
                return;
            }
            if !self.is_leader_movable(index) {
                continue;
            }

            let table = self.table_of(index);
            let current = self.leader_count(table, self.partitions[index].leader);
            let peers =
                self.peers_of_leader(index).map(|next| (self.leader_count(table, next), next));
            let useful = peers.filter(|(count, next)| {
                evens_out(current, *count)
                    && (!respects_load || loads.tolerates(self, index, *next))
            });
            if let Some((_, next)) = useful.min() {
                loads.record_move(self, index, next);
                self.move_leader(index, next);
            }
        }
    }

    /// Moves all leaders off the given tablets. A partition with a single replica first gets a temporary second one,
    /// unless `allow_single_replica` is set. One whose followers are low on space gets one too, if it fits.
    pub(crate) fn hand_over(
        &mut self,
        tablets: &BTreeSet<TabletId>,
        allow_single_replica: bool,
        limit: usize,
    ) {
        let sources = self.tablets.iter().filter(|tablet| tablets.contains(&tablet.id));
        let led: Vec<PartitionIndex> =
            sources.flat_map(|tablet| tablet.led.iter().copied()).collect();

        for index in led {
            let partition = &self.partitions[index];
            let is_ignored = self.conditions.state.is_dropped_without_leader(partition.key);
            if self.planned() >= limit || partition.busy || is_ignored {
                continue;
            }

            let successor = self.best_successor(index);
            let is_full =
                |tablet: TabletIndex| self.tablets[tablet].impairment == Impairment::LowOnSpace;
            let needs_copy = match successor {
                Some(next) => is_full(next) && !is_full(partition.leader),
                None => partition.replicas.len() == 1 && !allow_single_replica,
            };

            // If the temporary replica fits nowhere, a follower that is low on space leads after all.
            if needs_copy
                && let Some(to) = self.choose_target(
                    index,
                    partition.leader,
                    Purpose::Removal,
                    &self.shortlist(Purpose::Removal),
                )
            {
                self.plan_operation(index, OpKind::AddReplica, to, Some(to));
                self.add_replica(index, to);
                self.move_leader(index, to);
            } else if let Some(next) = successor {
                self.move_leader(index, next);
            }
        }
    }
}

/// Returns whether moving one leader between tablets with these counts improves the balance.
fn evens_out(from: LeaderCount, to: LeaderCount) -> bool {
    // A move narrows the difference by two, so with a difference of one the tablets only swap their counts.
    let evens_out_table = from.table >= to.table + 2;
    let keeps_table_balance = from.table == to.table + 1;
    let evens_out_total = from.total >= to.total + 2;
    evens_out_table || (keeps_table_balance && evens_out_total)
}
