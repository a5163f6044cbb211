//! Starts the merges that the [policy](stela_runs::choose_merge) chooses.
//!
//! A *lane* is a task that performs one merge at a time, and there are two. The first takes only small or required
//! merges, so that a long merge of old runs in the second cannot let new runs accumulate. The second also rewrites
//! [shared runs](super::shared_runs), which no other optional merge takes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_engine::snapshot::Layer;
use stela_runs::{Merge, MergeRules, RunStats, choose_merge};
use stela_types::ids::PartitionKey;

use super::merge::{MergePlan, Merges, has_pending_split};
use super::shared_runs::Rewrites;
use super::snapshot::SnapshotError;
use crate::background::Maintenance;
use crate::replica::LocalReplica;

/// The limits on the merges of one lane that are not required. See [`MergeRules`].
#[derive(Clone, Copy)]
pub(crate) struct Lane {
    max_bytes: u64,
    max_rewrite_bytes: u64,
    rewrites_shared_runs: bool,
}

pub(crate) const LANES: [Lane; 2] = [
    Lane { max_bytes: 32 << 20, max_rewrite_bytes: 32 << 20, rewrites_shared_runs: false },
    Lane { max_bytes: 4 << 30, max_rewrite_bytes: u64::MAX, rewrites_shared_runs: true },
];
/// The target for the number of runs on a tablet. Each is a memory map, of which Linux allows 65,530 by default.
const MAX_TABLET_RUNS: usize = 20_000;
/// The delay before a partition is merged again after an I/O error.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MS_PER_MINUTE: u64 = 60_000;

/// A merge that the policy has chosen for one index.
struct Candidate {
    key: PartitionKey,
    index: usize,
    /// The number of runs that the index has.
    run_count: usize,
    /// The positions of the inputs among these runs.
    inputs: Range<usize>,
    is_required: bool,
}

/// Runs the merges of one lane until the node stops.
pub(crate) async fn run(maintenance: Arc<Maintenance>, lane: Lane) {
    let node = &maintenance.node;
    let mut failed: BTreeMap<PartitionKey, Millis> = BTreeMap::new();
    let mut rewrites = lane.rewrites_shared_runs.then(Rewrites::default);
    let mut plan_next = |failed: &BTreeMap<PartitionKey, Millis>| {
        let rewrite =
            rewrites.as_mut().and_then(|rewrites| rewrites.plan_next(&maintenance, failed));
        rewrite.or_else(|| next_merge(&maintenance, lane, failed))
    };

    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(node.config.snapshots.check_interval) => {}
        }

        failed.retain(|_, failed_at| Millis::now().since(*failed_at) < RETRY_DELAY);
        while let Some((key, plan)) = plan_next(&failed) {
            match maintenance.merge(plan).await {
                Ok(()) => {}
                Err(_) if node.stop.is_cancelled() => return,
                Err(error @ (SnapshotError::Aborted(_) | SnapshotError::Refused(_))) => {
                    tracing::info!(%key, %error, "a merge was abandoned");
                    break;
                }
                Err(error) => {
                    tracing::warn!(%key, %error, "cannot merge runs; will retry");
                    failed.insert(key, Millis::now());
                }
            }
        }
    }
}

/// Plans a merge for the index with the most runs, among those that need one.
pub(crate) fn next_merge(
    maintenance: &Maintenance,
    lane: Lane,
    failed: &BTreeMap<PartitionKey, Millis>,
) -> Option<(PartitionKey, MergePlan)> {
    let rules = lane_rules(maintenance, lane)?;
    let now = maintenance.node.time.now();

    let mut candidates = Vec::new();
    for shard in maintenance.node.shards() {
        for (key, replica) in shard.partitions.iter() {
            if replica.may_snapshot()
                && !replica.snapshots.is_running()
                && !failed.contains_key(key)
            {
                add_candidates(&maintenance.merges, *key, replica, &rules, now, &mut candidates);
            }
        }
    }

    let chosen = candidates.into_iter().max_by_key(|candidate| candidate.run_count)?;
    let mut plan = maintenance.plan_merge(chosen.key, chosen.index, chosen.inputs)?;
    plan.is_required = chosen.is_required;
    Some((chosen.key, plan))
}

/// Returns the rules that all indexes share in a lane, or `None` if the tablet has no runs.
fn lane_rules(maintenance: &Maintenance, lane: Lane) -> Option<MergeRules> {
    let node = &maintenance.node;

    // The indexes share the tablet's target for the number of runs evenly.
    let mut indexes = 0;
    for shard in node.shards() {
        let runs = shard.partitions.values().flat_map(|replica| replica.store.runs());
        indexes += runs.filter(|runs| !runs.is_empty()).count();
    }
    let max_runs = MAX_TABLET_RUNS.checked_div(indexes)?.max(2).min(node.config.runs.max_runs);

    // The inputs stay on disk until the output is complete, and the other lane needs space too.
    let spare_bytes = maintenance.snapshot_space_left()();
    Some(MergeRules {
        max_runs,
        spare_bytes,
        max_bytes: lane.max_bytes.min(spare_bytes / 2),
        max_rewrite_bytes: lane.max_rewrite_bytes.min(spare_bytes / 2),
        has_budget: maintenance.has_write_budget(),
        is_idle: false,
        retained_times: None,
    })
}

/// Adds a candidate for each index of a replica that needs a merge.
fn add_candidates(
    merges: &Merges,
    key: PartitionKey,
    replica: &LocalReplica,
    rules: &MergeRules,
    now: u64,
    candidates: &mut Vec<Candidate>,
) {
    let Some(active) = replica.store.snapshot() else { return };
    for (index, runs) in active.runs().iter().enumerate() {
        if runs.is_empty() {
            continue;
        }

        let stats = |layer: &Layer| RunStats {
            bytes: layer.file.file().bytes(),
            dead_share: dead_share(replica, index, layer),
            times: layer.run().times(),
            is_busy: merges.is_reading(key, layer.file.id()),
        };
        let stats: Vec<RunStats> = runs.layers().iter().map(stats).collect();
        let rules = MergeRules {
            is_idle: replica.applied == replica.store.base(),
            retained_times: retained_times(replica, index, now),
            ..rules.clone()
        };
        let Some(merge) = choose_avoiding_shared(runs.layers(), &stats, &rules) else { continue };

        // Installing a merge would apply a long entry a second time, and a child would keep the inputs.
        let must_wait = replica.store.is_applying_long_entry() || has_pending_split(key, replica);
        if merge.is_required || !must_wait {
            candidates.push(Candidate {
                key,
                index,
                run_count: stats.len(),
                inputs: merge.runs,
                is_required: merge.is_required,
            });
        }
    }
}

/// Chooses a merge that includes shared runs only if nothing else can reduce the number of runs to the limit.
fn choose_avoiding_shared(
    layers: &[Layer],
    stats: &[RunStats],
    rules: &MergeRules,
) -> Option<Merge> {
    let mut unshared = stats.to_vec();
    for (run, layer) in unshared.iter_mut().zip(layers) {
        run.is_busy |= layer.dead.is_shared();
    }

    match choose_merge(&unshared, rules) {
        None if stats.len() > rules.max_runs => {
            choose_merge(stats, rules).filter(|merge| merge.is_required)
        }
        chosen => chosen,
    }
}

/// Estimates the dead share of a run. The share of its rows is too low if the dead ones are the largest.
fn dead_share(replica: &LocalReplica, index: usize, layer: &Layer) -> f64 {
    if layer.dead.is_empty() || replica.store.expires_by_age(index) {
        return layer.dead_share();
    }
    layer.dead_share().max(replica.store.dead_byte_share(index))
}

/// Returns the range of times that an index retains at the wall-clock time `now`, if its rows expire by age.
fn retained_times(replica: &LocalReplica, index: usize, now: u64) -> Option<Range<u64>> {
    let retention = replica.store.table().indexes.get(index)?.retention();
    let cutoff = retention.cutoff(now).filter(|_| replica.store.expires_by_age(index))?;

    // One TTL from now, the cutoff will have reached the timestamp of a row that is written now.
    let ttl_ms = retention.ttl.abs.saturating_mul(MS_PER_MINUTE);
    let current = retention.cutoff(now.saturating_add(ttl_ms))?;
    Some(cutoff..current)
}
