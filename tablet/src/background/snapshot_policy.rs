//! Decides which replicas need a snapshot, apart from those that [retain too much log](super::retain).
//!
//! A replica needs a flush if its log has grown enough, if it has one of the largest memtables while they exceed their
//! limit, or if a flush would free disk space or expired rows. A full snapshot from before format level 4 is converted
//! by a flush too. As the disk fills, flushes begin earlier, so that the rows which remain to be flushed always fit.
//! While a replica applies a long entry, only the limit on the memtables causes a flush.
//!
//! These snapshots begin at a [low priority](super::snapshot_priority).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_engine::snapshot::IndexRuns;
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

impl DueSnapshots {
    fn make_urgent(&mut self, key: PartitionKey) {
        self.deferrable.retain(|other| *other != key);
        self.urgent.push(key);
    }
}

/// The replicas that may get a snapshot, by reason.
#[derive(Default)]
struct Candidates {
    /// The replicas whose log has grown enough, with their growth.
    grown: Vec<(Reverse<u64>, PartitionKey)>,
    /// The memory that flushing these replicas frees.
    grown_memtable_bytes: u64,
    /// The other replicas whose flush would free memory, with the amount.
    memtables: Vec<(Reverse<u64>, PartitionKey)>,
    /// See [`DueSnapshots::deferrable`].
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

        let deadline = Instant::now() + CONVERSION_TIME_SLICE;
        for key in deferrable {
            if Instant::now() < deadline && may_try(key) {
                let _ = self.make_snapshot_at(key, Priority::Low).await;
            }
        }
    }

    /// Snapshots every replica that has changed since its last snapshot, most changed first, as far as the budget
    /// allows.
    pub(crate) async fn snapshot_all(self: &Arc<Self>) {
        let changed = |replica: &LocalReplica| {
            replica.may_snapshot() && replica.applied > replica.store.base()
        };
        let mut keys = Vec::new();
        for shard in self.node.shards() {
            let changed = shard.partitions.iter().filter(|(_, replica)| changed(replica));
            let changed_per_mille = |replica: &LocalReplica| {
                replica.store.bytes_since_snapshot() * 1000 / replica.store.disk().max(1)
            };
            keys.extend(changed.map(|(key, replica)| (changed_per_mille(replica), *key)));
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
        let may_rewrite = self.has_write_budget();
        let free = self.node.free_disk_bytes();
        let backlog = Backlog::measure(&self.node);
        self.snapshot_demand.set_memory_short(backlog.is_memory_short());

        let mut candidates = Candidates::default();
        let mut flush_sizes = Vec::new();
        for shard in self.node.shards() {
            for (key, replica) in shard.partitions.iter() {
                if !replica.may_snapshot() {
                    continue;
                }
                if replica.snapshots.may_fit(free, replica.store.records()) {
                    self.classify_replica(*key, replica, may_rewrite, &mut candidates);
                }
                if self.may_flush_early(replica) {
                    flush_sizes.push((replica.store.max_flush_bytes(), *key));
                }
            }
        }

        let Candidates { mut grown, grown_memtable_bytes, mut memtables, deferrable } = candidates;
        grown.sort_unstable();
        let urgent = grown.into_iter().map(|(_, key)| key).collect();
        let mut due = DueSnapshots { urgent, deferrable };

        // If these flushes do not free enough memory, the largest of the other memtables follow.
        let mut memtable_bytes = backlog.memtable_bytes.saturating_sub(grown_memtable_bytes);
        memtables.sort_unstable();
        for (Reverse(bytes), key) in memtables {
            if memtable_bytes <= backlog.memtable_limit {
                break;
            }
            memtable_bytes = memtable_bytes.saturating_sub(bytes);
            due.make_urgent(key);
        }

        // These flushes cannot wait, because the disk might soon be too full for them.
        for key in choose_early_flushes(flush_sizes, self.flush_space_left()) {
            if !due.urgent.contains(&key) {
                due.make_urgent(key);
            }
        }
        due
    }

    /// Adds a replica to the candidates for each reason that applies. `may_rewrite` is whether the budget allows a
    /// full snapshot.
    fn classify_replica(
        &self,
        key: PartitionKey,
        replica: &LocalReplica,
        may_rewrite: bool,
        candidates: &mut Candidates,
    ) {
        let store = &replica.store;
        let uses_runs = self.node.uses_runs(replica);
        let is_converted = uses_runs && !store.has_full_snapshot();

        // Without new entries, a flush can only trim the runs.
        if is_converted && !replica.has_entries_to_flush() {
            if replica.applied == store.base() && self.needs_trimming(key, replica) {
                candidates.deferrable.push(key);
            }
            return;
        }

        // A full snapshot rewrites all rows, so the log must first outgrow the previous one.
        let policy = self.node.config.snapshots;
        let growth = store.bytes_since_snapshot();
        let entries = replica.applied.0.saturating_sub(store.base().0);
        let is_worth_rewriting =
            may_rewrite && growth > store.snapshot().map_or(0, |snapshot| snapshot.bytes());
        let has_enough_entries = policy.entry_threshold != 0 && entries >= policy.entry_threshold;
        let has_enough_bytes =
            growth > policy.min_growth_bytes && (uses_runs || is_worth_rewriting);
        let has_grown = has_enough_entries || has_enough_bytes;

        let is_postponed = store.is_applying_long_entry();
        if has_grown && !is_postponed {
            candidates.grown.push((Reverse(growth), key));
            if is_converted {
                candidates.grown_memtable_bytes += store.flushable_bytes();
            }
        } else if uses_runs {
            let frees_space = || {
                store.has_unflushed_split()
                    || self.flush_frees_space(key, replica)
                    || self.needs_trimming(key, replica)
            };
            if !is_postponed && (!is_converted || frees_space()) {
                candidates.deferrable.push(key);
            }
            if is_converted && !replica.snapshots.has_failed {
                candidates.memtables.push((Reverse(store.flushable_bytes()), key));
            }
        }
    }

    /// Returns whether a lack of disk space may cause a flush of this replica.
    fn may_flush_early(&self, replica: &LocalReplica) -> bool {
        replica.has_entries_to_flush()
            && self.node.uses_runs(replica)
            && !replica.store.has_full_snapshot()
            && !replica.store.is_applying_long_entry()
    }

    /// Returns whether a flush should look for expired rows in the runs. Small runs wait for the next flush while their
    /// index has recent rows, because a short TTL would otherwise cause a constant stream of tiny flushes.
    fn needs_trimming(&self, key: PartitionKey, replica: &LocalReplica) -> bool {
        let is_worthwhile = |index: usize| {
            let layers = replica.store.runs()[index].layers();
            let bytes: u64 = layers.iter().map(|layer| layer.file.file().bytes()).sum();
            bytes > self.node.config.runs.flush_merge_bytes
                || !replica.store.has_unflushed_rows(index)
        };

        let mut indexes = 0..replica.store.runs().len();
        indexes.any(|index| replica.store.needs_trimming(index) && is_worthwhile(index))
            && !self.merges.is_merging(key)
    }

    /// Returns whether a flush would let a run be deleted or rewritten. A removal takes effect on disk only once a
    /// manifest records it.
    fn flush_frees_space(&self, key: PartitionKey, replica: &LocalReplica) -> bool {
        let Some(active) = replica.store.snapshot() else { return false };
        if !replica.store.has_changed_runs() || self.merges.is_merging(key) {
            return false;
        }

        let mut indexes = replica.store.runs().iter().zip(active.runs()).enumerate();
        indexes.any(|(index, (current, saved))| {
            self.has_reclaimable_run(replica, index, current, saved)
        })
    }

    /// Returns whether the removals between the `saved` and the `current` runs of an index are worth a flush.
    fn has_reclaimable_run(
        &self,
        replica: &LocalReplica,
        index: usize,
        current: &IndexRuns,
        saved: &IndexRuns,
    ) -> bool {
        if current.is_empty() && !saved.is_empty() {
            return true;
        }

        // A few dead rows can hold many bytes, but a merge considers only runs whose manifest records dead rows.
        let has_dead_bytes = !replica.store.expires_by_age(index)
            && replica.store.dead_byte_share(index) >= MAX_DEAD_SHARE;
        current.layers().iter().zip(saved.layers()).any(|(current, saved)| {
            let is_large = current.file.file().bytes() > self.node.config.runs.flush_merge_bytes;
            let has_become_garbage =
                current.dead_share() >= MAX_DEAD_SHARE && saved.dead_share() < MAX_DEAD_SHARE;
            let has_first_dead_bytes =
                has_dead_bytes && saved.dead.is_empty() && !current.dead.is_empty();
            is_large && (current.live_rows() == 0 || has_become_garbage || has_first_dead_bytes)
        })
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
