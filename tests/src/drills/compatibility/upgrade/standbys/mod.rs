//! A primary and a standby that run different versions: this one, and `STELA_OTHER` or the newest release. The scenario
//! runs twice, so that each version starts as the primary once.
//!
//! The standby first copies a snapshot with runs and dead rows. While a client writes, the table is altered, and the
//! clusters switch over and back. The standby then fails over while the primary has a row more. Finally, the old cluster
//! is upgraded one server at a time. If this version has a higher format level, neither cluster may activate it before
//! then, and a cluster at that level must reject an old standby.
//!
//! Pass: the writer sees no error. After every step, both clusters have each acknowledged row once, and their checksums
//! are equal. The row that the failover removes is in `lost+found`.

mod writer;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, Ttl};
use stela_proto::nameserver::TableName;
use stela_types::level::Level;

use self::writer::Writer;
use super::other_version;
use crate::cluster::{Cluster, Setup};
use crate::drills::compatibility::rolling_restart::OTHER;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, WAIT_TIMEOUT, await_standbys};
use crate::wait::until_ok;
use crate::workload::{DB, await_fully_replicated, await_supported_level, create_table};

const TABLE: &str = "orders";
const PARTITIONS: u32 = 2;
/// The number of keys over which the rows are spread.
const KEYS: u64 = 8;
/// The rows that are flushed before the standby is added, and those of the first key that are then deleted.
const INITIAL_ROWS: u64 = 400;
const DELETED_ROWS: u64 = 10;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let other = std::env::var(OTHER).unwrap_or_else(|_| other_version::previous_release().commit);
    let old = other_version::binary(&other)?;

    let mut outcome = Outcome::Pass;
    for (version, upgraded) in [("old", 1), ("new", 0)] {
        println!("the {version} version starts as the primary");
        let setup = setup(Some(old.clone()));
        let mut clusters = [Cluster::start(&setup).await?, Cluster::start(&setup).await?];
        upgrade_with_hold(&mut clusters[upgraded]).await?;
        let [east, west] = &mut clusters;
        let scenario = Box::pin(run_scenario(east, west)).await;
        outcome = outcome.max(verdict::conclude_all(plan, clusters, scenario));
    }

    let new = Cluster::start(&setup(None)).await?;
    let old = Cluster::start(&setup(Some(old))).await?;
    let rejected = check_lower_level_is_rejected(&new, &old).await;
    Ok(outcome.max(verdict::conclude_all(plan, [new, old], rejected)))
}

/// Restarts a cluster with this version, and keeps it at its format level.
async fn upgrade_with_hold(cluster: &mut Cluster) -> Result<()> {
    site::run(cluster, "cluster level --hold").await?;
    for server in 0..cluster.servers.len() {
        cluster.stop(server)?;
        cluster.servers[server].program = None;
    }
    cluster.launch_all().await
}

async fn level_of(cluster: &Cluster) -> Result<Level> {
    let mut replies = cluster.client().await?.admin().show_level().await;
    let (_, reply) = replies.pop().context("the cluster has no nameserver")?;
    Ok(Level(reply?.level))
}

/// Checks that a primary rejects a standby at a lower level, and leaves it writable.
async fn check_lower_level_is_rejected(new: &Cluster, old: &Cluster) -> Result<Vec<Promise>> {
    if level_of(old).await? == Level::KNOWN {
        return Ok(Vec::new());
    }

    let add = format!("replication add west --standby {}", old.nameservers());
    site::run_rejected(new, &add, "upgrade the standby's servers").await?;
    create_table(&old.client().await?, TABLE, PARTITIONS, 2).await?;
    Ok(vec![Promise::new("a standby at a lower level is rejected", true)])
}

fn setup(program: Option<PathBuf>) -> Setup {
    Setup { nameservers: 1, tablets: 2, program, ..Setup::default() }
}

async fn run_scenario(east: &mut Cluster, west: &mut Cluster) -> Result<Vec<Promise>> {
    write_initial_rows(&east.client().await?).await?;

    let add = format!("replication add west --standby {} --primary-alias east", west.nameservers());
    site::run(east, &add).await?;
    let old_level = level_of(east).await?;
    site::run(east, "cluster level --release").await?;
    site::run(west, "cluster level --release").await?;

    let writer = Writer::start([east, west], INITIAL_ROWS).await?;
    writer.verify(east).await.context("after the first copy")?;
    for (primary, successor, alias, kept_rows) in
        [(&*east, &*west, "west", 1 << 20), (west, east, "east", 1 << 21)]
    {
        change_ttl(primary, successor, kept_rows).await?;
        site::run(primary, &format!("replication switchover {alias}")).await?;
        writer
            .verify(successor)
            .await
            .with_context(|| format!("after the switchover to {alias}"))?;
    }
    let rows = writer.finish().await?;
    check_rows(east, west, rows).await.context("after the switchovers")?;

    fail_over(east, west).await.context("failing over")?;
    check_rows(west, east, rows).await.context("after the failover")?;

    let levels = [level_of(east).await?, level_of(west).await?];
    ensure!(levels == [old_level; 2], "the levels rose to {levels:?} before the upgrade");

    let writer = Writer::start([east, west], rows).await?;
    upgrade(east, &writer).await?;
    upgrade(west, &writer).await?;
    await_supported_level(&west.client().await?).await?;
    ensure!(level_of(east).await? == Level::KNOWN, "the primary's level rose before the standby's");
    writer.verify(west).await.context("after the upgrade")?;

    let rows = writer.finish().await?;
    check_rows(west, east, rows).await.context("after the upgrade")?;
    Ok(vec![Promise::new(format!("both clusters have all {rows} acknowledged rows once"), true)])
}

fn key(row: u64) -> String {
    format!("key{}", row % KEYS)
}

/// Leaves runs and dead rows in the table's snapshots. Row `n` has the time `n + 1`.
async fn write_initial_rows(client: &Client) -> Result<()> {
    let table = create_table(client, TABLE, PARTITIONS, 2).await?;
    let rows = (0..INITIAL_ROWS).map(|row| table.plain(key(row), "value", row + 1));
    client.put(&table, rows.collect()).await?;
    flush(client).await?;
    table.delete(key(0).as_str()).until(DELETED_ROWS * KEYS).await?;
    flush(client).await
}

async fn flush(client: &Client) -> Result<()> {
    let admin = client.admin();
    for pid in 0..PARTITIONS {
        admin.make_snapshot(TableName { db: DB.into(), name: TABLE.into(), tid: 0 }, pid).await?;
    }
    until_ok("the snapshots are complete", WAIT_TIMEOUT, async || {
        let ops = admin.show_op_status("", "", None).await?.ops;
        ensure!(ops.iter().all(|op| op.end_time != 0), "{ops:?}");
        Ok(())
    })
    .await
}

/// Changes the table's definition on the primary, and waits until the standby has copied it.
async fn change_ttl(primary: &Cluster, standby: &Cluster, kept_rows: u64) -> Result<()> {
    let ttl = Ttl::either(0, kept_rows);
    primary.client().await?.table(DB, TABLE).await?.set_ttl(ttl, None).await?;
    let client = standby.client().await?;
    until_ok("the standby has the new TTL", WAIT_TIMEOUT, async || {
        let tables = client.tables(DB).await?;
        ensure!(tables.iter().any(|table| table.definition.indexes[0].ttl.lat == kept_rows));
        Ok(())
    })
    .await
}

/// Promotes `west` while `east` is down and has a row more, and lets `east` return as the standby.
async fn fail_over(east: &mut Cluster, west: &mut Cluster) -> Result<()> {
    (0..west.servers.len()).try_for_each(|server| west.kill(server))?;
    let client = east.client().await?;
    let table = client.table(DB, TABLE).await?;
    client.put(&table, vec![table.plain(key(1), "only in east", 1)]).await?;
    (0..east.servers.len()).try_for_each(|server| east.kill(server))?;

    west.launch_all().await?;
    site::run(west, "replication failover --yes").await?;
    east.launch_all().await?;
    await_standbys(west).await?;

    let saved = site::saved_rows(east, &format!("{DB}.{TABLE}")).await?;
    ensure!(
        !saved.is_empty() && saved.iter().all(|value| value == "only in east"),
        "lost+found has {saved:?}"
    );
    Ok(())
}

/// Restarts each server that runs the old version with this one.
async fn upgrade(cluster: &mut Cluster, writer: &Writer) -> Result<()> {
    let client = cluster.client().await?;
    for server in 0..cluster.servers.len() {
        if cluster.servers[server].program.take().is_none() {
            continue;
        }

        await_fully_replicated(&client, WAIT_TIMEOUT).await?;
        cluster.stop(server)?;
        cluster.launch(server)?;
        cluster.await_ready(server).await?;
        writer.await_progress().await?;
    }
    Ok(())
}

/// Checks that both clusters have exactly the first `rows` rows, apart from the deleted ones.
async fn check_rows(primary: &Cluster, standby: &Cluster, rows: u64) -> Result<()> {
    await_standbys(primary).await?;
    site::run(primary, "replication verify").await?;

    for cluster in [primary, standby] {
        let table = cluster.client().await?.table(DB, TABLE).await?;
        for first in 0..KEYS {
            let deleted = if first == 0 { DELETED_ROWS } else { 0 };
            let expected = (first + deleted * KEYS..rows).step_by(KEYS as usize).map(|row| row + 1);
            let stored: Vec<(String, String, u64)> = table.scan(key(first).as_str()).await?;
            let times: Vec<u64> = stored.iter().rev().map(|(.., time)| *time).collect();
            let is_complete = times.iter().copied().eq(expected);
            ensure!(
                is_complete,
                "{} of {} has the times {times:?}",
                key(first),
                cluster.nameservers()
            );
        }
    }
    Ok(())
}
