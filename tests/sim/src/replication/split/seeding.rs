//! Creates a tablet's replicas of children, and holds back their parents until then (S5 to S7).

use std::collections::{BTreeMap, BTreeSet};

use stela_common::clock::Millis;
use stela_shard::batch::flush;
use stela_shard::outputs::commit;
use stela_shard::replica::{Applied, ApplyError};
use stela_shard::split::{Parent, ParentLog, Seed, decide_seed, may_apply_split, may_replace};
use stela_types::eligibility::EntryId;
use stela_types::ids::{Offset, PartitionId, PartitionKey};
use stela_types::schema::Options;
use stela_types::wire::View;

use super::{SplitMistake, TABLE, parent_of};
use crate::replication::clock::MS;
use crate::replication::context::{Event, TabletAction, trace};
use crate::replication::disk::Change;
use crate::replication::nameserver::ControllerMessage;
use crate::replication::point::Point;
use crate::replication::shell::ShardContext;

/// The volatile state of the splits on one tablet.
#[derive(Default)]
pub struct LocalSplits {
    /// The partition count for which the process knows all its assignments, or 0 before the first update.
    known_count: u32,
    /// The child for which each replica is prepared (S2).
    pub prepared: BTreeMap<PartitionKey, u32>,
    unseeded: BTreeMap<PartitionId, UnseededChild>,
    /// The replicas whose removal waits for a seed.
    leaving: BTreeSet<PartitionId>,
}

/// An assigned replica that does not exist yet.
struct UnseededChild {
    options: Options,
    view: View,
    /// The end of the parent's log, and the time since which it has not changed.
    parent_progress: (Offset, Millis),
}

impl ShardContext<'_> {
    /// Keeps the view of a child that has to be seeded first. Returns `false` for any other view.
    pub fn hold_for_seed(&mut self, options: Options, view: &View) -> bool {
        let key = view.key;
        if view.split_point(key.pid).is_none() || self.process.shard.partitions.contains_key(&key) {
            return false;
        }

        if let Some(child) = self.process.splits.unseeded.get_mut(&key.pid) {
            child.options = options;
            child.view = view.clone();
        } else {
            let parent_progress = (Offset(0), self.now);
            let child = UnseededChild { options, view: view.clone(), parent_progress };
            self.process.splits.unseeded.insert(key.pid, child);
            self.schedule_seed(key);
        }
        true
    }

    /// Adopts the table's partition count, which must precede the views of a message.
    pub fn update_partition_count(&mut self, message: &ControllerMessage) {
        self.directory.partition_count =
            self.directory.partition_count.max(message.partition_count);
    }

    /// Updates the state of the splits after all views of a message have been applied or held.
    pub fn update_splits(&mut self, message: &ControllerMessage) {
        let splits = &mut self.process.splits;
        splits.known_count = splits.known_count.max(message.partition_count);
        if let Some((_, options)) = message.tables.iter().find(|(tid, _)| *tid == TABLE) {
            for child in splits.unseeded.values_mut() {
                child.options = *options;
            }
        }

        let previous = std::mem::replace(&mut splits.prepared, message.preparations.clone());
        if !message.preparations.is_empty() && previous != message.preparations {
            self.schedule_soon(TabletAction::Heartbeat);
            self.context.reached(Point::Prepared, self.node);
        }
    }

    /// Appends the split entries that leaders owe, and applies those that have waited for a seed.
    pub fn advance_splits(&mut self) {
        if self.directory.partition_count <= self.context.profile.partitions {
            return;
        }

        for pid in 0..self.directory.partition_count {
            let key = PartitionKey::new(TABLE.0, pid);
            let Some(replica) = self.process.shard.partitions.get(&key) else { continue };
            if replica.unapplied_entries() > 0 {
                commit(self, key, Offset(0));
            }
            self.append_owed_splits(key);
        }
        flush(self);
    }

    /// Applies the committed entries of a replica, up to a split entry that awaits a seed (S6). Stops after one entry
    /// if `is_late` is set.
    pub fn apply_entries(&mut self, key: PartitionKey, is_late: bool) -> Result<(), ApplyError> {
        let ignores_seeds = self.makes(SplitMistake::ApplyBeforeSeed);
        let splits = &self.process.splits;
        let known = self.context.splits.partitioning().with_count(splits.known_count);
        let log = self.disk.written(key);
        let Some(replica) = self.process.shard.partitions.get_mut(&key) else { return Ok(()) };

        let apply = |offset| {
            if let Some(Change::Split(parent)) = log.entry(offset).map(|entry| entry.change)
                && parent.pid == key.pid
            {
                let awaits_seed = |pid| splits.unseeded.contains_key(&pid);
                if !may_apply_split(parent, known, awaits_seed) && !ignores_seeds {
                    self.context.coverage.held_split_entries += 1;
                    return Ok(Applied::AwaitsSeed);
                }
                self.context.reached(Point::SplitApplied, self.node);
            }
            Ok(Applied::Done)
        };
        replica.apply(|| is_late, apply).map(drop)
    }

    /// Abandons the seed of a replica that is to be removed. Returns `false` if a child still needs the replica (S6).
    pub fn release_for_removal(&mut self, key: PartitionKey) -> bool {
        if key.tid != TABLE {
            return true;
        }

        let stored = self.ownership(key).stored;
        let splits = &mut self.process.splits;
        let known = self.context.splits.partitioning().with_count(splits.known_count);
        if !may_replace(stored, stored, known, |pid| splits.unseeded.contains_key(&pid)) {
            splits.leaving.insert(key.pid);
            return false;
        }

        splits.leaving.remove(&key.pid);
        splits.unseeded.remove(&key.pid);
        true
    }

    /// Schedules the end of an attempt to seed a child, which occasionally takes long.
    fn schedule_seed(&mut self, key: PartitionKey) {
        let is_slow = !self.context.healed && self.context.random.chance(100);
        let delay = self.context.random.between(MS, if is_slow { 1500 * MS } else { 30 * MS });
        let event = Event::Tablet(self.node, self.generation, TabletAction::Seed(key));
        self.context.schedule_after(delay, event);
    }

    /// Creates the replica of a child durably, or schedules another attempt.
    pub fn seed(&mut self, key: PartitionKey) {
        let Some(parent) = parent_of(key, self.context.profile.partitions) else { return };
        let Some(child) = self.process.splits.unseeded.get_mut(&key.pid) else { return };
        let Some(point) = child.view.split_point(key.pid) else { return };
        let parent_last = self.disk.written(parent).last();
        if child.parent_progress.0 != parent_last {
            child.parent_progress = (parent_last, self.now);
        }

        let progress_time = child.parent_progress.1;
        let base = match self.choose_seed(key, parent, point, progress_time) {
            Seed::Wait => return self.schedule_seed(key),
            Seed::Empty => Offset(0),
            Seed::At(_) if self.makes(SplitMistake::SeedFromLogEnd) => parent_last,
            Seed::At(base) => base.offset,
        };
        if !self.disk.seed(key, parent, base) {
            return self.schedule_seed(key);
        }

        trace!(self.context, "{}: {key} is seeded at {base} for {point:?}", self.node);
        self.context.coverage.incomplete_seeds += u64::from(base < point.offset);
        self.context.reached(Point::Seeded, self.node);

        let Some(child) = self.process.splits.unseeded.remove(&key.pid) else { return };
        self.directory.partitions.insert(key, child.options);
        self.apply_view(child.options, child.view);
        self.schedule_soon(TabletAction::ConnectFollowers);
    }

    fn choose_seed(
        &self,
        child: PartitionKey,
        parent: PartitionKey,
        point: EntryId,
        progress_time: Millis,
    ) -> Seed {
        let splits = &self.process.splits;
        let ownership = self.ownership(parent);
        let log = self.disk.written(parent);
        let epochs = log.epochs();

        let parent_state = match self.process.shard.partitions.get(&parent) {
            None if splits.unseeded.contains_key(&parent.pid) => Parent::Pending,
            Some(replica) if replica.health.is_intact() => Parent::Loaded(ParentLog {
                stored: ownership.stored,
                epochs: &epochs,
                last: log.last(),
                commit: replica.core.commit(),
                earliest_base: Offset(0),
                is_leaving: splits.leaving.contains(&parent.pid),
                stalled_for: self.now.since(progress_time),
            }),
            _ => Parent::Unusable,
        };
        decide_seed(ownership.table.first_key_space(child.pid), point, parent_state)
    }
}
