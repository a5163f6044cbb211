//! Adds, removes and holds the replicas of a partition (R22).
//!
//! Invariants: a removed replica leaves the in-sync set in the same step, and is neither the leader nor the last
//! replica. The removal stays on record until the tablet confirms that the data is deleted. Until then, the tablet gets
//! no new replica of that partition. Holding a replica never changes the leader.

use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};

use super::op_error::OpError;
use super::{Outcome, Step};
use crate::object::Key;
use crate::reply::Reply;
use crate::state::{Removal, Replica};

impl Step<'_> {
    /// Adds an empty replica. The leader adds it to the set when it has caught up (R8).
    pub(super) fn add_replica(&mut self, key: PartitionKey, to: TabletId) -> Result<(), OpError> {
        let version = self.version();
        if self.state.removals.get(&key).is_some_and(|gone| gone.contains_key(&to)) {
            return Err(OpError::RemovalPending);
        }
        let Some(partition) = self.state.partitions.get_mut(&key) else {
            return Err(Code::PidNotFound.into());
        };
        if partition.replica(to).is_some() {
            return Err(OpError::ReplicaExists);
        }
        partition.replicas.push(Replica {
            tablet: to,
            was_leader: false,
            held: false,
            doubt: None,
        });
        partition.version = version;
        self.changed.insert(Key::Partition(key));
        Ok(())
    }

    /// Removes a replica. The remaining members of the in-sync set have every acknowledged write.
    pub(super) fn drop_replica(
        &mut self,
        key: PartitionKey,
        from: TabletId,
    ) -> Result<(), OpError> {
        let version = self.version();
        let created_index = self.state.tables.get(&key.tid).map_or(0, |t| t.created_index);
        let Some(partition) = self.state.partitions.get(&key) else {
            return Err(Code::PidNotFound.into());
        };
        if partition.replica(from).is_none() {
            return Err(OpError::NoReplica);
        }
        if partition.leader == from {
            return Err(OpError::RemovesLeader);
        }
        if !self.state.is_leader_running(partition) {
            return Err(OpError::NoLeader);
        }
        let min_insync =
            self.state.tables.get(&key.tid).map_or(1, |t| t.options.min_insync as usize);
        if partition.replicas.len() <= min_insync {
            return Err(OpError::BelowMinInSync { min_insync });
        }
        let zones =
            self.state.tables.get(&key.tid).map_or(1, |t| t.options.min_insync_zones as usize);
        let tablets = partition.replicas.iter().map(|replica| replica.tablet);
        let remaining = self.state.zone_count(tablets.clone().filter(|tablet| *tablet != from));
        // A replica that is not in sync contributes no zone, so it can always be replaced.
        if self.state.is_alive(partition, from)
            && remaining < zones.min(self.state.zone_count(tablets))
        {
            return Err(OpError::BelowMinZones { zones });
        }
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            let stay = partition.in_sync.iter().filter(|m| m.tablet != from).copied().collect();
            partition.replicas.retain(|r| r.tablet != from);
            partition.set_in_sync(stay, self.state.level);
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }
        let removal = Removal { created_index, version };
        self.state.removals.entry(key).or_default().insert(from, removal);
        self.changed.insert(Key::Removal(key));
        Ok(())
    }

    /// Records that a tablet has deleted a removed replica. An unexpected confirmation succeeds without a change.
    pub(super) fn confirm_removed(&mut self, key: PartitionKey, tablet: TabletId) -> Outcome {
        if let Some(gone) = self.state.removals.get_mut(&key)
            && gone.remove(&tablet).is_some()
        {
            if gone.is_empty() {
                self.state.removals.remove(&key);
            }
            self.changed.insert(Key::Removal(key));
        }
        Ok(Reply::Done)
    }

    /// Holds a replica, which leaves the in-sync set if another replica leads (R22).
    pub(super) fn hold(&mut self, key: PartitionKey, tablet: TabletId) {
        let version = self.version();
        let led = self.state.partitions.get(&key).is_some_and(|p| self.state.is_leader_running(p));
        let Some(partition) = self.state.partitions.get_mut(&key) else { return };
        let Some(replica) = partition.replicas.iter_mut().find(|r| r.tablet == tablet) else {
            return;
        };
        replica.held = true;
        if led && partition.leader != tablet {
            let stay = partition.in_sync.iter().filter(|m| m.tablet != tablet).copied().collect();
            partition.set_in_sync(stay, self.state.level);
        }
        partition.version = version;
        self.changed.insert(Key::Partition(key));
    }

    /// Releases a held replica. This does not add it to the in-sync set.
    pub(super) fn release(&mut self, key: PartitionKey, tablet: TabletId) {
        let version = self.version();
        let Some(partition) = self.state.partitions.get_mut(&key) else { return };
        let member = partition.member(tablet).is_some();
        let Some(replica) = partition.replicas.iter_mut().find(|r| r.tablet == tablet) else {
            return;
        };
        if !replica.held {
            return;
        }
        replica.held = false;
        replica.was_leader &= !member;
        partition.version = version;
        self.changed.insert(Key::Partition(key));
    }
}
