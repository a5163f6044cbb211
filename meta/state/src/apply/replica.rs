//! Adds, removes and holds the replicas of a partition (R22).
//!
//! Invariants: a removed replica leaves the in-sync set in the same step, and is neither the leader nor the last
//! replica. The removal stays on record until the tablet confirms that the data is deleted. Until then, the tablet gets
//! no new replica of that partition, although an operator can still elect the old one. Holding a replica never changes
//! the leader.

use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::options::REPLICA_COUNT_LEVEL;

use super::catalog::new_replica;
use super::op_error::OpError;
use super::{Outcome, Step};
use crate::object::Key;
use crate::reply::Reply;
use crate::state::{Removal, Replica};

impl Step<'_> {
    /// Adds an empty replica. The leader adds it to the set when it has caught up (R8).
    pub(super) fn add_replica(&mut self, key: PartitionKey, to: TabletId) -> Result<(), OpError> {
        let version = self.version();
        if self.state.is_removing(key, to) {
            return Err(OpError::RemovalPending);
        }
        let Some(partition) = self.state.partitions.get_mut(&key) else {
            return Err(Code::PidNotFound.into());
        };
        if partition.replica(to).is_some() {
            return Err(OpError::ReplicaExists);
        }

        let is_new = self.state.level >= REPLICA_COUNT_LEVEL;
        partition.replicas.push(Replica { is_new, ..new_replica(to) });
        partition.version = version;
        self.changed.insert(Key::Partition(key));
        Ok(())
    }

    /// Makes a tablet's unassigned copy a replica again, and cancels its deletion. The planner then restores the
    /// partition's replica count (R22d).
    pub(super) fn reassign_copy(&mut self, key: PartitionKey, tablet: TabletId) {
        self.forget_removal(key, tablet);

        let Some(partition) = self.state.partitions.get_mut(&key) else { return };
        let count = u32::try_from(partition.replicas.len()).unwrap_or(u32::MAX);
        partition.target_replicas.get_or_insert(count);
        partition.replicas.push(new_replica(tablet));
    }

    /// Removes a replica. The remaining members of the in-sync set have every acknowledged write.
    pub(super) fn drop_replica(
        &mut self,
        key: PartitionKey,
        from: TabletId,
    ) -> Result<(), OpError> {
        let version = self.version();
        let created_index = self.state.tables.get(&key.tid).map_or(0, |table| table.created_index);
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

        // The remaining replicas must still be able to meet the table's minimums.
        let remaining = partition.replicas.len() - 1;
        let table = self.state.tables.get(&key.tid);
        let min_insync = table.map_or(1, |table| table.options.min_insync_of(remaining));
        if remaining < min_insync {
            return Err(OpError::BelowMinInSync { min_insync });
        }
        let zones = self
            .state
            .tables
            .get(&key.tid)
            .map_or(1, |table| table.options.min_insync_zones as usize);
        let tablets = partition.replicas.iter().map(|replica| replica.tablet);
        let remaining = self.state.zone_count(tablets.clone().filter(|tablet| *tablet != from));
        // If the replicas already span too few zones, it is enough that the removal keeps them all.
        // A replica that is not in sync contributes no zone, so it can always be replaced.
        if self.state.is_alive(partition, from)
            && remaining < zones.min(self.state.zone_count(tablets))
        {
            return Err(OpError::BelowMinZones { zones });
        }

        if let Some(partition) = self.state.partitions.get_mut(&key) {
            let in_sync =
                partition.in_sync.iter().filter(|member| member.tablet != from).copied().collect();
            partition.replicas.retain(|replica| replica.tablet != from);
            partition.set_in_sync(in_sync, self.state.level);
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }

        // The removal stays on record until the tablet confirms that it has deleted the data.
        let removal = Removal { created_index, version };
        self.state.removals.entry(key).or_default().insert(from, removal);
        self.changed.insert(Key::Removal(key));
        Ok(())
    }

    /// Records that a tablet has deleted a removed replica. An unexpected confirmation succeeds without a change.
    pub(super) fn confirm_removed(&mut self, key: PartitionKey, tablet: TabletId) -> Outcome {
        self.forget_removal(key, tablet);
        Ok(Reply::Done)
    }

    fn forget_removal(&mut self, key: PartitionKey, tablet: TabletId) {
        if let Some(removals) = self.state.removals.get_mut(&key)
            && removals.remove(&tablet).is_some()
        {
            if removals.is_empty() {
                self.state.removals.remove(&key);
            }
            self.changed.insert(Key::Removal(key));
        }
    }

    /// Holds a replica, which leaves the in-sync set if another replica leads (R22).
    pub(super) fn hold(&mut self, key: PartitionKey, tablet: TabletId) {
        let version = self.version();
        let has_leader = self
            .state
            .partitions
            .get(&key)
            .is_some_and(|partition| self.state.is_leader_running(partition));
        let Some(partition) = self.state.partitions.get_mut(&key) else { return };
        let Some(replica) = partition.replicas.iter_mut().find(|replica| replica.tablet == tablet)
        else {
            return;
        };

        replica.held = true;
        if has_leader && partition.leader != tablet {
            let in_sync = partition
                .in_sync
                .iter()
                .filter(|member| member.tablet != tablet)
                .copied()
                .collect();
            partition.set_in_sync(in_sync, self.state.level);
        }
        partition.version = version;
        self.changed.insert(Key::Partition(key));
    }

    /// Releases a held replica. This does not add it to the in-sync set.
    pub(super) fn release(&mut self, key: PartitionKey, tablet: TabletId) {
        let version = self.version();
        let Some(partition) = self.state.partitions.get_mut(&key) else { return };
        let is_member = partition.member(tablet).is_some();
        let Some(replica) = partition.replicas.iter_mut().find(|replica| replica.tablet == tablet)
        else {
            return;
        };
        if !replica.held {
            return;
        }

        replica.held = false;
        replica.was_leader &= !is_member;
        partition.version = version;
        self.changed.insert(Key::Partition(key));
    }
}
