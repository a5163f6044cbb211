//! Decides which replicas need a snapshot, apart from those that [retain too much log](super::retain).
//!
//! A replica needs a flush if its log has grown enough, if it has one of the largest memtables while they exceed their
//! limit, or if a flush would free disk space or expired rows. A full snapshot from before format level 4 is converted by a flush too.
//! As the disk fills, flushes begin earlier, so that the rows which remain to be flushed always fit.
//! While a replica applies a long entry, only the limit on the memtables causes a flush.
//!
//! These snapshots begin at a [low priority](super::snapshot_priority).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_engine::snapshot::{IndexRuns, Layer};
use stela_runs::MAX_DEAD_SHARE;
use stela_types::ids::PartitionKey;

use super::backlog::Backlog;
use crate::background::Maintenance;
use crate::node::workers::Priority;
use crate::replica::LocalReplica;

/// Conversions stop after this time in each round, so that flushes and log trimming do not wait for all of them.
const CONVERSION_TIME_SLICE: Duration = Duration::from_millis(500);
/// A lack of disk space does not cause a flush that writes less than this many bytes.
const MIN_EARLY_FLUSH_BYTES: u64 = 1 << 20;

/// The replicas that need a snapshot.
#[derive(Default)]
struct DueSnapshots {
    /// The replicas that need one now, ordered by descending growth.
    urgent: Vec<PartitionKey>,
    /// The replicas that need one only to convert their format or to free disk space.
    deferrable: Vec<PartitionKey>,
}

impl Maintenance {
    /// Makes the snapshots that are due. `may_try` decides whether a partition is attempted.
    pub(crate) async fn make_due_snapshots(
        self: &Arc<Self>,
        may_try: &mut impl FnMut(PartitionKey) -> bool,
    ) {
        // The cause of a failure has been logged, and the next replica is tried.
        let DueSnapshots { urgent, deferrable } = self.due_snapshots();
        for key in urgent {
            if may_try(key) {
                let _ = self.make_snapshot_at(key, Priority::Low).await;
            }
        }
        let until = Instant::now() + CONVERSION_TIME_SLICE;
        for key in deferrable {
            if Instant::now() < until && may_try(key) {
                let _ = self.make_snapshot_at(key, Priority::Low).await;
            }
        }
    }

    /// Snapshots every replica that has changed since its last snapshot, most changed first, as far as the budget
    /// allows.
    pub(crate) async fn snapshot_all(self: &Arc<Self>) {
        let changed = |p: &LocalReplica| p.may_snapshot() && p.applied > p.store.base();
        let mut keys = Vec::new();
        for shard in self.node.shards() {
            let changed = shard.partitions.iter().filter(|(_, p)| changed(p));
            let share =
                |p: &LocalReplica| p.store.bytes_since_snapshot() * 1000 / p.store.disk().max(1);
            keys.extend(changed.map(|(key, p)| (share(p), *key)));
        }
        keys.sort_unstable_by(|a, b| b.cmp(a));
        for (_, key) in keys {
            if self.budget_allows_snapshot(key) {
                // The cause of a failure has been logged; the next one is tried.
                let _ = self.make_snapshot(key).await;
            }
        }
    }

    fn due_snapshots(&self) -> DueSnapshots {
        let policy = self.node.config.snapshots;
        let (may_rewrite, free) = (self.has_write_budget(), self.node.free_disk_bytes());
        let backlog = Backlog::measure(&self.node);
        self.snapshot_demand.set_memory_short(backlog.is_memory_short());
        let Backlog { mut memtable_bytes, memtable_limit, .. } = backlog;
        let (mut due, mut grown, mut memtables) = (DueSnapshots::default(), Vec::new(), Vec::new());
        for shard in self.node.shards() {
            for (key, p) in &shard.partitions {
                if !p.may_snapshot() || !p.snapshots.may_fit(free, p.store.records()) {
                    continue;
                }
                let (uses_runs, growth) = (self.node.uses_runs(p), p.store.bytes_since_snapshot());
                let entries = p.applied.0.saturating_sub(p.store.base().0);
                let is_worth_rewriting =
                    || may_rewrite && growth > p.store.snapshot().map_or(0, |s| s.bytes());
                let is_converted = uses_runs && !p.store.has_full_snapshot();
                if is_converted && !p.has_entries_to_flush() {
                    if p.applied == p.store.base() && self.needs_trimming(*key, p) {
                        due.deferrable.push(*key);
                    }
                    continue;
                }
                let is_postponed = p.store.is_applying_long_entry();
                let has_grown = (policy.entry_threshold != 0 && entries >= policy.entry_threshold)
                    || (growth > policy.min_growth_bytes && (uses_runs || is_worth_rewriting()));
                if has_grown && !is_postponed {
                    grown.push((Reverse(growth), *key));
                    if is_converted {
                        memtable_bytes = memtable_bytes.saturating_sub(p.store.flushable_bytes());
                    }
                } else if uses_runs {
                    let frees_space =
                        || self.flush_frees_space(*key, p) || self.needs_trimming(*key, p);
                    if !is_postponed && (!is_converted || frees_space()) {
                        due.deferrable.push(*key);
                    }
                    if is_converted && !p.snapshots.has_failed {
                        memtables.push((Reverse(p.store.flushable_bytes()), *key));
                    }
                }
            }
        }
        grown.sort_unstable();
        due.urgent.extend(grown.into_iter().map(|(_, key)| key));
        memtables.sort_unstable();
        for (Reverse(bytes), key) in memtables {
            if memtable_bytes <= memtable_limit {
                break;
            }
            memtable_bytes = memtable_bytes.saturating_sub(bytes);
            due.deferrable.retain(|other| *other != key);
            due.urgent.push(key);
        }
        for key in self.early_flushes() {
            if !due.urgent.contains(&key) {
                due.deferrable.retain(|other| *other != key);
                due.urgent.push(key);
            }
        }
        due
    }

    /// Returns the replicas that must be flushed now, because the disk might soon be too full for that.
    fn early_flushes(&self) -> Vec<PartitionKey> {
        let may_flush = |p: &LocalReplica| {
            p.may_snapshot()
                && self.node.uses_runs(p)
                && !p.store.has_full_snapshot()
                && p.has_entries_to_flush()
                && !p.store.is_applying_long_entry()
        };
        let mut flushes = Vec::new();
        for shard in self.node.shards() {
            let replicas = shard.partitions.iter().filter(|(_, p)| may_flush(p));
            flushes.extend(replicas.map(|(key, replica)| (replica.store.max_flush_bytes(), *key)));
        }
        choose_early_flushes(flushes, self.flush_space_left())
    }

    /// Returns whether a flush should look for expired rows in the runs. Small runs wait for the next flush while their
    /// index has recent rows, because a short TTL would otherwise cause a constant stream of tiny flushes.
    fn needs_trimming(&self, key: PartitionKey, p: &LocalReplica) -> bool {
        let is_worthwhile = |index: usize| {
            let layers = p.store.runs()[index].layers();
            let bytes: u64 = layers.iter().map(|layer| layer.file.file().bytes()).sum();
            bytes > self.node.config.runs.flush_merge_bytes || !p.store.has_unflushed_rows(index)
        };
        let mut indexes = 0..p.store.runs().len();
        indexes.any(|index| p.store.needs_trimming(index) && is_worthwhile(index))
            && !self.merges.is_merging(key)
    }

    /// Returns whether a flush would let a run be deleted or rewritten. A removal takes effect on disk only once a
    /// manifest records it.
    fn flush_frees_space(&self, key: PartitionKey, p: &LocalReplica) -> bool {
        let Some(active) = p.store.snapshot().filter(|_| p.store.has_changed_runs()) else {
            return false;
        };
        let is_large =
            |layer: &Layer| layer.file.file().bytes() > self.node.config.runs.flush_merge_bytes;
        let frees_space = |(index, (current, saved)): (usize, (&IndexRuns, &IndexRuns))| {
            let has_dead_bytes =
                !p.store.expires_by_age(index) && p.store.dead_byte_share(index) >= MAX_DEAD_SHARE;
            let is_purged = current.is_empty() && !saved.is_empty();
            let mut layers = current.layers().iter().zip(saved.layers());
            is_purged
                || layers.any(|(current, saved)| {
                    let has_become_garbage = current.dead_share() >= MAX_DEAD_SHARE
                        && saved.dead_share() < MAX_DEAD_SHARE;
                    is_large(current)
                        && (current.live_rows() == 0
                            || has_become_garbage
                            || (has_dead_bytes
                                && saved.dead.is_empty()
                                && !current.dead.is_empty()))
                })
        };
        !self.merges.is_merging(key)
            && p.store.runs().iter().zip(active.runs()).enumerate().any(frees_space)
    }
}

/// Chooses the largest of some flushes, each given with its size, until the others need at most half of `space_left`.
fn choose_early_flushes(
    mut flushes: Vec<(u64, PartitionKey)>,
    space_left: u64,
) -> Vec<PartitionKey> {
    let mut needed = flushes.iter().map(|(bytes, _)| *bytes).fold(0, u64::saturating_add);
    flushes.sort_unstable_by_key(|(bytes, _)| Reverse(*bytes));

    let mut chosen = Vec::new();
    for (bytes, key) in flushes {
        if needed <= space_left / 2 || bytes < MIN_EARLY_FLUSH_BYTES {
            break;
        }
        needed = needed.saturating_sub(bytes);
        chosen.push(key);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_flushes_begin_early_until_the_others_fit_twice() {
        const MIB: u64 = 1 << 20;
        let chosen_pids = |space_left: u64| {
            let sizes = [10 * MIB, 60 * MIB, MIB / 2, 30 * MIB];
            let flushes = sizes.into_iter().zip((0..).map(|pid| PartitionKey::new(1, pid)));
            let chosen = choose_early_flushes(flushes.collect(), space_left);
            chosen.iter().map(|key| key.pid.0).collect::<Vec<_>>()
        };

        assert_eq!(chosen_pids(201 * MIB), [0; 0]);
        assert_eq!(chosen_pids(200 * MIB), [1]);
        assert_eq!(chosen_pids(80 * MIB), [1, 3]);
        assert_eq!(chosen_pids(0), [1, 3, 0]);
    }
}
