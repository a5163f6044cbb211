//! Injects partial network partitions between tablets: a link that works in only one direction, overlapping majorities
//! (two tablets cannot reach each other, but both reach the third), and a flapping link that is randomly blocked or
//! unblocked every 200 ms.
//!
//! Pass: no write is lost and no read is stale. Once the cluster has adapted to the fault, each partition changes its
//! leader at most once in 10 s. The drill also prints the number of nameserver elections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;
use rand::seq::SliceRandom;
use stela_client::Client;

use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::workload::DB;

/// The time that the cluster is given to adapt to a network fault.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const FLAP_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Fault {
    OneWay,
    Ring,
    Flapping,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let fault_duration =
        Duration::from_secs(plan.max_fault_seconds.unwrap_or(16)).max(SETTLE_TIME * 2);

    let mut worst_rate = 0.0_f64;
    let mut rounds = 0;
    let faults = [Fault::OneWay, Fault::Ring, Fault::Flapping];
    while plan.should_continue(rounds, stage.elapsed(), 75) {
        let fault = faults[rounds % faults.len()];
        rounds += 1;
        let started = Instant::now();
        let mut tablets: Vec<Party> =
            stage.cluster.servers_with_role(Role::Tablet).into_iter().map(Party::Server).collect();
        tablets.shuffle(&mut stage.random);
        start_fault(&mut stage, fault, &tablets)?;

        // Elections count only after the cluster has had time to adapt.
        let mut settled = None;
        while started.elapsed() < fault_duration {
            if matches!(fault, Fault::Flapping) {
                let flow = [Flow::Hold, Flow::Pass][usize::from(stage.random.random_bool(0.5))];
                stage.cluster.net()?.set(between(&tablets[..1], &tablets[1..2], flow));
            }
            tokio::time::sleep(FLAP_INTERVAL).await;
            if settled.is_none() && started.elapsed() >= SETTLE_TIME {
                settled = Some((Instant::now(), epochs(&stage.client).await?));
            }
        }
        let final_epochs = epochs(&stage.client).await?;
        stage.cluster.net()?.heal();

        let (since, settled_epochs) = settled.unwrap_or((started, BTreeMap::new()));
        let seconds = since.elapsed().as_secs_f64();
        let elections_of = |(key, epoch): (&(usize, u32), &u64)| {
            epoch - settled_epochs.get(key).copied().unwrap_or(0)
        };
        let max_elections = final_epochs.iter().map(elections_of).max().unwrap_or(0);
        let rate = max_elections as f64 * 10.0 / seconds;
        worst_rate = worst_rate.max(rate);

        let pause = stage.load.tally.lock().longest_pause(started, Instant::now());
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "round {rounds}, {fault:?}: at most {max_elections} elections of a partition in {seconds:.1} s, \
             longest pause {pause:.3?}, fully replicated {recovery_time:.3?} after the heal"
        );
    }

    let elected: usize = stage
        .cluster
        .servers_with_role(Role::Nameserver)
        .iter()
        .map(|nameserver| {
            stage.cluster.servers[*nameserver].printed().matches("became controller").count()
        })
        .sum();
    println!("{elected} elections of nameservers");
    let description =
        format!("at most one election of a partition in 10 s (worst {worst_rate:.2})");
    let promises = [Promise::new(description, worst_rate <= 1.0)];
    stage.conclude(&promises).await
}

/// Blocks traffic between the first two of `tablets`. A flapping fault is left to the caller, which must repeat it.
fn start_fault(stage: &mut Stage, fault: Fault, tablets: &[Party]) -> Result<()> {
    match fault {
        Fault::OneWay => {
            let one_way = stage.random.random_range(0..2);
            let from = tablets[one_way];
            let to = tablets[1 - one_way];
            stage.cluster.net()?.set([((from, to), Flow::Hold)]);
        }
        Fault::Ring => {
            stage.cluster.net()?.set(between(&tablets[..1], &tablets[1..2], Flow::Hold));
        }
        Fault::Flapping => {}
    }
    Ok(())
}

/// Returns the epoch of each partition.
async fn epochs(client: &Client) -> Result<BTreeMap<(usize, u32), u64>> {
    let mut epochs = BTreeMap::new();
    for (table, name) in TABLES.iter().enumerate() {
        let listing = client.admin().show_table(DB, name, false).await?;
        let partitions = listing.tables.into_iter().flat_map(|row| row.partitions);
        epochs.extend(partitions.map(|partition| ((table, partition.pid), partition.epoch)));
    }
    Ok(epochs)
}
