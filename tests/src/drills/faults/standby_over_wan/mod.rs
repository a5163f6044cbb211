//! A primary and a standby of three nameservers and three tablets each, across a link with 80 ms of delay and 1% loss in
//! each direction. The standby is added under load. Each round injects one fault, heals it, and switches over. Two more
//! switchovers are interrupted by the death of a nameserver. Finally the link is cut, and the standby fails over while
//! the old primary keeps acknowledging writes.
//!
//! Pass:
//! * No switchover loses or duplicates a write, and none of the uninterrupted ones pauses a writer for 3 s.
//! * The failover loses nothing older than the time that it announced, and every lost row is in the old primary's
//!   `lost+found`. The old primary becomes the standby without fetching a snapshot.
//! * Both clusters have the same tables and rows after the switchovers and after the failover.

mod changes;
mod events;
pub(super) mod wan;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use stela_client::{Client, Options};
use stela_common::clock::wall_ms;
use stela_common::fs;

use self::changes::Changes;
use self::events::{Events, Ledger};
use self::wan::{LinkQuality, Wan};
use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, WAIT_TIMEOUT, await_standbys};
use crate::wait::until_ok;
use crate::workload::{DB, await_fully_replicated, create_table};

const LINK: LinkQuality = LinkQuality { one_way_delay: Duration::from_millis(80), loss_rate: 0.01 };
const ALIASES: [&str; 2] = ["east", "west"];
const DEFAULT_SWITCHOVERS: usize = 10;
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// How long a fault lasts. It exceeds the timeouts after which the clusters give up their connections.
const FAULT_DURATION: Duration = Duration::from_secs(5);
/// The number of batches of 100 rows that exist before the standby is added.
const FIRST_COPY_BATCHES: u64 = 500;
const INSTALLED_MESSAGE: &str = "installed the other cluster's snapshot";

/// The two clusters and their link.
struct Sites {
    clusters: [Cluster; 2],
    wan: Wan,
    /// The position of the primary in `clusters`.
    primary: usize,
    random: StdRng,
}

/// The results of a failover.
struct Failover {
    /// The time up to which the events were announced to be complete.
    announced_ms: u64,
    /// The time from the start of the command to the first write on the new primary.
    first_write: Duration,
    /// The number of snapshots that the old primary fetched.
    installs: usize,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    wan::enter_namespace()?;
    let wan = Wan::start(plan.seed, LINK)?;
    let home = tempfile::tempdir()?;
    let secrets = home.path().join("secrets");
    fs::write(&secrets, format!("{:032x}\n", rand::random::<u128>()))?;

    let start = async |site: usize| {
        let mut setup = Setup {
            address: Some(wan::address(site)),
            program: Some(wan.launcher(site, home.path())?),
            ..Setup::production()
        };
        for extra in [&mut setup.nameserver, &mut setup.tablet] {
            extra.flags.push(format!("--replication_secrets={}", secrets.display()));
        }
        // A daily snapshot during the failover would force the old primary to fetch a partition again.
        setup.tablet.flags.push("--make_snapshot_time=24".into());
        Cluster::start(&setup).await
    };

    let clusters = [start(0).await?, start(1).await?];
    let mut sites = Sites { clusters, wan, primary: 0, random: StdRng::seed_from_u64(plan.seed) };
    let scenario = Box::pin(run_scenario(&mut sites, plan)).await;
    Ok(verdict::conclude_all(plan, sites.clusters, scenario))
}

async fn run_scenario(sites: &mut Sites, plan: Plan) -> Result<Vec<Promise>> {
    let nameservers = sites
        .clusters
        .iter()
        .flat_map(|cluster| cluster.nameservers().split(','))
        .map(Into::into)
        .collect();
    sites.add_standby().await?;
    let client =
        Client::connect(Options { timeout: WAIT_TIMEOUT, ..Options::new(nameservers) }).await?;
    let started = Instant::now();
    let events = Events::start(&client).await?;
    let changes = Changes::start(&client).await?;

    let longest_pause = run_rounds(sites, &events, plan).await?;
    for kills_primary in [true, false] {
        sites.interrupt_switchover(kills_primary).await?;
    }

    let [row_cycles, definition_cycles] = changes.finish().await?;
    println!(
        "{row_cycles} cycles of row changes and {definition_cycles} of definition changes matched their model"
    );
    sites.verify().await?;

    // Rows that are missing at this point must not be attributed to the failover.
    let acknowledged: BTreeSet<u64> = events.ledger.lock().acknowledged.keys().copied().collect();
    let stored = events::stored(&client).await?;
    let lost = acknowledged.iter().filter(|n| !stored.contains_key(n)).count();
    let errors = events.ledger.lock().errors.clone();
    let mut promises = vec![
        Promise::new(
            format!("the switchovers lost {lost} of {} rows", acknowledged.len()),
            lost == 0,
        ),
        Promise::new(format!("no write failed before the failover: {errors:?}"), errors.is_empty()),
        Promise::new("every kind of change was made", row_cycles > 0 && definition_cycles > 2),
        Promise::within("the longest pause of a writer in a switchover", longest_pause, MAX_PAUSE),
    ];

    let Failover { announced_ms, first_write, installs } = sites.fail_over(&events).await?;
    let ledger = events.finish().await;
    let rate = ledger.acknowledged.len() as f64 / started.elapsed().as_secs_f64();
    println!(
        "{rate:.0} rows per second were acknowledged, and {} MB crossed the link",
        sites.wan.forwarded_bytes() / 1_000_000
    );
    promises
        .push(Promise::new(format!("the old primary fetched {installs} snapshots"), installs == 0));
    promises.push(Promise::within("the first write after the failover", first_write, MAX_PAUSE));
    promises.extend(sites.check_failover(&ledger, announced_ms).await?);

    sites.verify().await?;
    await_same_contents(sites).await?;
    Ok(promises)
}

/// Injects a fault and switches over in each round. Returns the longest pause of a writer in any switchover.
async fn run_rounds(sites: &mut Sites, events: &Events, plan: Plan) -> Result<Duration> {
    let mut longest_pause = Duration::ZERO;
    for round in 0..plan.rounds.unwrap_or(DEFAULT_SWITCHOVERS) {
        let fault = sites.inject_and_heal(round).await?;
        // Wait for every writer to resume, so that the pause from the fault is not attributed to the switchover.
        events.longest_pause_since(wall_ms()).await?;

        let start_ms = wall_ms();
        sites.switch_over().await?;
        let pause = events.longest_pause_since(start_ms).await?;
        println!(
            "round {round}: {fault}; the switchover to {} paused writes for {pause:.2?}",
            ALIASES[sites.primary]
        );
        longest_pause = longest_pause.max(pause);
    }
    Ok(longest_pause)
}

/// Waits until both clusters have the same databases, table definitions and row counts.
async fn await_same_contents(sites: &Sites) -> Result<()> {
    until_ok("both clusters have the same tables", WAIT_TIMEOUT, async || {
        let [east, west] = &sites.clusters;
        let east = changes::contents(&east.client().await?).await?;
        let west = changes::contents(&west.client().await?).await?;
        ensure!(east == west, "{east:#?} differs from {west:#?}");
        Ok(())
    })
    .await
}

impl Sites {
    fn primary(&self) -> &Cluster {
        &self.clusters[self.primary]
    }

    fn standby(&self) -> &Cluster {
        &self.clusters[1 - self.primary]
    }

    /// Adds the standby while a table is being written that already has rows, so that its first copy is a snapshot.
    async fn add_standby(&self) -> Result<()> {
        let client = self.primary().client().await?;
        let table = create_table(&client, "copied", 1, 3).await?;
        let write = async |batch: u64| {
            let rows = (0..100)
                .map(|n| table.plain(format!("key{n}"), format!("value {batch} {n}"), batch + 1));
            client.put(&table, rows.collect()).await
        };
        for batch in 0..FIRST_COPY_BATCHES {
            write(batch).await?;
        }

        let add = format!(
            "replication add west --standby {} --primary-alias east",
            self.standby().nameservers()
        );
        let copy = async {
            site::run(self.primary(), &add).await?;
            await_standbys(self.primary()).await
        };
        let writes = async {
            for batch in FIRST_COPY_BATCHES.. {
                write(batch).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        };

        tokio::select! { copied = copy => copied?, failed = writes => return failed }
        ensure!(
            !self.standby().log_lines_containing(INSTALLED_MESSAGE).is_empty(),
            "the first copy used no snapshot"
        );
        Ok(())
    }

    async fn verify(&self) -> Result<()> {
        await_standbys(self.primary()).await?;
        let report = site::run(self.primary(), "replication verify").await?;
        println!("{}", report.lines().last().unwrap_or_default());
        Ok(())
    }

    /// Kills the leading nameserver or a random tablet of a site.
    async fn kill(&mut self, site: usize, role: Role) -> Result<()> {
        let cluster = &mut self.clusters[site];
        let victim = match role {
            Role::Nameserver => cluster.find(&cluster.client().await?.leader().await?),
            Role::Tablet => cluster.servers_with_role(role).choose(&mut self.random).copied(),
        };
        cluster.kill(victim.context("no server to kill")?)
    }

    /// Injects the fault of a round, heals it, and waits until the standby has caught up. Returns its description.
    async fn inject_and_heal(&mut self, round: usize) -> Result<&'static str> {
        let primary = self.primary;
        let standby = 1 - self.primary;
        let (description, cut, victims): (_, &[usize], &[(usize, Role)]) = match round % 8 {
            0 => ("a tablet of the primary was killed", &[], &[(primary, Role::Tablet)]),
            1 => ("a tablet of the standby was killed", &[], &[(standby, Role::Tablet)]),
            2 => ("the link from the primary was cut", &[primary], &[]),
            3 => {
                ("the primary's leading nameserver was killed", &[], &[(primary, Role::Nameserver)])
            }
            4 => ("the link from the standby was cut", &[standby], &[]),
            5 => {
                ("the standby's leading nameserver was killed", &[], &[(standby, Role::Nameserver)])
            }
            6 => ("the link was cut", &[0, 1], &[]),
            _ => (
                "the link was cut, and a tablet of each site was killed",
                &[0, 1],
                &[(0, Role::Tablet), (1, Role::Tablet)],
            ),
        };

        self.wan.cut_from(cut);
        for (site, role) in victims {
            self.kill(*site, *role).await?;
        }
        tokio::time::sleep(FAULT_DURATION).await;
        self.heal().await.context(description)?;
        Ok(description)
    }

    async fn heal(&mut self) -> Result<()> {
        self.wan.cut_from(&[]);
        for cluster in &mut self.clusters {
            cluster.heal().await?;
            await_fully_replicated(&cluster.client().await?, WAIT_TIMEOUT).await?;
        }
        await_standbys(self.primary()).await
    }

    async fn switch_over(&mut self) -> Result<()> {
        site::run(self.primary(), &format!("replication switchover {}", ALIASES[1 - self.primary]))
            .await?;
        self.primary = 1 - self.primary;
        Ok(())
    }

    /// Kills the command and the leading nameserver of one site once writes have stopped, and repeats the command.
    async fn interrupt_switchover(&mut self, kills_primary: bool) -> Result<()> {
        self.heal().await?;
        let admin = self.primary().client().await?.admin();
        let line = format!("replication switchover {}", ALIASES[1 - self.primary]);
        let command = site::command(self.primary(), &line)?.spawn()?;
        until_ok("the switchover has started", WAIT_TIMEOUT, async || {
            ensure!(
                admin.show_replication().await?.mode()
                    != stela_proto::common::ReplicationMode::Primary,
                "writes continue"
            );
            Ok(())
        })
        .await?;

        drop(command);
        self.kill(if kills_primary { self.primary } else { 1 - self.primary }, Role::Nameserver)
            .await?;
        self.switch_over().await?;
        println!("a switchover to {} was interrupted and resumed", ALIASES[self.primary]);
        self.heal().await
    }

    /// Cuts the link, fails over, and heals the link.
    async fn fail_over(&mut self, events: &Events) -> Result<Failover> {
        let installs = self.primary().log_lines_containing(INSTALLED_MESSAGE).len();
        self.wan.cut_from(&[0, 1]);
        let cut_ms = wall_ms();
        tokio::time::sleep(FAULT_DURATION).await;

        let client = self.standby().client().await?;
        let started = Instant::now();
        let tables = site::rows(self.standby(), "replication failover --yes").await?;
        let table = client.table(DB, "copied").await?;
        until_ok("the new primary accepts writes", WAIT_TIMEOUT, async || {
            Ok(client.put(&table, vec![table.plain("promoted", "value", 1)]).await?)
        })
        .await?;
        let first_write = started.elapsed();

        let announced = tables
            .iter()
            .find(|row| row["table"] == events::TABLE)
            .and_then(|row| row["complete_until"].as_u64());
        let announced_ms = announced.context("the failover announced no time for the events")?;
        println!(
            "the failover announced a time {} ms before the cut",
            cut_ms as i64 - announced_ms as i64
        );

        // Both sites act as primaries until they can reach each other again.
        self.primary = 1 - self.primary;
        tokio::time::sleep(FAULT_DURATION).await;
        events.longest_pause_since(wall_ms()).await?;
        self.heal().await?;
        let installs = self.standby().log_lines_containing(INSTALLED_MESSAGE).len() - installs;
        Ok(Failover { announced_ms, first_write, installs })
    }

    async fn check_failover(&self, ledger: &Ledger, announced_ms: u64) -> Result<[Promise; 4]> {
        let stored = events::stored(&self.primary().client().await?).await?;
        let saved = site::saved_rows(self.standby(), &format!("{DB}.{}", events::TABLE)).await?;
        let saved: BTreeSet<u64> =
            saved.iter().map(|values| events::number_of(values)).collect::<Result<_>>()?;

        let lost: Vec<_> =
            ledger.acknowledged.iter().filter(|(n, _)| !stored.contains_key(n)).collect();
        let too_old = lost.iter().filter(|(_, acked_ms)| **acked_ms < announced_ms).count();
        let unsaved = lost.iter().filter(|(n, _)| !saved.contains(n)).count();
        let is_expected = |n| ledger.acknowledged.contains_key(n) || ledger.unknown.contains(n);
        let surplus = stored.iter().filter(|(n, count)| **count > 1 || !is_expected(*n)).count();

        Ok([
            Promise::new(
                format!(
                    "the failover lost {} rows that the isolated primary had acknowledged",
                    lost.len()
                ),
                !lost.is_empty(),
            ),
            Promise::new(
                format!("{too_old} of them are older than the announced time"),
                too_old == 0,
            ),
            Promise::new(format!("{unsaved} of them are missing from lost+found"), unsaved == 0),
            Promise::new(
                format!("{surplus} rows are duplicated, or were reported as not stored"),
                surplus == 0,
            ),
        ])
    }
}
