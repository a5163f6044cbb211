//! The ways in which a cluster goes backwards, and the repairs that an operator orders afterwards.

use std::collections::BTreeSet;

use stela_meta_state::divergence::{Repair, RestoredTable};
use stela_meta_state::standby::StandbyChange;
use stela_meta_state::standby_catalog;
use stela_standby::generation::ClusterId;
use stela_standby::role::Mode;
use stela_types::ids::PartitionId;

use super::cluster::{Cluster, Controller};
use super::partition::{WriteId, writes};
use super::report::Event;
use super::tables::placement;
use super::world::World;

/// The amount by which a recovery of the metadata raises the Raft index.
const RECOVERY_INDEX_GAP: u64 = 1 << 20;

impl World {
    /// Returns the writes that any cluster has committed or saved.
    pub(super) fn surviving_writes(&self) -> BTreeSet<WriteId> {
        let partitions = self.clusters.iter().flat_map(|cluster| &cluster.partitions);
        partitions
            .flat_map(|state| {
                writes(&state.leader.log[..state.leader.committed])
                    .chain(writes(&state.lost_and_found))
            })
            .collect()
    }

    /// Runs a fault, and tells the oracle of which writes it has destroyed the last copy.
    pub(super) fn with_loss(&mut self, fault: impl FnOnce(&mut Self)) {
        let before = self.surviving_writes();
        fault(self);
        self.oracle.on_destruction(&before - &self.surviving_writes());
    }

    /// Takes a snapshot of a cluster's disks, or restores all of them or only the metadata from the last one.
    pub(super) fn snapshot_or_restore(&mut self, cluster: usize) {
        let Some(snapshot) =
            self.snapshots.get(&cluster).filter(|_| self.random.chance(500)).cloned()
        else {
            self.snapshots.insert(cluster, self.clusters[cluster].clone());
            return self.restart(cluster);
        };

        if snapshot.role != self.clusters[cluster].role {
            self.oracle.on_forgotten_role();
        }
        if self.random.chance(700) {
            self.with_loss(|world| world.roll_back(cluster, snapshot));
        } else {
            self.with_loss(|world| world.recover_metadata(cluster, snapshot));
        }
        self.restart(cluster);
    }

    fn roll_back(&mut self, cluster: usize, snapshot: Cluster) {
        self.record(Event::Rollback, cluster, format_args!("to {:?}", snapshot.role));
        let lost = std::mem::replace(&mut self.clusters[cluster], snapshot);

        // Tables that were created after the snapshot need an empty partition, so that the indexes stay aligned.
        for (partition, state) in lost.partitions.iter().enumerate() {
            if self.clusters[cluster].partitions.len() == partition {
                let empty = self.empty_partition(cluster);
                self.clusters[cluster].partitions.push(empty);
            }

            self.oracle.on_removal(&state.lost_and_found, self.time_ms);
            let restored = &self.clusters[cluster].partitions[partition].leader;
            self.oracle.on_removal(
                state.leader.entries_missing_from(&restored.log[..restored.committed]),
                self.time_ms,
            );
        }
    }

    /// Replaces the metadata. The operator does not adopt the tables that it lacks.
    fn recover_metadata(&mut self, cluster: usize, snapshot: Cluster) {
        self.record(Event::MetadataRecovery, cluster, format_args!("to {:?}", snapshot.role));
        let recovered = &mut self.clusters[cluster];
        recovered.state = snapshot.state;
        recovered.state.applied += RECOVERY_INDEX_GAP;
        recovered.decode();

        for partition in 0..self.streams.len() {
            if self.table(cluster, partition).is_none() {
                self.erase(cluster, partition);
            }
        }
    }

    /// Restarts all servers of a cluster.
    fn restart(&mut self, cluster: usize) {
        self.clusters[cluster].controller = Controller::default();
        self.clusters[cluster].preview = None;
        for partition in 0..self.streams.len() {
            self.elect(cluster, partition, false);
            let nonce = self.new_nonce();
            let state = &mut self.clusters[cluster].partitions[partition];
            state.leader.view.nonce = nonce;
            state.deposed = None;
        }
    }

    /// Repairs a table that a standby has stopped following, in the given direction if that is possible.
    pub(super) fn order_repair(&mut self, standby: usize, partition: usize, keeps_standby: bool) {
        let role = self.clusters[standby].role;
        let primary = role.generation().primary.0 as usize;
        let stream = self.streams[partition];
        let Some(table) = self.table(standby, partition).filter(|_| role.mode() == Mode::Standby)
        else {
            return;
        };

        let is_held = self.clusters[standby].state.catalog_record().held.contains_key(&stream);
        if !is_held && !self.clusters[standby].divergence.partitions.contains_key(&stream) {
            return;
        }

        let definition = match self.table(primary, partition) {
            Some(primary_table) => standby_catalog::restored(table, primary_table),
            None => Some(standby_catalog::new_copy(&self.clusters[primary].state, table, u32::MAX)),
        };
        let definition = definition.filter(|_| keeps_standby);
        let source = if definition.is_some() { standby } else { primary };
        let target = if definition.is_some() { primary } else { standby };
        let restored = definition
            .filter(|_| is_held)
            .map(|table| Box::new(RestoredTable { placement: placement(&table), table }));

        let is_new = self.table(target, partition).is_none();
        let repair = Repair {
            id: self.random.next_u64().max(1),
            from: ClusterId(source as u64),
            partitions: [PartitionId(0)].into(),
            is_forced: false,
            filled_version: None,
        };
        if self.change(target, StandbyChange::BeginRepair { stream, repair, restored }) {
            let event = if target == primary { Event::PrimaryRepair } else { Event::StandbyRepair };
            self.record(event, target, format_args!("partition {partition} from {source}"));
            self.oracle.on_repair_order(target, partition);
            if is_new {
                self.update_view(target, partition);
            }
        }
    }

    /// Ends the repairs that the leaders have finished. The operator cancels those whose table is gone.
    pub(super) fn end_repairs(&mut self, cluster: usize) {
        for partition in 0..self.streams.len() {
            let Some(repair) =
                self.clusters[cluster].divergence.repairs.get(&self.streams[partition]).cloned()
            else {
                continue;
            };

            let is_primary = self.clusters[cluster].role.mode() != Mode::Standby;
            let lacks_source =
                is_primary && self.table(repair.from.0 as usize, partition).is_none();
            let is_finished = self.clusters[cluster].partitions[partition].repaired == repair.id;
            if is_finished || lacks_source || !self.is_visible(cluster, partition) {
                self.change(
                    cluster,
                    StandbyChange::EndRepair { id: repair.id, partitions: repair.partitions },
                );
            }
        }
    }
}
