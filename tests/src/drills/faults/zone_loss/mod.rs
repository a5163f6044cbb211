//! Runs six tablets and three nameservers in three zones under load. The cluster first grows by two tablets, drains
//! one, and replaces a lost one, which takes the minimum `--replace_after` of one minute. In each round, every zone is
//! then cut off in turn, starting with that of the leading nameserver. Finally, the processes and disks of the leading
//! nameserver's zone are destroyed, and `scalein` rebuilds its replicas in the other two zones.
//!
//! Pass: no write is lost, and every partition accepts writes again within 5 s after a zone fails. After each step,
//! the replicas of each partition are in distinct zones, and `ShowPlacement`, the metrics and `stela doctor` state
//! correctly whether the tables and the quorum survive the loss of a zone.

mod outages;
mod placement;
mod reports;
mod resize;

use std::time::Duration;

use anyhow::{Context as _, Result};
use stela_types::schema::{Options, Table};

use crate::cluster::Setup;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{LoadOptions, plain};

const ZONES: [&str; 3] = ["east", "north", "west"];
/// The `leader_zone` of the table `preferred`. No tablet joins or leaves this zone before the first outage.
const LEADER_ZONE: &str = ZONES[2];
const TABLE_COUNT: usize = 3;
const PARTITIONS: u32 = 6;
const MAX_WRITE_GAP: Duration = Duration::from_secs(5);
/// The timeout of each wait. It exceeds the minute after which tablets are replaced and leaders return to their zone.
const WAIT_TIMEOUT: Duration = Duration::from_secs(100);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut setup = Setup { tablets: 6, zones: &ZONES, links: true, ..Setup::production() };
    setup.nameserver.flags.push("--replace_after=1".into());

    // Each partition has its own writer. The load is light, because up to eleven servers share the machine.
    let writers = TABLE_COUNT as u64 * u64::from(PARTITIONS);
    let parties = LoadOptions { writers, pinned: true, short: true, ..LoadOptions::default() };
    let config =
        StageConfig { setup, parties, tables: Some(tables()?.into()), ..StageConfig::default() };

    let mut stage = Stage::start(plan, config).await?;
    match Box::pin(run_scenario(&mut stage, plan)).await {
        Ok(promises) => stage.conclude(&promises).await,
        error => Ok(verdict::conclude(plan, stage.cluster, error)),
    }
}

fn tables() -> Result<[Table; TABLE_COUNT]> {
    let default = Options::default();
    Ok([
        plain("triples", PARTITIONS, 3, Options { min_insync_zones: 2, ..default }),
        plain("pairs", PARTITIONS, 2, default),
        plain("preferred", PARTITIONS, 2, Options { leader_zone: LEADER_ZONE.parse()?, ..default }),
    ])
}

async fn run_scenario(stage: &mut Stage, plan: Plan) -> Result<Vec<Promise>> {
    check_after_resizing(stage, "the tables were created").await?;
    resize::scale_out(stage, &ZONES[..2]).await?;
    check_after_resizing(stage, "scaleout").await?;
    resize::scale_in(stage, ZONES[0]).await?;
    check_after_resizing(stage, "scalein").await?;
    resize::replace_lost_tablet(stage, ZONES[1]).await?;
    check_after_resizing(stage, "the replacement").await?;

    let mut gaps = Gaps::default();
    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 120) {
        rounds += 1;
        let first = leading_zone(stage).await?;
        for zone in ZONES.into_iter().cycle().skip_while(|zone| *zone != first).take(ZONES.len()) {
            outages::cut_off(stage, zone, &mut gaps).await?;
            placement::check(stage, &format!("{zone} was reconnected")).await?;
        }
    }

    let zone = leading_zone(stage).await?;
    let destroyed = outages::destroy(stage, zone, &mut gaps).await?;
    reports::await_correct(stage).await?;
    resize::remove_destroyed(stage, &destroyed).await?;
    placement::check(stage, &format!("the replicas of {zone} were rebuilt")).await?;

    println!("{gaps}");
    Ok(vec![Promise::within("the write gap of every partition", gaps.worst(), MAX_WRITE_GAP)])
}

async fn check_after_resizing(stage: &Stage, step: &str) -> Result<()> {
    placement::check(stage, step).await?;
    placement::await_preferred_leaders(stage).await
}

/// Returns the zone of the leading nameserver.
async fn leading_zone(stage: &Stage) -> Result<&'static str> {
    let leader = &stage.cluster.servers[stage.leading_nameserver().await?];
    leader.zone.with_context(|| format!("{} has no zone", leader.endpoint))
}
