//! Alternates between two faults: 200 of 230 tablets become unreachable within a second and then return, or the leading
//! nameserver is suspended for 15 s. The tablets are simulated by a [`Fleet`], and host 400 partitions with three
//! replicas each.
//!
//! Pass: in each round, fewer than 1 % of the partitions change their leader, and every partition is fully replicated
//! again within a minute. Whenever the tablets become unreachable, the nameserver warns that many tablets are silent.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use stela_client::Client;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan};
use crate::fleet::Fleet;
use crate::workload::{await_fully_replicated, create_table};

const TABLETS: usize = 230;
const UNREACHABLE_TABLETS: usize = 200;
const TABLES: [&str; 2] = ["left", "right"];
const PARTITIONS: u32 = 200;
/// The outage lasts longer than one lease, after which a silent tablet is normally declared offline. It is shorter than
/// two leases, which is how long the controller waits if many tablets are silent (R19).
const OUTAGE_DURATION: Duration = Duration::from_millis(3300);
const NAMESERVER_PAUSE: Duration = Duration::from_secs(15);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { tablets: 0, ..Setup::production() };
    let cluster = Cluster::start(&setup).await?;
    let nameservers = cluster.nameservers().to_owned();
    let address = nameservers.split(':').next().context("no nameserver")?.parse()?;
    let fleet = Fleet::start(TABLETS, address, &nameservers)?;
    let client = cluster.client().await?;
    create_tables(&client).await?;

    let mut random = rand::rngs::StdRng::seed_from_u64(plan.seed);
    let started = Instant::now();
    let mut rounds = 0;
    let mut worst_share = 0.0_f64;
    let mut alarms = 0;
    let mut slowest_recovery = Duration::ZERO;
    while rounds < 2 || plan.should_continue(rounds, started.elapsed(), 75) {
        rounds += 1;
        let before = epochs(&client).await?;
        let nameserver = cluster
            .find(&client.leader().await?)
            .context("the leader is not a nameserver of this cluster")?;

        let fault = if rounds % 2 == 1 {
            let warnings_before = count_silence_warnings(&cluster);
            simulate_outage(&fleet, &mut random).await;
            alarms += usize::from(count_silence_warnings(&cluster) > warnings_before);
            format!("{UNREACHABLE_TABLETS} of {TABLETS} tablets were away for {OUTAGE_DURATION:?}")
        } else {
            pause_nameserver(&cluster, nameserver).await?
        };

        slowest_recovery =
            slowest_recovery.max(await_fully_replicated(&client, RECOVERY_TIMEOUT).await?);
        let after = epochs(&client).await?;
        let changed = after.iter().filter(|(key, epoch)| before.get(key) != Some(epoch)).count();
        println!("round {rounds}: {fault}: {changed} of {} partitions changed", after.len());
        worst_share = worst_share.max(changed as f64 / after.len().max(1) as f64);
    }

    let promises = evaluate(&cluster, worst_share, alarms, rounds);
    println!("fully replicated at most {slowest_recovery:.3?} after each round");
    for promise in &promises {
        println!("{promise}");
    }
    if promises.iter().any(|promise| promise.is_violated(plan.enforce_time_limits)) {
        println!("the servers' directories and output are in {}", cluster.keep().display());
        return Ok(Outcome::Fail);
    }

    // The fleet is dropped before the cluster.
    cluster.check_recovery();
    Ok(Outcome::Pass)
}

/// Prints the servers' panics, and returns the pass criteria. Every odd round is an outage that must raise an alarm.
fn evaluate(cluster: &Cluster, worst_share: f64, alarms: usize, rounds: usize) -> [Promise; 3] {
    let panics = cluster.panics();
    for panic in &panics {
        println!("  {panic}");
    }

    [
        Promise::new(
            format!(
                "below 1 % of the partitions change their leader ({:.2} %)",
                worst_share * 100.0
            ),
            worst_share < 0.01,
        ),
        Promise::new(
            format!("the nameserver reports that many tablets are silent ({alarms} times)"),
            alarms == rounds.div_ceil(2),
        ),
        Promise::new("no server panics", panics.is_empty()),
    ]
}

/// Waits until all tablets have registered, creates the tables, and waits until they are fully replicated.
async fn create_tables(client: &Client) -> Result<()> {
    let started = Instant::now();
    while client.admin().show_tablet().await?.tablets.len() < TABLETS {
        ensure!(
            started.elapsed() < RECOVERY_TIMEOUT,
            "not all tablets have registered after {RECOVERY_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    for table in TABLES {
        create_table(client, table, PARTITIONS, 3).await?;
    }
    await_fully_replicated(client, RECOVERY_TIMEOUT).await?;
    println!(
        "{TABLETS} tablets lead {} partitions after {:.1?}",
        epochs(client).await?.len(),
        started.elapsed()
    );
    Ok(())
}

/// Suspends a nameserver for [`NAMESERVER_PAUSE`], and returns a description of the fault.
async fn pause_nameserver(cluster: &Cluster, nameserver: usize) -> Result<String> {
    cluster.pause(nameserver)?;
    tokio::time::sleep(NAMESERVER_PAUSE).await;
    cluster.resume(nameserver)?;
    Ok(format!(
        "nameserver {} was paused for {NAMESERVER_PAUSE:?}",
        cluster.servers[nameserver].endpoint
    ))
}

/// Makes random tablets unreachable one by one over a second, and restores them all together at the end of the outage.
async fn simulate_outage(fleet: &Fleet, random: &mut rand::rngs::StdRng) {
    let mut tablets: Vec<usize> = (0..fleet.len()).collect();
    tablets.shuffle(random);
    tablets.truncate(UNREACHABLE_TABLETS);

    let interval = Duration::from_secs(1) / u32::try_from(UNREACHABLE_TABLETS).unwrap_or(u32::MAX);
    let started = Instant::now();
    for (n, tablet) in tablets.iter().enumerate() {
        fleet.set_unreachable(*tablet, true);
        let next = started + interval * u32::try_from(n).unwrap_or(u32::MAX);
        tokio::time::sleep_until(next.into()).await;
    }

    tokio::time::sleep_until((started + OUTAGE_DURATION).into()).await;
    for tablet in tablets {
        fleet.set_unreachable(tablet, false);
    }
}

/// Returns how often the nameservers have warned that many tablets are silent.
fn count_silence_warnings(cluster: &Cluster) -> usize {
    let nameservers = cluster
        .servers_with_role(Role::Nameserver)
        .into_iter()
        .map(|nameserver| &cluster.servers[nameserver]);
    nameservers.map(|server| server.printed().matches("many tablets are silent").count()).sum()
}

/// Returns the epoch of each partition.
async fn epochs(client: &Client) -> Result<BTreeMap<(u32, u32), u64>> {
    let listing = client.admin().show_table("", "", true).await?;
    let table_epochs = |row: stela_proto::nameserver::TableRow| {
        let tid = row.table.map_or(0, |table| table.tid);
        row.partitions.into_iter().map(move |partition| ((tid, partition.pid), partition.epoch))
    };
    Ok(listing.tables.into_iter().flat_map(table_epochs).collect())
}
