//! Takes a primary and its standbys through losses and degraded states. In [`losses`], the primary goes backwards. In
//! [`degraded`], a standby is small, stuck, outdated or on another clock. [`splits`] is a drill of its own.
//!
//! Pass: no cluster gives up the last copy of a row, the commands that `stela doctor` prints bring every row back, and
//! the status, `verify`, `switchover` and `failover` name what is wrong.

mod degraded;
mod losses;
pub(crate) mod splits;

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use stela_common::fs::Disk;

use crate::cluster::{Cluster, Setup};
use crate::drills::compatibility::upgrade::states::copy_dir_recursively;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, WAIT_TIMEOUT};
use crate::wait::until_ok;
use crate::workload::{DB, await_supported_level};

/// The number of keys over which the rows of a table are spread.
const KEYS: u64 = 20;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut clusters = [start(3).await?, start(2).await?, start(1).await?];
    let scenario = Box::pin(async {
        let [east, west, north] = &mut clusters;
        site::run(
            east,
            &format!("replication add west --primary-alias east --standby {}", west.nameservers()),
        )
        .await?;

        losses::lose_partition(east).await.context("losing all replicas of a partition")?;
        losses::roll_back(east, west).await.context("rolling the primary back")?;
        degraded::switch_over_and_back(east, west).await.context("switching over and back")?;
        degraded::skew_clock(east, west).await.context("skewing the clock")?;
        degraded::fail_over_to_late_standby(east, west, north)
            .await
            .context("failing over to a late standby")?;
        east.audit.allow_broken_end("the last disaster destroys the former primary");
        losses::promote_without_copy(north, west)
            .await
            .context("promoting a standby without a copy")?;
        Ok(vec![Promise::new("every step had the expected result", true)])
    })
    .await;
    Ok(verdict::conclude_all(plan, clusters, scenario))
}

fn small_setup(tablets: usize) -> Setup {
    Setup { nameservers: 1, tablets, faults: true, ..Setup::default() }
}

async fn start(tablets: usize) -> Result<Cluster> {
    start_with(&small_setup(tablets)).await
}

async fn start_with(setup: &Setup) -> Result<Cluster> {
    let cluster = Cluster::start(setup).await?;
    await_supported_level(&cluster.client().await?).await?;
    Ok(cluster)
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    (0..cluster.servers.len()).try_for_each(|server| cluster.kill(server))
}

/// Restarts all servers, and copies their directories while they are down.
async fn snapshot_disks(cluster: &mut Cluster) -> Result<()> {
    kill_all(cluster)?;
    for server in &cluster.servers {
        copy_dir_recursively(&server.dir, &server.dir.with_extension("snapshot"))?;
    }
    cluster.launch_all().await
}

/// Restarts all servers with the directories that [`snapshot_disks`] has copied.
async fn restore_disks(cluster: &mut Cluster) -> Result<()> {
    kill_all(cluster)?;
    for (index, server) in cluster.servers.iter().enumerate() {
        cluster.wipe(index)?;
        Disk::real().rename(&server.dir.with_extension("snapshot"), &server.dir)?;
    }
    cluster.launch_all().await
}

/// Runs a command of `ns_client` until it succeeds.
async fn shell(cluster: &Cluster, command: &str) -> Result<()> {
    until_ok(command, WAIT_TIMEOUT, async || {
        let output =
            cluster.ns_client(&[&format!("--database={DB}"), &format!("--cmd={command}")])?;
        ensure!(output.contains("ok"), "{output}");
        Ok(())
    })
    .await
}

/// Writes the rows with these numbers, exactly once. A row's number is its value and its time.
async fn put(cluster: &Cluster, table: &str, numbers: Range<u64>) -> Result<()> {
    until_ok("the rows are written", WAIT_TIMEOUT, async || {
        let client = cluster.client().await?;
        let table = client.table(DB, table).await?;
        let rows =
            numbers.clone().map(|n| table.plain(format!("key{}", n % KEYS), n.to_string(), n + 1));
        client.put_once(&table, rows.collect(), format!("rows {numbers:?}")).await?;
        Ok(())
    })
    .await
}

/// Waits until a table has exactly the rows with these numbers.
async fn await_rows(
    cluster: &Cluster,
    table: &str,
    numbers: impl Iterator<Item = u64>,
) -> Result<()> {
    let expected: Vec<u64> = numbers.collect();
    until_ok(&format!("{table} has its {} rows", expected.len()), WAIT_TIMEOUT, async || {
        let csv = site::run(cluster, &format!("export --db {DB} --table {table} --to -")).await?;
        let mut actual: Vec<u64> =
            csv.lines().filter_map(|line| line.rsplit(',').next()?.parse().ok()).collect();
        actual.sort_unstable();
        ensure!(actual == expected, "it has {actual:?}");
        Ok(())
    })
    .await
}

/// Waits until the output of a command has `expected`, whatever its exit status is. Returns that line.
async fn await_line(cluster: &Cluster, command: &str, expected: &str) -> Result<String> {
    until_ok(&format!("stela {command} prints '{expected}'"), WAIT_TIMEOUT, async || {
        let output = site::command(cluster, command)?.output().await?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let line = text.lines().find(|line| line.contains(expected));
        Ok(line.with_context(|| text.clone())?.trim().to_owned())
    })
    .await
    .inspect(|line| println!("{line}"))
}
