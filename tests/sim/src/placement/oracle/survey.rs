//! Determines which moves are clearly possible in a cluster.

use std::collections::{BTreeMap, BTreeSet};

use stela_meta_state::state::Partition;
use stela_types::ids::{PartitionKey, TabletId};

use super::tolerance::Tolerance;
use crate::placement::cluster::Cluster;
use crate::placement::machine::{DISK_RESERVE_BYTES, MIB, zone_name};
use crate::placement::workload::Workload;

/// The size that the policy adds to every replica, so that small replicas are balanced by count.
const REPLICA_OVERHEAD: Workload = Workload::idle(4 * MIB, MIB / 2);

/// A replica clearly fits if its target stays below this share of its memory and disk. The policy allows 80% or more.
const CLEAR_FIT_PERCENT: u64 = 70;

/// A move of one replica.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub from: TabletId,
    pub to: TabletId,
}

/// A cluster together with the space that is committed on each tablet.
pub struct Survey<'a> {
    pub cluster: &'a Cluster,
    /// The weight of each tablet's replicas, including those that are queued, incomplete or not deleted yet.
    committed: BTreeMap<TabletId, Workload>,
    /// The running tablets that are clearly fit to lead and to receive replicas.
    unimpaired: BTreeSet<TabletId>,
}

impl<'a> Survey<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        let state = &cluster.state;
        let unimpaired = cluster.tablets.values().filter(|tablet| {
            let registered = &state.tablets[&tablet.id];
            (tablet.is_up() && registered.healthy && !registered.leaving)
                && !(tablet.has_slow_disk || tablet.is_nearly_low_on_space())
        });
        let unimpaired = unimpaired.map(|tablet| tablet.id).collect();

        let mut survey = Self { cluster, committed: BTreeMap::new(), unimpaired };
        for (key, partition) in &state.partitions {
            let mut holders: BTreeSet<TabletId> = replicas_of(partition).into_iter().collect();
            holders.extend(partition.queue.iter().filter_map(|id| state.ops[id].copies_to()));
            holders.extend(state.removals.get(key).into_iter().flat_map(BTreeMap::keys));
            for id in holders {
                let committed = survey.committed(id) + survey.weight(*key);
                survey.committed.insert(id, committed);
            }
        }
        survey
    }

    /// Returns the size of a replica with its overhead.
    pub fn weight(&self, key: PartitionKey) -> Workload {
        self.cluster.workloads.get(&key).copied().unwrap_or_default() + REPLICA_OVERHEAD
    }

    pub fn committed(&self, id: TabletId) -> Workload {
        self.committed.get(&id).copied().unwrap_or_default()
    }

    pub fn is_unimpaired(&self, id: TabletId) -> bool {
        self.unimpaired.contains(&id)
    }

    /// Returns the tablets on which another replica of the partition clearly fits.
    pub fn targets(&self, key: PartitionKey) -> Vec<TabletId> {
        let state = &self.cluster.state;
        let is_free = |id: &TabletId| {
            state.partitions[&key].replica(*id).is_none()
                && state.removals.get(&key).is_none_or(|removals| !removals.contains_key(id))
        };
        let fits = |id: &TabletId| {
            let tablet = &self.cluster.tablets[id];
            let disk = tablet.disk_free(Workload::default()).saturating_sub(2 * DISK_RESERVE_BYTES);
            let needed = self.committed(*id) + self.weight(key);
            needed.memory * 100 <= tablet.machine.memory_limit * CLEAR_FIT_PERCENT
                && needed.disk * 100 <= disk * CLEAR_FIT_PERCENT
        };

        self.unimpaired.iter().copied().filter(is_free).filter(fits).collect()
    }

    /// Returns the followers that are clearly fit to lead the partition.
    pub fn successors(&self, partition: &Partition) -> Vec<TabletId> {
        let members = partition.in_sync.iter().map(|member| member.tablet);
        members.filter(|id| *id != partition.leader && self.is_unimpaired(*id)).collect()
    }

    /// Returns whether the replica on `from` can clearly move. The partition must have a leader and the configured
    /// number of replicas, and all other replicas must be in sync. A leader also needs a successor.
    pub fn is_movable(&self, key: PartitionKey, from: TabletId) -> bool {
        let state = &self.cluster.state;
        let partition = &state.partitions[&key];
        let replicas = replicas_of(partition);
        let stays = |id: TabletId| {
            state.is_alive(partition, id)
                && self.cluster.tablets[&id].is_up()
                && !state.tablets[&id].leaving
        };

        self.cluster.is_served(key)
            && replicas.len() == state.tables[&key.tid].replica_num as usize
            && replicas.iter().all(|id| *id == from || stays(*id))
            && (from != partition.leader
                || replicas.len() == 1
                || !self.successors(partition).is_empty())
    }

    /// Returns the moves of the partition's replicas that are clearly possible, each with the resulting tolerance.
    /// Replicas on offline or leaving tablets are left to other checks.
    pub fn candidates(&self, key: PartitionKey) -> Vec<(Candidate, Tolerance)> {
        let state = &self.cluster.state;
        let replicas = replicas_of(&state.partitions[&key]);
        let targets = self.targets(key);

        let mut candidates = Vec::new();
        for from in replicas.iter().copied() {
            let source = &state.tablets[&from];
            if source.healthy && !source.leaving && self.is_movable(key, from) {
                candidates.extend(targets.iter().map(|&to| {
                    (
                        Candidate { from, to },
                        Tolerance::after_move(self.cluster, &replicas, from, to),
                    )
                }));
            }
        }
        candidates
    }

    /// Returns the tolerance of the partition's replicas, whether or not they are in sync.
    pub fn tolerance(&self, key: PartitionKey) -> Tolerance {
        Tolerance::of(self.cluster, &replicas_of(&self.cluster.state.partitions[&key]))
    }

    /// Returns whether the partition's table has a `leader_zone`, and the tablet is in it.
    pub fn is_in_leader_zone(&self, key: PartitionKey, id: TabletId) -> bool {
        let zone = self.cluster.state.tables[&key.tid].options.leader_zone;
        !zone.is_none() && zone.as_str() == zone_name(self.cluster.tablets[&id].machine.zone)
    }

    /// Returns whether a move takes a replica out of its table's `leader_zone`.
    pub fn leaves_leader_zone(&self, key: PartitionKey, candidate: Candidate) -> bool {
        self.is_in_leader_zone(key, candidate.from) && !self.is_in_leader_zone(key, candidate.to)
    }
}

pub fn replicas_of(partition: &Partition) -> Vec<TabletId> {
    partition.replicas.iter().map(|replica| replica.tablet).collect()
}
