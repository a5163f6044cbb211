//! Emulates OpenMLDB's operations tool call by call. The drill runs the same commands (with identical arguments,
//! including spaces), parses their tables by column position, waits on the last row of `showopstatus`, and sends the
//! same POST requests.
//!
//! All seven operations of the tool run against three nameservers and four tablets: `recoverdata` with every partition
//! in need of repair, `scaleout` onto an empty tablet, `scalein`, `pre-upgrade` and `post-upgrade` around a restart,
//! `showopstatus` and `showtablestatus`.
//!
//! Pass: every operation succeeds, every replica is alive, every acknowledged row is readable, and `auto_failover` has
//! its original value.

mod tool;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, ReadFrom};

use self::tool::Tool;
use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::site;
use crate::workload::{DB, create_table};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const ROWS: usize = 200;

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let setup = Setup { tablets: 4, ..Setup::default() };
    let mut cluster = Cluster::start(&setup).await?;
    let client = cluster.client().await?;

    // Keep the last tablet down while the tables are created, so that it starts out empty.
    let last = *cluster.servers_with_role(Role::Tablet).last().context("no tablet")?;
    cluster.kill(last)?;
    await_offline(&client, &cluster.servers[last].endpoint).await?;
    create_table(&client, "t", 2, 3).await?;
    create_table(&client, "one", 2, 1).await?;
    cluster.launch(last)?;
    cluster.await_ready(last).await?;
    let rows = write_rows(&client).await?;

    // The tool must also handle partitions that a split has created.
    await_replicas_alive(&client).await?;
    site::run(&cluster, &format!("table split {DB}.t --partitions 4 --wait")).await?;

    // With `auto_failover` off, restarted replicas are not recovered automatically, so `recoverdata` has to repair
    // them.
    client.admin().conf_set("auto_failover", "false").await?;
    for server in cluster.servers_with_role(Role::Tablet) {
        cluster.kill(server)?;
    }
    cluster.launch_all().await?;
    let tool = Tool::connect(&cluster)?;
    run_operation(&tool, "recoverdata", Tool::recover_data).await?;
    let repaired = tool.posts.get() > 0;
    await_replicas_alive(&client).await?;
    client.admin().conf_set("auto_failover", "true").await?;

    run_operation(&tool, "scaleout", Tool::scale_out).await?;
    let counts = replica_counts(&client).await?;
    ensure!(counts.len() == 4, "after scaleout the replicas are {counts:?}");
    println!("replicas after scaleout: {:?}", counts.values().collect::<Vec<_>>());

    let leaving = cluster.servers[last].endpoint.clone();
    run_operation(&tool, "scalein", async |tool| tool.scale_in(&leaving).await).await?;
    let counts = replica_counts(&client).await?;
    ensure!(!counts.contains_key(&leaving), "after scalein the replicas are {counts:?}");

    upgrade_first_tablet(&mut cluster, &client, &tool).await?;

    for server in cluster.servers_with_role(Role::Nameserver) {
        tool.await_same_reply_as_leader(&cluster.servers[server].endpoint).await?;
    }
    println!("showopstatus: {} rows", tool.show_op_status()?);
    println!("showtablestatus: {} tables", tool.show_table_status()?);

    await_replicas_alive(&client).await?;
    verify_rows(&client, &rows).await?;
    let auto_failover = client.admin().conf_get("auto_failover").await?.rows;
    ensure!(
        auto_failover.iter().all(|row| row.value == "true"),
        "auto_failover is left as {auto_failover:?}"
    );
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    println!("{} rows acknowledged and read back", rows.len());
    println!("{} commands and {} posts", tool.commands.get(), tool.posts.get());
    Ok(if repaired { Outcome::Pass } else { Outcome::Unknown })
}

/// Restarts the first tablet between `pre-upgrade` and `post-upgrade`.
async fn upgrade_first_tablet(cluster: &mut Cluster, client: &Client, tool: &Tool) -> Result<()> {
    let first = *cluster.servers_with_role(Role::Tablet).first().context("no tablet")?;
    let endpoint = cluster.servers[first].endpoint.clone();
    let mut moved = Vec::new();
    run_operation(tool, "pre-upgrade", async |tool| {
        moved = tool.pre_upgrade(&endpoint).await?;
        Ok(())
    })
    .await?;
    ensure!(!moved.is_empty(), "there was nothing to move");

    cluster.stop(first)?;
    cluster.launch(first)?;
    cluster.await_ready(first).await?;
    await_replicas_alive(client).await?;
    run_operation(tool, "post-upgrade", async |tool| tool.post_upgrade(&endpoint, &moved).await)
        .await
}

/// Runs an operation as the tool does: disables `auto_failover`, and enables it again afterwards if it was on.
async fn run_operation(
    tool: &Tool,
    name: &str,
    operation: impl AsyncFnOnce(&Tool) -> Result<()>,
) -> Result<()> {
    let started = Instant::now();
    let was_on = tool.ns("confget auto_failover", None)?.contains("true");
    if was_on {
        tool.ns("confset auto_failover false", None)?;
    }
    operation(tool).await.with_context(|| name.to_owned())?;
    if was_on {
        tool.ns("confset auto_failover true", None)?;
    }
    println!("{name}: done in {:.1?}", started.elapsed());
    Ok(())
}

async fn write_rows(client: &Client) -> Result<Vec<(&'static str, String)>> {
    let mut rows = Vec::new();
    for name in ["t", "one"] {
        let handle = client.table(DB, name).await?;
        for n in 0..ROWS / 2 {
            let key = format!("{name}-{n}");
            let row = handle.plain(key.clone(), key.clone(), 1);
            client.put(&handle, vec![row]).await.map_err(|e| anyhow::anyhow!("{e:?}"))?;
            rows.push((name, key));
        }
    }
    Ok(rows)
}

async fn verify_rows(client: &Client, rows: &[(&str, String)]) -> Result<()> {
    for (name, key) in rows {
        let handle = client.table(DB, name).await?;
        let index = handle.first_index();
        let stored = client.get(&handle, index, key.as_bytes(), 0, ReadFrom::Leader).await?;
        ensure!(stored.is_some_and(|(_, value)| value == *key), "row {key} is lost");
    }
    Ok(())
}

/// Returns the number of replicas on each tablet.
async fn replica_counts(client: &Client) -> Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    let tables = client.admin().show_table(DB, "", false).await?.tables;
    for replica in
        tables.iter().flat_map(|table| &table.partitions).flat_map(|partition| &partition.replicas)
    {
        *counts.entry(replica.endpoint.clone()).or_default() += 1;
    }
    Ok(counts)
}

async fn await_replicas_alive(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let tables = client.admin().show_table(DB, "", false).await?.tables;
        let is_healthy = |partition: &stela_proto::nameserver::PartitionRow| {
            partition.serving && partition.replicas.iter().all(|replica| replica.alive)
        };
        if tables.iter().flat_map(|table| &table.partitions).all(is_healthy) {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "not fully replicated: {tables:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn await_offline(client: &Client, endpoint: &str) -> Result<()> {
    let started = Instant::now();
    loop {
        let tablets = client.admin().show_tablet().await?.tablets;
        if tablets.iter().any(|tablet| tablet.endpoint == endpoint && !tablet.healthy) {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{endpoint} is not reported as offline");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
