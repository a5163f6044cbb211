//! Creates 1,000 tables, each with 8 partitions and 3 replicas, on three tablets. Then kills a tablet that leads a
//! third of the partitions.
//!
//! Pass: `showtable` lists all tables within 1 s, and every partition has a serving leader within 3 s of the kill. All
//! elections and in-sync changes together take only a few Raft entries. The drill prints the rate of table creation and
//! the memory use of the nameservers and tablets.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::http::HttpClient;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan};
use crate::wait::await_out_of_sync;
use crate::workload::{DB, create_table};

/// The number of tables, unless `--rounds` overrides it.
const DEFAULT_TABLES: usize = 1_000;
const PARTITIONS: u32 = 8;
/// The number of clients that create tables concurrently.
const CONCURRENT_CLIENTS: usize = 8;
/// If recovery takes longer, the machine is too slow for this drill.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The most Raft entries that may be needed to remove a tablet from all in-sync sets.
const MAX_FAILOVER_ENTRIES: f64 = 50.0;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let tables = plan.rounds.unwrap_or(DEFAULT_TABLES);
    let mut cluster = Cluster::start(&Setup::production()).await?;
    let client = cluster.client().await?;
    create_table(&client, "first", 1, 3).await?;

    create_tables(&cluster, tables).await?;
    let partitions = tables * PARTITIONS as usize + 1;
    let served = await_served(&client, partitions, RECOVERY_TIMEOUT).await?;
    println!("all {partitions} partitions serve {served:.3?} after the last was created");

    let command_time = measure_listing(&cluster, &client, tables).await?;
    print_memory(&cluster);

    let victim = busiest(&client).await?;
    let index = cluster.find(&victim.0).context("the leader is not a tablet of this cluster")?;
    let nameserver = HttpClient::new(&client.leader().await?);
    let last_raft_index = async || nameserver.metric("stela_raft_last_index", &[]).await;
    let index_before = last_raft_index().await?;

    cluster.kill(index)?;
    let failover_time = await_served(&client, partitions, RECOVERY_TIMEOUT).await?;
    println!(
        "{} led {} of {partitions} partitions; killed, all are led and serve again {failover_time:.3?} later",
        victim.0, victim.1
    );
    await_out_of_sync(&client, &victim.0).await?;
    let entries = last_raft_index().await? - index_before;

    let restarted_at = Instant::now();
    cluster.launch(index)?;
    cluster.await_ready(index).await?;
    let recovery_time = await_alive_replicas(&client, partitions * 3, RECOVERY_TIMEOUT).await?;
    println!(
        "started again, all replicas are in sync {recovery_time:.3?} later ({:.3?} after its start)",
        restarted_at.elapsed()
    );

    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    let promises = [
        Promise::within("showtable", command_time, Duration::from_secs(1)),
        Promise::within("led again after the kill", failover_time, Duration::from_secs(3)),
        Promise::new(
            format!("the failover took at most {MAX_FAILOVER_ENTRIES} Raft entries ({entries})"),
            entries <= MAX_FAILOVER_ENTRIES,
        ),
    ];

    for promise in &promises {
        println!("{promise}");
    }
    Ok(if promises.iter().any(|promise| promise.is_violated(plan.enforce_time_limits)) {
        Outcome::Fail
    } else {
        Outcome::Pass
    })
}

/// Creates the tables from several clients concurrently, and prints the rate.
async fn create_tables(cluster: &Cluster, tables: usize) -> Result<()> {
    let started = Instant::now();
    let creators = (0..CONCURRENT_CLIENTS).map(|group| {
        let client = cluster.client();
        async move {
            let client = client.await?;
            for table in (group..tables).step_by(CONCURRENT_CLIENTS) {
                create_table(&client, &format!("t{table}"), PARTITIONS, 3).await?;
            }
            anyhow::Ok(())
        }
    });
    futures::future::try_join_all(creators).await?;
    let creation_time = started.elapsed();

    println!(
        "{tables} tables of {PARTITIONS} partitions with 3 replicas created in {creation_time:.1?}: {:.0} tables/s",
        tables as f64 / creation_time.as_secs_f64()
    );
    Ok(())
}

/// Prints how long listing all tables takes as an RPC and as a command. Returns the time of the command.
async fn measure_listing(cluster: &Cluster, client: &Client, tables: usize) -> Result<Duration> {
    let mut latencies: Vec<Duration> = Vec::new();
    for _ in 0..5 {
        let sent_at = Instant::now();
        let listed = client.admin().show_table(DB, "", false).await?.tables.len();
        latencies.push(sent_at.elapsed());
        ensure!(listed == tables + 1, "{listed} tables are shown");
    }
    latencies.sort_unstable();

    let command_time = time_showtable(cluster)?;
    println!("showtable: {latencies:.3?} over the wire, {command_time:.3?} as a command");
    Ok(command_time)
}

/// Prints the resident memory of every server.
fn print_memory(cluster: &Cluster) {
    for role in [Role::Nameserver, Role::Tablet] {
        let memory: Vec<String> = cluster
            .servers_with_role(role)
            .into_iter()
            .filter_map(|index| {
                Some(format!("{:.0} MiB", cluster.resident_kib(index)? as f64 / 1024.0))
            })
            .collect();
        println!("memory of each {role:?}: {}", memory.join(", "));
    }
}

/// Returns how long the `showtable` command takes, including process startup.
fn time_showtable(cluster: &Cluster) -> Result<Duration> {
    let started = Instant::now();
    let output = cluster.ns_client(&[&format!("--database={DB}"), "--cmd=showtable"])?;
    ensure!(output.lines().count() > 1, "showtable listed no tables: {output}");
    Ok(started.elapsed())
}

/// Waits until exactly `partitions` partitions have a serving leader, and returns how long that took.
pub(crate) async fn await_served(
    client: &Client,
    partitions: usize,
    limit: Duration,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        let listing = client.admin().show_table(DB, "", false).await?;
        let serving = listing
            .tables
            .iter()
            .flat_map(|table| &table.partitions)
            .filter(|partition| partition.serving)
            .count();
        if serving == partitions {
            return Ok(started.elapsed());
        }
        ensure!(started.elapsed() < limit, "{serving} of {partitions} partitions serve");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until exactly `replicas` replicas are alive, and returns how long that took.
pub(crate) async fn await_alive_replicas(
    client: &Client,
    replicas: usize,
    limit: Duration,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        let listing = client.admin().show_table(DB, "", false).await?;
        let rows = listing
            .tables
            .iter()
            .flat_map(|table| &table.partitions)
            .flat_map(|partition| &partition.replicas);
        let alive = rows.filter(|replica| replica.alive).count();
        if alive == replicas {
            return Ok(started.elapsed());
        }
        ensure!(started.elapsed() < limit, "{alive} of {replicas} replicas are alive");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the tablet that leads the most partitions, and the number that it leads.
async fn busiest(client: &Client) -> Result<(String, usize)> {
    let listing = client.admin().show_table(DB, "", false).await?;
    let mut led = std::collections::BTreeMap::<String, usize>::new();
    for partition in listing.tables.iter().flat_map(|table| &table.partitions) {
        for leader in partition.replicas.iter().filter(|replica| replica.leader && replica.alive) {
            *led.entry(leader.endpoint.clone()).or_default() += 1;
        }
    }
    led.into_iter().max_by_key(|(_, led)| *led).context("no tablet leads a partition")
}
