//! Kills the leading nameserver and the tablet that leads the most partitions with `kill -9`, within 100 ms of each
//! other. Both are restarted after the failover.
//!
//! Pass: no write is lost. For the partitions that the tablet led, the 95th percentile of the write gap is at most 4.5
//! s.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;

    let mut gaps = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (tablet, led) = stage.busiest_tablet().await?;
        let nameserver = stage.leading_nameserver().await?;
        let kill_interval = Duration::from_millis(stage.random.random_range(0..100));
        let mut victims = [tablet, nameserver];
        if stage.random.random_bool(0.5) {
            victims.reverse();
        }

        // The gap is measured from the kill of the tablet, whether that comes first or second.
        let mut killed_at = Instant::now();
        for (server, delay) in victims.into_iter().zip([kill_interval, Duration::ZERO]) {
            if server == tablet {
                killed_at = Instant::now();
            }
            stage.cluster.kill(server)?;
            tokio::time::sleep(delay).await;
        }

        let cause = format!("round {rounds}: {} of 16 partitions lost their leader", led.len());
        let gap = stage.await_gaps(&led, killed_at, &cause, &mut gaps).await?;
        stage.cluster.launch_all().await?;
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "{cause}: longest gap {gap:.3?}, fully replicated {recovery_time:.3?} after their return"
        );
    }

    println!("{gaps}");
    let max_gap = Duration::from_millis(4500);
    let promises = [Promise::within("95th percentile", gaps.quantile(950), max_gap)];
    stage.conclude(&promises).await
}
