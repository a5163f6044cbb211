//! The speed of a backup and of a restore beside that of the disk, and what writers notice of them. The rows do not
//! compress, and all servers and the place of the backups share one disk.
//!
//! Pass: both are at least half as fast as `dd`, and the 99th percentile of puts at most doubles. `--stored-mb` is the
//! size of the table.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, TableHandle};
use tokio::process::Command;

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, create_table, fill};

const TABLE: &str = "large";
const VALUE: usize = 1 << 10;
const WHOLE: Duration = Duration::from_secs(120);
/// The writers beside the backup, and the interval of their puts.
const WRITERS: u64 = 4;
const EVERY: Duration = Duration::from_millis(5);
const ALONE: Duration = Duration::from_secs(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let mb = plan.sizes.stored_mb;
    let disk = disk(home.path(), mb.min(4_000)).await?;
    println!("dd writes {disk:.0} MB/s");

    let cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    create_table(&client, TABLE, 12, 1).await?;
    await_whole(&client, WHOLE).await?;
    let table = client.table(DB, TABLE).await?;
    let begun = Instant::now();
    let rows = mb * 1_000_000 / VALUE as u64;
    let row = |n: u64| table.plain(format!("key{}", n % 10_000), value(), 1 + n);
    fill(&client, &table, (0..rows).map(row), 64).await?;
    println!("{mb} MB in {rows} rows written in {:.1?}", begun.elapsed());

    let alone = beside(&client, &table, tokio::time::sleep(ALONE)).await?.1;
    let place = home.path().to_string_lossy().into_owned();
    let create = ["backup", "create", "--to", &place, "--nameservers", cluster.nameservers()];
    let (saved, meanwhile) = beside(&client, &table, timed(&create)).await?;
    let saved = mb as f64 / saved?.as_secs_f64();
    println!("backup: {saved:.0} MB/s, {:.2} of the disk", saved / disk);
    println!("99 % of puts take {alone:.2?} alone, {meanwhile:.2?} beside it");
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    drop(client);
    drop(cluster);

    let cluster = Cluster::start(&Setup::default()).await?;
    let restore = ["restore", "--from", &place, "--nameservers", cluster.nameservers()];
    let restored = mb as f64 / timed(&restore).await?.as_secs_f64();
    println!("restore: {restored:.0} MB/s, {:.2} of the disk", restored / disk);
    let client = cluster.client().await?;
    await_whole(&client, WHOLE).await?;
    let fast = saved.min(restored) >= disk / 2.0;
    let calm = meanwhile <= alone * 2;
    Ok(if fast && calm || !plan.times { Outcome::Pass } else { Outcome::Fail })
}

fn value() -> Vec<u8> {
    let mut value = vec![0; VALUE];
    rand::fill(&mut value[..]);
    value
}

/// How fast the disk writes one large file, MB per second.
async fn disk(dir: &Path, mb: u64) -> Result<f64> {
    let file = dir.join("dd");
    let mut dd = Command::new("dd");
    dd.arg("if=/dev/zero").arg(format!("of={}", file.display()));
    dd.args(["bs=1MB", "conv=fsync", "status=none"]).arg(format!("count={mb}"));
    let begun = Instant::now();
    ensure!(dd.status().await?.success(), "dd failed");
    let took = begun.elapsed().as_secs_f64();
    stela_common::fs::remove(&stela_common::fs::Disk::real(), &file)?;
    Ok(mb as f64 / took)
}

async fn timed(args: &[&str]) -> Result<Duration> {
    let mut command = Command::from(stela()?);
    let begun = Instant::now();
    ensure!(command.args(args).kill_on_drop(true).status().await?.success(), "{args:?} failed");
    Ok(begun.elapsed())
}

/// Puts rows while something else runs. Returns the 99th percentile of their latencies, too.
async fn beside<T>(
    client: &Client,
    table: &Arc<TableHandle>,
    other: impl Future<Output = T>,
) -> Result<(T, Duration)> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let (client, table, stop) = (client.clone(), table.clone(), stop.clone());
        writers.spawn(async move {
            let (mut took, mut at) = (Vec::new(), tokio::time::interval(EVERY));
            while !stop.load(Ordering::Relaxed) {
                at.tick().await;
                let begun = Instant::now();
                let row = table.plain(format!("beside{writer}"), value(), 1 + took.len() as u64);
                client.put(&table, vec![row]).await?;
                took.push(begun.elapsed());
            }
            anyhow::Ok(took)
        });
    }
    let outcome = other.await;
    stop.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    while let Some(took) = writers.join_next().await {
        all.extend(took??);
    }
    all.sort_unstable();
    ensure!(!all.is_empty(), "no row was written");
    Ok((outcome, all[all.len() * 99 / 100]))
}
