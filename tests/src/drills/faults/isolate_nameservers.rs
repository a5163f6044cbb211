//! Blocks the links between one tablet and the nameservers, and then the links between all tablets and the nameservers.
//! Tablets and clients can reach each other throughout.
//!
//! Pass: no write is lost and no read is stale. The single isolated tablet serves until another leader is elected, and
//! the write gap is at most the lease plus one second. While all nameservers are unreachable, partitions with two or
//! more in-sync replicas keep serving reads and writes. After the links are healed, every partition becomes fully
//! replicated again without operator action.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};

/// The lease plus one second.
const MAX_FAILOVER_GAP: Duration = Duration::from_millis(3200);
/// The longest pause in writes that can be attributed to a busy machine.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, ..Setup::production() };
    let stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let isolation_time = Duration::from_secs(plan.max_fault_seconds.unwrap_or(8));
    let nameservers: Vec<Party> =
        stage.cluster.servers_with_role(Role::Nameserver).into_iter().map(Party::Server).collect();
    let tablets: Vec<Party> =
        stage.cluster.servers_with_role(Role::Tablet).into_iter().map(Party::Server).collect();

    let mut gaps = Gaps::default();
    let mut pauses = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;

        // One leader loses the nameservers, which can elect another one.
        let (leader, led) = stage.busiest_tablet().await?;
        let isolated_at = Instant::now();
        stage.cluster.net()?.set(between(&[Party::Server(leader)], &nameservers, Flow::Hold));
        tokio::time::sleep_until((isolated_at + isolation_time).into()).await;
        let has_moved = stage.busiest_tablet().await?.0 != leader;
        stage.cluster.net()?.heal();
        let longest_pause = stage.load.tally.lock().longest_pause(isolated_at, Instant::now());
        gaps.add(
            longest_pause,
            format!("round {rounds}: a leader of {} cut off from the nameservers", led.len()),
        );
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "round {rounds}: one leader cut off: longest pause {longest_pause:.3?}, {}, \
             fully replicated {recovery_time:.3?} after the heal",
            if has_moved { "others lead" } else { "it still leads most" }
        );

        // All tablets lose the nameservers, so the current leaders must keep serving.
        let isolated_at = Instant::now();
        stage.cluster.net()?.set(between(&tablets, &nameservers, Flow::Hold));
        tokio::time::sleep_until((isolated_at + isolation_time).into()).await;
        let longest_pause = stage.load.tally.lock().longest_pause(isolated_at, Instant::now());
        stage.cluster.net()?.heal();
        pauses.add(longest_pause, format!("round {rounds}: all nameservers cut off"));
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "round {rounds}: all cut off: longest pause {longest_pause:.3?}, \
             fully replicated {recovery_time:.3?} after the heal"
        );
    }

    println!("one tablet cut off from the nameservers: {gaps}\nall of them: {pauses}");
    let promises = [
        Promise::within("every gap with one leader cut off", gaps.worst(), MAX_FAILOVER_GAP),
        Promise::within("every pause with all cut off", pauses.worst(), MAX_WRITE_PAUSE),
    ];
    stage.conclude(&promises).await
}
