//! What must be kept of copies that are deleted, and of acknowledged writes that an unclean election discarded (promise
//! 6).

use stela_types::ids::{Offset, PartitionKey};

use super::disk::{Id, Log};
use super::tablet::{Machine, place_of};
use super::world::World;

/// An acknowledged write that an unclean election discarded.
pub(super) struct Lost {
    key: PartitionKey,
    id: Id,
    /// The machines that had it, with the number of their losses at that time.
    holders: Vec<(usize, u64)>,
}

impl World {
    /// Notes the machines that have a write that was discarded.
    pub(super) fn note_lost(&mut self, key: PartitionKey, id: Id) {
        let has = self.machines.iter().filter(|m| m.disk.keeps(key, id));
        let holders = has.map(|m| (m.at, m.losses)).collect();
        self.lost.push(Lost { key, id, holders });
    }

    /// A write that an unclean election discarded is kept by every replica that had it and still has its disk.
    pub(super) fn look_for_the_lost(&mut self) {
        for Lost { key, id, holders } in std::mem::take(&mut self.lost) {
            self.context.coverage.lost_writes += 1;
            for (at, losses) in holders {
                let machine = &self.machines[at];
                let there = machine.disk.keeps(key, id);
                if machine.losses == losses && !there && self.context.live.contains(&key) {
                    self.context.oracle.broken(format_args!(
                        "{key}: {at} has discarded the acknowledged write {id:?} without keeping it"
                    ));
                }
            }
        }
    }

    /// A copy is deleted only if a trusted member of the in-sync set has every committed entry of it, or the machine
    /// has saved it.
    pub(super) fn look_at_deletions(&mut self) {
        for at in 0..self.machines.len() {
            for (key, log) in self.machines[at].disk.take_deleted() {
                self.deleted(at, key, &log);
            }
        }
    }

    fn deleted(&mut self, at: usize, key: PartitionKey, log: &Log) {
        let Some(partition) = self.nameserver.state.partitions.get(&key) else { return };
        let known = self.context.oracle.known_of(key, log);
        let members = partition.in_sync.iter().filter(|m| !m.untrusted);
        let members = members.map(|m| &self.machines[place_of(m.tablet)]);
        let whole = members.filter(|m| m.at != at && m.is_whole(key));
        let kept = whole.map(|m| self.context.oracle.known_of(key, m.stable(key, partition))).max();
        let kept = kept.unwrap_or(0);
        let disk = &self.machines[at].disk;
        let mut only_here = log.from(Offset(1)).take(known).skip(kept);
        if only_here.any(|(_, entry)| !disk.has_saved(key, entry.id)) {
            self.context.oracle.broken(format_args!(
                "{key}: {at} has deleted its copy with {known} committed entries; the other whole copies have {kept}"
            ));
        }
    }
}

impl Machine {
    /// Returns whether its disk has lost nothing of that partition, as far as anybody can know.
    pub(super) fn is_whole(&self, key: PartitionKey) -> bool {
        !self.spoiled && !self.is_rotten(key)
    }

    /// Returns whether the running process found its copy damaged, and has not replaced it.
    pub(super) fn is_rotten(&self, key: PartitionKey) -> bool {
        self.rotten.contains(&key) && self.disk.is_damaged(key)
    }
}
