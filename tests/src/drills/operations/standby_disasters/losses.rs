//! The primary loses rows that a standby has.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use super::{await_line, await_rows, kill_all, put, restore_disks, shell, snapshot_disks};
use crate::cluster::{Cluster, stela};
use crate::site::{self, await_standbys, run_rejected};
use crate::workload::{DB, create_table};

/// Waits until the doctor offers to repair a table from a cluster, and runs the command as printed.
async fn repair_as_advised(cluster: &Cluster, table: &str, from: &str) -> Result<()> {
    let advice = format!("stela replication repair --table {DB}/{table} --from {from}");
    let line = await_line(cluster, "doctor", &advice).await?;
    let output =
        Command::from(stela()?).args(line.split(' ').skip(1)).arg("--yes").output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Destroys the disks of all replicas of one partition, whose rows are both in runs and in the log.
pub(super) async fn lose_partition(east: &mut Cluster) -> Result<()> {
    let client = east.client().await?;
    create_table(&client, "orders", 3, 2).await?;
    put(east, "orders", 0..500).await?;
    shell(east, "makesnapshot orders 0").await?;
    put(east, "orders", 500..1000).await?;
    await_standbys(east).await?;

    let tables = client.admin().show_table(DB, "orders", false).await?.tables;
    let replicas = tables[0].partitions[0].replicas.iter();
    let lost: Vec<usize> = replicas.filter_map(|replica| east.find(&replica.endpoint)).collect();
    for index in &lost {
        east.kill(*index)?;
    }
    for index in lost {
        east.wipe(index)?;
        east.launch(index)?;
    }

    await_line(east, "ops elect --unclean --all", "The standby west has").await?;
    repair_as_advised(east, "orders", "west").await?;
    await_rows(east, "orders", 0..1000).await?;

    put(east, "orders", 1000..1100).await?;
    site::run(east, "replication verify").await?;
    Ok(())
}

/// Restores all of the primary's disks from a snapshot that lacks rows, a table and a change of a TTL.
pub(super) async fn roll_back(east: &mut Cluster, west: &Cluster) -> Result<()> {
    shell(east, "create undone 0 1 1").await?;
    shell(east, "create recent latest:1 1 1").await?;
    await_standbys(east).await?;
    snapshot_disks(east).await?;

    shell(east, "create later 0 2 2").await?;
    shell(east, "setttl recent latest 9").await?;
    put(east, "orders", 1100..1200).await?;
    for table in ["undone", "recent", "later"] {
        put(east, table, 0..100).await?;
    }
    await_standbys(east).await?;

    restore_disks(east).await?;
    // The primary's log becomes longer than the one that will replace it.
    for first in (1200..1300).step_by(10) {
        put(east, "orders", first..first + 10).await?;
    }
    put(east, "undone", 100..150).await?;

    await_line(east, "replication status", "diverged").await?;
    run_rejected(east, "replication switchover west", "has diverged").await?;
    await_rows(west, "orders", 0..1200).await?;
    keep_standbys_version(east, west).await?;
    keep_primarys_version(east, west).await
}

async fn keep_standbys_version(east: &Cluster, west: &Cluster) -> Result<()> {
    for (table, rows) in [("orders", 1200), ("recent", 100), ("later", 100)] {
        repair_as_advised(east, table, "west").await?;
        await_rows(east, table, 0..rows).await?;
    }

    // The writes after the rollback have moved to lost+found, on every replica.
    let files = site::rows(east, "lost list").await?;
    for file in files.iter().filter(|file| file["table"] == format!("{DB}.orders")) {
        let endpoint = file["endpoint"].as_str().context("no endpoint")?;
        let name = file["name"].as_str().context("no name")?;
        site::run(east, &format!("lost insert {endpoint} {name} --all-missing --yes")).await?;
    }
    await_rows(west, "orders", 0..1300).await
}

async fn keep_primarys_version(east: &Cluster, west: &Cluster) -> Result<()> {
    repair_as_advised(east, "undone", "east").await?;
    await_rows(west, "undone", 100..150).await?;
    let saved = BTreeSet::from_iter(site::saved_rows(west, &format!("{DB}.undone")).await?);
    ensure!(saved == (0..100).map(|n| n.to_string()).collect(), "lost+found has {saved:?}");

    // A repair of a table that has not diverged loses nothing in either direction.
    for (target, from) in [(west, "east"), (east, "west")] {
        site::run(target, &format!("replication repair --table {DB}.orders --from {from} --yes"))
            .await?;
        await_rows(target, "orders", 0..1300).await?;
    }
    site::run(east, "replication verify").await?;
    Ok(())
}

/// Promotes `west`, which has never received one of the tables of `north`.
pub(super) async fn promote_without_copy(north: &mut Cluster, west: &mut Cluster) -> Result<()> {
    kill_all(west)?;
    shell(north, "create uncopied 0 2 1").await?;
    put(north, "uncopied", 0..100).await?;
    kill_all(north)?;

    west.launch_all().await?;
    site::run(west, "replication failover --yes").await?;
    north.launch_all().await?;
    await_line(north, "doctor", "the primary lacks the table").await?;
    await_rows(north, "uncopied", 0..100).await?;

    repair_as_advised(north, "uncopied", "north").await?;
    await_rows(west, "uncopied", 0..100).await?;
    site::run(west, "replication verify north").await?;
    Ok(())
}
