//! The reactions of the simulated tablets to the controller's decisions.

use stela_meta_state::command::{ChangeInSync, Command};
use stela_meta_state::state::Partition;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, PartitionKey, TabletId};
use stela_types::wire::Member;

use super::cluster::Cluster;
use super::machine::MIB;
use super::tablet::{COMPLETE_PER_MILLE, Replica};
use super::violation::Verdict;
use super::workload::Workload;

/// The data that a new replica receives in one step.
const COPY_BYTES_PER_STEP: u64 = 512 * MIB;

impl Cluster {
    /// Lets the running tablets create their new replicas and assume their roles.
    pub fn follow_metadata(&mut self) {
        for (key, partition) in &self.state.partitions {
            for id in partition.replicas.iter().map(|replica| replica.tablet) {
                let Some(tablet) = self.tablets.get_mut(&id).filter(|tablet| tablet.is_up()) else {
                    continue;
                };
                let replica = tablet.replicas.entry(*key).or_insert_with(|| Replica {
                    workload: self.workloads.get(key).copied().unwrap_or_default(),
                    // Only the replicas of a new partition are in sync from the start.
                    copied_per_mille: partition.member(id).map_or(0, |_| COMPLETE_PER_MILLE),
                    ..Replica::default()
                });

                // A leader that has restarted or surrendered must be elected again before it leads.
                let is_leading = partition.leader == id
                    && partition.leader_incarnation == tablet.incarnation
                    && replica.surrendered != partition.epoch;
                if (replica.epoch, replica.is_leading) != (partition.epoch, is_leading) {
                    replica.epoch = partition.epoch;
                    replica.is_leading = is_leading;
                    replica.modulus =
                        self.state.tables[&key.tid].partitioning().key_space(key.pid).modulus;
                    replica.is_reported = false;
                }
            }
        }
    }

    /// Lets the drained leaders surrender. Returns whether there were any.
    pub fn obey_drains(&mut self) -> bool {
        let mut has_surrendered = false;
        for tablet in self.tablets.values_mut().filter(|tablet| tablet.stream.is_some()) {
            for drain in self.controller.volatile.drains_of(tablet.id) {
                let replica = tablet.replicas.get_mut(&PartitionKey::new(drain.tid, drain.pid));
                if let Some(replica) = replica
                    .filter(|replica| replica.is_leading && replica.epoch == Epoch(drain.epoch))
                {
                    replica.surrendered = replica.epoch;
                    replica.is_leading = false;
                    replica.is_reported = false;
                    has_surrendered = true;
                }
            }
        }
        has_surrendered
    }

    /// Lets the running tablets delete the replicas that were removed from their partitions.
    pub fn delete_removed_replicas(&mut self) {
        for (key, removals) in &self.state.removals {
            for (id, removal) in removals {
                if let Some(tablet) = self.tablets.get_mut(id).filter(|tablet| tablet.is_up()) {
                    tablet.replicas.remove(key);
                    tablet.deleted.push(pb::Removed {
                        tid: key.tid.0,
                        pid: key.pid.0,
                        removal: removal.version.0,
                    });
                }
            }
        }
    }

    /// Lets each incomplete replica receive data from its leader, unless its disk is full.
    pub fn advance_copies(&mut self) {
        for (key, partition) in &self.state.partitions {
            if partition.in_sync.len() == partition.replicas.len() || !self.is_served(*key) {
                continue;
            }

            for target in &partition.replicas {
                let tablet = self.tablets.get_mut(&target.tablet);
                let tablet = tablet.filter(|tablet| tablet.is_up() && !tablet.is_disk_full);
                let replica = tablet.and_then(|tablet| tablet.replicas.get_mut(key));
                if let Some(replica) =
                    replica.filter(|replica| replica.copied_per_mille < COMPLETE_PER_MILLE)
                {
                    let share = (COPY_BYTES_PER_STEP * 1000).div_ceil(replica.workload.disk.max(1));
                    replica.copied_per_mille =
                        COMPLETE_PER_MILLE.min(replica.copied_per_mille + share);
                    replica.is_reported = false;
                }
            }
        }
    }

    /// Lets each leader propose a new in-sync set if a follower has caught up or fallen behind.
    pub fn propose_in_sync_changes(&mut self) -> Verdict {
        let partitions = self.state.partitions.iter();
        let changes =
            partitions.filter_map(|(key, partition)| self.in_sync_change(*key, partition));
        let commands: Vec<Command> = changes.map(Command::ChangeInSync).collect();
        if !commands.is_empty() {
            self.apply(&commands)?;
        }
        Ok(())
    }

    fn in_sync_change(&self, key: PartitionKey, partition: &Partition) -> Option<ChangeInSync> {
        let belongs = |id: &TabletId| self.belongs_in_sync(key, partition, *id);
        let replicas = partition.replicas.iter().map(|replica| replica.tablet);
        let is_current = replicas.clone().all(|id| belongs(&id) == partition.member(id).is_some());
        if is_current || !self.is_served(key) {
            return None;
        }

        let member = |tablet: TabletId| {
            let incarnation = self.tablets[&tablet].incarnation;
            let new = Member { tablet, incarnation, untrusted: false };
            partition.member(tablet).copied().unwrap_or(new)
        };
        Some(ChangeInSync {
            key,
            epoch: partition.epoch,
            expected: partition.version,
            in_sync: replicas.filter(belongs).map(member).collect(),
            by: partition.leader,
            by_incarnation: partition.leader_incarnation,
            eligibility: Default::default(),
            silent: Vec::new(),
        })
    }

    /// Returns whether the leader wants the replica on tablet `id` in the in-sync set.
    fn belongs_in_sync(&self, key: PartitionKey, partition: &Partition, id: TabletId) -> bool {
        let tablet = &self.tablets[&id];
        if id == partition.leader {
            true
        } else if !self.state.is_healthy(id) {
            false
        } else if partition.member(id).is_some() {
            // A follower with a full disk falls behind only while its leader accepts writes.
            !tablet.is_disk_full || self.tablets[&partition.leader].is_disk_full
        } else {
            let is_complete = |replica: &Replica| replica.copied_per_mille == COMPLETE_PER_MILLE;
            tablet.is_up()
                && !tablet.is_disk_full
                && tablet.replicas.get(&key).is_some_and(is_complete)
        }
    }

    /// Returns whether the partition's leader is running and leads.
    pub fn is_served(&self, key: PartitionKey) -> bool {
        let tablet = &self.tablets[&self.state.partitions[&key].leader];
        tablet.is_up() && tablet.replicas.get(&key).is_some_and(|replica| replica.is_leading)
    }

    /// Changes the size and the load of a partition on all its replicas.
    pub fn set_workload(&mut self, key: PartitionKey, workload: Workload) {
        self.workloads.insert(key, workload);
        for holder in &self.state.partitions[&key].replicas {
            let tablet = self.tablets.get_mut(&holder.tablet);
            if let Some(replica) = tablet.and_then(|tablet| tablet.replicas.get_mut(&key)) {
                replica.workload = workload;
                replica.is_reported = false;
            }
        }
    }

    /// Applies the noise of the current time to the size of every replica.
    pub fn vary_sizes(&mut self) {
        for (key, replica) in self.tablets.values_mut().flat_map(|tablet| &mut tablet.replicas) {
            let nominal = self.workloads.get(key).copied().unwrap_or_default();
            let workload = nominal.with_noise(*key, self.now);
            replica.is_reported &= replica.workload == workload;
            replica.workload = workload;
        }
    }
}
