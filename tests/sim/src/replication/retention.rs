//! Checks that no data disappears without a trace when a replica is deleted or an unclean election discards
//! acknowledged writes (guarantee 6), and that acknowledged writes are on disk in enough zones (R36).

use stela_types::ids::{Offset, PartitionKey};

use super::disk::{Disk, Log, WriteId};
use super::oracle::ZonedWrite;
use super::tablet::{Machine, node_of};
use super::world::World;

/// An acknowledged write that an unclean election discarded.
pub(super) struct DiscardedWrite {
    key: PartitionKey,
    id: WriteId,
    /// The nodes that had the write, each with its count of data losses at that time.
    holders: Vec<(usize, u64)>,
}

impl World {
    /// Records a discarded write together with the nodes that have it.
    pub(super) fn record_discarded_write(&mut self, key: PartitionKey, id: WriteId) {
        let with_write =
            self.machines.iter().filter(|machine| machine.disk.contains_write(key, id));
        let holders = with_write.map(|machine| (machine.node, machine.losses)).collect();
        self.discarded_writes.push(DiscardedWrite { key, id, holders });
    }

    /// Checks that every node that had a discarded write still has it in its log or in `lost+found`, unless the node
    /// has since lost data or the table was dropped.
    pub(super) fn check_discarded_writes(&mut self) {
        for DiscardedWrite { key, id, holders } in std::mem::take(&mut self.discarded_writes) {
            self.context.coverage.lost_writes += 1;
            for (node, losses) in holders {
                let machine = &self.machines[node];
                let kept = machine.disk.contains_write(key, id);
                if machine.losses == losses && !kept && self.context.live_partitions.contains(&key)
                {
                    self.context.oracle.report_violation(format_args!(
                        "{key}: {node} has discarded the acknowledged write {id:?} without keeping it"
                    ));
                }
            }
        }
    }

    /// Checks the writes that the last step acknowledged against the disks and the actual zones of the machines.
    pub(super) fn check_acknowledged_zones(&mut self) {
        for write in std::mem::take(&mut self.context.zoned_writes) {
            let machines = self.machines.iter().zip(self.context.profile.zones);
            let zones =
                machines.filter(|(machine, _)| machine.has_synced(&write)).map(|(_, zone)| *zone);
            self.context.oracle.check_zones(&write, &zones.collect());
            self.context.coverage.zoned_acknowledgements += 1;
        }
    }

    /// Checks that each committed entry of a deleted replica is on another trusted member of the in-sync set, or was
    /// saved to `lost+found`.
    pub(super) fn check_deletions(&mut self) {
        for node in 0..self.machines.len() {
            for (key, log) in self.machines[node].disk.take_deleted() {
                self.check_deletion(node, key, &log);
            }
        }
    }

    fn check_deletion(&mut self, node: usize, key: PartitionKey, log: &Log) {
        let Some(partition) = self.nameserver.state.partitions.get(&key) else { return };
        let committed = self.context.oracle.agreed_prefix_len(key, log);

        let members = partition.in_sync.iter().filter(|member| !member.untrusted);
        let members = members.map(|member| &self.machines[node_of(member.tablet)]);
        let intact = members.filter(|machine| machine.node != node && machine.is_intact(key));
        let kept = intact
            .map(|machine| {
                self.context.oracle.agreed_prefix_len(key, machine.stable_log(key, partition))
            })
            .max();
        let kept = kept.unwrap_or(0);

        // No intact member has the committed entries after `kept`, so they must have been saved.
        let disk = &self.machines[node].disk;
        let mut only_here = log.entries_from(Offset(1)).take(committed).skip(kept);
        if only_here.any(|(_, entry)| !disk.has_saved(key, entry.id)) {
            self.context.oracle.report_violation(format_args!(
                "{key}: {node} has deleted its replica with {committed} committed entries; the other intact replicas have {kept}"
            ));
        }
    }
}

impl Machine {
    /// Returns whether the machine's replica of the partition has neither lost data nor been found corrupt.
    pub(super) fn is_intact(&self, key: PartitionKey) -> bool {
        !self.lost_data && !self.has_corrupt_replica(key) && !self.lost_seeds.contains(&key)
    }

    /// Returns whether the machine has synced the write. A disk that a fault has destroyed counts too, because a leader
    /// cannot know that a follower has lost a write after confirming it.
    fn has_synced(&self, write: &ZonedWrite) -> bool {
        let ZonedWrite { key, offset, id, .. } = *write;
        let has_write = |disk: &Disk| {
            disk.durable(key).entry(offset).is_some_and(|entry| entry.id == id)
                || disk.has_saved(key, id)
        };
        has_write(&self.disk) || self.destroyed_disks.iter().any(has_write)
    }

    /// Returns whether the running process has found its replica corrupt and has not replaced it yet.
    pub(super) fn has_corrupt_replica(&self, key: PartitionKey) -> bool {
        self.found_corrupt.contains(&key) && self.disk.is_corrupt(key)
    }
}
