//! Selects the tablet that receives a replica.

use std::collections::BTreeMap;

use super::capacity::{Footprint, Headroom};
use super::conditions::Impairment;
use super::layout::{Initiator, Layout, PartitionIndex, ReplicaModel, TabletIndex};
use super::spread::{Concentration, Domains, NO_ZONE, ZoneId, zone_count};

/// A shortlist has about this many of the emptiest tablets, and as many of those with the most free space.
const SHORTLIST_TABLETS: usize = 24;
/// The number of disk bytes that count as one byte of memory when free space is compared.
const DISK_BYTES_PER_MEMORY_BYTE: u64 = 8;

/// The reason for a new replica, which determines the acceptable targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// The source tablet is lost or being removed. The replica goes to the best tablet on which it fits.
    Removal,
    /// The move relieves the source tablet, and must not concentrate the partition's replicas.
    Relief,
    /// The move must spread the partition's replicas better.
    Repair,
    /// The partition gets another replica, on the best tablet on which it fits.
    Growth,
}

impl Purpose {
    fn headroom(self, at_rest: bool) -> Headroom {
        match self {
            Self::Removal | Self::Growth if at_rest => Headroom::MINIMAL_AT_REST,
            Self::Removal | Self::Growth => Headroom::MINIMAL,
            Self::Relief | Self::Repair if at_rest => Headroom::AMPLE_AT_REST,
            Self::Relief | Self::Repair => Headroom::AMPLE,
        }
    }
}

/// A tablet that may receive replicas.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) tablet: TabletIndex,
    room: Footprint,
}

/// Maps a non-negative number to an integer with the same order.
pub(super) fn ordered(number: f64) -> u64 {
    number.to_bits()
}

impl Layout<'_> {
    /// Returns the tablet's marginal cost of a replica: its utilization with `fraction` of the replica added, weighted
    /// by the replica's share of the cluster's capacity and summed over memory and disk.
    pub(super) fn cost(&self, tablet: TabletIndex, size: Footprint, fraction: f64) -> f64 {
        let tablet = &self.tablets[tablet];
        let stored = tablet.stored.weighted(tablet.replicas.len());
        let size = size.weighted(1);
        let cost = |resource: usize| {
            let utilization =
                (stored[resource] + fraction * size[resource]) / tablet.capacity[resource];
            utilization * size[resource] / self.total_capacity[resource].max(1.0)
        };
        cost(0) + cost(1)
    }

    /// Returns the utilization of the tablet's memory and of its disk.
    pub(super) fn utilizations(&self, tablet: TabletIndex) -> [f64; 2] {
        let tablet = &self.tablets[tablet];
        let stored = tablet.stored.weighted(tablet.replicas.len());
        [0, 1].map(|resource| stored[resource] / tablet.capacity[resource])
    }

    /// Returns the sort key of the higher of the tablet's utilizations.
    pub(super) fn fullness(&self, tablet: TabletIndex) -> u64 {
        let [memory, disk] = self.utilizations(tablet);
        ordered(memory.max(disk))
    }

    /// Returns the tablets that may receive a replica for this purpose, with their free space.
    pub(super) fn candidates(&self, purpose: Purpose) -> impl Iterator<Item = Candidate> {
        self.tablets.iter().enumerate().filter_map(move |(index, tablet)| {
            let is_fit = matches!(purpose, Purpose::Removal | Purpose::Growth)
                || tablet.impairment == Impairment::None;
            if !tablet.is_eligible() || !is_fit {
                return None;
            }
            let room = tablet.room(purpose.headroom(self.is_at_rest()))?;
            Some(Candidate { tablet: index, room })
        })
    }

    /// Returns the most promising candidates of each zone, on as many hosts as possible and emptiest first. Testing
    /// only these keeps a pass fast when many replicas should move but cannot.
    pub(super) fn shortlist(&self, purpose: Purpose) -> Vec<Candidate> {
        let mut candidates: Vec<Candidate> = self.candidates(purpose).collect();
        if candidates.len() > 2 * SHORTLIST_TABLETS {
            candidates.sort_by_key(|candidate| {
                std::cmp::Reverse(
                    candidate.room.memory.min(candidate.room.disk / DISK_BYTES_PER_MEMORY_BYTE),
                )
            });
            let mut selected = self.first_of_each_zone(&candidates);

            candidates.sort_by_cached_key(|candidate| self.fullness(candidate.tablet));
            selected.extend(self.first_of_each_zone(&candidates));

            selected.sort_by_key(|candidate| candidate.tablet);
            selected.dedup_by_key(|candidate| candidate.tablet);
            candidates = selected;
        }

        candidates.sort_by_cached_key(|candidate| self.fullness(candidate.tablet));
        candidates
    }

    /// Selects candidates round-robin over the zones, and within each zone round-robin over the hosts.
    fn first_of_each_zone(&self, candidates: &[Candidate]) -> Vec<Candidate> {
        let mut per_host = BTreeMap::<Domains, usize>::new();
        let mut per_zone = BTreeMap::<ZoneId, usize>::new();
        let domains = |candidate: &Candidate| self.tablets[candidate.tablet].domains;

        // A stable sort by the position within each host interleaves the hosts.
        let mut ranked: Vec<(usize, Candidate)> = Vec::with_capacity(candidates.len());
        for candidate in candidates {
            let seen_on_host = per_host.entry(domains(candidate)).or_default();
            ranked.push((*seen_on_host, *candidate));
            *seen_on_host += 1;
        }
        ranked.sort_by_key(|(rank, _)| *rank);

        // The zones are interleaved in the same way, which keeps that order within each zone.
        for (rank, candidate) in &mut ranked {
            let seen_in_zone = per_zone.entry(domains(candidate).zone).or_default();
            *rank = *seen_in_zone;
            *seen_in_zone += 1;
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().take(SHORTLIST_TABLETS).map(|(_, candidate)| candidate).collect()
    }

    /// Returns the concentration of the replicas that match `filter`, once `to` has the one on `from`, or a new one.
    pub(super) fn concentration_after(
        &self,
        index: PartitionIndex,
        from: impl Into<Option<TabletIndex>>,
        to: TabletIndex,
        filter: impl Fn(&ReplicaModel) -> bool + Clone,
    ) -> Concentration {
        let leader_zone = self.table_of(index).leader_zone;
        let from = from.into();
        let others =
            self.domains(index, move |replica| Some(replica.tablet) != from && filter(replica));
        Concentration::of(others.clone(), leader_zone).with(
            self.tablets[to].domains,
            others,
            leader_zone,
        )
    }

    /// Returns whether the candidate can take a new replica of the partition.
    fn fits(&self, index: PartitionIndex, to: Candidate) -> bool {
        let partition = &self.partitions[index];
        if partition.copy_size.memory > to.room.memory
            || partition.copy_size.disk > to.room.disk
            || partition.has_replica_on(to.tablet)
        {
            return false;
        }

        // The cluster avoids a target to which the copy has failed, but an operator's job may try it again.
        let failed_copies = &self.conditions.observed.failed_copies;
        let has_failed = failed_copies.contains(&(partition.key, self.tablets[to.tablet].id));
        !has_failed || self.initiator == Initiator::Operator
    }

    /// Returns whether the replica on `from` fits on the candidate, and may move there for this purpose.
    pub(super) fn is_acceptable(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        to: Candidate,
        purpose: Purpose,
    ) -> bool {
        if !self.fits(index, to) {
            return false;
        }

        let change = || {
            self.concentration_after(index, from, to.tablet, |_| true)
                .cmp(&self.concentration(index))
        };
        match purpose {
            Purpose::Removal | Purpose::Growth => {
                !self.tablets[from].healthy || self.keeps_min_zones(index, from, to.tablet)
            }
            Purpose::Relief => {
                change().is_le() && self.keeps_in_sync_spread(index, from, to.tablet)
            }
            Purpose::Repair => {
                change().is_lt() && self.keeps_in_sync_spread(index, from, to.tablet)
            }
        }
    }

    /// Returns whether a move leaves the partition the zones that it needs to accept writes.
    pub(super) fn keeps_min_zones(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        to: TabletIndex,
    ) -> bool {
        let required = self.table_of(index).min_zones;
        let keeps_zones = |counts: fn(&ReplicaModel) -> bool| {
            let others = self.domains(index, |replica| replica.tablet != from && counts(replica));
            let after = zone_count(others.chain([self.tablets[to].domains]));
            after >= required.min(zone_count(self.domains(index, counts)))
        };
        required <= 1 || (keeps_zones(|_| true) && keeps_zones(|replica| replica.electable))
    }

    /// Returns whether a move does not concentrate the in-sync replicas, which alone protect the data right now.
    fn keeps_in_sync_spread(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        to: TabletIndex,
    ) -> bool {
        let replicas = &self.partitions[index].replicas;
        // If all replicas are in sync, the caller's comparison of all replicas suffices. Moving one that is not in
        // sync takes nothing from the in-sync set.
        if replicas.iter().all(|replica| replica.electable)
            || replicas.iter().any(|replica| replica.tablet == from && !replica.electable)
        {
            return true;
        }

        let before = Concentration::of(
            self.domains(index, |replica| replica.electable),
            self.table_of(index).leader_zone,
        );
        self.concentration_after(index, from, to, |replica| replica.electable) <= before
    }

    /// Returns the best tablet for the replica on `from`, or `None` if no tablet on the shortlist is acceptable.
    pub(super) fn choose_target(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        purpose: Purpose,
        shortlist: &[Candidate],
    ) -> Option<TabletIndex> {
        // The shortlist only shows that a target exists. The best one is chosen among all candidates.
        let exists = shortlist.iter().any(|to| self.is_acceptable(index, from, *to, purpose));
        exists.then(|| self.best_target(index, Some(from), purpose)).flatten()
    }

    /// Returns the best tablet for the replica on `from`, or for an additional one.
    pub(super) fn best_target(
        &self,
        index: PartitionIndex,
        from: Option<TabletIndex>,
        purpose: Purpose,
    ) -> Option<TabletIndex> {
        let is_acceptable = |to: &Candidate| match from {
            Some(from) => self.is_acceptable(index, from, *to, purpose),
            None => self.fits(index, *to),
        };
        let stays = |replica: &ReplicaModel| !self.tablets[replica.tablet].leaving;
        self.candidates(purpose).filter(is_acceptable).map(|to| to.tablet).min_by_key(|to| {
            // Spread comes first, above all among the replicas that stay. The cost is taken with half of the replica
            // added, which is its average over the copy.
            (
                self.concentration_after(index, from, *to, stays),
                self.concentration_after(index, from, *to, |_| true),
                self.tablets[*to].impairment,
                ordered(self.cost(*to, self.partitions[index].size, 0.5)),
                self.table_replicas(self.table_of(index), *to),
            )
        })
    }

    /// Returns whether a tablet that would spread the replicas better than `to` is receiving copies. Its free space is
    /// underestimated until they finish, so the replica waits rather than settle for a worse failure domain.
    pub(super) fn awaits_better_target(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        to: TabletIndex,
    ) -> bool {
        let stays = |replica: &ReplicaModel| !self.tablets[replica.tablet].leaving;
        let chosen = self.concentration_after(index, from, to, stays);
        self.tablets.iter().enumerate().any(|(other, tablet)| {
            tablet.is_eligible()
                && tablet.incoming != Footprint::default()
                && !self.partitions[index].has_replica_on(other)
                && self.concentration_after(index, from, other, stays) < chosen
        })
    }

    /// Returns the tablets of the best possible placement of a partition on the eligible tablets, regardless of their
    /// capacity. There are fewer than `replicas` if there are too few tablets.
    pub(super) fn ideal_placement(&self, replicas: usize, leader_zone: ZoneId) -> Vec<TabletIndex> {
        let mut placement: Vec<TabletIndex> = Vec::new();
        while placement.len() < replicas {
            let domains = placement.iter().map(|tablet| self.tablets[*tablet].domains);
            let concentration = Concentration::of(domains.clone(), leader_zone);
            let unused = (0..self.tablets.len()).filter(|tablet| {
                self.tablets[*tablet].is_eligible() && !placement.contains(tablet)
            });
            let best = unused.min_by_key(|tablet| {
                let added = self.tablets[*tablet].domains;
                (concentration.with(added, domains.clone(), leader_zone), added.zone == NO_ZONE)
            });
            let Some(best) = best else { break };
            placement.push(best);
        }
        placement
    }
}

/// Caches the concentration of the best possible placement, which depends only on the replica count and the preferred
/// zone.
#[derive(Default)]
pub(super) struct IdealConcentrations(BTreeMap<(usize, ZoneId), Concentration>);

impl IdealConcentrations {
    /// Returns whether other tablets would spread the partition's replicas better.
    pub(super) fn is_misplaced(&mut self, layout: &Layout<'_>, index: PartitionIndex) -> bool {
        let current = layout.concentration(index);
        let replicas = layout.partitions[index].replicas.len();
        let leader_zone = layout.table_of(index).leader_zone;
        let ideal = || match layout.ideal_placement(replicas, leader_zone) {
            tablets if tablets.len() < replicas => Concentration::WORST,
            tablets => Concentration::of(
                tablets.iter().map(|tablet| layout.tablets[*tablet].domains),
                leader_zone,
            ),
        };

        current != Concentration::default()
            && current > *self.0.entry((replicas, leader_zone)).or_insert_with(ideal)
    }
}
