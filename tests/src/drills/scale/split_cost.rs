//! Measures what a split from 4 to 32 partitions costs without faults, for a table of `--split-rows` rows and for one of
//! a tenth of that. Each row has its own key, which is the most work for a split.
//!
//! Pass: both tables keep their rows. No write pauses for 250 ms, and the median pause does not grow with the table.
//! The runs and manifests of each tablet stay below 1.3 times their original size. After a `scaleout` from three to six
//! tablets, each holds about half of that size, and at most twice the necessary operations have run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chrono::DateTime;
use stela_client::{Client, TableHandle};
use stela_common::fs;
use stela_types::ids::PartitionId;
use stela_types::split::KeySpace;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Role};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stall_probe::StallProbe;
use crate::drills::{Outcome, Plan, verdict};
use crate::site;
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::{DB, RowDigest, await_fully_replicated, create_table, fill};

const INITIAL_PARTITIONS: u32 = 4;
const FINAL_PARTITIONS: u32 = 32;
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// The difference between two median pauses that counts as noise. A retry's backoff alone can be that long.
const PAUSE_TOLERANCE: Duration = Duration::from_millis(30);
const MAX_DISK_RATIO: f64 = 1.3;
/// Half of the replicas and half of the leaders of both tables must move.
const NECESSARY_OPERATIONS: u32 = 2 * FINAL_PARTITIONS * (3 + 1) / 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&plan.measuring_setup()).await?;
    let scenario = Box::pin(measure(&mut cluster, plan.sizes.split_rows)).await;
    Ok(verdict::conclude(plan, cluster, scenario))
}

async fn measure(cluster: &mut Cluster, rows: u64) -> Result<Vec<Promise>> {
    let client = cluster.client().await?;
    let mut promises = Vec::new();
    let (small, small_rows) = load_table(cluster, &client, "small", rows / 10).await?;
    let small_pause = split(cluster, &client, &small, &mut promises).await?;
    await_unshared(cluster, &small).await?;

    // The sampling covers the split and the merges that follow it.
    let (large, large_rows) = load_table(cluster, &client, "large", rows).await?;
    let dirs = tablet_dirs(cluster);
    let tid = large.tid();
    let original_bytes = DiskUse::of(&dirs[0], tid).bytes as f64;
    let stop = CancellationToken::new();
    let stop_sampling = stop.clone().drop_guard();
    let sampling = tokio::task::spawn_blocking(move || peak_bytes(&dirs, tid, &stop));
    let large_pause = split(cluster, &client, &large, &mut promises).await?;
    await_unshared(cluster, &large).await?;
    drop(stop_sampling);

    let peak_ratio = sampling.await? as f64 / original_bytes;
    let peak = format!("disk use peaks at {peak_ratio:.2} times {:.0} MB", original_bytes / 1e6);
    promises.push(Promise::new(peak, peak_ratio < MAX_DISK_RATIO));
    let limit = small_pause + PAUSE_TOLERANCE;
    promises.push(Promise::strictly_within(
        "the median pause with ten times the rows",
        large_pause,
        limit,
    ));

    promises.push(scale_out(cluster, tid, original_bytes).await?);
    let jobs = client.admin().show_jobs(0).await?.jobs;
    let job = jobs.iter().find(|job| job.kind == "scaleout").context("the job is not listed")?;
    let operations = format!(
        "the scaleout took {} operations, of which {NECESSARY_OPERATIONS} are necessary",
        job.done
    );
    promises.push(Promise::new(operations, job.done <= 2 * NECESSARY_OPERATIONS));

    small_rows.verify(&client, small.name(), "key").await?;
    large_rows.verify(&client, large.name(), "key").await?;
    Ok(promises)
}

/// Creates a table, and leaves one run in each partition, which needs the most space to be rewritten.
async fn load_table(
    cluster: &Cluster,
    client: &Client,
    name: &str,
    rows: u64,
) -> Result<(Arc<TableHandle>, RowDigest)> {
    let table = create_table(client, name, INITIAL_PARTITIONS, 3).await?;
    let mut written = RowDigest::default();
    let row = |n| written.row(&table, format!("key{n}"), rand::random::<[u8; 24]>().to_vec(), 1);
    fill(client, &table, (0..rows).map(row), 500).await?;

    await_fully_replicated(client, SETTLE_TIMEOUT).await?;
    site::run(cluster, &format!("table merge {DB}.{name}")).await?;
    await_fully_replicated(client, SETTLE_TIMEOUT).await?;
    Ok((table, written))
}

/// Splits a table while each future partition has a writer. Returns the median pause of the children.
async fn split(
    cluster: &Cluster,
    client: &Client,
    table: &Arc<TableHandle>,
    promises: &mut Vec<Promise>,
) -> Result<Duration> {
    let stall_probe = StallProbe::start(&cluster.root().join(table.name()))?;
    let started = Instant::now();
    let stop = CancellationToken::new();
    let mut writers = JoinSet::new();
    for pid in 0..FINAL_PARTITIONS {
        let keys = KeySpace { pid: PartitionId(pid), modulus: FINAL_PARTITIONS };
        let writer = timed_puts(client.clone(), table.clone(), keys, stop.clone());
        writers.spawn(async move { (pid, writer.await) });
    }

    let name = table.name();
    site::run(cluster, &format!("table split {DB}.{name} --partitions {FINAL_PARTITIONS} --wait"))
        .await?;
    stop.cancel();
    let elapsed = started.elapsed();

    // One stall of the machine delays all writers, so the pause of a child counts only the puts around its own split.
    let mut pauses = Gaps::default();
    let mut longest_put = Duration::ZERO;
    for (pid, puts) in writers.join_all().await {
        let puts = puts?;
        longest_put = longest_put.max(longest_latency(puts.iter())?);
        if pid >= INITIAL_PARTITIONS {
            let split_time = first_serving_time(cluster, table.tid(), pid)?;
            let next = puts.partition_point(|put| put.end < split_time);
            pauses.add(longest_latency(puts[next.saturating_sub(1)..].iter().take(2))?, name);
        }
    }

    println!("{name} has split in {elapsed:.1?}, with these pauses: {pauses}");
    let promise = Promise::within(&format!("the longest put to {name}"), longest_put, MAX_PAUSE);
    promises.push(promise.with_stall_allowance(stall_probe.longest_since(started).length()));
    Ok(pauses.median())
}

fn longest_latency<'a>(puts: impl Iterator<Item = &'a Range<SystemTime>>) -> Result<Duration> {
    let latencies = puts.map(|put| put.end.duration_since(put.start).unwrap_or_default());
    latencies.max().context("a writer has made no put")
}

/// Returns when a partition began to serve, according to the logs of the tablets.
fn first_serving_time(cluster: &Cluster, tid: u32, pid: u32) -> Result<SystemTime> {
    let lines = cluster.log_lines_containing(&format!("serves as leader key={tid}_{pid} "));
    let words = lines.iter().flat_map(|line| line.split_whitespace());
    let first = words.filter_map(|word| DateTime::parse_from_rfc3339(word).ok()).min();
    Ok(first.with_context(|| format!("no log shows that partition {pid} serves"))?.into())
}

/// Writes to one key of a key space until it is stopped, and returns when each put was sent and acknowledged.
async fn timed_puts(
    client: Client,
    table: Arc<TableHandle>,
    keys: KeySpace,
    stop: CancellationToken,
) -> Result<Vec<Range<SystemTime>>> {
    let mut candidates = (0..u64::MAX).map(|n| format!("writer{n}"));
    let key = candidates.find(|key| keys.contains(key.as_bytes())).unwrap_or_default();

    let mut puts = Vec::new();
    for time in (1..).take_while(|_| !stop.is_cancelled()) {
        let row = table.plain(key.clone(), "value", time);
        let sent = SystemTime::now();
        observe(&table, None, client.put(&table, vec![row])).await?;
        puts.push(sent..SystemTime::now());
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    Ok(puts)
}

/// Waits until merges have replaced all runs that several partitions share.
async fn await_unshared(cluster: &Cluster, table: &TableHandle) -> Result<()> {
    let started = Instant::now();
    until_ok("no run is shared", SETTLE_TIMEOUT, async || {
        for dir in tablet_dirs(cluster) {
            ensure!(!DiskUse::of(&dir, table.tid()).has_shared_files, "{} has one", dir.display());
        }
        Ok(())
    })
    .await?;
    println!("the shared runs of {} were merged in {:.1?}", table.name(), started.elapsed());
    Ok(())
}

/// Doubles the tablets, and waits until each holds about half of the table.
async fn scale_out(cluster: &mut Cluster, tid: u32, original_bytes: f64) -> Result<Promise> {
    for _ in 0..3 {
        cluster.add_tablet(None)?;
    }
    cluster.launch_all().await?;
    site::run(cluster, "ops scaleout --wait").await?;

    until_ok("each tablet holds about half", site::WAIT_TIMEOUT, async || {
        let share = |dir: &PathBuf| DiskUse::of(dir, tid).bytes as f64 / original_bytes;
        let shares: Vec<f64> = tablet_dirs(cluster).iter().map(share).collect();
        let summary = format!("after a scaleout, the tablets hold {shares:.2?} of the original");
        ensure!(shares.iter().all(|share| (0.4..0.6).contains(share)), summary);
        Ok(Promise::new(summary, true))
    })
    .await
}

fn tablet_dirs(cluster: &Cluster) -> Vec<PathBuf> {
    cluster.present(Role::Tablet).iter().map(|index| cluster.servers[*index].dir.clone()).collect()
}

/// Samples the table's size on each tablet until it is stopped, and returns the largest.
fn peak_bytes(dirs: &[PathBuf], tid: u32, stop: &CancellationToken) -> u64 {
    let mut peak = 0;
    while !stop.is_cancelled() {
        peak = dirs.iter().map(|dir| DiskUse::of(dir, tid).bytes).fold(peak, u64::max);
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    peak
}

/// The runs and manifests of a table on one tablet. A file with several hard links counts once.
struct DiskUse {
    bytes: u64,
    has_shared_files: bool,
}

impl DiskUse {
    fn of(tablet_dir: &Path, tid: u32) -> Self {
        let prefix = format!("{tid}_");
        let mut partitions = fs::read_dir(tablet_dir.join("snapshots")).unwrap_or_default();
        partitions.retain(|dir| {
            dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
        });

        // Files disappear while they are listed.
        let files = partitions.iter().flat_map(|dir| fs::read_dir(dir).unwrap_or_default());
        let mut bytes_by_inode = BTreeMap::new();
        let mut has_shared_files = false;
        for metadata in files.filter_map(|file| file.metadata().ok()) {
            has_shared_files |= bytes_by_inode.insert(metadata.ino(), metadata.len()).is_some();
        }
        Self { bytes: bytes_by_inode.values().sum(), has_shared_files }
    }
}
