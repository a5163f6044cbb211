//! A tablet loses its disk. It is killed, its directory is removed, and it is restarted under the same endpoint; every
//! second time it is the one that leads the most partitions.
//!
//! Pass: nothing lost, and every partition is fully replicated again without a command.

use std::time::Instant;

use anyhow::Result;
use rand::RngExt as _;

use crate::cluster::Role;
use crate::drills::gaps::Gaps;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::begin(plan, Scene::default()).await?;
    let (mut gaps, mut wholes, mut rounds) = (Gaps::default(), Gaps::default(), 0);
    while rounds < 2 || plan.goes_on(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (busiest, led) = stage.busiest().await?;
        let tablets = stage.cluster.of(Role::Tablet);
        let at = if rounds % 2 == 0 {
            busiest
        } else {
            tablets[stage.random.random_range(0..tablets.len())]
        };
        let killed = Instant::now();
        stage.cluster.kill(at)?;
        stage.cluster.wipe(at)?;
        if at == busiest {
            let cause = format!("round {rounds}: the leader of {} partitions is gone", led.len());
            stage.await_gaps(&led, killed, &cause, &mut gaps).await?;
        }
        stage.cluster.launch(at)?;
        let started = Instant::now();
        stage.cluster.await_ready(at).await?;
        stage.await_whole().await?;
        let whole = started.elapsed();
        println!(
            "round {rounds}: {} returned with an empty disk; fully replicated {whole:.3?} later",
            stage.cluster.servers[at].endpoint
        );
        wholes.add(whole, format!("round {rounds}"));
    }
    println!("{gaps}\nuntil fully replicated: {wholes}");
    stage.conclude(&[]).await
}
