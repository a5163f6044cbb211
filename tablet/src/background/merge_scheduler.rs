//! Starts the merges that the [policy](stela_runs::choose_merge) chooses.
//!
//! Two merges can run at a time. One lane takes only small or required merges, so that a long merge of old runs cannot
//! let new runs accumulate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_engine::snapshot::Layer;
use stela_runs::{MergeRules, RunStats, choose_merge};
use stela_types::ids::PartitionKey;

use super::merge::MergePlan;
use super::snapshot::SnapshotError;
use crate::background::Maintenance;
use crate::replica::LocalReplica;

/// The limits on the merges of one lane that are not required. See [`MergeRules`].
#[derive(Clone, Copy)]
pub(crate) struct Lane {
    max_bytes: u64,
    max_rewrite_bytes: u64,
}

pub(crate) const LANES: [Lane; 2] = [
    Lane { max_bytes: 32 << 20, max_rewrite_bytes: 32 << 20 },
    Lane { max_bytes: 4 << 30, max_rewrite_bytes: u64::MAX },
];
/// The target for the number of runs on a tablet. Each is a memory map, of which Linux allows 65,530 by default.
const MAX_TABLET_RUNS: usize = 20_000;
/// The delay before a partition is merged again after an I/O error.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Runs the merges of one lane until the node stops.
pub(crate) async fn run(maintenance: Arc<Maintenance>, lane: Lane) {
    let node = &maintenance.node;
    let mut failed: BTreeMap<PartitionKey, Millis> = BTreeMap::new();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(node.config.snapshots.check_interval) => {}
        }
        failed.retain(|_, at| Millis::now().since(*at) < RETRY_DELAY);
        while let Some((key, plan)) = next_merge(&maintenance, lane, &failed) {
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
    let node = &maintenance.node;
    let mut indexes = 0;
    for shard in node.shards() {
        let runs = shard.partitions.values().flat_map(|p| p.store.runs());
        indexes += runs.filter(|runs| !runs.is_empty()).count();
    }
    let max_runs = MAX_TABLET_RUNS.checked_div(indexes)?.max(2).min(node.config.runs.max_runs);
    // The inputs stay on disk until the output is complete, and the other lane needs space too.
    let spare_bytes = maintenance.snapshot_space_left()();
    let rules = MergeRules {
        max_runs,
        spare_bytes,
        max_bytes: lane.max_bytes.min(spare_bytes / 2),
        max_rewrite_bytes: lane.max_rewrite_bytes.min(spare_bytes / 2),
        has_budget: maintenance.has_write_budget(),
        is_idle: false,
        retained_times: None,
    };
    let (now, mut candidates) = (node.time.now(), Vec::new());
    for shard in node.shards() {
        for (key, p) in &shard.partitions {
            let is_available = p.may_snapshot() && !p.snapshots.is_running();
            let Some(active) = p.store.snapshot().filter(|_| is_available) else { continue };
            for (index, runs) in active.runs().iter().enumerate() {
                if runs.is_empty() || failed.contains_key(key) {
                    continue;
                }
                let stats = |layer: &Layer| RunStats {
                    bytes: layer.file.file().bytes(),
                    dead_share: dead_share(p, index, layer),
                    times: layer.run().times(),
                    is_busy: maintenance.merges.is_reading(*key, layer.file.id()),
                };
                let stats: Vec<RunStats> = runs.layers().iter().map(stats).collect();
                let rules = MergeRules {
                    is_idle: p.applied == p.store.base(),
                    retained_times: retained_times(p, index, now),
                    ..rules.clone()
                };
                let merge = choose_merge(&stats, &rules)
                    .filter(|merge| merge.is_required || !p.store.is_applying_long_entry());
                candidates.extend(merge.map(|merge| (stats.len(), *key, index, merge)));
            }
        }
    }
    let (_, key, index, merge) = candidates.into_iter().max_by_key(|(runs, ..)| *runs)?;
    let mut plan = maintenance.plan_merge(key, index, merge.runs)?;
    plan.is_required = merge.is_required;
    Some((key, plan))
}

/// Estimates the dead share of a run. The share of its rows is too low if the dead ones are the largest.
fn dead_share(p: &LocalReplica, index: usize, layer: &Layer) -> f64 {
    if layer.dead.is_empty() || p.store.expires_by_age(index) {
        return layer.dead_share();
    }
    layer.dead_share().max(p.store.dead_byte_share(index))
}

/// Returns the range of times that an index retains at the wall-clock time `now`, if its rows expire by age.
fn retained_times(p: &LocalReplica, index: usize, now: u64) -> Option<std::ops::Range<u64>> {
    let retention = p.store.table().indexes.get(index)?.retention();
    let cutoff = retention.cutoff(now).filter(|_| p.store.expires_by_age(index))?;
    // The current time is the cutoff of the moment at which a row written now expires.
    let current = retention.cutoff(now.saturating_add(retention.ttl.abs.saturating_mul(60_000)))?;
    Some(cutoff..current)
}
