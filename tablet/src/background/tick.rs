//! The tick of the replication cores, and the short periodic work that goes with it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::clock::{Millis, process_time};
use stela_shard::restart::resume_expired;
use stela_shard::step;
use stela_types::ids::TabletId;

use super::expiry;
use crate::admission::Admission;
use crate::background::{Maintenance, Utilization, backlog};
use crate::node::{Node, retry_pending_purges};
use crate::replica::partition_load;
use crate::write;

/// How often waiting cores receive a tick.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(25);
/// How often all replicas are checked.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The window over which CPU load is measured.
const LOAD_WINDOW: Duration = Duration::from_secs(10);
/// The delay before a purge that failed with a disk error is retried.
const PURGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Ticks until the node stops.
pub async fn tick(
    maintenance: Arc<Maintenance>,
    admission: Arc<Admission>,
    utilization: Arc<Utilization>,
) {
    let node = &maintenance.node;
    let mut timer = tokio::time::interval(TICK_INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut purged, mut last_check) = (Millis::default(), Millis::default());
    let mut slow = BTreeMap::new();
    let mut checked_end = node.log.end();
    let (mut used, mut measured) = (process_time(), Millis::now());
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            due = timer.tick() => utilization.delays.lock().add(due.elapsed()),
        }
        let now = Millis::now();
        let retry_purges = now.since(purged) > PURGE_RETRY_DELAY;
        if retry_purges {
            purged = now;
        }
        if now.since(measured) >= LOAD_WINDOW {
            let (time, capacity) =
                (process_time(), now.since(measured) * node.config.threads as u32);
            let load = 100.0 * time.saturating_sub(used).as_secs_f64() / capacity.as_secs_f64();
            // Add 1, because 0 means that the load has not been measured.
            utilization.load.store(load.min(100.0) as u32 + 1, Ordering::Relaxed);
            (used, measured) = (time, now);
            measure_partition_load(node, &utilization);
        }
        let check_replicas = now.since(last_check) >= REPLICA_CHECK_INTERVAL;
        if check_replicas {
            last_check = now;
            utilization.sync_latency.lock().sample(node.log.sync_times(), now, &node.config.timing);
            let end = node.log.end();
            if std::mem::replace(&mut checked_end, end) != end
                || admission.backpressure.share() > 0.0
            {
                backlog::update(&maintenance, &admission);
            }
        } else if admission.backpressure.has_stopped_writes() {
            // A stop also delays the read permits that this tablet grants, so it must end as soon as possible.
            backlog::update(&maintenance, &admission);
        }
        let mut slow_now = BTreeMap::new();
        node.with_each_shard(|context| {
            slow_now.extend(context.shard.paces.slow(now, &node.config.timing));
            context.shard.stragglers.set_level(node.level());
            step::tick(context, TICK_INTERVAL);
            if check_replicas {
                resume_expired(context);
                expiry::remove_surplus(context);
            }
            if retry_purges {
                retry_pending_purges(context);
                write::clear_dropped_indexes(context);
            }
        });
        log_slow_followers(node, &mut slow, slow_now);
        report_if_idle(node);
    }
}

/// Finds the leaders that have done the most work since the previous call.
fn measure_partition_load(node: &Node, utilization: &Utilization) {
    let mut led = Vec::new();
    for shard in node.shards() {
        for (key, p) in &shard.partitions {
            let work = p.work.take();
            if p.core.leads() {
                led.push((*key, work));
            }
        }
    }
    *utilization.busiest.lock() = partition_load::busiest(led);
}

/// Logs the followers that have started or stopped delaying writes.
fn log_slow_followers(
    node: &Node,
    known: &mut BTreeMap<TabletId, Duration>,
    now: BTreeMap<TabletId, Duration>,
) {
    if known.keys().eq(now.keys()) {
        return;
    }
    let endpoint = |tablet| {
        node.cluster.addresses.read().get(tablet).map(|a| a.endpoint.clone()).unwrap_or_default()
    };
    for (tablet, waits) in now.iter().filter(|(tablet, _)| !known.contains_key(tablet)) {
        tracing::warn!(
            follower = endpoint(tablet),
            ms = waits.as_millis(),
            "writes wait for the disk of a follower: if that lasts, it leaves the in-sync sets that have a majority without it"
        );
    }
    for tablet in known.keys().filter(|tablet| !now.contains_key(tablet)) {
        tracing::info!(follower = endpoint(tablet), "the follower no longer delays writes");
    }
    *known = now;
}

/// Triggers an immediate report if changes are pending and nothing has changed for a tick. Otherwise they go with the
/// next heartbeat: a busy tablet's statistics are stale on arrival anyway, but the final values should arrive promptly.
fn report_if_idle(node: &Arc<Node>) {
    let (mut quiet, mut has_unreported) = (true, false);
    for mut shard in node.shards() {
        quiet &= !std::mem::take(&mut shard.changed);
        has_unreported |= !shard.unreported.is_empty();
    }
    if quiet && has_unreported {
        node.signals.report.notify_one();
    }
}
