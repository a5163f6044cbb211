//! The checks of a split that need the entire cluster.

use std::collections::BTreeSet;

use stela_meta_state::op::OpStatus;
use stela_types::ids::{Offset, PartitionKey};

use super::{TABLE, parent_of};
use crate::replication::context::Event;
use crate::replication::disk::Change;
use crate::replication::nameserver::MetaEvent;
use crate::replication::tablet::{Machine, node_of, tablet_id_of};
use crate::replication::world::World;

impl World {
    /// Tracks the replicas of children whose rows a fault has taken away before they were seeded. The nameservers trust
    /// such a replica until it reports, so only its own guard keeps it from leading (S8).
    pub fn track_lost_seeds(&mut self) {
        let partitioning = self.context.splits.partitioning();
        for pid in partitioning.initial()..partitioning.count() {
            let key = PartitionKey::new(TABLE.0, pid);
            for node in 0..self.machines.len() {
                let machine = &self.machines[node];
                if machine.lost_seeds.contains(&key) {
                    if self.context.oracle.has_agreed_log(key, machine.disk.durable(key)) {
                        self.machines[node].lost_seeds.remove(&key);
                    }
                } else if self.has_lost_seed(machine, key) {
                    self.machines[node].lost_seeds.insert(key);
                    self.allow_total_loss();
                }
            }
        }
    }

    /// Returns whether an electable replica is unseeded, and its rows are corrupt, were rolled back by an unclean
    /// election, or would have to come through a parent that was removed before its own seed.
    fn has_lost_seed(&self, machine: &Machine, key: PartitionKey) -> bool {
        let source = machine.source_of(key);
        if source == key {
            return false;
        }

        let partitions = &self.nameserver.state.partitions;
        let tablet = tablet_id_of(machine.node);
        let Some(parent) = parent_of(key, self.context.profile.partitions) else { return false };
        let child = &partitions[&key];
        let is_electable = child.member(tablet).is_some_and(|member| !member.untrusted)
            || child.eligibility.replicas.contains(&tablet);

        let is_corrupt = machine.disk.is_corrupt(source) || machine.lost_seeds.contains(&parent);
        let is_rolled_back = self
            .context
            .splits
            .split_point(key.pid)
            .is_some_and(|point| partitions[&source].last_unclean > point.epoch);
        let is_orphaned = source != parent && partitions[&parent].replica(tablet).is_none();
        is_electable && (is_corrupt || is_rolled_back || is_orphaned)
    }

    /// Calls in the operator, because the faults no longer spare one complete member of each in-sync set.
    fn allow_total_loss(&mut self) {
        if !std::mem::replace(&mut self.context.profile.allow_total_loss, true) {
            self.context.schedule_after(0, Event::Meta(MetaEvent::OperatorCheck));
        }
    }

    /// Describes what is left of the split, or returns `None` if it has finished.
    pub fn split_blocker(&self) -> Option<String> {
        let ordered_target = self.context.profile.split_target?;

        // A cancelation that arrives after the first switch ends the split with its current doubling.
        let state = &self.nameserver.state;
        let was_canceled =
            state.jobs.values().any(|job| job.split.is_some() && job.status == OpStatus::Canceled);
        let stored =
            state.tables.get(&TABLE).and_then(|table| table.split).filter(|_| was_canceled);
        let target = stored.map_or(ordered_target, |split| split.target);

        let partitioning = self.context.splits.partitioning();
        let job = self.nameserver.open_split_job().map(|id| &self.nameserver.state.jobs[&id]);
        if partitioning.count() != target || job.is_some() {
            let count = partitioning.count();
            return Some(format!("the split has reached {count} of {target} partitions: {job:?}"));
        }

        let mut partitions = self.nameserver.state.partitions.iter();
        let (key, _) = partitions.find(|(key, partition)| {
            let log = self.machines[node_of(partition.leader)].disk.written(**key);
            key.tid == TABLE
                && self.context.splits.stored_keys(key.pid, log, log.last()).modulus != target
        })?;
        Some(format!("{key} lacks a split entry"))
    }

    /// Checks that the recovered table has every acknowledged row, and no row twice. The rows of a partition are exempt
    /// if it or an ancestor has had an unclean election.
    pub fn check_rows(&mut self) {
        let splits = &self.context.splits;
        let partitioning = splits.partitioning();
        let oracle = &mut self.context.oracle;

        for (key, partition) in &self.nameserver.state.partitions {
            let mut lineage =
                std::iter::successors(Some(*key), |key| parent_of(*key, partitioning.initial()));
            if key.tid != TABLE || lineage.any(|key| oracle.has_had_unclean_election(key)) {
                continue;
            }

            let log = self.machines[node_of(partition.leader)].disk.written(*key);
            if let Some(offset) = splits.find_revived_entry(key.pid, log) {
                oracle.report_violation(format_args!(
                    "{key}: entry {offset} follows a split point, but is older than the split"
                ));
            }

            let stored = splits.stored_keys(key.pid, log, log.last());
            let mut rows = BTreeSet::new();
            for (_, entry) in log.entries_from(Offset(1)) {
                if let Change::Row(row) = entry.change
                    && stored.contains(&row.key)
                    && !rows.insert(row)
                {
                    oracle.report_violation(format_args!("{key}: {row:?} is stored twice"));
                }
            }

            let mut absent = splits.acknowledged.difference(&rows);
            if let Some(row) = absent.find(|row| partitioning.partition_of(&row.key) == key.pid) {
                oracle.report_violation(format_args!("{key}: the acknowledged {row:?} is lost"));
            }
        }
    }
}
