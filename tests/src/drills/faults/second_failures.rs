//! Adds a second failure to a first one, under load, with `min_insync=2` and three replicas. In each case, a Raft group
//! would lose no write and keep serving.
//!
//! Pass: no write is lost and no read is stale. While the second failure lasts, every partition accepts writes again
//! within [`MAX_RECOVERY_TIME`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use stela_types::schema::Options;

use crate::cluster::{Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::wait::await_out_of_sync_below_minimum;
use crate::workload::{TablePartition, await_supported_level};

/// Covers the timeout of an isolated leader, the lease of a predecessor and the restart of two tablets.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(10);
/// How long a leader appends entries that reach no follower. It removes no follower within this time.
const CUT_BEFORE_CRASH: Duration = Duration::from_millis(50);
/// How long the tablet that restarts first runs alone.
const HEAD_START: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// Three tablets stop in turn, and only the first two start again.
    LastTabletStaysDown,
    /// Two tablets are suspended. They resume while the third is cut off from them.
    LastTabletIsCutOff,
    /// Two tablets are suspended. They resume after the third has lost its disk.
    LastTabletLosesDisk,
    /// All tablets crash just after one was cut off from the others. That one restarts first, and stays cut off.
    CutOffTabletRestartsFirst,
    /// The leading nameserver loses its links to the tablets, and a tablet then fails.
    NameserverIsCutOff,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    use Scenario::*;

    let config = StageConfig {
        setup: Setup { links: true, ..Setup::production() },
        options: Options { min_insync: 2, ..Options::default() },
        ..StageConfig::default()
    };
    let mut stage = Stage::start(plan, config).await?;
    await_supported_level(&stage.client).await?;
    let partitions: BTreeSet<TablePartition> =
        (0..TABLES.len()).flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid))).collect();

    let mut promises = Vec::new();
    for scenario in [
        LastTabletStaysDown,
        LastTabletIsCutOff,
        LastTabletLosesDisk,
        CutOffTabletRestartsFirst,
        NameserverIsCutOff,
    ] {
        let name = format!("{scenario:?}");
        inject(&mut stage, scenario).await?;

        let injected_at = Instant::now();
        stage.await_gaps(&partitions, injected_at, &name, &mut Gaps::default()).await?;
        promises.push(Promise::within(&name, injected_at.elapsed(), MAX_RECOVERY_TIME));

        stage.cluster.heal().await?;
        stage.await_fully_replicated().await?;
    }
    stage.conclude(&promises).await
}

/// Causes both failures, and leaves the second one in place.
async fn inject(stage: &mut Stage, scenario: Scenario) -> Result<()> {
    let tablets = stage.cluster.servers_with_role(Role::Tablet);
    let earlier = &tablets[..2];
    let last = tablets[2];
    let parties =
        |servers: &[usize]| -> Vec<Party> { servers.iter().copied().map(Party::Server).collect() };

    match scenario {
        Scenario::LastTabletStaysDown => {
            for tablet in earlier {
                stage.cluster.stop(*tablet)?;
                await_out_of_sync_below_minimum(
                    &stage.client,
                    &stage.cluster.servers[*tablet].endpoint,
                )
                .await?;
            }
            stage.cluster.stop(last)?;
            earlier.iter().try_for_each(|tablet| stage.cluster.launch(*tablet))
        }
        Scenario::LastTabletIsCutOff => {
            suspend_in_turn(stage, earlier).await?;
            stage.cluster.net()?.set(between(&parties(&[last]), &parties(earlier), Flow::Hold));
            earlier.iter().try_for_each(|tablet| stage.cluster.resume(*tablet))
        }
        Scenario::LastTabletLosesDisk => {
            suspend_in_turn(stage, earlier).await?;
            stage.cluster.kill(last)?;
            stage.cluster.wipe(last)?;
            earlier.iter().try_for_each(|tablet| stage.cluster.resume(*tablet))
        }
        Scenario::CutOffTabletRestartsFirst => {
            stage.cluster.net()?.set(between(&parties(&[last]), &parties(earlier), Flow::Hold));
            tokio::time::sleep(CUT_BEFORE_CRASH).await;
            tablets.iter().try_for_each(|tablet| stage.cluster.kill(*tablet))?;

            stage.cluster.launch(last)?;
            tokio::time::sleep(HEAD_START).await;
            earlier.iter().try_for_each(|tablet| stage.cluster.launch(*tablet))
        }
        Scenario::NameserverIsCutOff => {
            let leader = stage.leading_nameserver().await?;
            stage.cluster.net()?.set(between(&parties(&[leader]), &parties(&tablets), Flow::Hold));
            stage.cluster.kill(last)
        }
    }
}

async fn suspend_in_turn(stage: &Stage, tablets: &[usize]) -> Result<()> {
    for tablet in tablets {
        stage.cluster.pause(*tablet)?;
        await_out_of_sync_below_minimum(&stage.client, &stage.cluster.servers[*tablet].endpoint)
            .await?;
    }
    Ok(())
}
