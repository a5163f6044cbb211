//! Sends SIGTERM to the tablet that leads the most partitions, and at most 100 ms later to the leading nameserver.
//! Kubernetes upgrades both roles concurrently, so the nameserver's handover may interrupt any step of the tablet's.
//!
//! Pass: no write is lost, both servers exit cleanly, and no partition pauses its writes for more than a second.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rustix::process::Signal;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};

/// The limit of a rolling upgrade. If the tablet exits before it has reached the new leading nameserver, that nameserver
/// alone waits two heartbeat intervals for it (R18).
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The upper bounds of the delay between the two signals, which the rounds use in turn. A tablet's handover takes a few
/// milliseconds, and its removal from the in-sync sets follows its exit.
const MAX_DELAYS_US: [u64; 3] = [5_000, 25_000, 100_000];
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of writes that must succeed after both servers have exited.
const TRAILING_WRITES: usize = 500;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let mut pauses = Gaps::default();
    while plan.should_continue(pauses.len(), stage.elapsed(), 60) {
        let max_delay_us = MAX_DELAYS_US[pauses.len() % MAX_DELAYS_US.len()];
        let delay = Duration::from_micros(stage.random.random_range(0..max_delay_us));
        let cause = format!("round {}: the nameserver stops {delay:.1?} later", pauses.len() + 1);
        stage.history.note(&cause);

        let pause = stop_both(&mut stage, delay).await?;
        println!("{cause}: longest pause {pause:.3?}");
        pauses.add(pause, cause);

        stage.cluster.launch_all().await?;
        stage.await_fully_replicated().await?;
    }

    let timeouts = stage.cluster.log_lines_containing("its partitions will fail over");
    let promises = [
        Promise::within("the longest pause", pauses.worst(), MAX_PAUSE),
        Promise::new(format!("no handover timed out ({timeouts:?})"), timeouts.is_empty()),
    ];
    stage.conclude(&promises).await
}

/// Stops both leaders, and returns the longest pause of any partition.
async fn stop_both(stage: &mut Stage, delay: Duration) -> Result<Duration> {
    stage.load.await_acked(TRAILING_WRITES).await?;
    let (tablet, _) = stage.busiest_tablet().await?;
    let nameserver = stage.leading_nameserver().await?;

    let from = Instant::now();
    stage.cluster.servers[tablet].signal(Signal::TERM)?;
    tokio::time::sleep(delay).await;
    stage.cluster.servers[nameserver].signal(Signal::TERM)?;

    for index in [tablet, nameserver] {
        let has_exited = stage.cluster.await_exit(index, EXIT_TIMEOUT).await?;
        let server = &stage.cluster.servers[index];
        let output = server.tail();
        ensure!(
            has_exited && output.contains("stopped"),
            "{} did not stop:\n{output}",
            server.endpoint
        );
    }
    stage.load.await_acked(TRAILING_WRITES).await?;

    let to = Instant::now();
    let tally = stage.load.tally.lock();
    let partitions =
        (0..TABLES.len()).flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid)));
    let pauses = partitions.map(|partition| tally.longest_pause_of(partition, from, to));
    Ok(pauses.max().unwrap_or_default())
}
