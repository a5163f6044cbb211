//! Programs write, watch and count while leaders are killed ([`programs`](crate::drills::programs)). The first program of the
//! README runs as well.
//!
//! Pass: every acknowledged row is there once, none is there twice; a watch of the whole table has reported each row
//! once, and those of a key in order; the counters are the number of their increments.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, Setup};
use crate::drills::programs::{Programs, TABLE};
use crate::drills::{Outcome, Plan};
use crate::workload::{await_whole, busiest_leader};

#[allow(clippy::all, clippy::pedantic)]
mod readme {
    include!(concat!(env!("OUT_DIR"), "/readme.rs"));
}

const AWAY: Duration = Duration::from_secs(2);
const WHOLE: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let nameservers = cluster.nameservers().to_owned();
    readme::main(&nameservers)
        .await
        .map_err(|e| anyhow::anyhow!("the program of the README: {e}"))?;
    let client = cluster.client().await?;
    let endpoints = cluster.servers.iter().map(|s| s.endpoint.clone()).collect();
    let programs = Programs::start(&client, endpoints, Duration::ZERO, None).await?;

    let (began, mut kills) = (Instant::now(), 0);
    while plan.goes_on(kills, began.elapsed(), 30) {
        kills += 1;
        let (endpoint, led) = busiest_leader(&client, TABLE).await?;
        let at = cluster.find(&endpoint).context("a tablet that is not ours")?;
        println!("kill {kills} of {endpoint}, which led {} partitions", led.len());
        cluster.kill(at)?;
        tokio::time::sleep(AWAY).await;
        cluster.launch(at)?;
        cluster.await_ready(at).await?;
        await_whole(&client, WHOLE).await?;
    }
    let mut found = programs.finish().await?;
    found.verdicts.push(("no server panicked", cluster.panics()));
    Ok(found.judge())
}
