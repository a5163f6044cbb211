//! Measures the throughput of backup and restore relative to the disk, and the effect of a backup on write latency. The
//! rows are incompressible, and all servers share one disk with the backup location.
//!
//! Pass: backup and restore are each at least half as fast as `dd`, and the 99th percentile of put latency at most
//! doubles during the backup. `--stored-mb` sets the size of the table.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, TableHandle};
use tokio::process::Command;

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_fully_replicated, create_table, fill};

const TABLE: &str = "large";
const VALUE_BYTES: usize = 1 << 10;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of writers that run during the backup.
const WRITERS: u64 = 4;
const PUT_INTERVAL: Duration = Duration::from_millis(5);
const BASELINE_DURATION: Duration = Duration::from_secs(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let mb = plan.sizes.stored_mb;
    let disk = measure_disk_throughput(home.path(), mb.min(4_000)).await?;
    println!("dd writes {disk:.0} MB/s");

    let cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    create_table(&client, TABLE, 12, 1).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let table = client.table(DB, TABLE).await?;
    let started = Instant::now();
    let rows = mb * 1_000_000 / VALUE_BYTES as u64;
    let row = |n: u64| table.plain(format!("key{}", n % 10_000), random_value(), 1 + n);
    fill(&client, &table, (0..rows).map(row), 64).await?;
    println!("{mb} MB in {rows} rows written in {:.1?}", started.elapsed());

    let baseline_p99 =
        with_concurrent_puts(&client, &table, tokio::time::sleep(BASELINE_DURATION)).await?.1;
    let location = home.path().to_string_lossy().into_owned();
    let create = ["backup", "create", "--to", &location, "--nameservers", cluster.nameservers()];
    let (saved, backup_p99) =
        with_concurrent_puts(&client, &table, time_stela_command(&create)).await?;
    let saved = mb as f64 / saved?.as_secs_f64();
    println!("backup: {saved:.0} MB/s, {:.2} of the disk", saved / disk);
    println!("99 % of puts take {baseline_p99:.2?} alone, {backup_p99:.2?} beside it");
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    drop(client);
    drop(cluster);

    let cluster = Cluster::start(&Setup::default()).await?;
    let restore = ["restore", "--from", &location, "--nameservers", cluster.nameservers()];
    let restored = mb as f64 / time_stela_command(&restore).await?.as_secs_f64();
    println!("restore: {restored:.0} MB/s, {:.2} of the disk", restored / disk);
    let client = cluster.client().await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let is_fast_enough = saved.min(restored) >= disk / 2.0;
    let is_latency_ok = backup_p99 <= baseline_p99 * 2;
    Ok(if is_fast_enough && is_latency_ok || !plan.enforce_time_limits {
        Outcome::Pass
    } else {
        Outcome::Fail
    })
}

fn random_value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    value
}

/// Measures the throughput of the disk in MB/s by writing one large file with `dd`.
async fn measure_disk_throughput(dir: &Path, mb: u64) -> Result<f64> {
    let file = dir.join("dd");
    let mut dd = Command::new("dd");
    dd.arg("if=/dev/zero").arg(format!("of={}", file.display()));
    dd.args(["bs=1MB", "conv=fsync", "status=none"]).arg(format!("count={mb}"));
    let started = Instant::now();
    ensure!(dd.status().await?.success(), "dd failed");
    let took = started.elapsed().as_secs_f64();
    stela_common::fs::remove(&stela_common::fs::Disk::real(), &file)?;
    Ok(mb as f64 / took)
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
        let (client, table, stop) = (client.clone(), table.clone(), stop.clone());
        writers.spawn(async move {
            let (mut took, mut ticker) = (Vec::new(), tokio::time::interval(PUT_INTERVAL));
            while !stop.load(Ordering::Relaxed) {
                ticker.tick().await;
                let started = Instant::now();
                let row =
                    table.plain(format!("beside{writer}"), random_value(), 1 + took.len() as u64);
                client.put(&table, vec![row]).await?;
                took.push(started.elapsed());
            }
            anyhow::Ok(took)
        });
    }
    let outcome = task.await;
    stop.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    while let Some(took) = writers.join_next().await {
        all.extend(took??);
    }
    all.sort_unstable();
    ensure!(!all.is_empty(), "no row was written");
    Ok((outcome, all[all.len() * 99 / 100]))
}
