//! Kills all six processes with `kill -9` under load, and restarts them in random order. They must recover without
//! operator action.
//!
//! Pass: no write is lost, and every partition is fully replicated within 30 s of the restart.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::seq::SliceRandom;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

const MAX_RECOVERY_TIME: Duration = Duration::from_secs(30);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 30) {
        rounds += 1;
        stage.load.await_acked(3000).await?;

        let mut order: Vec<usize> = (0..stage.cluster.servers.len()).collect();
        order.shuffle(&mut stage.random);
        for server in &order {
            stage.cluster.kill(*server)?;
        }

        order.shuffle(&mut stage.random);
        let restarted_at = Instant::now();
        for server in &order {
            stage.cluster.launch(*server)?;
        }
        stage.await_fully_replicated().await?;
        let recovery_time = restarted_at.elapsed();

        stage.load.await_acked(1).await?;
        println!(
            "round {rounds}: all six killed, restarted in the order {order:?}; \
             fully replicated {recovery_time:.3?} later"
        );
        recovery_times.add(recovery_time, format!("round {rounds}"));
    }

    let worst = recovery_times.worst();
    let promises =
        [Promise::within("until every partition is fully replicated", worst, MAX_RECOVERY_TIME)];
    stage.conclude(&promises).await
}
