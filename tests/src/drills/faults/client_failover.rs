//! Client applications write, watch and increment counters while leaders are killed
//! ([`app_workload`](crate::drills::app_workload)). The drill also runs the example of `docs/develop/rust.md`.
//!
//! Pass: every acknowledged row is stored, and no row is duplicated. A watch on the entire table reports each row
//! exactly once, in order for each key. Each counter equals the number of its increments.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, Setup};
use crate::drills::app_workload::{AppWorkload, TABLE};
use crate::drills::{Outcome, Plan};
use crate::workload::{await_fully_replicated, busiest_leader};

#[allow(clippy::all, clippy::pedantic)]
mod manual_example {
    include!(concat!(env!("OUT_DIR"), "/manual_example.rs"));
}

const DOWNTIME: Duration = Duration::from_secs(2);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let nameservers = cluster.nameservers().to_owned();
    manual_example::main(&nameservers)
        .await
        .map_err(|e| anyhow::anyhow!("the example of docs/develop/rust.md failed: {e}"))?;

    let client = cluster.client().await?;
    let endpoints = cluster.servers.iter().map(|server| server.endpoint.clone()).collect();
    let applications = AppWorkload::start(&client, endpoints, Duration::ZERO, None).await?;

    let started = Instant::now();
    let mut kills = 0;
    while plan.should_continue(kills, started.elapsed(), 30) {
        kills += 1;
        let (endpoint, led) = busiest_leader(&client, TABLE).await?;
        let leader =
            cluster.find(&endpoint).context("the leader is not a tablet of this cluster")?;
        println!("kill {kills} of {endpoint}, which led {} partitions", led.len());

        cluster.kill(leader)?;
        tokio::time::sleep(DOWNTIME).await;
        cluster.launch(leader)?;
        cluster.await_ready(leader).await?;
        await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    }

    let mut findings = applications.finish().await?;
    findings.verdicts.push(("no server panicked", cluster.panics()));
    Ok(findings.report())
}
