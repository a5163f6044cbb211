//! Checks that no data disappears without a trace when a replica is deleted or an unclean election discards
//! acknowledged writes (promise 6 in the README).

use stela_types::ids::{Offset, PartitionKey};

use super::disk::{Id, Log};
use super::tablet::{Machine, place_of};
use super::world::World;

/// An acknowledged write that an unclean election discarded.
pub(super) struct Lost {
    key: PartitionKey,
    id: Id,
    /// The nodes that had the write, each with its count of data losses at that time.
    holders: Vec<(usize, u64)>,
}

impl World {
    /// Records a discarded write together with the nodes that have it.
    pub(super) fn note_lost(&mut self, key: PartitionKey, id: Id) {
        let with_write = self.machines.iter().filter(|m| m.disk.keeps(key, id));
        let holders = with_write.map(|m| (m.at, m.losses)).collect();
        self.lost.push(Lost { key, id, holders });
    }

    /// Checks that every node that had a discarded write still has it in its log or in `lost+found`, unless the node
    /// has since lost data or the table was dropped.
    pub(super) fn look_for_the_lost(&mut self) {
        for Lost { key, id, holders } in std::mem::take(&mut self.lost) {
            self.context.coverage.lost_writes += 1;
            for (node, losses) in holders {
                let machine = &self.machines[node];
                let kept = machine.disk.keeps(key, id);
                if machine.losses == losses && !kept && self.context.live.contains(&key) {
                    self.context.oracle.broken(format_args!(
                        "{key}: {node} has discarded the acknowledged write {id:?} without keeping it"
                    ));
                }
            }
        }
    }

    /// Checks that each committed entry of a deleted replica is on another trusted member of the in-sync set, or was
    /// saved to `lost+found`.
    pub(super) fn look_at_deletions(&mut self) {
        for node in 0..self.machines.len() {
            for (key, log) in self.machines[node].disk.take_deleted() {
                self.deleted(node, key, &log);
            }
        }
    }

    fn deleted(&mut self, node: usize, key: PartitionKey, log: &Log) {
        let Some(partition) = self.nameserver.state.partitions.get(&key) else { return };
        let committed = self.context.oracle.known_of(key, log);
        let members = partition.in_sync.iter().filter(|m| !m.untrusted);
        let members = members.map(|m| &self.machines[place_of(m.tablet)]);
        let intact = members.filter(|m| m.at != node && m.is_whole(key));
        let kept =
            intact.map(|m| self.context.oracle.known_of(key, m.stable(key, partition))).max();
        let kept = kept.unwrap_or(0);
        let disk = &self.machines[node].disk;
        let mut only_here = log.from(Offset(1)).take(committed).skip(kept);
        if only_here.any(|(_, entry)| !disk.has_saved(key, entry.id)) {
            self.context.oracle.broken(format_args!(
                "{key}: {node} has deleted its replica with {committed} committed entries; the other intact replicas have {kept}"
            ));
        }
    }
}

impl Machine {
    /// Returns whether the machine's replica of the partition has neither lost data nor been found corrupt.
    pub(super) fn is_whole(&self, key: PartitionKey) -> bool {
        !self.spoiled && !self.is_rotten(key)
    }

    /// Returns whether the running process has found its replica corrupt and has not replaced it yet.
    pub(super) fn is_rotten(&self, key: PartitionKey) -> bool {
        self.rotten.contains(&key) && self.disk.is_damaged(key)
    }
}
