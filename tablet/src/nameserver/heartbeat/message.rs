//! Builds a heartbeat from the state of the tablet's replicas, followers, disk and load.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use stela_common::clock::{Millis, wall_ms};
use stela_common::version;
use stela_proto::heartbeat as pb;
use stela_shard::verdicts::Verdicts;
use stela_types::ids::PartitionKey;
use stela_types::level::Level;

use super::Heartbeats;
use crate::nameserver::report;
use crate::node::Node;

/// If a sync takes longer than this, the disk is considered hung (R23).
const DISK_HANG_THRESHOLD: Duration = Duration::from_secs(2);

/// Builds the next heartbeat, which must be sent: the reports in it are marked as reported.
pub(super) fn build_heartbeat(heartbeats: &Heartbeats) -> pb::HeartbeatUp {
    let node = &heartbeats.node;

    // Read the index before the reports, so that they reflect every decision up to it.
    let known_index = node.control().known_index;
    let reports = report::take_changed_reports(node);

    let mut verdicts = Verdicts::default();
    let me = node.tablet();
    for shard in node.shards() {
        verdicts.extend(shard.lags.verdicts(me));
    }

    let resources = *node.resources.usage.lock();
    let busiest = busiest_leaders(heartbeats);
    let demands = heartbeats.admission.quotas.lock().demands(Instant::now());
    let snapshots = incoming_snapshots(node);

    let control = node.control();
    let removed = control.removed.iter().map(|(key, removal)| pb::Removed {
        tid: key.tid.0,
        pid: key.pid.0,
        removal: removal.order_index,
    });
    pb::HeartbeatUp {
        cluster: node.config.cluster.clone(),
        tablet: node.tablet().0,
        incarnation: node.cluster.incarnation.0,
        sent: Millis::now().0,
        known_index,
        reports,
        dropped: control.dropped.keys().map(|tid| tid.0).collect(),
        removed: removed.collect(),
        ask_lease: !check_disk_hung(heartbeats),
        level: Level::KNOWN.0,
        wall: wall_ms(),
        short: node.resources.is_low_on_space(),
        version: version::with_commit(),
        log_synced: node.log.synced().0,
        progress: heartbeats.applier.progress(),
        slow: verdicts.slow_disks(),
        load: heartbeats.utilization.load.load(Ordering::Relaxed),
        threads: u32::try_from(node.config.threads).unwrap_or(u32::MAX),
        known_term: if control.fences.is_foreign(known_index) { 0 } else { control.known_term },
        locality: Some((&node.config.locality).into()),
        resources,
        sync_us: 0,
        slow_syncs: false,
        busiest,
        demands,
        joining: node.cluster.lifecycle.is_joining(),
        stopping: node.cluster.lifecycle.is_stopping(),
        peers: heartbeats.streams.silence_timers.report(),
        standby: heartbeats.standby.take_reports(),
        snapshots,
        steady: verdicts.steady(),
        flapping: verdicts.flapping(),
    }
}

/// Returns the progress of the snapshots that this tablet is receiving, which keeps their operations from timing out.
fn incoming_snapshots(node: &Node) -> Vec<pb::SnapshotProgress> {
    let transfers = node.transfers.all_progress().into_iter();
    let snapshots = transfers.map(|(key, progress)| pb::SnapshotProgress {
        tid: key.tid.0,
        pid: key.pid.0,
        received_bytes: progress.done,
    });
    snapshots.collect()
}

/// Returns the busiest partitions of the last measuring interval that this tablet still leads.
fn busiest_leaders(heartbeats: &Heartbeats) -> Vec<pb::PartitionLoad> {
    let mut busiest = heartbeats.utilization.busiest.lock().clone();
    busiest.retain(|load| {
        let key = PartitionKey::new(load.tid, load.pid);
        heartbeats.node.shard(key).partitions.get(&key).is_some_and(|replica| replica.core.leads())
    });
    busiest
}

/// Checks whether the disk is hung, and logs changes. A tablet that cannot sync its log requests no lease, so that
/// other replicas take over (R23).
fn check_disk_hung(heartbeats: &Heartbeats) -> bool {
    let since = heartbeats.node.log.syncing_since();
    let is_hung = since.is_some_and(|since| Millis::now().since(since) > DISK_HANG_THRESHOLD);

    if heartbeats.disk_hung.swap(is_hung, Ordering::Relaxed) != is_hung {
        if is_hung {
            tracing::error!(
                "the disk has not finished a sync for {DISK_HANG_THRESHOLD:?}: not requesting a lease; check the disk"
            );
        } else {
            tracing::info!("log syncs have resumed");
        }
    }
    is_hung
}
