//! Periodic tasks: resuming suspended replicas, sending reports, confirming drops, removing expired rows, making
//! snapshots and trimming the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chrono::Timelike as _;
use stela_common::clock::{Millis, process_time};
use stela_engine::expiry::index_expiry::IndexExpiry;
use stela_engine::snapshot::files as snapshots;
use stela_shard::restart::resume_expired;
use stela_shard::step;
use stela_types::ids::{Offset, PartitionKey, TableId, TabletId};
use tokio::task::JoinHandle;

use super::expiry;
use crate::admission::backpressure;
use crate::node::{DROP_CONFIRM_HEARTBEATS, Node, RemovalConfirmation, retry_pending_purges};
use crate::replica::{LocalReplica, partition_load};
use crate::replication::rebuild;
use crate::write;

/// How often waiting cores receive a tick.
const TICK_INTERVAL: Duration = Duration::from_millis(25);
/// How often all replicas are checked.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The window over which CPU load is measured.
const LOAD_WINDOW: Duration = Duration::from_secs(10);
/// The delay before a purge that failed with a disk error is retried.
const PURGE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay before an automatic snapshot that made no progress is retried, since it is likely to fail again.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Ticks until the node stops.
pub async fn tick(node: Arc<Node>) {
    let mut timer = tokio::time::interval(TICK_INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut purged, mut last_check) = (Millis::default(), Millis::default());
    let (mut confirming, mut slow): (Option<JoinHandle<()>>, _) = (None, BTreeMap::new());
    let mut checked_end = node.log.end();
    let (mut used, mut measured) = (process_time(), Millis::now());
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            due = timer.tick() => node.delays.lock().add(due.elapsed()),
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
            node.load.store(load.min(100.0) as u32 + 1, Ordering::Relaxed);
            (used, measured) = (time, now);
            measure_partition_load(&node);
        }
        let check_replicas = now.since(last_check) >= REPLICA_CHECK_INTERVAL;
        if check_replicas {
            last_check = now;
            node.sync_latency.lock().sample(node.log.sync_times(), now, &node.config.timing);
            let end = node.log.end();
            if std::mem::replace(&mut checked_end, end) != end || node.backpressure.share() > 0.0 {
                backpressure::update(&node);
            }
        } else if node.backpressure.has_stopped_writes() {
            // A stop also delays the read permits that this tablet grants, so it must end as soon as possible.
            backpressure::update(&node);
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
        log_slow_followers(&node, &mut slow, slow_now);
        let dropping = || {
            let control = node.control();
            !(control.dropping.is_empty() && control.removing.is_empty())
        };
        if confirming.as_ref().is_none_or(JoinHandle::is_finished) && dropping() {
            let node = node.clone();
            confirming = Some(tokio::task::spawn_blocking(move || confirm_drops(&node)));
        }
        report_if_idle(&node);
    }
}

/// Finds the leaders that have done the most work since the previous call.
fn measure_partition_load(node: &Node) {
    let mut led = Vec::new();
    for shard in node.shards() {
        for (key, p) in &shard.partitions {
            let work = p.work.take();
            if p.core.leads() {
                led.push((*key, work));
            }
        }
    }
    *node.busiest.lock() = partition_load::busiest(led);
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
    let endpoint =
        |tablet| node.addresses.read().get(tablet).map(|a| a.endpoint.clone()).unwrap_or_default();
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

/// Confirms the drops whose purges are synced, so that the tables and replicas cannot reappear after a crash. Their
/// files are removed first, so this must run on a thread that may block.
fn confirm_drops(node: &Node) {
    let (tables, replicas) = node.durably_purged();
    if tables.is_empty() && replicas.is_empty() {
        return;
    }
    // If a snapshot is being made or replaced, retry on the next tick.
    let Ok(_snapshots) = node.snapshots.try_lock() else { return };
    let dropped = |key: &PartitionKey| {
        tables.contains(&key.tid) || replicas.iter().any(|(removed, _)| removed == key)
    };
    let listed = snapshots::list(&node.files.snapshots());
    let removed = listed.and_then(|listed| {
        let mut gone = listed.into_keys().filter(dropped);
        gone.try_for_each(|key| node.remove_snapshots(key))
    });
    if let Err(error) = removed {
        tracing::error!(%error, "cannot remove the snapshots of dropped replicas; will retry");
        return;
    }
    rebuild::remove_stale_partial_files(node);
    for tid in tables {
        confirm_table(node, tid);
    }
    for replicas in replicas.chunk_by(|(a, _), (b, _)| a.tid == b.tid) {
        confirm_replicas(node, replicas);
    }
}

fn confirm_table(node: &Node, tid: TableId) {
    let _files = node.table_files.lock();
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
    node.report.notify_one();
}

/// Confirms the removal of replicas of one table. Each key is paired with the index of its removal order.
fn confirm_replicas(node: &Node, replicas: &[(PartitionKey, u64)]) {
    let Some(tid) = replicas.first().map(|(key, _)| key.tid) else { return };
    let _files = node.table_files.lock();
    let rest = node.control().tables.get(&tid).cloned().and_then(|mut held| {
        held.pids.retain(|pid| replicas.iter().all(|(key, _)| key.pid != *pid));
        (!held.pids.is_empty()).then_some(held)
    });
    let stored = match &rest {
        Some(held) => node.files.set_table(held),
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
    match rest {
        Some(held) => drop(control.tables.insert(tid, held)),
        None => drop(control.tables.remove(&tid)),
    }
    for (key, removal) in replicas {
        control.removing.remove(key);
        control.removed.insert(
            *key,
            RemovalConfirmation { order_index: *removal, heartbeats_left: DROP_CONFIRM_HEARTBEATS },
        );
    }
    node.report.notify_one();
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
        node.report.notify_one();
    }
}

/// A task that runs once a day, in a certain hour.
struct DailySchedule {
    hour: u32,
    /// The day of the last run.
    last_run: Option<chrono::NaiveDate>,
}

impl DailySchedule {
    fn claim_run(&mut self, now: chrono::NaiveDateTime) -> bool {
        now.hour() == self.hour && self.last_run.replace(now.date()) != Some(now.date())
    }
}

/// The properties of a replica's active snapshot, at least one of which every useful snapshot changes.
#[derive(PartialEq, Default)]
struct SnapshotProgress {
    offset: Offset,
    is_manifest: bool,
    runs: usize,
    expiry: Vec<IndexExpiry>,
}

impl SnapshotProgress {
    fn of(replica: &LocalReplica) -> Self {
        replica.store.snapshot().map_or_else(Self::default, |snapshot| Self {
            offset: snapshot.header().offset,
            is_manifest: snapshot.is_manifest(),
            runs: snapshot.run_files().count(),
            expiry: snapshot.header().expiry.clone(),
        })
    }
}

/// Periodically makes the snapshots that are needed and deletes obsolete log segments, until the node stops.
pub async fn run_log_compaction(node: Arc<Node>) {
    let mut tried: BTreeMap<PartitionKey, (SnapshotProgress, Millis)> = BTreeMap::new();
    let mut daily = DailySchedule { hour: node.config.snapshots.hour, last_run: None };
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(node.config.snapshots.check_interval) => {}
            () = node.flush_needed.notified() => {}
        }
        if daily.claim_run(stela_query::zones::local_now().naive_local()) {
            node.snapshot_all().await;
        }
        let mut may_try = |key: PartitionKey| {
            let progress = node.shard(key).partitions.get(&key).map(SnapshotProgress::of);
            let progress = progress.unwrap_or_default();
            let now = Millis::now();
            let is_repetition = |(before, at): &(SnapshotProgress, Millis)| {
                *before == progress && now.since(*at) <= SNAPSHOT_RETRY_DELAY
            };
            if tried.get(&key).is_some_and(is_repetition) {
                return false;
            }
            tried.insert(key, (progress, now));
            true
        };
        node.compact_log(&mut may_try).await;
        tried.retain(|key, _| {
            let shard = node.shard(*key);
            shard.partitions.contains_key(key) || shard.orphans.contains_key(key)
        });
    }
}

#[cfg(test)]
mod tests {
    use chrono::NaiveDate;

    use super::*;

    #[test]
    fn daily_schedule_fires_once_per_day_in_its_hour() {
        let mut daily = DailySchedule { hour: 23, last_run: None };
        let at = |day, hour, minute| {
            NaiveDate::from_ymd_opt(2026, 3, day).unwrap().and_hms_opt(hour, minute, 0).unwrap()
        };
        let times = [(1, 22, 59), (1, 23, 0), (1, 23, 1), (2, 0, 0), (2, 23, 59), (3, 23, 0)];
        let due = times.map(|(day, hour, minute)| daily.claim_run(at(day, hour, minute)));
        assert_eq!(due, [false, true, false, false, true, true]);
        let mut never = DailySchedule { hour: 24, last_run: None };
        assert!((0..24).all(|hour| !never.claim_run(at(1, hour, 0))));
    }
}
