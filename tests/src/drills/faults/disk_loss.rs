//! A tablet loses its disk: the drill kills it, deletes its directory and restarts it on the same endpoint. Even rounds
//! pick the tablet that leads the most partitions, and odd rounds pick one at random.
//!
//! Pass: no write is lost, and every partition becomes fully replicated again without operator action.

use std::time::Instant;

use anyhow::Result;
use rand::RngExt as _;

use crate::cluster::Role;
use crate::drills::gaps::Gaps;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;

    let mut gaps = Gaps::default();
    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    while rounds < 2 || plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (busiest, led) = stage.busiest_tablet().await?;
        let tablets = stage.cluster.servers_with_role(Role::Tablet);
        let victim = if rounds % 2 == 0 {
            busiest
        } else {
            tablets[stage.random.random_range(0..tablets.len())]
        };

        let killed_at = Instant::now();
        stage.cluster.kill(victim)?;
        stage.cluster.wipe(victim)?;
        if victim == busiest {
            let cause = format!("round {rounds}: the leader of {} partitions is gone", led.len());
            stage.await_gaps(&led, killed_at, &cause, &mut gaps).await?;
        }

        stage.cluster.launch(victim)?;
        let started = Instant::now();
        stage.cluster.await_ready(victim).await?;
        stage.await_fully_replicated().await?;
        let recovery_time = started.elapsed();
        println!(
            "round {rounds}: {} returned with an empty disk; fully replicated {recovery_time:.3?} later",
            stage.cluster.servers[victim].endpoint
        );
        recovery_times.add(recovery_time, format!("round {rounds}"));
    }

    println!("{gaps}\nuntil fully replicated: {recovery_times}");
    stage.conclude(&[]).await
}
