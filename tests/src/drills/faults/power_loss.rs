//! Simulates a simultaneous power loss on all six machines. Every process is killed under load, and either all or a
//! random subset of its unsynced changes are undone. The derived data of the nameservers is corrupted as well. The
//! servers then restart in random order, and must recover without operator action.
//!
//! Pass: no write is lost, and every partition is fully replicated within 30 s of the restart.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use stela_common::fs;

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::faults::Cut;

const MAX_RECOVERY_TIME: Duration = Duration::from_secs(30);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { power: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;

    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    let mut total_undone = 0;
    // The drill proves nothing until a power loss has undone an unsynced operation.
    while rounds < 2 || total_undone == 0 || plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        stage.load.await_acked(3000).await?;

        let mut order: Vec<usize> = (0..stage.cluster.servers.len()).collect();
        order.shuffle(&mut stage.random);
        for server in &order {
            stage.cluster.kill(*server)?;
        }

        // Odd rounds lose all unsynced operations, and even rounds a random subset.
        let cut = if rounds % 2 == 1 { Cut::Drop } else { Cut::Some };
        let mut undone = 0;
        let mut unsynced = 0;
        for server in &order {
            let (server_undone, server_unsynced) =
                stage.cluster.power_cut(*server, cut, &mut stage.random)?;
            undone += server_undone;
            unsynced += server_unsynced;
            if stage.cluster.servers[*server].role == Role::Nameserver {
                corrupt_derived_data(&mut stage, *server)?;
            }
        }
        total_undone += undone;

        order.shuffle(&mut stage.random);
        let restarted_at = Instant::now();
        for server in &order {
            stage.cluster.launch(*server)?;
        }
        let recovered = stage.await_fully_replicated().await;
        let recovery_time = restarted_at.elapsed();
        recovery_times.add(recovery_time, format!("round {rounds}"));
        if let Err(e) = recovered {
            println!("round {rounds}: power loss of all six, and they do not recover: {e:#}");
            return stage.conclude(&[Promise::new("the cluster recovers", false)]).await;
        }

        stage.load.await_acked(1).await?;
        println!(
            "round {rounds}: power loss of all six; {undone} of {unsynced} unsynced operations undone; restarted \
             in the order {order:?}, fully replicated {recovery_time:.3?} later"
        );
    }

    let worst = recovery_times.worst();
    let promises =
        [Promise::within("until every partition is fully replicated", worst, MAX_RECOVERY_TIME)];
    stage.conclude(&promises).await
}

/// Randomly deletes, truncates or keeps a nameserver's sled database. A power loss may leave sled in any state, so the
/// nameserver must rebuild it whenever it does not match the log (R31).
fn corrupt_derived_data(stage: &mut Stage, server: usize) -> Result<()> {
    let applied = stage.cluster.servers[server].dir.join("applied");
    let file = applied.join("db");
    match stage.random.random_range(0..3) {
        0 => fs::remove_dir_all(&applied)?,
        1 if fs::exists(&file) => {
            let bytes = fs::read(&file)?;
            fs::write(&file, &bytes[..bytes.len() / 2])?;
        }
        _ => {}
    }
    Ok(())
}
