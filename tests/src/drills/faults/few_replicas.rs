//! Runs tables with fewer than three replicas, and kills their tablets in turn with `kill -9`.
//!
//! * With two replicas, writes continue on the survivor as soon as the in-sync set has shrunk. After the killed tablet
//!   restarts, both replicas are in sync again.
//! * With one replica, the tablet serves again after its restart without operator action. It uses a new epoch, because
//!   an epoch belongs to a single incarnation (R1).
//!
//! Pass: no write is lost, every partition accepts writes between kills, and every partition becomes fully replicated
//! again without operator action.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};

pub(crate) async fn run(plan: Plan, tablets: usize) -> Result<Outcome> {
    let setup = Setup { tablets, ..Setup::default() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let mut gaps = Gaps::default();
    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    let tables = 0..TABLES.len();
    let partitions =
        tables.flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid))).collect();

    while rounds < 2 || plan.should_continue(rounds, stage.elapsed(), 30) {
        let servers = stage.cluster.servers_with_role(Role::Tablet);
        let victim = servers[rounds % servers.len()];
        rounds += 1;
        stage.load.await_acked(1000).await?;

        let cause = format!("round {rounds}, tablet {}", stage.cluster.servers[victim].endpoint);
        let killed_at = Instant::now();
        stage.cluster.kill(victim)?;
        let mut longest_gap = Duration::ZERO;
        if tablets > 1 {
            // Writes continue on the surviving replica while this tablet is down.
            longest_gap = stage.await_gaps(&partitions, killed_at, &cause, &mut gaps).await?;
            stage.load.await_acked(1000).await?;
        }

        stage.cluster.launch(victim)?;
        let started = Instant::now();
        stage.cluster.await_ready(victim).await?;
        if tablets == 1 {
            longest_gap = stage.await_gaps(&partitions, killed_at, &cause, &mut gaps).await?;
        }

        stage.await_fully_replicated().await?;
        let recovery_time = started.elapsed();
        println!(
            "{cause} killed: longest pause {longest_gap:.3?}, fully replicated {recovery_time:.3?} after its start"
        );
        recovery_times.add(recovery_time, cause);
    }

    println!("{gaps}\nuntil fully replicated: {recovery_times}");
    stage.conclude(&[]).await
}
