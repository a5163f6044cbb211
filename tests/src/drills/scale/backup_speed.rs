//! Measures the throughput of backup and restore relative to the disk, and the effect of a backup on write latency. The
//! rows are incompressible, and all servers share one disk with the backup location.
//!
//! The table is backed up twice: right after it is loaded, while the tablets still flush and merge, and again when they
//! are idle. `--stored-mb` sets its size.
//!
//! Pass: the restored table has every row. The second backup is at least half as fast as `dd` writes a file just before
//! it, and the 99th percentile of put latency is at most twice that beside `dd`. A backup is not in the page cache, so
//! the restore reads and writes every byte on the same disk, and must be at least half as fast as `dd` copies a file.
//! The first backup is only reported, because flushes and merges take a varying share of the disk before and during it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, TableHandle};
use stela_common::fs::Disk;
use tokio::process::Command;

use crate::cluster::{Cluster, Role, stela};
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;
use crate::workload::{DB, RowDigest, await_fully_replicated, create_table, fill};

const TABLE: &str = "large";
const VALUE_BYTES: usize = 1 << 10;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of writers that run during the backup.
const WRITERS: u64 = 4;
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// How long the latency of puts is measured before a backup. An untimed run only reports it, and takes a tenth of that.
const BASELINE_DURATION: Duration = Duration::from_secs(20);
const MAX_DD_MB: u64 = 4_000;
/// The tablets count as idle if they read and write less than `MAX_IDLE_BYTES` in this period.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
const MAX_IDLE_BYTES: u64 = 8 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The measurements of one backup.
struct BackupTiming {
    mb_per_second: f64,
    /// The 99th percentile of put latency just before the backup.
    baseline_p99: Duration,
    /// The 99th percentile of put latency during the backup.
    backup_p99: Duration,
}

impl BackupTiming {
    fn print(&self, situation: &str, disk_mb_per_second: f64) {
        let Self { mb_per_second, baseline_p99, backup_p99 } = self;
        let ratio = mb_per_second / disk_mb_per_second;
        println!("backup {situation}: {mb_per_second:.0} MB/s, {ratio:.2} of the disk");
        println!("p99 of puts: {baseline_p99:.2?} before the backup, {backup_p99:.2?} during it");
    }
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let mb = plan.sizes.stored_mb;

    let cluster = Cluster::start(&plan.measuring_setup()).await?;
    let client = cluster.client().await?;
    create_table(&client, TABLE, 12, 1).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let table = client.table(DB, TABLE).await?;

    let started = Instant::now();
    let rows = mb * 1_000_000 / VALUE_BYTES as u64;
    let mut written = RowDigest::default();
    let row = |n: u64| written.row(&table, format!("key{}", n % 10_000), random_value(), 1 + n);
    fill(&client, &table, (0..rows).map(row), 64).await?;
    println!("{mb} MB in {rows} rows written in {:.1?}", started.elapsed());

    let first_dir = tempfile::tempdir()?;
    let first_location = first_dir.path().to_string_lossy().into_owned();
    let busy = measure_backup(&cluster, &client, &table, &first_location, plan).await?;
    drop(first_dir);

    await_idle_tablets(&cluster).await?;
    let (disk, dd_p99) =
        with_concurrent_puts(&client, &table, measure_write_throughput(mb)).await?;
    let disk = disk?;
    println!("p99 of puts beside dd: {dd_p99:.2?}");
    busy.print("beside flushes and merges", disk);
    let location = home.path().to_string_lossy().into_owned();
    let idle = measure_backup(&cluster, &client, &table, &location, plan).await?;
    idle.print("of idle tablets", disk);
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    drop(client);
    drop(cluster);

    let cluster = Cluster::start(&plan.measuring_setup()).await?;
    await_idle_tablets(&cluster).await?;
    let restore_disk = measure_copy_throughput(mb).await?;
    let restore = ["restore", "--from", &location, "--nameservers", cluster.nameservers()];
    let restored = mb as f64 / time_stela_command(&restore).await?.as_secs_f64();
    println!("restore: {restored:.0} MB/s, {:.2} of the disk", restored / restore_disk);
    let client = cluster.client().await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    written.verify(&client, TABLE, "key").await?;

    let is_fast_enough = idle.mb_per_second >= disk / 2.0 && restored >= restore_disk / 2.0;
    let is_latency_ok = idle.backup_p99 <= dd_p99 * 2;
    Ok(if is_fast_enough && is_latency_ok || !plan.enforce_time_limits {
        Outcome::Pass
    } else {
        Outcome::Fail
    })
}

/// Backs up the table to an empty location, and measures the puts before and during the backup.
async fn measure_backup(
    cluster: &Cluster,
    client: &Client,
    table: &Arc<TableHandle>,
    location: &str,
    plan: Plan,
) -> Result<BackupTiming> {
    let baseline =
        if plan.enforce_time_limits { BASELINE_DURATION } else { BASELINE_DURATION / 10 };
    let baseline = tokio::time::sleep(baseline);
    let ((), baseline_p99) = with_concurrent_puts(client, table, baseline).await?;

    let create = ["backup", "create", "--to", location, "--nameservers", cluster.nameservers()];
    let backup = time_stela_command(&create);
    let (elapsed, backup_p99) = with_concurrent_puts(client, table, backup).await?;
    let mb_per_second = plan.sizes.stored_mb as f64 / elapsed?.as_secs_f64();
    Ok(BackupTiming { mb_per_second, baseline_p99, backup_p99 })
}

/// Waits until the tablets no longer use the disk.
async fn await_idle_tablets(cluster: &Cluster) -> Result<()> {
    let started = Instant::now();
    let mut before = tablet_disk_bytes(cluster)?;
    loop {
        let waited = started.elapsed();
        ensure!(
            waited < IDLE_TIMEOUT,
            "the tablets still use the disk {waited:.0?} after the load"
        );

        tokio::time::sleep(IDLE_PERIOD).await;
        let after = tablet_disk_bytes(cluster)?;
        if after - before < MAX_IDLE_BYTES {
            return Ok(());
        }
        before = after;
    }
}

/// Returns the number of bytes that the tablets have read from the disk and written to it.
fn tablet_disk_bytes(cluster: &Cluster) -> Result<u64> {
    let mut total = 0;
    for tablet in cluster.servers_with_role(Role::Tablet) {
        for counter in ["read_bytes:", "write_bytes:"] {
            let bytes = cluster.proc_stat(tablet, "io", counter);
            total += bytes.context("cannot read the I/O counters of a tablet")?;
        }
    }
    Ok(total)
}

fn random_value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    value
}

/// Returns the MB/s at which `dd` writes one large file.
async fn measure_write_throughput(mb: u64) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let mb_per_second = run_dd(Path::new("/dev/zero"), &dir.path().join("written"), mb).await?;
    println!("dd writes {mb_per_second:.0} MB/s");
    Ok(mb_per_second)
}

/// Returns the MB/s at which `dd` copies one large file that is not in the page cache.
async fn measure_copy_throughput(mb: u64) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let source = dir.path().join("source");
    let written = run_dd(Path::new("/dev/zero"), &source, mb).await?;
    Disk::real().open(&source)?.drop_from_cache()?;

    let copied = run_dd(&source, &dir.path().join("copy"), mb).await?;
    println!("dd writes {written:.0} MB/s, and copies {copied:.0} MB/s");
    Ok(copied)
}

/// Copies `mb` megabytes, but at most [`MAX_DD_MB`], and syncs them. Returns the throughput in MB/s.
async fn run_dd(source: &Path, destination: &Path, mb: u64) -> Result<f64> {
    let mb = mb.min(MAX_DD_MB);
    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", source.display())).arg(format!("of={}", destination.display()));
    dd.args(["bs=1MB", "conv=fsync", "status=none"]).arg(format!("count={mb}"));

    let started = Instant::now();
    ensure!(dd.status().await?.success(), "dd failed");
    Ok(mb as f64 / started.elapsed().as_secs_f64())
}

async fn time_stela_command(args: &[&str]) -> Result<Duration> {
    let mut command = Command::from(stela()?);
    let started = Instant::now();
    ensure!(command.args(args).kill_on_drop(true).status().await?.success(), "{args:?} failed");
    Ok(started.elapsed())
}

/// Puts rows while `task` runs. Returns the output of `task` and the 99th percentile of the put latency.
async fn with_concurrent_puts<T>(
    client: &Client,
    table: &Arc<TableHandle>,
    task: impl Future<Output = T>,
) -> Result<(T, Duration)> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        let table = table.clone();
        let stop = stop.clone();
        writers.spawn(async move {
            let mut latencies = Vec::new();
            let mut ticker = tokio::time::interval(PUT_INTERVAL);
            while !stop.load(Ordering::Relaxed) {
                ticker.tick().await;
                let started = Instant::now();
                let row = table.plain(
                    format!("beside{writer}"),
                    random_value(),
                    1 + latencies.len() as u64,
                );
                observe(&table, None, client.put(&table, vec![row])).await?;
                latencies.push(started.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }

    let outcome = task.await;
    stop.store(true, Ordering::Relaxed);

    let mut all_latencies = Vec::new();
    while let Some(latencies) = writers.join_next().await {
        all_latencies.extend(latencies??);
    }
    all_latencies.sort_unstable();
    ensure!(!all_latencies.is_empty(), "no row was written");
    Ok((outcome, all_latencies[all_latencies.len() * 99 / 100]))
}
