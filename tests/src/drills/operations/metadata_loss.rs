//! All nameservers lose their disks while clients write rows. New nameservers are restored from a metadata backup, as
//! described in `docs/operate/disaster-recovery.md`. The backup predates the newest table and the latest replica move.
//!
//! Pass: no data is lost, all tables exist, including the newest, the moved replica is found, and three nameservers are
//! voters.

use std::process::Output;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use stela_client::{ReadFrom, TableHandle};
use stela_proto::nameserver::TableName;

use crate::cluster::{Role, stela};
use crate::drills::operations::membership::{await_voters, promote};
use crate::drills::operations::random_commands::await_ops;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, create_table, leaders};

/// A table that is created after the metadata backup.
const LATE_TABLE: &str = "late";
/// A table whose replica moves to another tablet after the metadata backup.
const MOVED_TABLE: &str = "moved";

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;
    stage.load.await_acked(2000).await?;
    let moved = create_table(&stage.client, MOVED_TABLE, 1, 1).await?;
    stage.await_fully_replicated().await?;
    stage.client.put(&moved, vec![moved.plain("key", "value", 1)]).await?;

    let file = stage.cluster.root().join("metadata");
    let file = file.to_string_lossy().into_owned();
    let endpoints = stage.cluster.nameservers().to_owned();
    run_stela(&["cluster", "backup", "--to", &file, "--nameservers", &endpoints]).await?;

    // The backup knows neither of these two changes.
    move_replica(&stage, &moved).await?;
    let late = create_table(&stage.client, LATE_TABLE, 4, 3).await?;
    stage.client.put(&late, vec![late.plain("key", "value", 1)]).await?;
    stage.await_fully_replicated().await?;

    let nameservers = stage.cluster.servers_with_role(Role::Nameserver);
    for server in &nameservers {
        stage.cluster.kill(*server)?;
    }
    let started = Instant::now();
    for server in &nameservers {
        stage.cluster.wipe(*server)?;
    }

    // One nameserver starts from the backup, and adopts the newer state from the tablets.
    let first = nameservers[0];
    let others = &nameservers[1..];
    let dir = stage.cluster.servers[first].dir.to_string_lossy().into_owned();
    let endpoint = stage.cluster.servers[first].endpoint.clone();
    run_stela(&["cluster", "restore", &file, "--to", &dir, "--endpoint", &endpoint]).await?;
    stage.cluster.launch(first)?;
    stage.cluster.await_ready(first).await?;
    run_stela(&["cluster", "adopt", "--yes", "--nameservers", &endpoint]).await?;
    stage.await_fully_replicated().await?;
    println!("every partition is served {:.3?} after the loss", started.elapsed());

    for server in others {
        stage.cluster.launch(*server)?;
        stage.cluster.await_ready(*server).await?;
        promote(&stage, *server).await?;
    }
    await_voters(&stage, nameservers.len()).await?;
    stage.load.await_acked(2000).await?;

    let mut has_row = Vec::new();
    for (name, time) in [(LATE_TABLE, 1), (MOVED_TABLE, 1), (MOVED_TABLE, 2)] {
        let table = stage.client.table(DB, name).await?;
        let index = table.first_index();
        let row = stage.client.get(&table, index, b"key", time, ReadFrom::Leader).await?;
        has_row.push(row.is_some());
    }

    let tables = stage.client.admin().show_table(DB, "", false).await?.tables.len();
    let promises = [
        Promise::new(format!("{tables} tables are there"), tables == TABLES.len() + 2),
        Promise::new("the table that was created later has its row", has_row[0]),
        Promise::new("the table that was moved has its rows", has_row[1] && has_row[2]),
    ];
    stage.conclude(&promises).await
}

/// Moves the only replica of a table to another tablet, and writes a row there.
async fn move_replica(stage: &Stage, table: &Arc<TableHandle>) -> Result<()> {
    let admin = stage.client.admin();
    let name = || TableName { db: DB.into(), name: MOVED_TABLE.into(), tid: 0 };
    let led = leaders(&stage.client, MOVED_TABLE).await?;
    let from = led.keys().next().context("the table has no leader")?;
    let tablets = stage.cluster.servers_with_role(Role::Tablet);
    let mut to = tablets.iter().map(|server| &stage.cluster.servers[*server].endpoint);
    let to = to.find(|endpoint| *endpoint != from).context("there is no other tablet")?;

    admin.add_replica(name(), vec![0], to).await?;
    await_ops(stage).await?;
    admin.change_leader(DB, MOVED_TABLE, 0, to).await?;
    await_ops(stage).await?;
    admin.del_replica(name(), vec![0], from).await?;
    await_ops(stage).await?;
    stage.client.put(table, vec![table.plain("key", "value", 2)]).await?;
    Ok(())
}

/// Runs a `stela` command, prints its output, and returns an error unless it succeeds.
pub(crate) async fn run_stela(args: &[&str]) -> Result<Output> {
    let mut command = stela()?;
    command.args(args);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output)
}
