//! Chooses which of the runs that splits have shared is rewritten next.
//!
//! Partitions share a run through hard links, so its space is freed only when the last of them has rewritten its own
//! rows. The run with the smallest live share is therefore next. Each rewrite lowers that share, so one run is finished
//! before another is begun, even across a restart, and the extra space is at most that of one run.
//!
//! Runs are rewritten after each doubling of a table. During one, they wait unless the split is stuck, so that the
//! rewrites do not prolong the pauses of the partitions that split next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_types::ids::{PartitionKey, TableId};
use stela_types::schema::Table;

use super::merge::{MergePlan, has_pending_split};
use crate::background::Maintenance;
use crate::replica::LocalReplica;

/// A split counts as stuck once its table has gained no partition for this long.
const STUCK_SPLIT_TIMEOUT: Duration = Duration::from_secs(600);

/// One replica's part of a shared run.
#[derive(Clone, Copy, Debug)]
struct Share {
    key: PartitionKey,
    index: usize,
    /// The position of the run among those of the index.
    position: usize,
    /// The share of the run's rows that are live in this replica.
    live_share: f64,
    /// The size of the entire run.
    run_bytes: u64,
    /// Whether the replica is briefly unable to begin the rewrite.
    is_busy: bool,
}

/// The parts of each shared run, by its table and its ID.
type SharedRuns = BTreeMap<(TableId, u64), Vec<Share>>;

/// Plans the rewrites of shared runs.
#[derive(Default)]
pub(super) struct Rewrites {
    /// The partition count of each splitting table, and the time at which that count was first seen.
    split_progress: BTreeMap<TableId, (u32, Millis)>,
}

impl Rewrites {
    /// Plans the next rewrite, unless all shared runs must wait. The replicas in `failed` cannot merge now.
    pub(super) fn plan_next(
        &mut self,
        maintenance: &Maintenance,
        failed: &BTreeMap<PartitionKey, Millis>,
    ) -> Option<(PartitionKey, MergePlan)> {
        let now = Millis::now();
        let mut runs = SharedRuns::new();
        let mut waiting_runs = maintenance.node.transfers.incoming_runs.lock().recent(now);
        let mut splitting_tables = BTreeSet::new();

        for shard in maintenance.node.shards() {
            for (key, replica) in shard.partitions.iter() {
                let table = replica.store.table();
                splitting_tables.extend(table.is_splitting().then_some(key.tid));
                let must_wait = self.is_split_advancing(table, now)
                    || !replica.may_snapshot()
                    || failed.contains_key(key)
                    || has_pending_split(*key, replica);

                if !must_wait {
                    add_shares(maintenance, *key, replica, &mut runs);
                } else if let Some(active) = replica.store.snapshot() {
                    waiting_runs.extend(active.run_files().map(|run| (key.tid, run.id())));
                }
            }
        }
        self.split_progress.retain(|tid, _| splitting_tables.contains(tid));

        // While one replica must keep a run, the rewrites of the others would only use up space.
        runs.retain(|run, _| !waiting_runs.contains(run));
        if runs.is_empty() {
            return None;
        }

        let spare_bytes = maintenance.snapshot_space_left()();
        let Share { key, index, position, .. } = choose(&runs, spare_bytes / 2)?;
        let plan = maintenance.plan_merge(key, index, position..position + 1)?;

        // A flush may have moved another run to that position meanwhile.
        let is_shared = plan.input_ids().all(|id| runs.contains_key(&(key.tid, id)));
        is_shared.then_some((key, plan))
    }

    /// Records the progress of a table's split, and returns whether its current doubling is expected to continue soon.
    fn is_split_advancing(&mut self, table: &Table, now: Millis) -> bool {
        if table.partitioning().is_uniform() {
            return false;
        }

        let (count, since) = self.split_progress.entry(table.tid).or_insert((0, now));
        if table.partition_num > *count {
            *count = table.partition_num;
            *since = now;
        }
        now.since(*since) < STUCK_SPLIT_TIMEOUT
    }
}

/// Adds a replica's part of each shared run in its active manifest.
fn add_shares(
    maintenance: &Maintenance,
    key: PartitionKey,
    replica: &LocalReplica,
    runs: &mut SharedRuns,
) {
    let Some(active) = replica.store.snapshot() else { return };
    let is_busy = replica.snapshots.is_running() || replica.store.is_applying_long_entry();

    for (index, index_runs) in active.runs().iter().enumerate() {
        let layers = index_runs.layers().iter().enumerate();
        for (position, layer) in layers.filter(|(_, layer)| layer.dead.is_shared()) {
            let id = layer.file.id();
            runs.entry((key.tid, id)).or_default().push(Share {
                key,
                index,
                position,
                live_share: layer.live_rows() as f64 / layer.run().rows().max(1) as f64,
                run_bytes: layer.file.file().bytes(),
                is_busy: is_busy || maintenance.merges.is_reading(key, id),
            });
        }
    }
}

/// Chooses the next part to rewrite, among the runs whose remaining parts total at most `max_bytes`.
fn choose(runs: &SharedRuns, max_bytes: u64) -> Option<Share> {
    let live_share = |parts: &[Share]| parts.iter().map(|part| part.live_share).sum::<f64>();
    let live_bytes = |part: &Share| (part.run_bytes as f64 * part.live_share) as u64;

    let fitting =
        runs.values().filter(|parts| parts.iter().map(live_bytes).sum::<u64>() <= max_bytes);
    let parts = fitting.min_by(|a, b| live_share(a).total_cmp(&live_share(b)))?;
    parts.iter().find(|part| !part.is_busy).copied()
}

#[cfg(test)]
mod tests {
    use stela_types::schema::SplitCounts;

    use super::*;

    const TID: TableId = TableId(1);
    const RUN_BYTES: u64 = 800;

    /// Returns the runs after a split from 4 to 32 partitions. The ID of a run is that of its first partition.
    fn shared_runs() -> SharedRuns {
        let mut runs = SharedRuns::new();
        for pid in 0..32 {
            runs.entry((TID, u64::from(pid % 4))).or_default().push(Share {
                key: PartitionKey::new(TID.0, pid),
                index: 0,
                position: 0,
                live_share: 0.125,
                run_bytes: RUN_BYTES,
                is_busy: false,
            });
        }
        runs
    }

    #[test]
    fn a_run_that_was_begun_is_finished_first() {
        let mut runs = shared_runs();
        runs.get_mut(&(TID, 2)).unwrap().pop();

        let mut order = Vec::new();
        while let Some(chosen) = choose(&runs, RUN_BYTES) {
            order.push(chosen.key.pid.0 % 4);
            runs.retain(|_, parts| {
                parts.retain(|part| part.key != chosen.key);
                !parts.is_empty()
            });
        }

        assert_eq!(order.len(), 31);
        order.dedup();
        assert_eq!(order, [2, 0, 1, 3]);
    }

    #[test]
    fn no_run_is_begun_that_cannot_be_finished_or_while_another_is_busy() {
        let mut runs = shared_runs();
        assert!(choose(&runs, RUN_BYTES - 1).is_none());

        let begun = runs.get_mut(&(TID, 2)).unwrap();
        begun.truncate(1);
        begun[0].is_busy = true;
        assert!(choose(&runs, RUN_BYTES).is_none());
    }

    #[test]
    fn rewrites_wait_only_while_a_doubling_advances() {
        let split = Some(SplitCounts { initial: 4, target: 16 });
        let table = |count| Table { split, ..Table::new("t", count, 1) };
        let start = Millis::now();
        let later = start.plus(STUCK_SPLIT_TIMEOUT);

        let mut rewrites = Rewrites::default();
        assert!(rewrites.is_split_advancing(&table(5), start));
        assert!(!rewrites.is_split_advancing(&table(5), later));
        assert!(rewrites.is_split_advancing(&table(6), later));
        assert!(!rewrites.is_split_advancing(&table(8), later));
    }
}
