//! The tick of the replication cores, and the short periodic work that goes with it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::clock::{Millis, process_time};
use stela_replica::lag::Verdict;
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
/// The interval over which CPU load is measured.
const LOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a purge that failed with a disk error is retried.
const PURGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Measures the CPU load of the process.
struct CpuMeter {
    /// The CPU time that the process had used at the last measurement.
    cpu_time: Duration,
    measured_at: Millis,
}

impl CpuMeter {
    /// Returns the load of `threads` threads since the last measurement, in percent.
    fn measure(&mut self, now: Millis, threads: u32) -> u32 {
        let cpu_time = process_time();
        let used = cpu_time.saturating_sub(self.cpu_time);
        let capacity = now.since(self.measured_at) * threads;
        *self = Self { cpu_time, measured_at: now };

        let percent = 100.0 * used.as_secs_f64() / capacity.as_secs_f64();
        percent.min(100.0) as u32
    }
}

/// Ticks until the node stops.
pub async fn tick(
    maintenance: Arc<Maintenance>,
    admission: Arc<Admission>,
    utilization: Arc<Utilization>,
) {
    let node = &maintenance.node;
    let mut timer = tokio::time::interval(TICK_INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    let mut last_purge = Millis::default();
    let mut last_check = Millis::default();
    let mut slow_servers = BTreeMap::new();
    let mut checked_end = node.log.end();
    let mut cpu = CpuMeter { cpu_time: process_time(), measured_at: Millis::now() };
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            due = timer.tick() => utilization.delays.lock().add(due.elapsed()),
        }
        let now = Millis::now();

        if now.since(cpu.measured_at) >= LOAD_INTERVAL {
            // Add 1, because 0 means that the load has not been measured.
            let load = cpu.measure(now, node.config.threads as u32) + 1;
            utilization.load.store(load, Ordering::Relaxed);
            measure_partition_load(node, &utilization);
        }

        let check_replicas = now.since(last_check) >= REPLICA_CHECK_INTERVAL;
        if check_replicas {
            last_check = now;

            // An idle tablet without backpressure need not measure its backlog.
            let end = node.log.end();
            let has_appended = std::mem::replace(&mut checked_end, end) != end;
            if has_appended || admission.backpressure.share() > 0.0 {
                backlog::update(&maintenance, &admission);
            }
        } else if admission.backpressure.has_stopped_writes() {
            // A stop also delays the read permits that this tablet grants, so it must end as soon as possible.
            backlog::update(&maintenance, &admission);
        }

        let retry_purges = now.since(last_purge) > PURGE_RETRY_DELAY;
        if retry_purges {
            last_purge = now;
        }

        let slow_now = tick_shards(node, check_replicas, retry_purges);
        log_slow_servers(node, &mut slow_servers, slow_now);
        report_if_idle(node);
    }
}

/// Ticks the cores of every shard. Returns the servers that are slow.
fn tick_shards(
    node: &Arc<Node>,
    check_replicas: bool,
    retry_purges: bool,
) -> BTreeMap<TabletId, Verdict> {
    let me = node.tablet();
    let mut slow_servers = BTreeMap::new();
    node.with_each_shard(|context| {
        step::tick(context, TICK_INTERVAL);
        let verdicts = context.shard.lags.verdicts(me);
        slow_servers.extend(verdicts.filter(|(_, verdict)| *verdict != Verdict::Steady));

        if check_replicas {
            resume_expired(context);
            expiry::remove_surplus(context);
        }
        if retry_purges {
            retry_pending_purges(context);
            write::clear_dropped_indexes(context);
        }
    });
    slow_servers
}

/// Finds the leaders that have done the most work since the previous call.
fn measure_partition_load(node: &Node, utilization: &Utilization) {
    let mut leaders = Vec::new();
    for shard in node.shards() {
        for (key, replica) in shard.partitions.iter() {
            let work = replica.work.take();
            if replica.core.leads() {
                leaders.push((*key, work));
            }
        }
    }
    *utilization.busiest.lock() = partition_load::busiest(leaders);
}

/// Logs the servers that have become slow or have recovered. This tablet may be one of them.
fn log_slow_servers(
    node: &Node,
    logged: &mut BTreeMap<TabletId, Verdict>,
    current: BTreeMap<TabletId, Verdict>,
) {
    if logged.keys().eq(current.keys()) {
        return;
    }

    let endpoint = |tablet: &TabletId| {
        if *tablet == node.tablet() {
            return node.config.endpoint.clone();
        }
        node.cluster
            .addresses
            .read()
            .get(tablet)
            .map(|address| address.endpoint.clone())
            .unwrap_or_default()
    };

    for (tablet, verdict) in current.iter().filter(|(tablet, _)| !logged.contains_key(tablet)) {
        tracing::warn!(
            endpoint = endpoint(tablet),
            ?verdict,
            "requests keep waiting for a tablet: it gives up its leaders, and leaves the in-sync sets that have a majority without it"
        );
    }
    for tablet in logged.keys().filter(|tablet| !current.contains_key(tablet)) {
        tracing::info!(endpoint = endpoint(tablet), "the tablet is no longer slow");
    }
    *logged = current;
}

/// Triggers an immediate report if changes are pending and nothing has changed for a tick. Otherwise they go with the
/// next heartbeat: a busy tablet's statistics are stale on arrival anyway, but the final values should arrive promptly.
fn report_if_idle(node: &Arc<Node>) {
    let mut is_quiet = true;
    let mut has_unreported = false;
    for mut shard in node.shards() {
        is_quiet &= !std::mem::take(&mut shard.changed);
        has_unreported |= !shard.unreported.is_empty();
    }

    if is_quiet && has_unreported {
        node.signals.report.notify_one();
    }
}
