//! The tablet's metrics for monitoring systems.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::fs;
use stela_common::metrics::{Histogram, Labels, MetricsText};
use stela_replica::lag::Verdict;
use stela_replica::message::{Refusal, Standing};
use stela_types::schema::Hidden;

use super::read_latency::READ_KIND_NAMES;
use crate::directory::lost_found;
use crate::node::Node;
use crate::replica::LocalReplica;
use crate::service::Service;

/// Values aggregated over all replicas.
#[derive(Default)]
struct ReplicaTotals {
    replicas: BTreeMap<&'static str, u64>,
    under_replicated: u64,
    lag: u64,
    rows: u64,
    index: u64,
    files: u64,
    reclaimable: u64,
    runs: usize,
    waiting: u64,
    /// The age of the oldest write that has not been acknowledged.
    oldest_write: Duration,
    /// The leaders that cannot acknowledge writes because the lease has expired.
    without_lease: u64,
    writes: Histogram,
    waits: Histogram,
    holds: Histogram,
    /// The longest time for which writes wait for a slow follower, by its endpoint.
    slow: BTreeMap<String, Duration>,
    /// The followers that have been removed from in-sync sets because they were late or slow.
    slow_removals: u64,
    /// The followers that have been removed because they had failed.
    failure_removals: u64,
}

impl ReplicaTotals {
    fn collect_from(node: &Node) -> Self {
        let mut totals = Self::default();
        for state in
            ["leading", "following", "loading", "damaged", "set_aside", "suspended", "dropped"]
        {
            totals.replicas.insert(state, 0);
        }
        for (state, has_failed) in [("seeding", false), ("seed_failed", true)] {
            totals.replicas.insert(state, node.splits.count_unseeded(has_failed));
        }

        let me = node.tablet();
        for shard in node.shards() {
            let now = Millis::now();
            totals.waits.merge(&shard.lock_waits);
            totals.holds.merge(&shard.lock_holds);
            totals.writes.merge(&shard.writes);

            for (standing, count) in &shard.removals {
                match standing {
                    Standing::Failed => totals.failure_removals += count,
                    _ => totals.slow_removals += count,
                }
            }

            for (follower, verdict) in shard.lags.verdicts(me).filter(|(id, _)| *id != me) {
                let Verdict::SlowDisk(waits) = verdict else { continue };
                let endpoint = node
                    .cluster
                    .addresses
                    .read()
                    .get(&follower)
                    .map(|address| address.endpoint.clone());
                let longest = totals.slow.entry(endpoint.unwrap_or_default()).or_default();
                *longest = waits.max(*longest);
            }

            for replica in shard.partitions.values() {
                totals.add_replica(replica, now);
            }
        }
        totals
    }

    fn add_replica(&mut self, replica: &LocalReplica, now: Millis) {
        *self.replicas.entry(state_label(replica)).or_default() += 1;
        if replica.core.leads() {
            self.add_leader(replica, now);
        }

        let store = &replica.store;
        self.rows += store.records();
        self.index += store.memory();
        self.files += store.disk();
        self.reclaimable += store.reclaimable_bytes();
        self.runs += store.runs().iter().map(|runs| runs.layers().len()).sum::<usize>();
    }

    fn add_leader(&mut self, replica: &LocalReplica, now: Millis) {
        let in_sync = replica.core.view().map_or(0, |view| view.in_sync.len());
        let table = replica.store.table();
        self.under_replicated +=
            u64::from(table.hidden.is_none() && in_sync < table.replica_num as usize);
        self.lag = self.lag.max(replica.last().0.saturating_sub(replica.core.commit().0));

        self.waiting += replica.waiting.len() as u64;
        let waited = replica.waiting.oldest().map(|waiter| waiter.accepted_at.elapsed());
        self.oldest_write = self.oldest_write.max(waited.unwrap_or_default());

        let permission = replica.core.may_acknowledge(now).and(replica.core.may_wait(now));
        self.without_lease += u64::from(matches!(permission, Err(Refusal::LeaseExpired)));
    }
}

/// Returns the `state` label of a replica. If several apply, the first one wins.
fn state_label(replica: &LocalReplica) -> &'static str {
    if replica.loading().is_some() {
        "loading"
    } else if !replica.health.is_intact() {
        "damaged"
    } else if replica.health.quarantine().is_some() {
        "set_aside"
    } else if replica.health.is_suspended() {
        "suspended"
    } else if matches!(replica.store.table().hidden, Some(Hidden::Dropped(_))) {
        "dropped"
    } else if replica.core.leads() {
        "leading"
    } else {
        "following"
    }
}

impl Service {
    /// Appends the tablet's metrics to `text`.
    pub fn metrics(&self, text: &mut MetricsText) {
        text.add_server_metrics("tablet", &self.node.config.guard);
        let totals = ReplicaTotals::collect_from(&self.node);

        self.add_labeled_metrics(text, &totals);
        self.add_gauges(text, &totals);
        self.add_counters(text, &totals);
        self.add_histograms(text, totals);
    }

    /// Adds the metrics by kind of call, by state of replica and by follower.
    fn add_labeled_metrics(&self, text: &mut MetricsText, totals: &ReplicaTotals) {
        let reads = READ_KIND_NAMES
            .into_iter()
            .zip(self.reads.latencies.0.iter().map(|kind| kind.lock().clone()));
        let calls = reads.chain([("write", totals.writes.clone())]);
        let help = "How long calls for rows took, by kind; writes until they are acknowledged.";
        text.histograms("stela_tablet_call_seconds", help, "kind", calls);

        let states: Vec<_> =
            totals.replicas.iter().map(|(state, count)| ([("state", *state)], *count)).collect();
        let replicas =
            states.iter().map(|(labels, count)| (&labels[..] as Labels<'_>, *count as f64));
        text.gauges("stela_tablet_replicas", "The replicas here, by state.", replicas);

        let slow =
            totals.slow.iter().map(|(follower, waits)| ([("follower", &**follower)], *waits));
        let slow: Vec<_> = slow.collect();
        let slow =
            slow.iter().map(|(labels, waits)| (&labels[..] as Labels<'_>, waits.as_secs_f64()));
        let help = "How long writes wait for a follower whose disk is slow; none if all are well.";
        text.gauges("stela_tablet_slow_follower_seconds", help, slow);
    }

    fn add_gauges(&self, text: &mut MetricsText, totals: &ReplicaTotals) {
        let now = Millis::now();
        let syncing =
            self.node.log.syncing_since().map_or(Duration::ZERO, |since| now.since(since));
        let fs::DiskSpace { available: free, total: size } =
            fs::free_bytes(self.node.files.log_dir()).unwrap_or_default();
        let flag = |flag: &AtomicBool| f64::from(u8::from(flag.load(Ordering::Relaxed)));

        for (name, help, value) in [
            (
                "registered",
                "1 while the nameservers know this tablet.",
                f64::from(u8::from(self.node.tablet().0 != 0)),
            ),
            (
                "under_replicated",
                "Partitions led here whose in-sync set lacks replicas.",
                totals.under_replicated as f64,
            ),
            (
                "commit_lag_entries",
                "The most entries of a partition led here that are not committed.",
                totals.lag as f64,
            ),
            (
                "lost_files",
                "Files with entries that were taken back (stela lost list).",
                lost_found::directory::count(&self.node.files).unwrap_or(0) as f64,
            ),
            (
                "waiting_writes",
                "Writes that wait for their acknowledgement.",
                totals.waiting as f64,
            ),
            (
                "oldest_write_seconds",
                "The age of the oldest write that waits for its acknowledgement.",
                totals.oldest_write.as_secs_f64(),
            ),
            (
                "leaders_without_lease",
                "Partitions led here that acknowledge no writes because the lease has expired.",
                totals.without_lease as f64,
            ),
            (
                "log_failing",
                "1 for a few seconds after an append to the log has failed.",
                f64::from(u8::from(
                    now.0 < self.node.resources.log_failing_until.load(Ordering::Relaxed),
                )),
            ),
            ("rows", "The rows of all replicas.", totals.rows as f64),
            ("index_bytes", "The memory of all indexes.", totals.index as f64),
            (
                "index_limit_bytes",
                "The most that they may take; 0: no limit.",
                self.node.config.max_memory as f64,
            ),
            (
                "data_bytes",
                "The files that replicas read from: snapshots, and the log behind them.",
                totals.files as f64,
            ),
            (
                "reclaimable_bytes",
                "The estimated size of the removed and expired rows that runs still hold.",
                totals.reclaimable as f64,
            ),
            ("runs", "The sorted runs of all indexes.", totals.runs as f64),
            (
                "running_merges",
                "Merges of runs that are in progress.",
                self.maintenance.merges.running.load(Ordering::Relaxed) as f64,
            ),
            (
                "write_pause_ratio",
                "The share of the time for which writes pause because flushes, merges or indexing are behind.",
                self.admission.backpressure.share(),
            ),
            (
                "row_cache_bytes",
                "The memory that the row cache uses.",
                self.node.row_cache.stats().bytes as f64,
            ),
            ("log_bytes", "The files of the log.", self.node.log.size().bytes as f64),
            ("disk_free_bytes", "The free space of the disk.", free as f64),
            ("disk_bytes", "The size of the disk.", size as f64),
            (
                "refuses_for_memory",
                "1 while puts are refused for lack of memory.",
                flag(&self.node.resources.memory_full),
            ),
            (
                "refuses_for_disk",
                "1 while puts are refused for lack of disk space.",
                flag(&self.node.resources.disk_low),
            ),
            (
                "transfers",
                "Snapshots that are being received from other tablets.",
                self.node.transfers.running() as f64,
            ),
            (
                "sync_running_seconds",
                "How long the running sync of the log has taken; 0: none runs.",
                syncing.as_secs_f64(),
            ),
        ] {
            text.gauge(&format!("stela_tablet_{name}"), help, value);
        }
    }

    fn add_counters(&self, text: &mut MetricsText, totals: &ReplicaTotals) {
        let help =
            "Followers that left the in-sync set of a partition led here because they were slow.";
        text.counter("stela_tablet_slow_removals_total", help, totals.slow_removals as f64);
        let help =
            "Followers that left such a set because they disconnected, timed out or lost data.";
        text.counter("stela_tablet_failure_removals_total", help, totals.failure_removals as f64);

        let merged = self.maintenance.merges.written_bytes.load(Ordering::Relaxed) as f64;
        text.counter(
            "stela_tablet_merged_bytes_total",
            "The size of the runs that merges have written.",
            merged,
        );

        let row_cache = self.node.row_cache.stats();
        let help = "Newest rows of runs that gets found in the row cache.";
        text.counter("stela_tablet_row_cache_hits_total", help, row_cache.hits as f64);
        let help = "Newest rows of runs that gets had to decode.";
        text.counter("stela_tablet_row_cache_misses_total", help, row_cache.misses as f64);

        let rejections = self.admission.quotas.lock().rejections;
        let help = "Puts rejected because their database has reached its storage quota.";
        text.counter(
            "stela_tablet_storage_quota_rejections_total",
            help,
            rejections.storage as f64,
        );
        let help = "Puts rejected because their database exceeds its write rate quota.";
        text.counter("stela_tablet_rate_quota_rejections_total", help, rejections.rate as f64);
    }

    fn add_histograms(&self, text: &mut MetricsText, totals: ReplicaTotals) {
        let delays = self.utilization.delays.lock().clone();
        for (name, help, histogram) in [
            ("sync", "How long syncs of the log took.", self.node.log.sync_times()),
            ("lock_wait", "Waits for the lock of a shard that another thread held.", totals.waits),
            ("lock_hold", "How long the lock of a shard was held.", totals.holds),
            ("task_delay", "How late the periodic tasks of the tablet ran.", delays),
        ] {
            text.histogram(&format!("stela_tablet_{name}_seconds"), help, &histogram);
        }
    }
}
