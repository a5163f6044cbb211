//! Five tablets, with everything at once, as the seed chooses: servers are killed, paused and cut off, lose power or a disk,
//! and have slow disks, several at a time (`trouble`). Meanwhile tables are created, changed and dropped, leaders are moved,
//! jobs run, and backups are made (`work`), nameservers are added and removed, and all kinds of programs write and watch
//! ([`programs`](crate::drills::programs)). With odd seeds, servers go back and forth between a released version and this one until
//! half of the time has passed.
//!
//! Rough phases alternate with calm ones, in which all faults end.
//!
//! Pass: nothing lost, doubled or stale, on any replica; counters and watches are right; every partition is fully
//! replicated within a minute after each rough phase; the tables are those that were created and not dropped; the last
//! backup is whole.

mod trouble;
mod work;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use self::trouble::Trouble;
use self::work::Work;
use crate::cluster::{Role, Setup};
use crate::drills::compatibility::upgrade;
use crate::drills::gaps::Gaps;
use crate::drills::operations::membership;
use crate::drills::programs::Programs;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};
use crate::workload::Parties;

/// The release from which servers are upgraded with odd seeds: the last one with a lower format level.
const RELEASED: &str = "3aefb4a";
/// The default length of the drill, in seconds.
const LENGTH: u64 = 540;
/// The length of a rough phase, in ms.
const ROUGH: std::ops::Range<u64> = 10_000..40_000;
/// The most time between two faults, in ms.
const PAUSE: u64 = 1500;
/// The pause of a program after each row. The faults are what matters, and not the load.
const REST: Duration = Duration::from_millis(50);
/// Clients repeat their requests for longer than any fault lasts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let old = match plan.seed % 2 {
        1 => Some(upgrade::other::binary(RELEASED)?),
        _ => None,
    };
    let setup =
        Setup { tablets: 5, links: true, power: true, program: old.clone(), ..Setup::default() };
    let parties = Parties { writers: 2, readers: 1, ..Parties::default() };
    let mut stage = Stage::begin(plan, Scene { setup, parties, ..Scene::default() }).await?;
    match play(&mut stage, plan, old).await {
        Ok(promises) => stage.conclude(&promises).await,
        Err(e) => {
            let place = stage.cluster.keep();
            Err(e.context(format!("the servers' directories are in {}", place.display())))
        }
    }
}

/// Runs the scenario, and returns the promises that the verdict includes in addition to the checks of the history.
async fn play(stage: &mut Stage, plan: Plan, old: Option<PathBuf>) -> Result<Vec<Promise>> {
    let is_mixed = old.is_some();
    if is_mixed {
        hold_level(stage, true).await?;
    }
    let client = stage.cluster.client_of(0, REQUEST_TIMEOUT).await?;
    let endpoints = stage.cluster.servers.iter().map(|s| s.endpoint.clone()).collect();
    let programs = Programs::start(&client, endpoints, REST, Some(&stage.history)).await?;
    let work = Work::start(stage, plan.seed).await?;

    let length = Duration::from_secs(plan.seconds.unwrap_or(LENGTH));
    let mut trouble = Trouble::new(old);
    let (mut wholes, mut phases) = (Gaps::default(), 0);
    while phases < 2 || plan.goes_on(phases, stage.elapsed(), LENGTH) {
        phases += 1;
        let began = stage.elapsed();
        if began > length / 2 && trouble.upgrade() {
            println!("from now on, servers start with this version only");
        }
        rough(stage, &mut trouble).await?;
        let whole = stage.await_whole().await.with_context(|| format!("after phase {phases}"))?;
        wholes.add(whole, format!("phase {phases}"));
        println!("phase {phases}: {}; whole {whole:.1?} later", trouble.take_told());
        if stage.random.random_bool(0.3) {
            exchange_nameserver(stage).await?;
        }
        stage.load.await_acked(500).await?;
    }
    if is_mixed {
        trouble.upgrade();
        trouble.replace_old(stage).await?;
        hold_level(stage, false).await?;
    }
    println!("until fully replicated: {wholes}");
    let mut promises = work.finish(stage).await?;
    let found = programs.finish().await?;
    promises.push(Promise::new("programs", found.judge() == Outcome::Pass));
    Ok(promises)
}

/// Every nameserver holds the format level back, or releases it.
async fn hold_level(stage: &Stage, hold: bool) -> Result<()> {
    let told = stage.client.admin().hold_level(hold).await;
    let cluster = &stage.cluster;
    for at in cluster.present(Role::Nameserver) {
        let endpoint = &cluster.servers[at].endpoint;
        let done = told.iter().any(|(at, answer)| at == endpoint && answer.is_ok());
        ensure!(done, "{endpoint} does not hold or release the level: {told:?}");
    }
    Ok(())
}

/// Causes faults for a while, and ends them.
async fn rough(stage: &mut Stage, trouble: &mut Trouble) -> Result<()> {
    let until = Instant::now() + Duration::from_millis(stage.random.random_range(ROUGH));
    // Only a cluster that is whole can lose a disk.
    trouble.lose_disk(stage).await?;
    while Instant::now() < until {
        trouble.cause(stage).await?;
        let pause = stage.random.random_range(0..PAUSE);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        trouble.end_due(stage).await?;
    }
    trouble.end(stage).await
}

/// Adds a nameserver, and removes another one while a third one is down.
async fn exchange_nameserver(stage: &mut Stage) -> Result<()> {
    let before = stage.cluster.present(Role::Nameserver);
    let new = stage.cluster.add_nameserver();
    stage.cluster.launch(new)?;
    stage.cluster.await_ready(new).await?;
    membership::promote(stage, new).await?;
    membership::await_voters(stage, before.len() + 1).await?;
    let leaving = *before.choose(&mut stage.random).context("no nameserver")?;
    let others: Vec<usize> = before.into_iter().filter(|at| *at != leaving).collect();
    let down = *others.choose(&mut stage.random).context("no other nameserver")?;
    stage.cluster.kill(down)?;
    membership::remove(stage, leaving).await?;
    ensure!(
        stage.cluster.await_end(leaving, REQUEST_TIMEOUT).await?,
        "a removed nameserver does not end"
    );
    stage.cluster.retire(leaving);
    stage.cluster.launch(down)?;
    stage.cluster.await_ready(down).await?;
    println!("nameserver {new} has taken the place of {leaving}, while {down} was down");
    Ok(())
}
