//! Every server gets another address: first all at once, as after a move to another network, then one by one under
//! load.
//!
//! Pass: the servers find each other and their data without a command, and nothing is lost.

use std::time::{Duration, Instant};

use anyhow::Result;
use stela_client::ReadFrom;

use crate::cluster::{Cluster, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, create_table, fill};

/// The rows of the table that moves as a whole.
const ROWS: u64 = 10_000;
const BATCH: usize = 500;
const WHOLE: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let (there, took) = all_at_once().await?;
    println!("all at once: {there} of {ROWS} rows are there, {took:.3?} after the start");

    let mut stage = Stage::begin(plan, Scene::default()).await?;
    let mut wholes = Gaps::default();
    for at in 0..stage.cluster.servers.len() {
        let before = stage.cluster.servers[at].endpoint.clone();
        stage.load.await_acked(1000).await?;
        stage.cluster.stop(at)?;
        stage.cluster.move_away(at)?;
        let begun = Instant::now();
        stage.cluster.launch(at)?;
        stage.cluster.await_ready(at).await?;
        // The clients learn where the nameservers are.
        stage.client.leader().await?;
        stage.await_whole().await?;
        let now = &stage.cluster.servers[at].endpoint;
        println!("{before} is {now} now; fully replicated after {:.3?}", begun.elapsed());
        wholes.add(begun.elapsed(), before);
    }
    let promises = [Promise::new(format!("{there} of {ROWS} rows moved at once"), there == ROWS)];
    stage.conclude(&promises).await
}

/// Moves a whole cluster. Returns the number of rows that are there afterwards, and the time until it served.
async fn all_at_once() -> Result<(u64, Duration)> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    let table = create_table(&client, "moved", 8, 3).await?;
    let row = |n: u64| table.plain(format!("key{n}"), n.to_string(), 1 + n);
    fill(&client, &table, (0..ROWS).map(row), BATCH).await?;
    for at in 0..cluster.servers.len() {
        cluster.stop(at)?;
        cluster.move_away(at)?;
    }
    let begun = Instant::now();
    cluster.launch_all().await?;
    let client = cluster.client().await?;
    await_whole(&client, WHOLE).await?;
    let took = begun.elapsed();
    let table = client.table(DB, "moved").await?;
    let mut there = 0;
    for n in 0..ROWS {
        let key = format!("key{n}");
        let found = client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader).await?;
        there += u64::from(found.is_some());
    }
    Ok((there, took))
}
