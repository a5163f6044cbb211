//! Suspends the tablet that leads the most partitions with `SIGSTOP`, and resumes it with `SIGCONT` after a random
//! time.
//!
//! Pass: no write is lost, no read is stale, and the resumed tablet acknowledges nothing in its old epoch. The median
//! write gap, which consists of the silence timeout and an election, is under a second.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let max_pause_secs = plan.max_fault_seconds.unwrap_or(8);

    let mut gaps = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (leader, led) = stage.busiest_tablet().await?;
        let pause = Duration::from_millis(stage.random.random_range(1000..=max_pause_secs * 1000));

        let paused_at = Instant::now();
        stage.cluster.pause(leader)?;
        tokio::time::sleep(pause).await;
        stage.cluster.resume(leader)?;

        let cause = format!("pause {rounds} of {:.1} s", pause.as_secs_f64());
        let gap = stage.await_gaps(&led, paused_at, &cause, &mut gaps).await?;
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "{cause}: it led {}, longest gap {gap:.3?}, fully replicated {recovery_time:.3?} later",
            led.len()
        );
    }

    println!("{gaps}");
    let promises = [
        Promise::within("the median gap", gaps.median(), Duration::from_secs(1)),
        Promise::within("every gap", gaps.worst(), Duration::from_secs(5)),
    ];
    stage.conclude(&promises).await
}
