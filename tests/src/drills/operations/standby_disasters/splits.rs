//! Splits replicated tables while a standby follows, is down, takes over or has diverged.
//!
//! Pass: all clusters end with the same partitions and rows, and a standby that has the log needs no snapshot. A new
//! primary finishes a partly split table, and an old one keeps or saves every row that only it has.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{
    await_line, await_rows, kill_all, put, restore_disks, shell, small_setup, snapshot_disks,
    start, start_with,
};
use crate::cluster::{Cluster, Role};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::faults::points;
use crate::site::{self, WAIT_TIMEOUT, await_standbys, run_rejected};
use crate::wait::until_ok;
use crate::workload::{DB, await_fully_replicated, create_table};

/// The number of partitions with which each table is created, and the number of rows that it has before it splits.
const INITIAL_PARTITIONS: u32 = 2;
const INITIAL_ROWS: u64 = 100;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let failpoints = tempfile::tempdir()?;
    let mut west_setup = small_setup(2);
    let variable = (points::ENVIRONMENT.to_owned(), failpoints.path().display().to_string());
    west_setup.nameserver.environment.push(variable);
    let mut clusters = [start(2).await?, start_with(&west_setup).await?, start(1).await?];

    let scenario = Box::pin(async {
        let [east, west, north] = &mut clusters;
        let add =
            format!("replication add west --primary-alias east --standby {}", west.nameservers());
        site::run(east, &add).await?;

        follow(east, west).await.context("following splits")?;
        repair_from_unsplit_standby(east, west).await.context("repairing the primary")?;
        fail_over_during_split(east, west, failpoints.path())
            .await
            .context("failing over during a split")?;
        fail_over_before_split(west, east).await.context("failing over before a split")?;
        switch_over_during_split(east, west, north).await.context("switching over")?;
        Ok(vec![Promise::new("every step had the expected result", true)])
    })
    .await;
    Ok(verdict::conclude_all(plan, clusters, scenario))
}

/// Creates a table whose rows are both in a run and in the log, and waits until the standbys have them.
async fn create(primary: &Cluster, table: &str) -> Result<()> {
    let client = primary.client().await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    create_table(&client, table, INITIAL_PARTITIONS, 2).await?;
    put(primary, table, 0..INITIAL_ROWS / 2).await?;
    await_standbys(primary).await?;

    shell(primary, &format!("makesnapshot {table} 0")).await?;
    put(primary, table, INITIAL_ROWS / 2..INITIAL_ROWS).await?;
    await_standbys(primary).await
}

fn split_command(table: &str, partitions: u32) -> String {
    format!("table split {DB}.{table} --partitions {partitions}")
}

/// Splits a table as soon as its partitions are healthy.
async fn split(primary: &Cluster, table: &str, partitions: u32) -> Result<()> {
    let command = format!("{} --wait", split_command(table, partitions));
    until_ok(&command, WAIT_TIMEOUT, async || site::run(primary, &command).await.map(drop)).await
}

/// Writes rows in many small requests.
async fn put_gradually(primary: &Cluster, table: &str, numbers: Range<u64>) -> Result<()> {
    for first in numbers.clone().step_by(5) {
        put(primary, table, first..numbers.end.min(first + 5)).await?;
    }
    Ok(())
}

async fn partition_count(cluster: &Cluster, table: &str) -> Result<u32> {
    Ok(cluster.client().await?.table(DB, table).await?.schema().partition_num)
}

/// Waits until all clusters have these partitions and rows, and compares them. The first cluster is the primary.
async fn await_equal(clusters: &[&Cluster], table: &str, partitions: u32, rows: u64) -> Result<()> {
    for cluster in clusters {
        until_ok(&format!("{table} has {partitions} partitions"), WAIT_TIMEOUT, async || {
            let count = partition_count(cluster, table).await?;
            ensure!(count == partitions, "it has {count}");
            Ok(())
        })
        .await?;
        await_rows(cluster, table, 0..rows).await?;
    }

    await_standbys(clusters[0]).await?;
    let output =
        site::run(clusters[0], &format!("replication verify --table {DB}.{table}")).await?;
    let compared = partitions as usize * (clusters.len() - 1);
    ensure!(output.contains(&format!("All {compared} partitions are equal")), "{output}");
    println!("{table} has {partitions} partitions and {rows} rows in every cluster");
    Ok(())
}

/// Checks that a cluster has saved at least these rows to `lost+found`.
async fn check_saved(cluster: &Cluster, table: &str, numbers: Range<u64>) -> Result<()> {
    let saved = BTreeSet::from_iter(site::saved_rows(cluster, &format!("{DB}.{table}")).await?);
    let missing: Vec<u64> = numbers.filter(|number| !saved.contains(&number.to_string())).collect();
    ensure!(missing.is_empty(), "lost+found lacks the rows {missing:?} of {table}");
    Ok(())
}

/// The standby follows one doubling under load, and catches up with two that it has missed.
async fn follow(east: &Cluster, west: &mut Cluster) -> Result<()> {
    let table = "followed";
    create(east, table).await?;
    run_rejected(west, &split_command(table, 4), "standby").await?;
    tokio::try_join!(split(east, table, 4), put_gradually(east, table, INITIAL_ROWS..400))?;
    await_equal(&[east, west], table, 4, 400).await?;

    kill_all(west)?;
    tokio::try_join!(split(east, table, 16), put_gradually(east, table, 400..700))?;
    west.launch_all().await?;

    // A watermark must cover the children too.
    await_standbys(east).await?;
    let count = partition_count(west, table).await?;
    ensure!(count == 16, "the standby claims to be complete with {count} partitions");
    await_equal(&[east, west], table, 16, 700).await?;

    let copies = west.log_lines_containing("installed the other cluster's snapshot");
    ensure!(copies.is_empty(), "the standby has copied partitions: {copies:?}");
    Ok(())
}

/// The primary is rolled back and then splits, so only a standby with fewer partitions has some rows.
async fn repair_from_unsplit_standby(east: &mut Cluster, west: &Cluster) -> Result<()> {
    let table = "repaired";
    create(east, table).await?;
    snapshot_disks(east).await?;
    put(east, table, INITIAL_ROWS..200).await?;
    await_standbys(east).await?;
    restore_disks(east).await?;

    await_line(east, "replication status", "diverged").await?;
    split(east, table, 8).await?;
    await_rows(west, table, 0..200).await?;

    site::run(east, &format!("replication repair --table {DB}.{table} --from west --yes")).await?;
    put(east, table, 200..300).await?;
    await_equal(&[east, west], table, 8, 300).await
}

/// The standby is promoted after its first split. The old primary has finished, and has rows in all children.
async fn fail_over_during_split(
    east: &mut Cluster,
    west: &mut Cluster,
    failpoints: &Path,
) -> Result<()> {
    let table = "interrupted";
    create(east, table).await?;
    points::arm(failpoints, "kSplitPartitionOP.elect.after")?;
    split(east, table, 8).await?;
    let nameserver = west.servers_with_role(Role::Nameserver)[0];
    ensure!(west.await_exit(nameserver, WAIT_TIMEOUT).await?, "the standby has not split");

    west.servers_with_role(Role::Tablet).into_iter().try_for_each(|tablet| west.kill(tablet))?;
    put(east, table, 1000..1100).await?;
    kill_all(east)?;
    west.launch_all().await?;
    site::run(west, "replication failover --yes").await?;
    put_gradually(west, table, INITIAL_ROWS..200).await?;

    east.launch_all().await?;
    await_equal(&[west, east], table, 8, 200).await?;
    check_saved(east, table, 1000..1100).await
}

/// `east` is promoted without knowing of three splits. One is repeated there, one is given up, and one is copied back.
async fn fail_over_before_split(west: &mut Cluster, east: &mut Cluster) -> Result<()> {
    let tables = ["repeated", "abandoned", "kept"];
    for table in tables {
        create(west, table).await?;
    }
    kill_all(east)?;
    for table in tables {
        put(west, table, INITIAL_ROWS..150).await?;
        split(west, table, 4).await?;
        put(west, table, 150..200).await?;
    }
    kill_all(west)?;

    east.launch_all().await?;
    site::run(east, "replication failover --yes").await?;
    west.launch_all().await?;
    await_line(east, "replication status --tables", "the primary lacks a split").await?;
    for table in tables {
        await_rows(west, table, 0..200).await?;
    }

    let repair = |table: &str, from: &str| {
        format!("replication repair --table {DB}.{table} --from {from} --yes")
    };
    site::run(east, &repair("kept", "west")).await?;
    site::run(west, &repair("abandoned", "east")).await?;
    split(east, "repeated", 8).await?;
    await_equal(&[east, west], "kept", 4, 200).await?;

    for (table, partitions) in tables.into_iter().zip([8, INITIAL_PARTITIONS]) {
        await_equal(&[east, west], table, partitions, INITIAL_ROWS).await?;
        check_saved(west, table, INITIAL_ROWS..200).await?;
    }
    Ok(())
}

/// While a table splits, `west` takes over, and `north` becomes a new standby of all tables.
async fn switch_over_during_split(east: &Cluster, west: &Cluster, north: &Cluster) -> Result<()> {
    let table = "moved";
    create(east, table).await?;
    site::run(east, &split_command(table, 64)).await?;
    until_ok("the split has begun", WAIT_TIMEOUT, async || {
        ensure!(partition_count(east, table).await? > INITIAL_PARTITIONS, "it has not");
        Ok(())
    })
    .await?;

    put(east, table, INITIAL_ROWS..200).await?;
    site::run(east, "replication switchover west").await?;
    let count = partition_count(east, table).await?;
    ensure!(count < 64, "the switchover has waited for the end of the split");

    site::run(west, &format!("replication add north --standby {}", north.nameservers())).await?;
    put_gradually(west, table, 200..400).await?;
    await_equal(&[west, east, north], table, 64, 400).await?;
    site::run(west, "replication verify north").await?;
    Ok(())
}
