//! The fixture that most drills share: a cluster under load, a history of requests and faults, and the final verdict.
//!
//! Every verdict requires that the checkers find no violation in the history (see [`check`]), that no server panicked,
//! and that every partition is fully replicated within a minute after the last fault. The load runs until
//! [`MIN_ACKED_WRITES`] writes are acknowledged, so a slow machine makes a drill longer but does not change its
//! verdict.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stela_client::Client;
use stela_types::schema::{Options, Table};

use super::gaps::Gaps;
use super::promise::Promise;
use super::stall_probe::StallProbe;
use super::{Outcome, Plan};
use crate::check;
use crate::cluster::{Cluster, Setup};
use crate::drills::compatibility::upgrade::other_version;
use crate::history::{History, StoredHistory};
use crate::workload::{
    Load, LoadOptions, TablePartition, await_fully_replicated, create_defined_table, leaders,
    plain, read_back,
};

/// The minimum number of acknowledged writes that a verdict is based on. An untimed drill needs only a fifth of it.
const MIN_ACKED_WRITES: usize = 2000;
/// The tables that the load uses by default.
pub const TABLES: [&str; 2] = ["left", "right"];
/// The number of partitions in each of the [`TABLES`].
pub const PARTITIONS: u32 = 8;
/// The environment variable that names the binary or commit of another version for one of the tablets to run.
const OLD_TABLET_VARIABLE: &str = "STELA_OLD_TABLET";
/// The maximum time for every partition to recover after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster under load.
pub struct Stage {
    /// The servers.
    pub cluster: Cluster,
    /// A client in the first client group, which faults never isolate.
    pub client: Client,
    /// The recorded requests and responses.
    pub history: History,
    /// The writers and readers.
    pub load: Load,
    /// The drill's seeded random number generator.
    pub random: StdRng,
    /// The names of the tables that the load uses.
    tables: Vec<String>,
    started: Instant,
    /// Measures machine stalls if time limits are enforced ([`Plan::enforce_time_limits`]).
    pub stall_probe: Option<StallProbe>,
}

/// The configuration of a [`Stage`].
#[derive(Clone, Debug, Default)]
pub struct StageConfig {
    /// The cluster's configuration.
    pub setup: Setup,
    /// The configuration of the writers and readers.
    pub parties: LoadOptions,
    /// The options of the [`TABLES`].
    pub options: Options,
    /// The tables that the load uses instead of the [`TABLES`].
    pub tables: Option<Vec<Table>>,
    /// The keys and values that are set with `confset` before the tables are created.
    pub settings: &'static [(&'static str, &'static str)],
    /// Whether the second half of the writers and readers forms a separate client group.
    pub two_groups: bool,
}

impl StageConfig {
    /// Returns the default configuration with the product's own timeouts.
    pub fn production() -> Self {
        Self { setup: Setup::production(), ..Self::default() }
    }
}

impl Stage {
    /// Starts the cluster, creates the tables, and starts the load.
    ///
    /// # Errors
    /// Returns an error if the cluster does not start.
    pub async fn start(plan: Plan, config: StageConfig) -> Result<Self> {
        let history = plan.start_history()?;
        let old = std::env::var(OLD_TABLET_VARIABLE)
            .ok()
            .map(|name| other_version::binary(&name))
            .transpose()?;
        let setup = Setup { old_tablet: old, ..config.setup.clone() };
        let cluster = Cluster::start(&setup).await?;
        let client = cluster.client().await?;

        let replicas = u32::try_from(config.setup.tablets.min(3))?;
        for (key, value) in config.settings {
            client.admin().conf_set(key, value).await?;
        }
        let default_table = |name| plain(name, PARTITIONS, replicas, config.options);
        let definitions = config.tables.unwrap_or_else(|| TABLES.map(default_table).into());
        for table in &definitions {
            create_defined_table(&client, table).await?;
        }
        let tables: Vec<String> = definitions.into_iter().map(|table| table.name).collect();
        await_fully_replicated(&client, RECOVERY_TIMEOUT).await?;

        let second_client = cluster.client_of(1, Duration::from_secs(30)).await?;
        let clients: &[&Client] =
            if config.two_groups { &[&client, &second_client] } else { &[&client] };
        let short = config.parties.short || !plan.enforce_time_limits;
        let parties = LoadOptions { short, ..config.parties };
        let load = Load::start(&history, clients, &tables, parties).await?;
        load.await_acked(500).await?;

        // The drill's clock starts only now that the load is running.
        let random = StdRng::seed_from_u64(plan.seed);
        let started = Instant::now();
        let probe_file = cluster.root().join("stall-probe");
        let stall_probe =
            plan.enforce_time_limits.then(|| StallProbe::start(&probe_file)).transpose()?;
        Ok(Self { cluster, client, history, load, random, tables, started, stall_probe })
    }

    /// Returns how long the load has been running.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the name of the load's table with this index.
    pub fn table_name(&self, index: usize) -> &str {
        &self.tables[index]
    }

    /// Returns the server index of the tablet that leads the most partitions, and those partitions.
    ///
    /// # Errors
    /// Returns an error if the tables cannot be listed, or if no tablet leads a partition.
    pub async fn busiest_tablet(&self) -> Result<(usize, BTreeSet<TablePartition>)> {
        let mut led: Vec<(usize, BTreeSet<TablePartition>)> = Vec::new();
        for (table, name) in self.tables.iter().enumerate() {
            for (endpoint, pids) in leaders(&self.client, name).await? {
                let index = self.cluster.find(&endpoint).context("unknown tablet endpoint")?;
                let partitions = pids.into_iter().map(|pid| (table, pid));
                match led.iter_mut().find(|(server, _)| *server == index) {
                    Some((_, led_partitions)) => led_partitions.extend(partitions),
                    None => led.push((index, partitions.collect())),
                }
            }
        }

        led.into_iter()
            .max_by_key(|(_, partitions)| partitions.len())
            .context("no tablet leads a partition")
    }

    /// Returns the server index of the leading nameserver.
    ///
    /// # Errors
    /// Returns an error if no nameserver is the leader.
    pub async fn leading_nameserver(&self) -> Result<usize> {
        let leader = self.client.leader().await?;
        self.cluster.find(&leader).context("unknown nameserver endpoint")
    }

    /// Waits until each of `partitions` has acknowledged a write after `fault_time`, and records its write gap in
    /// `gaps`. Returns the longest of these gaps.
    ///
    /// # Errors
    /// Returns an error if a partition acknowledges no write for a minute.
    pub async fn await_gaps(
        &mut self,
        partitions: &BTreeSet<TablePartition>,
        fault_time: Instant,
        cause: &str,
        gaps: &mut Gaps,
    ) -> Result<Duration> {
        self.history.note(cause);
        let mut longest = Duration::ZERO;
        for partition in partitions {
            let gap = loop {
                if let Some(gap) = self.load.tally.lock().gap(*partition, fault_time) {
                    break gap;
                }
                ensure!(
                    fault_time.elapsed() < RECOVERY_TIMEOUT,
                    "{partition:?} has not resumed accepting writes: {cause}"
                );
                tokio::time::sleep(Duration::from_millis(2)).await;
            };

            gaps.add(
                gap,
                format!("partition {} of '{}', {cause}", partition.1, self.tables[partition.0]),
            );
            longest = longest.max(gap);
        }
        Ok(longest)
    }

    /// Waits until every partition is fully replicated, and returns how long that took.
    ///
    /// # Errors
    /// Returns an error if a partition has not recovered within a minute.
    pub async fn await_fully_replicated(&self) -> Result<Duration> {
        await_fully_replicated(&self.client, RECOVERY_TIMEOUT).await
    }

    /// Heals all faults, stops the load, reads all rows back, and returns the verdict.
    ///
    /// # Errors
    /// Returns an error if the harness itself fails.
    pub async fn conclude(mut self, promises: &[Promise]) -> Result<Outcome> {
        let healed = Instant::now();
        let recovery = match self.cluster.heal().await {
            Ok(()) => await_fully_replicated(&self.client, RECOVERY_TIMEOUT).await,
            Err(e) => Err(e),
        };
        match &recovery {
            Ok(_) => println!(
                "healed: every partition is fully replicated after {:.3?}",
                healed.elapsed()
            ),
            Err(e) => println!("healed: {e:#}"),
        }

        if recovery.is_ok() {
            self.load.await_total(MIN_ACKED_WRITES).await?;
        }
        let stall = self.stall_probe.take().map(|probe| probe.longest_since(self.started));
        let (tally, elapsed) = self.load.finish().await;
        let healed = Promise::new(
            format!("fully replicated within {RECOVERY_TIMEOUT:?} after the last fault"),
            recovery.is_ok(),
        );
        println!("{} rows acknowledged in {elapsed:.1?}", tally.count);
        print_errors("write", &tally.write_errors);
        print_errors("read", &tally.read_errors);

        if recovery.is_ok() {
            // When the cluster has recovered, every replica has the last acknowledged writes.
            await_fully_replicated(&self.client, RECOVERY_TIMEOUT).await?;
            read_back(&self.client, &self.tables, &tally, &self.history).await?;
        }
        self.history.finish()?;
        let mut outcome = check_history(&self.history)?;

        // The stall probe runs only if time limits are enforced.
        if let Some(stall) = stall {
            println!("baseline: {stall}");
        }
        for promise in promises.iter().chain([&healed]) {
            let promise = promise.with_stall_allowance(stall.unwrap_or_default().length());
            println!("{promise}");
            if promise.is_violated(stall.is_some()) {
                outcome = Outcome::Fail;
            }
        }

        let panics = self.cluster.panics();
        for panic in &panics {
            println!("  {panic}");
        }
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

/// Runs the checkers on a finished history, prints their reports, and returns the worst outcome.
fn check_history(history: &History) -> Result<Outcome> {
    let mut outcome = Outcome::Pass;
    for report in check::all(&StoredHistory::read(history.path())?) {
        println!("{report}");
        outcome = outcome.max(report.outcome);
    }
    Ok(outcome)
}

fn print_errors(operation: &str, errors: &std::collections::BTreeMap<String, usize>) {
    for (error, times) in errors.iter().take(10) {
        println!("  {times} x {operation}: {error}");
    }
}
