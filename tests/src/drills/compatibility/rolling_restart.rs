//! Restarts every server in sequence under load. If `STELA_OTHER` is set, runs a rolling upgrade from that version
//! instead ([`upgrade`]).
//!
//! Before a tablet stops, its leaderships are moved to other tablets (`pre-upgrade`). They are moved back after the
//! restart (`post-upgrade`).
//!
//! Pass: no data is lost, no client sees an error after its own retries, and during each restart 99% of the partitions
//! pause for less than 1 s.

use std::slice::from_ref;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::cluster::Role;
use crate::drills::compatibility::upgrade;
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::run_job;

/// The environment variable that names the binary of another version, or a commit to build it from.
pub const OTHER: &str = "STELA_OTHER";
/// The limit for the 99th percentile of the partitions' write pauses during one restart.
const MAX_P99_PAUSE: Duration = Duration::from_secs(1);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    if let Ok(other) = std::env::var(OTHER) {
        return upgrade::run(plan, upgrade::other_version::binary(&other)?).await;
    }

    println!("{OTHER} is not set: a rolling restart, no upgrade");
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let rounds = plan.rounds.unwrap_or(usize::MAX);
    let mut pauses: Vec<(String, Duration)> = Vec::new();

    let servers = stage
        .cluster
        .servers_with_role(Role::Tablet)
        .into_iter()
        .chain(stage.cluster.servers_with_role(Role::Nameserver));
    for index in servers.take(rounds).collect::<Vec<_>>() {
        let server = &stage.cluster.servers[index];
        let endpoint = server.endpoint.clone();
        let is_tablet = server.role == Role::Tablet;
        let name = format!("{:?} {endpoint}", server.role);
        stage.load.await_acked(500).await?;

        let from = Instant::now();
        if is_tablet {
            run_job(&stage.client, "pre-upgrade", from_ref(&endpoint)).await?;
        }
        stage.cluster.stop(index)?;
        stage.cluster.launch(index)?;
        stage.cluster.await_ready(index).await?;
        stage.await_fully_replicated().await?;
        if is_tablet {
            run_job(&stage.client, "post-upgrade", from_ref(&endpoint)).await?;
        }

        // A pause is only measurable once a later write has ended it.
        stage.load.await_acked(500).await?;
        let pause = p99_pause(&stage, from, Instant::now());
        println!("{name}: restarted in {:.1?}, p99 of the pauses {pause:.3?}", from.elapsed());
        pauses.push((name, pause));
    }

    let (name, longest) = pauses
        .iter()
        .max_by_key(|(_, pause)| *pause)
        .cloned()
        .context("no server was restarted")?;
    println!("{} servers, the longest pause at {name}", pauses.len());

    let errors: usize = stage.load.tally.lock().write_errors.values().sum();
    let promises = [
        Promise::within("p99 of the pauses at each server", longest, MAX_P99_PAUSE),
        Promise::new(format!("no error seen by a client ({errors})"), errors == 0),
    ];
    stage.conclude(&promises).await
}

/// Returns the 99th percentile, over all partitions, of the longest time without an acknowledgement between `from` and
/// `to`.
fn p99_pause(stage: &Stage, from: Instant, to: Instant) -> Duration {
    let tally = stage.load.tally.lock();
    let mut pauses: Vec<Duration> = (0..TABLES.len())
        .flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid)))
        .map(|partition| tally.longest_pause_of(partition, from, to))
        .collect();
    pauses.sort_unstable();
    pauses[(pauses.len() * 99).div_ceil(100) - 1]
}
