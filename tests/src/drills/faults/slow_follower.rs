//! Adds 100 ms to every sync on one of three tablets, for 20 s per round.
//!
//! Pass: after 10 s, the p99 write latency is back near its baseline, because the tablet has left all in-sync sets and
//! leads no partition. Once its disk has recovered, the tablet rejoins all in-sync sets. No write is lost.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};

const SYNC_DELAY_MS: u64 = 100;
/// The time within which the write latency must recover.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(10);
/// The interval over which the p99 latency is measured.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);
/// The extra latency that a busy machine may add.
const LATENCY_TOLERANCE: Duration = Duration::from_millis(25);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { faults: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;

    let mut rounds = 0;
    let mut promises = Vec::new();
    while plan.should_continue(rounds, stage.elapsed(), 45) {
        let tablets = stage.cluster.servers_with_role(Role::Tablet);
        let slow = tablets[rounds % tablets.len()];
        rounds += 1;

        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        let baseline_p99 = p99(&stage, MEASUREMENT_INTERVAL);

        // The first interval includes the detection of the slow disk, so only the second one is judged.
        let disk = Disk { stall_ms: SYNC_DELAY_MS, ..Disk::default() };
        stage.cluster.inject_faults(slow, Faults { disk, ..Faults::default() }).await?;
        tokio::time::sleep(MAX_RECOVERY_TIME).await;
        let early_p99 = p99(&stage, MAX_RECOVERY_TIME);
        tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        let settled_p99 = p99(&stage, MEASUREMENT_INTERVAL);
        let is_in_sync = is_in_any_in_sync_set(&stage, slow).await?;

        stage.cluster.inject_faults(slow, Faults::default()).await?;
        let rejoin_time = stage.await_fully_replicated().await?;
        println!(
            "round {rounds}: p99 {baseline_p99:.1?} before, {early_p99:.1?} in the first {MAX_RECOVERY_TIME:?}, \
             {settled_p99:.1?} after that; in all sets again {rejoin_time:.1?} after its disk was well"
        );

        promises.push(Promise::strictly_within(
            "p99 beside a slow disk",
            settled_p99,
            2 * baseline_p99 + LATENCY_TOLERANCE,
        ));
        promises.push(Promise::new("it is in no in-sync set and leads nothing", !is_in_sync));
    }
    stage.conclude(&promises).await
}

/// Returns whether a tablet is in the in-sync set of any partition, either as leader or as follower.
async fn is_in_any_in_sync_set(stage: &Stage, tablet: usize) -> Result<bool> {
    let endpoint = &stage.cluster.servers[tablet].endpoint;
    let tables = stage.client.admin().show_table("", "", true).await?.tables;
    let mut replicas =
        tables.iter().flat_map(|table| &table.partitions).flat_map(|partition| &partition.replicas);
    Ok(replicas.any(|replica| replica.endpoint == *endpoint && replica.in_sync))
}

/// Returns the p99 latency of the writes that completed in the last `interval`, or `interval` if none completed.
fn p99(stage: &Stage, interval: Duration) -> Duration {
    let tally = stage.load.tally.lock();
    let now = Instant::now();
    let recent = tally
        .latencies
        .iter()
        .rev()
        .take_while(|(acked_at, _)| now.duration_since(*acked_at) < interval);
    let mut latencies: Vec<Duration> = recent.map(|(_, latency)| *latency).collect();
    latencies.sort_unstable();
    latencies
        .get((latencies.len() * 99).div_ceil(100).saturating_sub(1))
        .copied()
        .unwrap_or(interval)
}
