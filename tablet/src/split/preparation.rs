//! Prepares replicas for their splits, so that the work in the pause does not grow with their size (S2).
//!
//! A replica is prepared once the child's rows have been found in all of its runs, and few entries follow its snapshot.
//! It stays in that state for as long as the nameserver repeats its order.

use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::failpoint;
use stela_engine::seed::prepare_runs;
use stela_engine::snapshot::RunFile;
use stela_types::ids::{PartitionId, PartitionKey};
use stela_types::split::KeySpace;

use crate::background::Maintenance;
use crate::background::snapshot::SnapshotError;
use crate::node::Node;
use crate::replica::LocalReplica;
use crate::replica::split::SplitPreparation;

/// How long an order applies after it was last received.
const ORDER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the entries of a prepared replica are measured.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The size of the entries after the snapshot up to which a replica becomes prepared.
const TARGET_TAIL_BYTES: u64 = 256 << 10;
/// The size of these entries from which a prepared replica is flushed again.
const MAX_TAIL_BYTES: u64 = 2 << 20;
/// The number of flushes after which a replica is prepared even if writes keep it above the target.
const MAX_FLUSHES: u32 = 3;

/// The next work for one replica.
enum Step {
    FindChildRows { runs: Vec<Arc<RunFile>>, child: KeySpace, rebuild_count: u64 },
    Flush,
    Wait,
}

/// Starts or renews the order to prepare a replica for the split that creates `child`.
pub(crate) fn order_preparation(node: &Node, key: PartitionKey, child: PartitionId) {
    let mut shard = node.shard(key);
    let Some(replica) = shard.partitions.get_mut(&key) else { return };
    let now = Millis::now();
    let expires_at = now.plus(ORDER_TIMEOUT);

    match &mut replica.split_preparation {
        Some(preparation) if preparation.child == child => preparation.expires_at = expires_at,
        previous => {
            *previous = Some(SplitPreparation {
                child,
                expires_at,
                retry_at: now,
                flushes: 0,
                is_complete: false,
            });
            node.signals.prepare_split.notify_one();
        }
    }
}

/// Carries out the orders until the node stops.
pub(crate) async fn run_preparations(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    let mut keys: Vec<PartitionKey> = Vec::new();
    let mut delay = POLL_INTERVAL;

    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.signals.prepare_split.notified() => keys = ordered_replicas(node),
            () = tokio::time::sleep(delay), if !keys.is_empty() => {}
        }

        delay = POLL_INTERVAL;
        for key in std::mem::take(&mut keys) {
            let Some(step) = next_step(node, key) else { continue };
            keys.push(key);
            if !matches!(step, Step::Wait) {
                delay = Duration::ZERO;
            }

            if let Err(error) = perform(&maintenance, key, step).await {
                tracing::warn!(%key, %error, "cannot prepare for the split; will retry");
                record_failure(node, key);
            }
        }
    }
}

fn ordered_replicas(node: &Node) -> Vec<PartitionKey> {
    let mut keys = Vec::new();
    for shard in node.shards() {
        let ordered =
            shard.partitions.iter().filter(|(_, replica)| replica.split_preparation.is_some());
        keys.extend(ordered.map(|(key, _)| *key));
    }
    keys
}

/// Returns the next step of a replica, or `None` if its order has ended. Reports the replica once it is prepared.
fn next_step(node: &Node, key: PartitionKey) -> Option<Step> {
    let mut shard = node.shard(key);
    let replica = shard.partitions.get_mut(&key)?;
    let preparation = replica.split_preparation?;
    let now = Millis::now();
    if now >= preparation.expires_at {
        replica.split_preparation = None;
        shard.mark_report_changed(key);
        return None;
    }

    // The order outlasts the split, after which there is nothing to prepare.
    let parent = replica.store.table().partitioning().next_parent();
    let child = parent.child_half();
    let is_next_split = parent.pid == key.pid && child.pid == preparation.child;
    let is_readable = replica.health.is_intact() && replica.loading().is_none();
    if !is_next_split || !is_readable || now < preparation.retry_at {
        return Some(Step::Wait);
    }

    // The runs take longest, so they come before the flush.
    let runs = replica.store.unprepared_runs(child);
    if !runs.is_empty() {
        return Some(Step::FindChildRows { runs, child, rebuild_count: replica.rebuild_count });
    }
    if needs_flush(node, replica, preparation) {
        let flushes = preparation.flushes.saturating_add(1);
        replica.split_preparation = Some(SplitPreparation { flushes, ..preparation });
        return Some(Step::Flush);
    }

    if !preparation.is_complete {
        failpoint::pass(|| Some("tablet.split.prepared".into()));
        replica.split_preparation = Some(SplitPreparation { is_complete: true, ..preparation });
        shard.mark_report_changed(key);
        node.signals.report.notify_one();
    }
    Some(Step::Wait)
}

/// Returns whether a flush would shorten the pause. A replica whose snapshots are paused splits without one.
fn needs_flush(node: &Node, replica: &LocalReplica, preparation: SplitPreparation) -> bool {
    let store = &replica.store;
    let has_grown = if preparation.is_complete {
        store.bytes_since_snapshot() > MAX_TAIL_BYTES
    } else {
        // The seed would have to repeat an earlier split that the snapshot lacks.
        let is_slow =
            store.bytes_since_snapshot() > TARGET_TAIL_BYTES || store.has_unflushed_split();
        is_slow && preparation.flushes < MAX_FLUSHES
    };

    let is_useful = store.has_full_snapshot() || (has_grown && replica.has_entries_to_flush());
    is_useful && replica.may_snapshot() && node.uses_runs(replica)
}

async fn perform(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    step: Step,
) -> Result<(), SnapshotError> {
    match step {
        Step::FindChildRows { runs, child, rebuild_count } => {
            let task = tokio::task::spawn_blocking(move || prepare_runs(&runs, child));
            let outcome = task.await.map_err(|_| SnapshotError::Aborted("the tablet stops"))?;
            outcome.map_err(SnapshotError::Disk).inspect_err(|error| {
                maintenance.quarantine_if_unreadable(key, rebuild_count, error)
            })
        }
        Step::Flush => {
            maintenance.make_snapshot(key).await.map(drop).map_err(SnapshotError::Refused)
        }
        Step::Wait => Ok(()),
    }
}

/// Starts a preparation over after a delay. A replica that cannot flush could not write a seed either.
fn record_failure(node: &Node, key: PartitionKey) {
    let mut shard = node.shard(key);
    let replica = shard.partitions.get_mut(&key);
    if let Some(preparation) = replica.and_then(|replica| replica.split_preparation.as_mut()) {
        preparation.retry_at = Millis::now().plus(RETRY_DELAY);
        preparation.flushes = 0;
        preparation.is_complete = false;
        shard.mark_report_changed(key);
    }
}
