//! A standby is smaller than its primary, is stuck, has missed a change of the group, or has another clock.

use anyhow::{Context as _, Result, ensure};

use super::{await_line, await_rows, kill_all, put, shell};
use crate::cluster::{Cluster, Role};
use crate::faults::{Clock, Faults};
use crate::site::{self, WAIT_TIMEOUT, await_standbys, run_rejected};
use crate::wait::until_ok;
use crate::workload::DB;

const HOUR_MS: i64 = 3_600_000;

/// Retries a switchover until its preconditions hold.
async fn switch_over(primary: &Cluster, alias: &str) -> Result<()> {
    await_line(
        primary,
        &format!("replication switchover {alias}"),
        &format!("{alias} is the primary"),
    )
    .await
    .map(drop)
}

/// Makes a round trip through the smaller `west`, which has a dropped table on a dead tablet on the way back.
pub(super) async fn switch_over_and_back(east: &Cluster, west: &mut Cluster) -> Result<()> {
    shell(east, "create strict 0 1 3 min_insync=3").await?;
    site::run(west, &format!("quota set {DB} --max-bytes 1")).await?;
    await_standbys(east).await?;
    run_rejected(east, "replication switchover west", "has reached its storage quota").await?;
    site::run(west, &format!("quota set {DB} --max-bytes 1GiB")).await?;

    switch_over(east, "west").await?;
    await_standbys(west).await?;
    for table in ["undone", "recent"] {
        shell(west, &format!("drop {table}")).await?;
    }
    shell(west, "create scratch 0 2 1").await?;
    await_standbys(west).await?;
    await_declared_minimum(east, 3).await?;
    site::run(west, &format!("table set {DB}.strict min_insync=1")).await?;
    await_declared_minimum(east, 1).await?;

    let dead = west.servers_with_role(Role::Tablet)[0];
    west.kill(dead)?;
    await_line(west, "doctor", "is offline").await?;
    run_rejected(west, "replication switchover east", "scratch").await?;
    shell(west, "drop scratch").await?;
    switch_over(west, "east").await?;
    west.launch(dead)?;
    await_standbys(east).await
}

async fn await_declared_minimum(cluster: &Cluster, expected: u32) -> Result<()> {
    let admin = cluster.client().await?.admin();
    until_ok("the table has its declared min_insync", WAIT_TIMEOUT, async || {
        let row = admin.show_table(DB, "strict", false).await?.tables.pop();
        let actual = row.and_then(|row| row.table).context("no table")?.min_insync;
        ensure!(actual == expected, "it has {actual}");
        Ok(())
    })
    .await
}

async fn set_clocks(cluster: &mut Cluster, offset_ms: i64) -> Result<()> {
    let clock = Clock { offset_ms, ..Clock::default() };
    for server in 0..cluster.servers.len() {
        cluster.inject_faults(server, Faults { clock, ..Faults::default() }).await?;
    }
    Ok(())
}

/// Checks that a stuck standby fails a verification, and knows its lag although its clock is an hour behind.
pub(super) async fn skew_clock(east: &Cluster, west: &mut Cluster) -> Result<()> {
    kill_all(west)?;
    let tablets = west.servers_with_role(Role::Tablet);
    for tablet in &tablets {
        west.servers[*tablet].extra.flags.push("--disk_reserve_mb=100000000".into());
    }
    west.launch_all().await?;
    await_line(east, "replication status", "disk").await?;
    put(east, "strict", 0..10).await?;
    await_line(east, &format!("replication verify --table {DB}.strict"), "the standby lags")
        .await?;

    set_clocks(west, -HOUR_MS).await?;
    await_line(west, "doctor", "the clock of east is").await?;
    let status = west.client().await?.admin().show_replication().await?;
    let lag_ms = status.standbys().next().and_then(|own| own.lag_ms).context("no lag")?;
    ensure!((10_000..HOUR_MS as u64 / 2).contains(&lag_ms), "the lag is {lag_ms} ms");

    for tablet in &tablets {
        west.servers[*tablet].extra.flags.pop();
    }
    set_clocks(west, 0).await
}

/// Adds and promotes `north` while `west` is down. Then lets `west` miss rows that `east` has as a standby.
pub(super) async fn fail_over_to_late_standby(
    east: &mut Cluster,
    west: &mut Cluster,
    north: &mut Cluster,
) -> Result<()> {
    kill_all(west)?;
    site::run(east, &format!("replication add north --standby {}", north.nameservers())).await?;
    await_line(east, "replication verify north", "partitions are equal.").await?;
    kill_all(east)?;
    site::run(north, "replication failover --yes").await?;
    west.launch_all().await?;
    await_rows(west, "strict", 0..10).await?;

    east.launch_all().await?;
    await_standbys(north).await?;
    kill_all(west)?;
    put(north, "strict", 10..20).await?;
    await_rows(east, "strict", 0..20).await?;
    kill_all(north)?;
    west.launch_all().await?;
    await_line(
        west,
        "replication failover",
        &format!("the standby east is further ahead in {DB}/strict"),
    )
    .await?;

    north.launch_all().await?;
    await_standbys(north).await?;
    kill_all(east)
}
