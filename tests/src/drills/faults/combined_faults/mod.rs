//! Runs all faults and workloads concurrently on five tablets, in an order chosen by the seed. Several servers at a
//! time are killed, paused or partitioned, lose power or a disk, or have slow disks ([`injector`]). Meanwhile an
//! operator creates, alters and drops tables, moves leaders, runs jobs and takes backups ([`work`]), nameservers are
//! added and removed, and client applications of every kind write and watch
//! ([`app_workload`](crate::drills::app_workload)). With an odd seed, servers switch back and forth between the last
//! release and the current build during the first half of the drill.
//!
//! Fault phases alternate with recovery phases, in which all faults are healed.
//!
//! Pass: no replica has lost, duplicated or stale rows, and counters and watches are correct. Every partition is fully
//! replicated within a minute after each fault phase. Exactly the tables that were created and not dropped exist, and
//! the last backup is intact.

mod injector;
mod work;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use self::injector::FaultInjector;
use self::work::OperatorWorkload;
use crate::cluster::{Role, Setup};
use crate::drills::app_workload::AppWorkload;
use crate::drills::compatibility::upgrade;
use crate::drills::gaps::Gaps;
use crate::drills::operations::membership;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::LoadOptions;

const DEFAULT_DURATION_SECS: u64 = 540;
/// The range from which the duration of a fault phase is drawn.
const FAULT_PHASE_MS: std::ops::Range<u64> = 10_000..40_000;
/// The maximum delay between two faults.
const MAX_FAULT_INTERVAL_MS: u64 = 1500;
/// How long an application sleeps after each row. The load is kept low because this drill is about faults.
const THINK_TIME: Duration = Duration::from_millis(50);
/// The client timeout, chosen so that retries outlast any fault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let old_binary = match plan.seed % 2 {
        1 => Some(upgrade::other_version::previous_binary()?),
        _ => None,
    };
    let setup = Setup {
        tablets: 5,
        links: true,
        power: true,
        program: old_binary.clone(),
        ..Setup::production()
    };
    let parties = LoadOptions { writers: 2, readers: 1, ..LoadOptions::default() };
    let mut stage =
        Stage::start(plan, StageConfig { setup, parties, ..StageConfig::default() }).await?;

    match run_scenario(&mut stage, plan, old_binary).await {
        Ok(promises) => stage.conclude(&promises).await,
        Err(e) => {
            let kept_dir = stage.cluster.keep();
            Err(e.context(format!("the servers' directories are in {}", kept_dir.display())))
        }
    }
}

/// Runs the scenario, and returns the promises to evaluate in addition to the history checks.
async fn run_scenario(
    stage: &mut Stage,
    plan: Plan,
    old_binary: Option<PathBuf>,
) -> Result<Vec<Promise>> {
    let is_mixed = old_binary.is_some();
    if is_mixed {
        hold_level(stage, true).await?;
    }

    let client = stage.cluster.client_of(0, REQUEST_TIMEOUT).await?;
    let endpoints = stage.cluster.servers.iter().map(|server| server.endpoint.clone()).collect();
    let applications =
        AppWorkload::start(&client, endpoints, THINK_TIME, Some(&stage.history)).await?;
    let work = OperatorWorkload::start(stage, plan.seed).await?;

    let length = Duration::from_secs(plan.seconds.unwrap_or(DEFAULT_DURATION_SECS));
    let mut injector = FaultInjector::new(old_binary);
    let mut recovery_times = Gaps::default();
    let mut phases = 0;
    while phases < 2 || plan.should_continue(phases, stage.elapsed(), DEFAULT_DURATION_SECS) {
        phases += 1;
        let phase_start = stage.elapsed();
        if phase_start > length / 2 && injector.upgrade() {
            println!("from now on, servers start with this version only");
        }

        run_fault_phase(stage, &mut injector).await?;
        let recovery_time = stage
            .await_fully_replicated()
            .await
            .with_context(|| format!("after phase {phases}"))?;
        recovery_times.add(recovery_time, format!("phase {phases}"));
        println!("phase {phases}: {}; whole {recovery_time:.1?} later", injector.take_summary());

        if stage.random.random_bool(0.3) {
            replace_nameserver(stage).await?;
        }
        stage.load.await_acked(500).await?;
    }

    // Complete the upgrade, so that the format level can rise.
    if is_mixed {
        injector.upgrade();
        injector.restart_old_servers(stage).await?;
        hold_level(stage, false).await?;
    }

    println!("until fully replicated: {recovery_times}");
    let mut promises = work.finish(stage).await?;
    let findings = applications.finish().await?;
    promises.push(Promise::new("programs", findings.report() == Outcome::Pass));
    Ok(promises)
}

/// Makes every nameserver hold the format level at its current value, or release that hold.
async fn hold_level(stage: &Stage, hold: bool) -> Result<()> {
    let replies = stage.client.admin().hold_level(hold).await;
    let cluster = &stage.cluster;
    for nameserver in cluster.present(Role::Nameserver) {
        let endpoint = &cluster.servers[nameserver].endpoint;
        let is_confirmed =
            replies.iter().any(|(sender, answer)| sender == endpoint && answer.is_ok());
        ensure!(is_confirmed, "{endpoint} failed to hold or release the format level: {replies:?}");
    }
    Ok(())
}

/// Injects random faults for the duration of one phase, and then heals them all.
async fn run_fault_phase(stage: &mut Stage, injector: &mut FaultInjector) -> Result<()> {
    let until = Instant::now() + Duration::from_millis(stage.random.random_range(FAULT_PHASE_MS));
    // Losing a disk is safe only while the cluster is fully replicated, so it comes first.
    injector.maybe_wipe_disk(stage).await?;
    while Instant::now() < until {
        injector.inject_fault(stage).await?;
        let pause = stage.random.random_range(0..MAX_FAULT_INTERVAL_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        injector.heal_expired(stage).await?;
    }
    injector.heal_all(stage).await
}

/// Adds a nameserver, and then removes an old one while a third is down.
async fn replace_nameserver(stage: &mut Stage) -> Result<()> {
    let old_members = stage.cluster.present(Role::Nameserver);
    let new = stage.cluster.add_nameserver();
    stage.cluster.launch(new)?;
    stage.cluster.await_ready(new).await?;
    membership::promote(stage, new).await?;
    membership::await_voters(stage, old_members.len() + 1).await?;

    let leaving = *old_members.choose(&mut stage.random).context("no nameserver")?;
    let others: Vec<usize> = old_members.into_iter().filter(|member| *member != leaving).collect();
    let down = *others.choose(&mut stage.random).context("no other nameserver")?;
    stage.cluster.kill(down)?;
    membership::remove(stage, leaving).await?;
    ensure!(
        stage.cluster.await_exit(leaving, REQUEST_TIMEOUT).await?,
        "a removed nameserver did not exit"
    );
    stage.cluster.retire(leaving);

    stage.cluster.launch(down)?;
    stage.cluster.await_ready(down).await?;
    println!("nameserver {new} has taken the place of {leaving}, while {down} was down");
    Ok(())
}
