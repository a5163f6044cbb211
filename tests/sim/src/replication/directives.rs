//! Applies the decisions of the metadata group at a tablet.

use std::time::Duration;

use stela_common::clock::ms;
use stela_common::log::Position;
use stela_replica::message::{Input, Write};
use stela_shard::batch::{apply_if_leader_ack, flush};
use stela_shard::host::WriteFailure;
use stela_shard::outputs::fail_all_waiters;
use stela_shard::restart::{apply_view, resume, suspend};
use stela_shard::shard::Unsynced;
use stela_shard::step::{renew, step};
use stela_types::ids::{Offset, PartitionKey, TableId};
use stela_types::schema::Options;
use stela_types::wire::View;

use super::context::{TabletAction, trace};
use super::disk::Record;
use super::nameserver::ControllerMessage;
use super::point::Point;
use super::replica::SimReplica;
use super::shell::ShardContext;
use super::tablet::{ReplicaRemoval, identity, node_of};

impl ShardContext<'_> {
    /// Handles a controller message: first the fencing checks (R20), then the changes, then the lease (R17). Returns
    /// `false` if the message is stale, or if a deletion has to be repeated.
    pub fn apply_controller_message(&mut self, message: &ControllerMessage) -> bool {
        let has_decisions = !(message.tables.is_empty()
            && message.views.is_empty()
            && message.drops.is_empty()
            && message.removals.is_empty());
        if message.controller < self.directory.controller
            || (has_decisions && message.index < self.directory.decision)
        {
            return false;
        }

        self.directory.controller = message.controller;
        if has_decisions {
            self.directory.decision = message.index;
        }

        for (node, incarnation) in &message.addresses {
            self.process.addresses.insert(*node, *incarnation);
        }
        self.update_partition_count(message);
        for (tid, options) in &message.tables {
            self.update_table_options(*tid, *options);
        }
        for (options, view) in &message.views {
            if !self.hold_for_seed(*options, view) {
                self.directory.partitions.insert(view.key, *options);
                self.apply_view(*options, view.clone());
            }
        }
        self.update_splits(message);

        if !(message.drops.iter().all(|tid| self.drop_table(*tid))
            && message.removals.iter().all(|(key, removal)| self.drop_replica(*key, *removal)))
        {
            return false;
        }

        self.schedule_soon(TabletAction::ConnectFollowers);
        self.process.known_index = self.process.known_index.max(message.index);

        // The lease counts from when the tablet requested it, so a delayed message cannot extend it.
        if let Some((sent, duration)) = message.lease {
            let until = sent.plus(duration);
            if until > self.process.lease_until {
                self.process.lease_until = until;
                renew(self, until, |_| true);
                self.context.reached(Point::ReceivesLease, self.node);
            }
        }

        for (key, epoch, duration) in &message.drains {
            let deadline = self.now.plus(ms(*duration));
            step(self, *key, Input::Drain { epoch: *epoch, deadline }, &[]);
            self.context.reached(Point::ReceivesDrain, self.node);
        }
        true
    }

    /// Applies a decision about one partition.
    pub fn apply_view(&mut self, options: Options, view: View) {
        let key = view.key;
        if !view.replicas.contains(&self.process.tablet) {
            return;
        }
        self.context.reached(Point::ReceivesView, self.node);

        if !self.process.shard.partitions.contains_key(&key) {
            let identity = identity(self.process, self.context, key, options);
            let replica = SimReplica::load(self.make_core, identity, options, self.disk, self.now);
            self.process.shard.partitions.insert(key, replica);
        }
        self.set_options(key, options);

        // A corrupt replica is replaced only once no election can rely on it.
        let in_sync = view.in_sync.iter().any(|member| member.tablet == self.process.tablet);
        let is_eligible = view.eligibility.replicas.contains(&self.process.tablet);
        if !in_sync && !is_eligible && self.disk.is_corrupt(key) {
            self.replace_corrupt_replica(key);
        }

        trace!(
            self.context,
            "{}: {key} receives version {}: epoch {}, leader {}, in sync {:?}",
            self.node,
            view.version,
            view.epoch,
            node_of(view.leader),
            view.in_sync
                .iter()
                .map(|member| (node_of(member.tablet), member.untrusted))
                .collect::<Vec<_>>()
        );

        if let Some(replica) = self.process.shard.partitions.get_mut(&key) {
            replica.record_min_insync();
        }
        if apply_view(self, view) {
            self.schedule_soon(TabletAction::Heartbeat);
        }
    }

    /// Applies a table's new options to all its replicas on this tablet.
    fn update_table_options(&mut self, tid: TableId, options: Options) {
        let keys: Vec<_> =
            self.directory.partitions.keys().filter(|key| key.tid == tid).copied().collect();
        for key in keys {
            self.directory.partitions.insert(key, options);
            self.set_options(key, options);
        }
    }

    fn set_options(&mut self, key: PartitionKey, options: Options) {
        if let Some(replica) = self.process.shard.partitions.get_mut(&key)
            && replica.options != options
        {
            if options.min_insync_zones > replica.options.min_insync_zones {
                replica.zones_raised_at = replica.core.commit();
            }

            replica.record_min_insync();
            replica.options = options;
            step(self, key, Input::Options(options), &[]);
            apply_if_leader_ack(self, key);
        }
    }

    /// Replaces a corrupt replica with an empty one, once nothing relies on it. Simulated logs are never compacted, so
    /// the leader sends its entire log instead of a snapshot (R30).
    pub(super) fn replace_corrupt_replica(&mut self, key: PartitionKey) {
        flush(self);
        suspend(self, key, Duration::ZERO);

        let shard = &mut self.process.shard;
        if let Some(end) = self.disk.rebuild(key)
            && let Some(replica) = shard.partitions.get_mut(&key)
        {
            let last_write = shard
                .unsynced
                .iter()
                .rev()
                .find(|unsynced| unsynced.key == key)
                .map_or(0, |unsynced| unsynced.write.0);
            let end = Position(end as u64);
            let write = Write(last_write + 1);
            shard.unsynced.push_back(Unsynced { end, key, write });

            replica.truncated(Offset(0));
            replica.last = Offset(0);
            replica.exposed_commit = Offset(0);
            replica.reload_entries(self.disk, key, Offset(0));
            replica.health.replaced();

            trace!(
                self.context,
                "{}: {key} is corrupt and restarts with an empty replica", self.node
            );
            self.context.oracle.forget_sent_epochs(self.node);
            self.context.oracle.forget_replica(key, (self.node, self.process.incarnation));
            self.context.reached(Point::Rebuilt, self.node);
        }

        resume(self, key);
    }

    /// Deletes all replicas of a dropped table (R37). Returns `false` if the disk is full.
    fn drop_table(&mut self, tid: TableId) -> bool {
        let keys: Vec<_> =
            self.directory.partitions.keys().filter(|key| key.tid == tid).copied().collect();
        let Some(end) = self.purge(&keys) else { return false };
        self.process.dropping.insert(tid, end);
        trace!(self.context, "{}: table {tid} is dropped", self.node);
        true
    }

    /// Deletes a replica that was removed from its partition. Returns `false` if the disk is full or a child needs it.
    fn drop_replica(&mut self, key: PartitionKey, removal: u64) -> bool {
        if self.process.removing.get(&key).is_some_and(|pending| pending.removal == removal) {
            return true;
        }
        if !self.release_for_removal(key) {
            return false;
        }

        let Some(end) = self.purge(&[key]) else { return false };
        self.process.removing.insert(key, ReplicaRemoval { removal, end: Some(end) });
        trace!(self.context, "{}: the replica of {key} is removed", self.node);
        true
    }

    /// Deletes replicas. Returns the log position after their purge records, or `None` if the disk is full.
    fn purge(&mut self, keys: &[PartitionKey]) -> Option<usize> {
        self.context.reached(Point::ReceivesDrop, self.node);
        flush(self);
        let records: Vec<_> = keys.iter().map(|key| Record::Purge(*key)).collect();
        let end = self.disk.append(&records)?;

        for key in keys {
            fail_all_waiters(self, *key, WriteFailure::NotLeading);
            self.process.shard.partitions.remove(key);
            self.context.oracle.forget_replica(*key, (self.node, self.process.incarnation));
            self.process.shard.proposals.remove(key);
            self.process.shard.stop_shipping(*key);
        }
        Some(end)
    }
}
