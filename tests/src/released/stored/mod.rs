//! The data in the recorded clusters. Each level has a module that writes what the level added, lists it, and changes it.
//!
//! This is ordinary test code, which follows the client's API. The lines of a listing must keep their form, because they
//! are compared with the recorded ones.

pub mod level_1;
pub mod level_2;
pub mod level_3;
pub mod level_4;
pub mod level_5;
pub mod level_6;
mod points;
pub mod standbys;
pub mod zones_and_quotas;

use anyhow::{Result, ensure};
use stela_client::{Client, NewTable};
use stela_proto::nameserver::TableName;

use super::WAIT_TIMEOUT;
use super::level::Level;
use crate::wait::until_ok;
use crate::workload::await_fully_replicated;

/// 2100-01-01 at midnight UTC, which no time to live reaches.
const LATER: u64 = 4_102_444_800_000;

/// Writes the tables of levels 1 to 5, and points through the HTTP API at `endpoint`. The cluster must not require a
/// login yet.
pub async fn write(client: &Client, endpoint: &str) -> Result<()> {
    Box::pin(level_1::write(client)).await?;
    Box::pin(level_2::write(client)).await?;
    Box::pin(level_3::write(client)).await?;

    Box::pin(level_4::write(client)).await?;
    points::write_level_4(endpoint).await?;
    Box::pin(zones_and_quotas::write(client)).await?;

    Box::pin(level_5::write(client)).await?;
    points::write_level_5(endpoint).await?;
    client.admin().conf_set("default_min_insync", "majority").await?;
    Ok(())
}

/// Lists everything that the cluster of a level stores, one fact per line.
pub async fn read(level: Level, client: &Client) -> Result<String> {
    let mut facts = level_1::read(client).await?;
    if level >= Level(2) {
        facts += &level_2::read(client).await?;
    }
    if level >= Level(3) {
        facts += &level_3::read(client).await?;
    }
    if level >= Level(4) {
        facts += &level_4::read(client).await?;
        facts += &zones_and_quotas::read(client).await?;
    }
    if level >= Level(5) {
        facts += &level_5::read(client).await?;
        facts += &level_5::read_timeline(client).await?;
    }
    if level >= Level(6) {
        facts += &level_6::read(client).await?;
        facts += &level_6::read_settings(client).await?;
    }
    Ok(facts)
}

/// Writes to the cluster of a level, and checks that what it has stored still takes effect.
pub async fn change(level: Level, client: &Client, endpoint: &str) -> Result<()> {
    use_new_table(client).await?;
    Box::pin(level_1::change(client)).await?;
    if level >= Level(2) {
        Box::pin(level_2::change(client)).await?;
    }
    if level >= Level(3) {
        Box::pin(level_3::change(client)).await?;
    }
    if level >= Level(4) {
        Box::pin(level_4::change(client)).await?;
        points::change_level_4(client, endpoint).await?;
        Box::pin(zones_and_quotas::change(client)).await?;
    }
    if level >= Level(5) {
        Box::pin(level_5::change(client)).await?;
        points::change_level_5(client, endpoint).await?;
    }
    if level >= Level(6) {
        Box::pin(level_6::change(client)).await?;
    }
    Ok(())
}

/// Creates a database and a table, and reads a row back from it.
async fn use_new_table(client: &Client) -> Result<()> {
    client.create_db("another").await?;
    client.create_table(NewTable::new("new").in_db("another").partitions(1).replicas(2)).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;

    let table = client.table("another", "new").await?;
    client.put(&table, vec![table.plain("key", "value", LATER)]).await?;
    ensure!(table.count("key").await? == 1, "the new table lacks its row");
    Ok(())
}

/// Makes a snapshot of a partition, and waits until it is complete.
pub async fn flush(client: &Client, db: &str, table: &str, pid: u32) -> Result<()> {
    let name = TableName { db: db.into(), name: table.into(), tid: 0 };
    client.admin().make_snapshot(name, pid).await?;
    await_operations(client).await
}

async fn await_operations(client: &Client) -> Result<()> {
    until_ok("all operations have ended", WAIT_TIMEOUT, async || {
        let ops = client.admin().show_op_status("", "", None).await?.ops;
        ensure!(ops.iter().all(|op| op.end_time != 0), "{ops:?}");
        Ok(())
    })
    .await
}

/// Doubles the partitions of a table, and waits until the job has succeeded.
pub async fn split(client: &Client, db: &str, table: &str) -> Result<()> {
    let admin = client.admin();
    let partitions = 2 * client.table(db, table).await?.schema().partition_num;
    until_ok("the table can split", WAIT_TIMEOUT, async || {
        Ok(admin.plan_split(db, table, partitions).await?)
    })
    .await?;

    let id = admin.split_table(db, table, partitions).await?.job;
    until_ok("the split has succeeded", WAIT_TIMEOUT, async || {
        let jobs = admin.show_jobs(id).await?.jobs;
        ensure!(jobs.first().is_some_and(|job| job.status == "kDone"), "{jobs:?}");
        Ok(())
    })
    .await
}
