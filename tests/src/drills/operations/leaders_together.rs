//! Checks `confset leaders_together true` on two clusters whose tablets have one thread each. Leaders move only after a
//! minute without a change of tablets, so both clusters run concurrently.
//!
//! * An idle cluster starts with its leaders spread over all tablets.
//! * A busy cluster starts with all leaders on one tablet. Counts of distinct timestamps saturate that tablet, while a
//!   light load writes. Puts and scans would not reach the threshold of 70% on two cores, because followers and clients
//!   need as much CPU time as the leader. Filtered reads would not either, because they pause for writes.
//!
//! Pass: one tablet of the idle cluster ends up leading everything, and the saturated tablet hands some of its leaders
//! to another one. No tablet goes offline, and no write is lost. With `--rounds 1`, each cluster has two tablets
//! instead of three, so that the leaders gather in a single step. A tablet is saturated only if it has a core to itself,
//! so an untimed run omits the busy cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use stela_client::{Client, Filter, ReadFrom, TableHandle};
use stela_types::schema::Options;

use crate::cluster::{Cluster, Setup};
use crate::drills::http::HttpClient;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan, verdict};
use crate::wait::until_ok;
use crate::workload::{
    DB, LoadOptions, await_fully_replicated, create_table, fill, key_per_partition, leaders, plain,
};

const SETTING: (&str, &str) = ("leaders_together", "true");
const TABLE: &str = "together";
const PARTITIONS: u32 = 6;
/// The number of rows that are stored in each partition, and that each count examines.
const ROWS_PER_KEY: u32 = 50_000;
const READERS_PER_PARTITION: usize = 2;
const BATCH_ROWS: usize = 500;
/// The timeout covers the first minute, and a new measurement of the load after each step.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let tablets: u32 = if plan.rounds == Some(1) { 2 } else { 3 };
    let mut setup = Setup { nameservers: 1, tablets: tablets as usize, ..Setup::default() };
    setup.tablet.flags.push("--threads=1".into());
    if !plan.enforce_time_limits {
        let idle = Cluster::start(&setup).await?;
        let gathered = Box::pin(gather_leaders(&idle, tablets)).await;
        return Ok(verdict::conclude(plan, idle, gathered));
    }

    let config = StageConfig {
        setup: setup.clone(),
        parties: LoadOptions { writers: 4, readers: 1, short: true, ..LoadOptions::default() },
        tables: Some(vec![plain(TABLE, PARTITIONS, tablets, Options::default())]),
        settings: &[SETTING],
        ..StageConfig::default()
    };

    let (idle, busy) =
        tokio::try_join!(Box::pin(Cluster::start(&setup)), Box::pin(Stage::start(plan, config)))?;
    let (gathered, shed) =
        tokio::join!(Box::pin(gather_leaders(&idle, tablets)), Box::pin(shed_leaders(&busy)));

    let idle_outcome = verdict::conclude(plan, idle, gathered);
    let busy_outcome = match shed {
        Ok(promises) => busy.conclude(&promises).await?,
        error => verdict::conclude(plan, busy.cluster, error),
    };
    Ok(idle_outcome.max(busy_outcome))
}

async fn gather_leaders(cluster: &Cluster, replicas: u32) -> Result<Vec<Promise>> {
    let client = cluster.client().await?;
    let table = create_table(&client, TABLE, PARTITIONS, replicas).await?;
    let keys = fill_partitions(&client, &table).await?;
    await_fully_replicated(&client, MOVE_TIMEOUT).await?;

    let before = leader_counts(&client).await?;
    ensure!(
        before.len() == replicas as usize,
        "the idle cluster starts with the leaders {before:?}"
    );

    client.admin().conf_set(SETTING.0, SETTING.1).await?;
    let started = Instant::now();
    let after =
        await_leaders(&client, "one idle tablet leads everything", |tablets| tablets == 1).await?;
    println!("idle: the leaders moved from {before:?} to {after:?} in {:.1?}", started.elapsed());

    try_join_all(keys.iter().map(|key| count_rows(&client, &table, key))).await?;
    Ok(vec![no_failover("idle", cluster)])
}

async fn shed_leaders(stage: &Stage) -> Result<Vec<Promise>> {
    let client = stage.cluster.client().await?;
    let table = client.table(DB, TABLE).await?;
    let keys = fill_partitions(&client, &table).await?;
    let before = leader_counts(&client).await?;
    ensure!(before.len() == 1, "the busy cluster starts with the leaders {before:?}");

    let leader = HttpClient::new(before.keys().next().context("no tablet leads")?);
    let cpu_seconds = async || leader.metric("process_cpu_seconds_total", &[]).await;
    let started = Instant::now();
    let cpu_before = cpu_seconds().await?;

    let readers = keys.iter().cycle().take(keys.len() * READERS_PER_PARTITION);
    let counts = try_join_all(readers.map(|key| count_forever(&client, &table, key)));
    let shed =
        await_leaders(&stage.client, "the saturated tablet sheds leaders", |tablets| tablets > 1);
    let after = tokio::select! {
        Err(error) = counts => Err(error),
        after = shed => after,
    };

    let load = 100.0 * (cpu_seconds().await? - cpu_before) / started.elapsed().as_secs_f64();
    println!("busy: the leading tablet had a load of {load:.0}%");
    println!(
        "busy: the leaders moved from {before:?} to {:?} in {:.1?}",
        after?,
        started.elapsed()
    );
    stage.load.await_acked(500).await?;
    Ok(vec![no_failover("busy", &stage.cluster)])
}

/// Stores [`ROWS_PER_KEY`] rows under one key of each partition, and returns these keys.
async fn fill_partitions(client: &Client, table: &TableHandle) -> Result<Vec<String>> {
    let keys = key_per_partition(table, "counted");
    for key in &keys {
        let rows = (1..=ROWS_PER_KEY).map(|time| table.plain(key.clone(), "value", time.into()));
        fill(client, table, rows, BATCH_ROWS).await?;
    }
    Ok(keys)
}

/// Counts the rows of a key at the leader, and fails if any is missing.
async fn count_rows(client: &Client, table: &TableHandle, key: &str) -> Result<()> {
    let filter = Filter { distinct: true, ..Filter::default() };
    let count = client.count(table, 0, key.as_bytes(), Some(filter), ReadFrom::Leader).await?;
    ensure!(
        count == u64::from(ROWS_PER_KEY),
        "{key} has {count} of {ROWS_PER_KEY} acknowledged rows"
    );
    Ok(())
}

/// Counts the rows of a key until a request fails.
async fn count_forever(client: &Client, table: &TableHandle, key: &str) -> Result<()> {
    loop {
        count_rows(client, table, key).await?;
    }
}

/// Waits until every partition has a leader and the number of leading tablets is as expected.
async fn await_leaders(
    client: &Client,
    condition: &str,
    is_expected: fn(usize) -> bool,
) -> Result<BTreeMap<String, usize>> {
    until_ok(condition, MOVE_TIMEOUT, async || {
        let counts = leader_counts(client).await?;
        let is_led = counts.values().sum::<usize>() == PARTITIONS as usize;
        ensure!(is_led && is_expected(counts.len()), "the leaders are {counts:?}");
        Ok(counts)
    })
    .await
}

/// Returns the number of leaders of each tablet that has any.
async fn leader_counts(client: &Client) -> Result<BTreeMap<String, usize>> {
    let leaders = leaders(client, TABLE).await?;
    Ok(leaders.into_iter().map(|(endpoint, pids)| (endpoint, pids.len())).collect())
}

/// Requires that no failover has moved the leaders.
fn no_failover(name: &str, cluster: &Cluster) -> Promise {
    let offline = cluster.log_lines_containing("tablet is offline");
    Promise::new(
        format!("no tablet of the {name} cluster went offline ({offline:?})"),
        offline.is_empty(),
    )
}
