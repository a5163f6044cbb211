//! Moves replicas that must not stay where they are: on a tablet that is lost, being removed or running out of space,
//! or in the same failure domain as another replica.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{PartitionKey, TableId, TabletId};

use super::MoveKind;
use super::capacity::{Footprint, Headroom};
use super::conditions::Impairment;
use super::layout::{Initiator, Layout, PartitionIndex, TabletIndex};
use super::spread::NO_ZONE;
use super::targets::{Candidate, IdealConcentrations, Purpose};
use crate::op::OpKind;

/// A pass stops draining once this many replicas wait for a better target, because each search examines all tablets.
const MAX_DEFERRED_REPLICAS: usize = 100;

/// The reason why a replica cannot leave a tablet that is being drained.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DrainObstacle {
    /// The partition has no leader to copy from.
    NoLeader,
    /// The replica leads, and no follower may be elected.
    NoSuccessor,
    /// Every eligible tablet already has a replica of the partition.
    TooFewTablets,
    /// The partition has more offline replicas than there are eligible tablets without one.
    TooFewSpares,
    /// Every target would leave the partition fewer zones than `min_insync_zones`.
    TooFewZones,
    /// No target has enough memory and disk space.
    NoSpace,
}

impl Layout<'_> {
    /// Moves all replicas off the given tablets. An offline replica beyond the table's replication factor is only
    /// removed, provided that `may_remove` allows it.
    pub(crate) fn drain(
        &mut self,
        tablets: &BTreeSet<TabletId>,
        limit: usize,
        may_remove: impl Fn(PartitionKey, TabletId) -> bool,
    ) {
        let sources = self.tablets.iter().filter(|tablet| tablets.contains(&tablet.id));
        let affected: BTreeSet<PartitionIndex> =
            sources.flat_map(|tablet| tablet.replicas.iter().copied()).collect();

        let mut shortlist = self.shortlist(Purpose::Removal);
        let mut deferred = 0;
        for index in affected {
            if self.planned() >= limit {
                return;
            }
            let Some(from) = self.replica_to_drain(index, tablets) else { continue };

            let partition = &self.partitions[index];
            let is_surplus = partition.replicas.len() > self.table_of(index).replication_factor;
            if is_surplus && !self.tablets[from].healthy && from != partition.leader {
                if may_remove(partition.key, self.tablets[from].id) {
                    self.record_move(index, MoveKind::Replica, from, None);
                    self.plan_operation(index, OpKind::DelReplica, from, None);
                    self.remove_replica(index, from);
                }
            } else if self.can_release(index, from, Purpose::Removal)
                && let Some(to) = self.choose_target(index, from, Purpose::Removal, &shortlist)
            {
                if !self.awaits_better_target(index, from, to) {
                    self.move_replica(index, from, to);
                    shortlist = self.shortlist(Purpose::Removal);
                } else if deferred == MAX_DEFERRED_REPLICAS {
                    return;
                } else {
                    deferred += 1;
                }
            }
        }
    }

    /// Returns which of `tablets` gives up its replica of a partition next: followers first, and offline ones first.
    fn replica_to_drain(
        &self,
        index: PartitionIndex,
        tablets: &BTreeSet<TabletId>,
    ) -> Option<TabletIndex> {
        let partition = &self.partitions[index];
        if !partition.is_movable() {
            return None;
        }

        // The replica of a lost leader stays until another one is elected, because it may be the only intact one.
        let must_stay =
            |from: TabletIndex| from == partition.leader && self.initiator == Initiator::Cluster;
        let holders = partition.replicas.iter().map(|replica| replica.tablet);
        let sources =
            holders.filter(|from| tablets.contains(&self.tablets[*from].id) && !must_stay(*from));
        sources.min_by_key(|from| (*from == partition.leader, self.tablets[*from].healthy))
    }

    /// Counts the replicas that a drain has left on the given tablets, by table and cause. Tables that are being
    /// restored do not count.
    pub(crate) fn drain_obstacles(
        &self,
        tablets: &BTreeSet<TabletId>,
    ) -> BTreeMap<(TableId, DrainObstacle), usize> {
        let mut counts = BTreeMap::new();
        let sources =
            self.tablets.iter().enumerate().filter(|(_, tablet)| tablets.contains(&tablet.id));
        for (from, tablet) in sources {
            for index in tablet.replicas.iter().filter(|index| !self.table_of(**index).restoring) {
                let tid = self.partitions[*index].key.tid;
                *counts.entry((tid, self.drain_obstacle(*index, from))).or_default() += 1;
            }
        }
        counts
    }

    /// Counts the replicas of an offline tablet that no other tablet could take now, by table and cause. Each partition
    /// is judged on its own, because a forecast of all moves could take seconds. Hidden tables do not count.
    pub(crate) fn rebuild_obstacles(
        &self,
        id: TabletId,
    ) -> BTreeMap<(TableId, DrainObstacle), usize> {
        let mut counts = BTreeMap::new();
        let Some(from) = self.tablets.iter().position(|tablet| tablet.id == id) else {
            return counts;
        };
        let shortlist = self.shortlist(Purpose::Removal);

        for index in self.tablets[from].replicas.iter().copied() {
            let tid = self.partitions[index].key.tid;
            let is_hidden = self.table_of(index).restoring || self.conditions.state.is_dropped(tid);
            if !is_hidden && let Some(obstacle) = self.rebuild_obstacle(index, from, &shortlist) {
                *counts.entry((tid, obstacle)).or_default() += 1;
            }
        }
        counts
    }

    /// Returns why the offline replicas of a partition, of which one is on `from`, cannot all be rebuilt.
    fn rebuild_obstacle(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        shortlist: &[Candidate],
    ) -> Option<DrainObstacle> {
        let partition = &self.partitions[index];
        let offline =
            partition.replicas.iter().filter(|replica| !self.tablets[replica.tablet].healthy);
        let surplus =
            partition.replicas.len().saturating_sub(self.table_of(index).replication_factor);
        let needed = offline.count().saturating_sub(surplus);

        let is_free =
            |to: &TabletIndex| self.tablets[*to].is_eligible() && !partition.has_replica_on(*to);
        let spares = (0..self.tablets.len()).filter(is_free).take(needed).count();
        let fitting =
            shortlist.iter().filter(|to| self.is_acceptable(index, from, **to, Purpose::Removal));
        if !self.can_release(index, from, Purpose::Removal) {
            Some(self.drain_obstacle(index, from))
        } else if spares < needed {
            Some(if spares == 0 {
                DrainObstacle::TooFewTablets
            } else {
                DrainObstacle::TooFewSpares
            })
        } else {
            (fitting.take(needed).count() < needed).then_some(DrainObstacle::NoSpace)
        }
    }

    /// Returns why a drain has left the replica on `from`. Lack of space is assumed if no other cause applies.
    fn drain_obstacle(&self, index: PartitionIndex, from: TabletIndex) -> DrainObstacle {
        let partition = &self.partitions[index];
        let mut targets = (0..self.tablets.len())
            .filter(|to| self.tablets[*to].is_eligible() && !partition.has_replica_on(*to))
            .peekable();

        // The forecast of a job pauses a partition only if it has no leader.
        if partition.paused {
            DrainObstacle::NoLeader
        } else if !self.can_release(index, from, Purpose::Removal) {
            DrainObstacle::NoSuccessor
        } else if targets.peek().is_none() {
            DrainObstacle::TooFewTablets
        } else if self.tablets[from].healthy
            && !targets.any(|to| self.keeps_min_zones(index, from, to))
        {
            DrainObstacle::TooFewZones
        } else {
            DrainObstacle::NoSpace
        }
    }

    /// Moves the largest replicas off tablets that have been low on space for some time, until they are relieved.
    pub(crate) fn evacuate_replicas(&mut self, limit: usize) {
        let exhausted = &self.conditions.observed.exhausted;
        let sources: Vec<TabletIndex> = (0..self.tablets.len())
            .filter(|tablet| {
                self.tablets[*tablet].healthy && exhausted.contains(&self.tablets[*tablet].id)
            })
            .collect();

        let mut shortlist = self.shortlist(Purpose::Relief);
        for from in sources {
            // Replicas are compared in the resource that the tablet lacks.
            let lacks_memory = self.tablets[from]
                .resources
                .is_some_and(|resources| resources.lacks_memory(Headroom::RELIEVED));
            let mut replicas = self.tablets[from].replicas.clone();
            replicas.sort_by_key(|index| {
                let Footprint { memory, disk } = self.partitions[*index].copy_size;
                Reverse(if lacks_memory { memory } else { disk })
            });

            for index in replicas {
                if self.planned() >= limit || self.will_be_relieved(from) {
                    break;
                }
                if self.can_release(index, from, Purpose::Relief)
                    && let Some(to) = self.choose_target(index, from, Purpose::Relief, &shortlist)
                {
                    self.move_replica(index, from, to);
                    shortlist = self.shortlist(Purpose::Relief);
                }
            }
        }
    }

    /// Returns whether the moves that are under way free enough space. A tablet that does not report its resources
    /// gives up one replica at a time.
    fn will_be_relieved(&self, tablet: TabletIndex) -> bool {
        let tablet = &self.tablets[tablet];
        match tablet.resources {
            Some(resources) => resources
                .after(Footprint::default(), tablet.outgoing)
                .is_relieved(tablet.stored.disk),
            None => tablet.outgoing != Footprint::default(),
        }
    }

    /// Moves replicas that share a failure domain although they need not.
    ///
    /// Nothing is repaired while only some tablets have a zone. Zones are usually assigned by a rolling restart, and
    /// the first tablets to get one would otherwise receive a replica of every partition.
    pub(crate) fn repair(&mut self, limit: usize) {
        if self.is_partly_zoned() {
            return;
        }

        let mut ideal = IdealConcentrations::default();
        let mut shortlist = self.shortlist(Purpose::Repair);
        for index in 0..self.partitions.len() {
            if self.planned() >= limit {
                return;
            }
            let partition = &self.partitions[index];
            if !partition.is_movable() || !ideal.is_misplaced(self, index) {
                continue;
            }

            // Among the moves that spread equally well, a follower on the fullest tablet is preferred.
            let holders = partition.replicas.iter().map(|replica| replica.tablet);
            let sources = holders.filter(|tablet| {
                self.tablets[*tablet].healthy && self.can_release(index, *tablet, Purpose::Repair)
            });
            let moves = sources.filter_map(|from| {
                Some((from, self.choose_target(index, from, Purpose::Repair, &shortlist)?))
            });
            let best = moves.min_by_key(|(from, to)| {
                let concentration = self.concentration_after(index, *from, *to, |_| true);
                (concentration, *from == partition.leader, Reverse(self.fullness(*from)))
            });

            if let Some((from, to)) = best {
                self.move_replica(index, from, to);
                shortlist = self.shortlist(Purpose::Repair);
            }
        }
    }

    fn is_partly_zoned(&self) -> bool {
        let mut zoned = self
            .tablets
            .iter()
            .filter(|tablet| tablet.is_eligible())
            .map(|tablet| tablet.domains.zone != NO_ZONE);
        zoned.next().is_some_and(|first| zoned.any(|other| other != first))
    }

    /// Returns whether the replica on `from` can move now. A leader must first hand over, and does so voluntarily only
    /// if the next leader is no worse.
    pub(super) fn can_release(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        purpose: Purpose,
    ) -> bool {
        let partition = &self.partitions[index];
        let is_voluntary = purpose != Purpose::Removal;
        if !partition.is_movable() || (is_voluntary && !self.tablets[partition.leader].healthy) {
            return false;
        }

        let worst_accepted =
            if is_voluntary { self.tablets[from].impairment } else { Impairment::LowOnSpace };
        partition.leader != from
            || self.needs_new_leader_replica(index)
            || partition.successors().any(|next| self.tablets[next].impairment <= worst_accepted)
    }

    /// Returns whether the leader can hand over only to a new replica, because it has no follower that accepts writes.
    fn needs_new_leader_replica(&self, index: PartitionIndex) -> bool {
        let partition = &self.partitions[index];
        let is_full =
            |tablet: TabletIndex| self.tablets[tablet].impairment == Impairment::LowOnSpace;
        let mut followers =
            partition.replicas.iter().filter(|replica| replica.tablet != partition.leader);
        // A copy needs a running leader.
        self.tablets[partition.leader].healthy && followers.all(|follower| is_full(follower.tablet))
    }

    /// Plans the operations that move a replica. The new replica is always in sync before the old one is removed.
    pub(super) fn move_replica(
        &mut self,
        index: PartitionIndex,
        from: TabletIndex,
        to: TabletIndex,
    ) {
        if self.partitions[index].leader == from && self.needs_new_leader_replica(index) {
            self.record_move(index, MoveKind::Replica, from, Some(to));
            self.plan_operation(index, OpKind::AddReplica, to, Some(to));
            self.move_leader(index, to);
            self.plan_operation(index, OpKind::DelReplica, from, None);
        } else {
            if self.partitions[index].leader == from
                && let Some(next) = self.best_successor(index)
            {
                self.move_leader(index, next);
            }
            self.record_move(index, MoveKind::Replica, from, Some(to));
            self.plan_operation(index, OpKind::Migrate, from, Some(to));
        }

        self.add_replica(index, to);
        self.remove_replica(index, from);
    }
}
