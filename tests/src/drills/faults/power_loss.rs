//! Power loss of all six machines at once: every process is killed under load, and what it had not synced is undone,
//! all of it or a random part; the derived data of the nameservers is damaged too. Then all start in a random order,
//! without a command.
//!
//! Pass: nothing lost, and every partition is fully replicated within 30 s of the restart.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use stela_common::fs;

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};
use crate::faults::Cut;

const LIMIT: Duration = Duration::from_secs(30);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { power: true, ..Setup::default() };
    let mut stage = Stage::begin(plan, Scene { setup, ..Scene::default() }).await?;
    let (mut wholes, mut rounds, mut taken) = (Gaps::default(), 0, 0);
    // The drill proves nothing until a power loss has undone an unsynced operation.
    while rounds < 2 || taken == 0 || plan.goes_on(rounds, stage.elapsed(), 60) {
        rounds += 1;
        stage.load.await_acked(3000).await?;
        let mut order: Vec<usize> = (0..stage.cluster.servers.len()).collect();
        order.shuffle(&mut stage.random);
        for at in &order {
            stage.cluster.kill(*at)?;
        }
        let cut = if rounds % 2 == 1 { Cut::Drop } else { Cut::Some };
        let (mut undone, mut open) = (0, 0);
        for at in &order {
            let (these, all) = stage.cluster.power_cut(*at, cut, &mut stage.random)?;
            (undone, open) = (undone + these, open + all);
            if stage.cluster.servers[*at].role == Role::Nameserver {
                damage_derived(&mut stage, *at)?;
            }
        }
        taken += undone;
        order.shuffle(&mut stage.random);
        let restarted = Instant::now();
        for at in &order {
            stage.cluster.launch(*at)?;
        }
        let recovered = stage.await_whole().await;
        let whole = restarted.elapsed();
        wholes.add(whole, format!("round {rounds}"));
        if let Err(e) = recovered {
            println!("round {rounds}: power loss of all six, and they do not recover: {e:#}");
            return stage.conclude(&[Promise::new("the cluster recovers", false)]).await;
        }
        stage.load.await_acked(1).await?;
        println!(
            "round {rounds}: power loss of all six; {undone} of {open} unsynced operations undone; restarted \
             in the order {order:?}, fully replicated {whole:.3?} later"
        );
    }
    let worst = wholes.worst();
    let promises = [Promise::within("until every partition is fully replicated", worst, LIMIT)];
    stage.conclude(&promises).await
}

/// sled's unsynced data may be arbitrary after a power loss, and all of its data may be lost (R31).
fn damage_derived(stage: &mut Stage, at: usize) -> Result<()> {
    let applied = stage.cluster.servers[at].dir.join("applied");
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
