//! Rolling restart of every server under load; with `STELA_OTHER`, rolling upgrade from that version ([`upgrade`]).
//!
//! Every server is stopped and started, one after the other. Before a tablet stops, its leaderships are moved away
//! (`pre-upgrade`); afterwards they return (`post-upgrade`).
//!
//! Pass: nothing lost, no client sees an error after its own retries, and at each server the pause of 99 of 100
//! partitions is shorter than 1 s.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Role;
use crate::drills::compatibility::upgrade;
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Scene, Stage, TABLES};
use crate::drills::{Outcome, Plan};

/// Names the binary of another version, or a commit to build it from.
pub const OTHER: &str = "STELA_OTHER";
/// The longest pause at one server for 99 of 100 partitions.
const STILL: Duration = Duration::from_secs(1);
const JOB: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    if let Ok(other) = std::env::var(OTHER) {
        return upgrade::run(plan, upgrade::other::binary(&other)?).await;
    }
    println!("{OTHER} is not set: a rolling restart, no upgrade");
    let mut stage = Stage::begin(plan, Scene::default()).await?;
    let rounds = plan.rounds.unwrap_or(usize::MAX);
    let mut worst: Vec<(String, Duration)> = Vec::new();
    let servers =
        stage.cluster.of(Role::Tablet).into_iter().chain(stage.cluster.of(Role::Nameserver));
    for at in servers.take(rounds).collect::<Vec<_>>() {
        let server = &stage.cluster.servers[at];
        let (endpoint, tablet) = (server.endpoint.clone(), server.role == Role::Tablet);
        let name = format!("{:?} {endpoint}", server.role);
        stage.load.await_acked(500).await?;
        let from = Instant::now();
        if tablet {
            job(&stage, "pre-upgrade", &endpoint).await?;
        }
        stage.cluster.stop(at)?;
        stage.cluster.launch(at)?;
        stage.cluster.await_ready(at).await?;
        stage.await_whole().await?;
        if tablet {
            job(&stage, "post-upgrade", &endpoint).await?;
        }
        stage.load.await_acked(500).await?;
        let still = p99(&stage, from, Instant::now());
        println!("{name}: restarted in {:.1?}, p99 of the pauses {still:.3?}", from.elapsed());
        worst.push((name, still));
    }
    let (name, longest) =
        worst.iter().max_by_key(|(_, still)| *still).cloned().context("no server was restarted")?;
    println!("{} servers, the longest pause at {name}", worst.len());
    let errors: usize = stage.load.tally.lock().errors.values().sum();
    let promises = [
        Promise::within("p99 of the pauses at each server", longest, STILL),
        Promise::new(format!("no error seen by a client ({errors})"), errors == 0),
    ];
    stage.conclude(&promises).await
}

/// The longest time without an acknowledgement that 99 of 100 partitions had.
fn p99(stage: &Stage, from: Instant, to: Instant) -> Duration {
    let tally = stage.load.tally.lock();
    let mut pauses: Vec<Duration> = (0..TABLES.len())
        .flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid)))
        .map(|place| tally.longest_pause_of(place, from, to))
        .collect();
    pauses.sort_unstable();
    pauses[(pauses.len() * 99).div_ceil(100) - 1]
}

/// Runs a job and waits for its end.
async fn job(stage: &Stage, kind: &str, endpoint: &str) -> Result<()> {
    let admin = stage.client.admin();
    let id = admin.start_job(kind, &[endpoint.to_owned()], false).await?.job;
    let begun = Instant::now();
    loop {
        let jobs = admin.show_jobs(id).await?.jobs;
        let job = jobs.first().context("the job is forgotten")?;
        if job.end_time != 0 {
            ensure!(job.status == "kDone", "{kind} of {endpoint}: {job:?}");
            return Ok(());
        }
        ensure!(begun.elapsed() < JOB, "{kind} of {endpoint} is still running: {job:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
