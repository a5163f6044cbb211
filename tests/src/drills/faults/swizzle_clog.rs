//! Runs FoundationDB's swizzle-clogging test. The links of all six processes are first delayed and then blocked, one
//! process at a time, and are finally unblocked in a different order.
//!
//! Pass: no write is lost, no read is stale, and every partition is fully replicated within 15 s after each round.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt as _;
use rand::seq::SliceRandom;

use crate::cluster::Setup;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};

const MAX_RECOVERY_TIME: Duration = Duration::from_secs(15);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let all_parties: Vec<Party> =
        (0..stage.cluster.servers.len()).map(Party::Server).chain([Party::Clients(0)]).collect();

    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let mut order: Vec<usize> = (0..stage.cluster.servers.len()).collect();
        let delayed = Flow::Late(Duration::from_millis(stage.random.random_range(1..80)));
        for flow in [delayed, Flow::Hold, Flow::Pass] {
            order.shuffle(&mut stage.random);
            for server in &order {
                stage.cluster.net()?.set(between(&[Party::Server(*server)], &all_parties, flow));
                let pause = stage.random.random_range(50..700);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }

        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "round {rounds}: links blocked, and unblocked in the order {order:?}; \
             fully replicated {recovery_time:.3?} later"
        );
        recovery_times.add(recovery_time, format!("round {rounds}"));
        stage.load.await_acked(1000).await?;
    }

    println!("until fully replicated: {recovery_times}");
    let promises = [Promise::within(
        "fully replicated after each round",
        recovery_times.worst(),
        MAX_RECOVERY_TIME,
    )];
    stage.conclude(&promises).await
}
