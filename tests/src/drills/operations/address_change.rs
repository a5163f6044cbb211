//! Moves every server to a new address: first all together, as in a move to another network, and then one by one under
//! load.
//!
//! Pass: the servers find each other and their data without operator commands, and no data is lost.

use std::time::{Duration, Instant};

use anyhow::Result;
use stela_client::ReadFrom;

use crate::cluster::{Cluster, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_fully_replicated, create_table, fill};

/// The number of rows in the cluster whose servers all move together.
const ROWS: u64 = 10_000;
const BATCH_ROWS: usize = 500;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let (rows_found, recovery_time) = move_all_servers().await?;
    println!(
        "all at once: {rows_found} of {ROWS} rows are there, {recovery_time:.3?} after the start"
    );

    let mut stage = Stage::start(plan, StageConfig::default()).await?;
    let mut recovery_times = Gaps::default();
    for server in 0..stage.cluster.servers.len() {
        let old_endpoint = stage.cluster.servers[server].endpoint.clone();
        stage.load.await_acked(1000).await?;
        stage.cluster.stop(server)?;
        stage.cluster.change_address(server)?;

        let started = Instant::now();
        stage.cluster.launch(server)?;
        stage.cluster.await_ready(server).await?;
        // This call makes the client learn the nameservers' current addresses.
        stage.client.leader().await?;
        stage.await_fully_replicated().await?;

        let new_endpoint = &stage.cluster.servers[server].endpoint;
        println!(
            "{old_endpoint} is {new_endpoint} now; fully replicated after {:.3?}",
            started.elapsed()
        );
        recovery_times.add(started.elapsed(), old_endpoint);
    }

    let promises =
        [Promise::new(format!("{rows_found} of {ROWS} rows moved at once"), rows_found == ROWS)];
    stage.conclude(&promises).await
}

/// Moves all servers of a cluster together. Returns the number of rows found afterwards, and the time until the cluster
/// was fully replicated again.
async fn move_all_servers() -> Result<(u64, Duration)> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    let table = create_table(&client, "moved", 8, 3).await?;
    let row = |n: u64| table.plain(format!("key{n}"), n.to_string(), 1 + n);
    fill(&client, &table, (0..ROWS).map(row), BATCH_ROWS).await?;

    for server in 0..cluster.servers.len() {
        cluster.stop(server)?;
        cluster.change_address(server)?;
    }

    let started = Instant::now();
    cluster.launch_all().await?;
    let client = cluster.client().await?;
    await_fully_replicated(&client, RECOVERY_TIMEOUT).await?;
    let recovery_time = started.elapsed();

    let table = client.table(DB, "moved").await?;
    let mut rows_found = 0;
    for n in 0..ROWS {
        let key = format!("key{n}");
        let stored_row = client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader).await?;
        rows_found += u64::from(stored_row.is_some());
    }
    Ok((rows_found, recovery_time))
}
