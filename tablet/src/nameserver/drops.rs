//! Confirms dropped tables and replicas to the nameserver, once they cannot reappear after a crash.

use std::sync::Arc;

use stela_engine::snapshot::files as snapshots;
use stela_types::ids::{PartitionKey, TableId};

use super::Applier;
use crate::background::tick::TICK_INTERVAL;
use crate::node::{DROP_CONFIRM_HEARTBEATS, Node, RemovalConfirmation};
use crate::replication::rebuild;

/// Confirms drops until the node stops.
pub(crate) async fn run(applier: Arc<Applier>) {
    let node = &applier.node;
    let mut timer = tokio::time::interval(TICK_INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            _ = timer.tick() => {}
        }

        if has_unconfirmed_drops(node) {
            let applier = applier.clone();
            // The task fails only if the tablet is stopping.
            let _ = tokio::task::spawn_blocking(move || confirm_drops(&applier)).await;
        }
    }
}

fn has_unconfirmed_drops(node: &Node) -> bool {
    let control = node.control();
    !(control.dropping.is_empty() && control.removing.is_empty())
}

/// Confirms the drops whose purges are synced, so that the tables and replicas cannot reappear after a crash. Their
/// files are removed first, so this must run on a thread that may block.
fn confirm_drops(applier: &Applier) {
    let node = &applier.node;
    let (tables, replicas) = node.durably_purged();
    if tables.is_empty() && replicas.is_empty() {
        return;
    }

    // If a snapshot is being made or replaced, retry on the next tick.
    let Ok(_snapshots) = applier.maintenance.snapshot_lock.try_lock() else { return };
    let is_dropped = |key: &PartitionKey| {
        tables.contains(&key.tid) || replicas.iter().any(|(removed, _)| removed == key)
    };
    let listing = snapshots::list(&node.files.snapshots());
    let removed = listing.and_then(|listing| {
        let mut dropped_keys = listing.into_keys().filter(is_dropped);
        dropped_keys.try_for_each(|key| node.remove_snapshots(key))
    });
    if let Err(error) = removed {
        tracing::error!(%error, "cannot remove the snapshots of dropped replicas; will retry");
        return;
    }
    rebuild::remove_stale_partial_files(node);

    for tid in tables {
        confirm_table(applier, tid);
    }
    for replicas in replicas.chunk_by(|(a, _), (b, _)| a.tid == b.tid) {
        confirm_replicas(applier, replicas);
    }
}

/// Deletes the file of a dropped table, and lets the next heartbeats confirm the drop.
fn confirm_table(applier: &Applier, tid: TableId) {
    let node = &applier.node;
    let _files = applier.table_files.lock();
    if let Err(error) = node.files.remove_table(tid) {
        tracing::error!(%tid, %error, "cannot remove a dropped table; will retry");
        return;
    }

    for mut shard in node.shards() {
        shard.purging.retain(|key, _| key.tid != tid);
    }
    let mut control = node.control();
    control.tables.remove(&tid);
    control.dropping.remove(&tid);
    control.dropped.insert(tid, DROP_CONFIRM_HEARTBEATS);
    node.signals.report.notify_one();
}

/// Confirms the removal of replicas of one table. Each key is paired with the index of its removal order.
fn confirm_replicas(applier: &Applier, replicas: &[(PartitionKey, u64)]) {
    let node = &applier.node;
    let Some(tid) = replicas.first().map(|(key, _)| key.tid) else { return };
    let _files = applier.table_files.lock();

    // The table's file is deleted with its last replica on this tablet.
    let remaining_table = node.control().tables.get(&tid).cloned().and_then(|mut hosted| {
        hosted.pids.retain(|pid| replicas.iter().all(|(key, _)| key.pid != *pid));
        (!hosted.pids.is_empty()).then_some(hosted)
    });
    let stored = match &remaining_table {
        Some(hosted) => node.files.set_table(hosted),
        None => node.files.remove_table(tid),
    };
    if let Err(error) = stored {
        tracing::error!(%tid, %error, "cannot remove dropped replicas; will retry");
        return;
    }

    for (key, _) in replicas {
        node.shard(*key).purging.remove(key);
    }
    let mut control = node.control();
    match remaining_table {
        Some(hosted) => drop(control.tables.insert(tid, hosted)),
        None => drop(control.tables.remove(&tid)),
    }

    // The next heartbeats carry the confirmations.
    for (key, removal) in replicas {
        control.removing.remove(key);
        control.removed.insert(
            *key,
            RemovalConfirmation { order_index: *removal, heartbeats_left: DROP_CONFIRM_HEARTBEATS },
        );
    }
    node.signals.report.notify_one();
}
