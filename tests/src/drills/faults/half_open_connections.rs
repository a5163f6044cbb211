//! A peer vanishes without closing its connections, so no data arrives and no connection is reset.
//!
//! Pass: no write is lost. If a follower vanishes, its leader continues without it within 5 s. If a client's tablet or
//! nameserver vanishes, the client detects this within 5 s, and fails over if another server can handle the request.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::workload::DB;

/// The client group whose links to individual servers are blocked.
const ISOLATED_CLIENT_GROUP: u8 = 3;
const MAX_DETECTION_TIME: Duration = Duration::from_secs(5);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let client = stage.cluster.client_of(ISOLATED_CLIENT_GROUP, Duration::from_secs(60)).await?;
    let table = client.table(DB, TABLES[0]).await?;

    let mut gaps = Gaps::default();
    let mut detection_times = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 45) {
        rounds += 1;
        let (leader, led) = stage.busiest_tablet().await?;
        let tablets = stage.cluster.servers_with_role(Role::Tablet);
        let follower =
            *tablets.iter().find(|tablet| **tablet != leader).context("a second tablet")?;

        // A follower vanishes for its leader.
        let blocked_at = Instant::now();
        block_traffic(&stage, Party::Server(leader), follower)?;
        let cause = format!("round {rounds}: a follower has vanished");
        let gap = stage.await_gaps(&led, blocked_at, &cause, &mut gaps).await?;

        // The tablet that a client is using vanishes.
        let endpoint = stage.cluster.servers[follower].endpoint.clone();
        client.get_at(&endpoint, &table, 0, b"nothing", 0).await?;
        block_traffic(&stage, Party::Clients(ISOLATED_CLIENT_GROUP), follower)?;
        let sent_at = Instant::now();
        let answer = client.get_at(&endpoint, &table, 0, b"nothing", 0).await;
        let tablet = sent_at.elapsed();
        detection_times.add(tablet, format!("round {rounds}: a tablet has vanished"));
        anyhow::ensure!(answer.is_err(), "a response arrived over a blocked link");

        // The nameserver that a client is using vanishes, and another nameserver responds.
        client.admin().show_db().await?;
        let nameserver = stage.leading_nameserver().await?;
        block_traffic(&stage, Party::Clients(ISOLATED_CLIENT_GROUP), nameserver)?;
        let sent_at = Instant::now();
        client.admin().show_db().await?;
        let catalog = sent_at.elapsed();
        detection_times.add(catalog, format!("round {rounds}: a nameserver has vanished"));

        stage.cluster.net()?.heal();
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "{cause}: gap {gap:.3?}; a client detects the loss of a tablet after {tablet:.3?}, \
             of a nameserver after {catalog:.3?}; fully replicated {recovery_time:.3?} later"
        );
    }

    println!("{gaps}\nuntil a client detects it: {detection_times}");
    let promises = [
        Promise::within(
            "until a leader continues without a vanished follower",
            gaps.worst(),
            MAX_DETECTION_TIME,
        ),
        Promise::within("until a client detects it", detection_times.worst(), MAX_DETECTION_TIME),
    ];
    stage.conclude(&promises).await
}

/// Holds all traffic between `party` and `server` without closing their connections.
fn block_traffic(stage: &Stage, party: Party, server: usize) -> Result<()> {
    stage.cluster.net()?.set(between(&[party], &[Party::Server(server)], Flow::Hold));
    Ok(())
}
