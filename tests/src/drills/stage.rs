//! What the drills share: a cluster under load, faults that are recorded in the history, and the verdict.
//!
//! Every verdict includes: the checkers find nothing wrong with the history (see [`check`]), no server panicked, and
//! every partition is fully replicated within a minute after the last fault. The load runs until
//! [`MIN_ACKED_WRITES`] writes are acknowledged, so a slow machine makes a drill longer and does not change its verdict.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stela_client::Client;
use stela_types::schema::Options;

use super::gaps::Gaps;
use super::machine::Machine;
use super::promise::Promise;
use super::{Outcome, Plan};
use crate::check;
use crate::cluster::{Cluster, Setup};
use crate::drills::compatibility::upgrade::other;
use crate::history::{History, Stored};
use crate::workload::{Load, Parties, Place, await_whole, create, leaders, read_back};

/// The number of acknowledged writes that every verdict is based on, at least. An untimed drill needs a fifth.
const MIN_ACKED_WRITES: usize = 2000;
/// The tables of the load, each with its number of partitions, on all tablets.
pub const TABLES: [&str; 2] = ["left", "right"];
/// The partitions of each table.
pub const PARTITIONS: u32 = 8;
/// Names the binary or the commit of another version, which one of the tablets runs.
const OLD_TABLET: &str = "STELA_OLD_TABLET";
/// The longest time until every partition has recovered after the last fault.
const WHOLE: Duration = Duration::from_secs(60);

/// A cluster under load.
pub struct Stage {
    /// The servers.
    pub cluster: Cluster,
    /// A client of the first group, which no fault cuts off.
    pub client: Client,
    /// The requests and the answers.
    pub history: History,
    /// The writers and readers.
    pub load: Load,
    /// The random numbers of the drill.
    pub random: StdRng,
    began: Instant,
    /// Measures the stalls of the machine, if times are judged ([`Plan::times`]).
    machine: Option<Machine>,
}

/// The settings of a drill.
#[derive(Clone, Debug, Default)]
pub struct Scene {
    /// The cluster.
    pub setup: Setup,
    /// Writers and readers.
    pub parties: Parties,
    /// The tables' options.
    pub options: Options,
    /// Puts the second half of the writers and readers into a client group of its own.
    pub two_groups: bool,
}

impl Stage {
    /// Starts the cluster, creates the tables, and starts the load.
    ///
    /// # Errors
    /// The cluster does not start.
    pub async fn begin(plan: Plan, scene: Scene) -> Result<Self> {
        let history = plan.history()?;
        let old = std::env::var(OLD_TABLET).ok().map(|name| other::binary(&name)).transpose()?;
        let cluster = Cluster::start(&Setup { old_tablet: old, ..scene.setup.clone() }).await?;
        let client = cluster.client().await?;
        let replicas = u32::try_from(scene.setup.tablets.min(3))?;
        for table in TABLES {
            create(&client, table, PARTITIONS, replicas, scene.options).await?;
        }
        await_whole(&client, WHOLE).await?;
        let far = cluster.client_of(1, Duration::from_secs(30)).await?;
        let clients: &[&Client] = if scene.two_groups { &[&client, &far] } else { &[&client] };
        let parties = Parties { short: !plan.times, ..scene.parties };
        let load = Load::start(&history, clients, &TABLES, parties).await?;
        load.await_acked(500).await?;
        let random = StdRng::seed_from_u64(plan.seed);
        let began = Instant::now();
        let probe_file = cluster.root().join("stall-probe");
        let machine = plan.times.then(|| Machine::watch(&probe_file)).transpose()?;
        Ok(Self { cluster, client, history, load, random, began, machine })
    }

    /// How long the load has been running.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The tablet that leads most partitions, and these partitions.
    ///
    /// # Errors
    /// The tables cannot be shown.
    pub async fn busiest(&self) -> Result<(usize, BTreeSet<Place>)> {
        let mut led: Vec<(usize, BTreeSet<Place>)> = Vec::new();
        for (table, name) in TABLES.iter().enumerate() {
            for (endpoint, pids) in leaders(&self.client, name).await? {
                let at = self.cluster.find(&endpoint).context("a tablet that is not ours")?;
                let places = pids.into_iter().map(|pid| (table, pid));
                match led.iter_mut().find(|(server, _)| *server == at) {
                    Some((_, known)) => known.extend(places),
                    None => led.push((at, places.collect())),
                }
            }
        }
        led.into_iter().max_by_key(|(_, places)| places.len()).context("no tablet leads")
    }

    /// The leading nameserver.
    ///
    /// # Errors
    /// There is none.
    pub async fn leading_nameserver(&self) -> Result<usize> {
        let leader = self.client.leader().await?;
        self.cluster.find(&leader).context("a nameserver that is not ours")
    }

    /// Waits until each of these partitions has acknowledged a write after `at`, and records its pause.
    ///
    /// # Errors
    /// A partition acknowledged nothing for a minute.
    pub async fn await_gaps(
        &mut self,
        places: &BTreeSet<Place>,
        at: Instant,
        cause: &str,
        gaps: &mut Gaps,
    ) -> Result<Duration> {
        self.history.note(cause);
        let mut longest = Duration::ZERO;
        for place in places {
            let gap = loop {
                if let Some(gap) = self.load.tally.lock().gap(*place, at) {
                    break gap;
                }
                ensure!(at.elapsed() < WHOLE, "{place:?} takes no writes again: {cause}");
                tokio::time::sleep(Duration::from_millis(2)).await;
            };
            gaps.add(gap, format!("partition {} of '{}', {cause}", place.1, TABLES[place.0]));
            longest = longest.max(gap);
        }
        Ok(longest)
    }

    /// Waits until every partition has recovered. Returns how long that took.
    ///
    /// # Errors
    /// A partition has not recovered within a minute.
    pub async fn await_whole(&self) -> Result<Duration> {
        await_whole(&self.client, WHOLE).await
    }

    /// Ends all faults, stops the load, reads everything back, and returns the verdict.
    ///
    /// # Errors
    /// The harness failed.
    pub async fn conclude(mut self, promises: &[Promise]) -> Result<Outcome> {
        let healed = Instant::now();
        let whole = match self.cluster.heal().await {
            Ok(()) => await_whole(&self.client, WHOLE).await,
            Err(e) => Err(e),
        };
        println!(
            "healed: {}",
            match &whole {
                Ok(_) =>
                    format!("every partition is fully replicated after {:.3?}", healed.elapsed()),
                Err(e) => format!("{e:#}"),
            }
        );
        if whole.is_ok() {
            self.load.await_total(MIN_ACKED_WRITES).await?;
        }
        let stall = self.machine.take().map(|machine| machine.longest(self.began));
        let (tally, elapsed) = self.load.finish().await;
        let healed = Promise::new(
            format!("fully replicated within {WHOLE:?} after the last fault"),
            whole.is_ok(),
        );
        println!("{} rows acknowledged in {elapsed:.1?}", tally.count);
        show("write", &tally.errors);
        show("read", &tally.unread);
        if whole.is_ok() {
            // When the cluster has recovered, every replica has the last acknowledged writes.
            await_whole(&self.client, WHOLE).await?;
            read_back(&self.client, &TABLES, &tally, &self.history).await?;
        }
        self.history.finish()?;
        let mut outcome = Outcome::Pass;
        for found in check::all(&Stored::read(self.history.path())?) {
            println!("{found}");
            outcome = outcome.max(found.outcome);
        }
        if let Some(stall) = stall {
            println!("baseline: {stall}");
        }
        for promise in promises.iter().chain([&healed]) {
            let promise = promise.allowing(stall.unwrap_or_default().length());
            println!("{promise}");
            if promise.broken(stall.is_some()) {
                outcome = Outcome::Fail;
            }
        }
        let panics = self.cluster.panics();
        panics.iter().for_each(|panic| println!("  {panic}"));
        if !panics.is_empty() {
            outcome = Outcome::Fail;
        }
        println!("the history is kept in {}", self.history.path().display());
        if outcome == Outcome::Fail {
            println!(
                "the servers' directories and output are in {}",
                self.cluster.keep().display()
            );
        }
        Ok(outcome)
    }
}

fn show(what: &str, errors: &std::collections::BTreeMap<String, usize>) {
    for (error, times) in errors.iter().take(10) {
        println!("  {times} x {what}: {error}");
    }
}
