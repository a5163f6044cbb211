//! Kills the tablet that leads the most partitions with `kill -9`, and restarts it 2 s later. The next kill follows
//! once every partition is fully replicated again, and at least 5 s after the previous kill.
//!
//! Pass: no write is lost. For the partitions that the tablet led, the gap between two acknowledged writes has a median
//! of at most 0.5 s and a 95th percentile of at most 1.5 s.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

const MIN_KILL_INTERVAL: Duration = Duration::from_secs(5);
const DOWNTIME: Duration = Duration::from_secs(2);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;

    let mut gaps = Gaps::default();
    let mut kills = 0;
    while plan.should_continue(kills, stage.elapsed(), 60) {
        kills += 1;
        let (leader, led) = stage.busiest_tablet().await?;
        let endpoint = stage.cluster.servers[leader].endpoint.clone();

        let killed_at = Instant::now();
        stage.cluster.kill(leader)?;
        let cause = format!("kill {kills} of {endpoint} which led {} partitions", led.len());
        let gap = stage.await_gaps(&led, killed_at, &cause, &mut gaps).await?;

        tokio::time::sleep_until((killed_at + DOWNTIME).into()).await;
        stage.cluster.launch(leader)?;
        stage.cluster.await_ready(leader).await?;
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "{cause}: longest gap {gap:.3?}, fully replicated {recovery_time:.3?} after its return"
        );
        tokio::time::sleep_until((killed_at + MIN_KILL_INTERVAL).into()).await;
    }

    println!("{gaps}");
    let promises = [
        Promise::strictly_within("median gap", gaps.median(), Duration::from_millis(500)),
        Promise::within("95th percentile", gaps.quantile(950), Duration::from_millis(1500)),
    ];
    stage.conclude(&promises).await
}
