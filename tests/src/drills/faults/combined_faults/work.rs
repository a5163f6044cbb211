//! The operator workload that runs during the faults. It creates, alters and drops tables, moves leaders, runs jobs and
//! takes backups. Any of these actions may fail during a fault, but the effect of a successful action must be visible
//! at the end.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use stela_client::{Client, ReadFrom};
use stela_common::fs::{self, Disk};
use stela_types::schema::Options;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::REQUEST_TIMEOUT;
use crate::cluster::{Role, stela};
use crate::drills::app_workload::TABLE;
use crate::drills::promise::Promise;
use crate::drills::stage::Stage;
use crate::workload::{DB, plain, run_job};

/// The maximum pause between two actions.
const MAX_PAUSE_MS: u64 = 4000;
/// The number of different actions.
const ACTION_KINDS: usize = 6;
/// The number of rows written to each new table.
const ROWS_PER_TABLE: u64 = 10;
/// The maximum number of the operator's tables that exist at the same time.
const MAX_TABLES: usize = 5;

/// A handle to the background task that runs the operator's actions.
pub(super) struct OperatorWorkload {
    stop: CancellationToken,
    task: JoinHandle<Operator>,
}

struct Operator {
    client: Client,
    nameservers: String,
    tablets: Vec<String>,
    backups: PathBuf,
    random: StdRng,
    /// Whether each table exists, or `None` if the outcome of the last command on it is unknown.
    tables: BTreeMap<String, Option<bool>>,
    /// The new tables for which all rows were acknowledged.
    filled: Vec<String>,
    /// Whether the applications' table currently has the extra index.
    indexed: bool,
    outcomes: BTreeMap<&'static str, ActionTally>,
}

/// The outcomes of one kind of action.
#[derive(Default)]
struct ActionTally {
    successes: usize,
    failures: usize,
    last_error: String,
}

impl OperatorWorkload {
    pub(super) async fn start(stage: &Stage, seed: u64) -> Result<Self> {
        let tablets = stage.cluster.servers_with_role(Role::Tablet).into_iter();
        let backups = stage.cluster.root().join("backups");
        fs::create_dir_all(&Disk::real(), &backups)?;
        let operator = Operator {
            client: stage.cluster.client_of(0, REQUEST_TIMEOUT).await?,
            nameservers: stage.cluster.nameservers().to_owned(),
            tablets: tablets.map(|tablet| stage.cluster.servers[tablet].endpoint.clone()).collect(),
            backups,
            random: StdRng::seed_from_u64(seed),
            tables: BTreeMap::new(),
            filled: Vec::new(),
            indexed: false,
            outcomes: BTreeMap::new(),
        };

        let stop = CancellationToken::new();
        let task = tokio::spawn(operator.run_actions(stop.clone()));
        Ok(Self { stop, task })
    }

    /// Stops the workload and checks its results. The cluster must be healthy.
    pub(super) async fn finish(self, stage: &Stage) -> Result<Vec<Promise>> {
        self.stop.cancel();
        let mut operator = self.task.await?;
        for (action, ActionTally { successes, failures, last_error }) in &operator.outcomes {
            println!("{action}: {successes} times, {failures} failed {last_error}");
        }

        let listing = stage.client.admin().show_table(DB, "", false).await?.tables;
        let existing: Vec<String> =
            listing.into_iter().filter_map(|row| row.table.map(|table| table.name)).collect();
        let mismatched = |(name, exists): (&String, &Option<bool>)| {
            exists.is_some_and(|exists| exists != existing.contains(name)).then(|| name.clone())
        };
        let mismatched: Vec<String> = operator.tables.iter().filter_map(mismatched).collect();

        // The set of nameservers may have changed since the workload started.
        operator.nameservers = stage.cluster.nameservers().to_owned();
        let backup = match operator.backup().await {
            Ok(()) => operator.run_backup_command(&["backup", "verify", "--from"]).await.err(),
            failed => failed.err(),
        };

        let succeeded_kinds =
            operator.outcomes.values().filter(|tally| tally.successes > 0).count();
        let lost = operator.lost_rows().await?;
        Ok(vec![
            Promise::new(
                format!("the tables are those that were created {mismatched:?}"),
                mismatched.is_empty(),
            ),
            Promise::new(format!("the last backup is whole {backup:?}"), backup.is_none()),
            Promise::new(format!("the new tables have their rows {lost:?}"), lost.is_empty()),
            Promise::new(
                format!("{succeeded_kinds} of {ACTION_KINDS} kinds of work succeeded"),
                succeeded_kinds >= ACTION_KINDS / 2,
            ),
        ])
    }
}

impl Operator {
    async fn run_actions(mut self, stop: CancellationToken) -> Self {
        let mut number = 0;
        while !stop.is_cancelled() {
            number += 1;
            let (action, outcome) = match self.random.random_range(0..10) {
                0 | 1 => ("create a table", self.create(number).await),
                2 | 3 => ("drop a table", self.drop_random_table().await),
                4 | 5 => ("add or delete an index", self.toggle_index().await),
                6 | 7 => (
                    "move the leaders of a tablet away and back",
                    self.move_leaders_and_back().await,
                ),
                8 => ("spread replicas", run_job(&self.client, "scaleout", &[]).await),
                _ => ("make a backup", self.backup().await),
            };

            let tally = self.outcomes.entry(action).or_default();
            match outcome {
                Ok(()) => tally.successes += 1,
                Err(e) => {
                    tally.failures += 1;
                    tally.last_error = format!("({e:#})");
                }
            }

            let pause = Duration::from_millis(self.random.random_range(0..MAX_PAUSE_MS));
            let _ = tokio::time::timeout(pause, stop.cancelled()).await;
        }
        self
    }

    async fn create(&mut self, number: usize) -> Result<()> {
        let existing = self.tables.values().filter(|exists| **exists == Some(true)).count();
        ensure!(existing < MAX_TABLES, "the maximum number of tables already exists");

        let name = format!("work{number}");
        self.tables.insert(name.clone(), None);
        let partitions = self.random.random_range(1..5);
        let table = plain(&name, partitions, 3, Options::default());
        self.client.admin().create(&table).await?;
        self.tables.insert(name.clone(), Some(true));

        let table = self.client.table(DB, &name).await?;
        for n in 0..ROWS_PER_TABLE {
            self.client.put(&table, vec![table.plain(n.to_string(), "row", n)]).await?;
        }
        self.filled.push(name);
        Ok(())
    }

    /// Returns the acknowledged rows that are missing from existing tables, each as its table name and key.
    async fn lost_rows(&self) -> Result<Vec<String>> {
        let mut lost = Vec::new();
        for name in self.filled.iter().filter(|name| self.tables[*name] == Some(true)) {
            let table = self.client.table(DB, name).await?;
            for n in 0..ROWS_PER_TABLE {
                let key = n.to_string();
                let lookup = self.client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader);
                if lookup.await?.is_none() {
                    lost.push(format!("{name} {n}"));
                }
            }
        }
        Ok(lost)
    }

    async fn drop_random_table(&mut self) -> Result<()> {
        let existing = self.tables.iter().filter(|(_, exists)| **exists == Some(true));
        let existing: Vec<String> = existing.map(|(name, _)| name.clone()).collect();
        let name = existing.choose(&mut self.random).context("there is no table to drop")?;
        self.tables.insert(name.clone(), None);
        self.client.admin().drop_table(DB, name).await?;
        self.tables.insert(name.clone(), Some(false));
        Ok(())
    }

    async fn toggle_index(&mut self) -> Result<()> {
        let command = match self.indexed {
            true => format!("deleteindex {TABLE} by_n"),
            false => format!("addindex {TABLE} by_n n at"),
        };
        let cmd = format!("--cmd={command}");
        let db = format!("--database={DB}");
        let nameservers = format!("--zk_cluster={}", self.nameservers);
        let mut client = Command::from(stela()?);
        client.args(["--role=ns_client", "--interactive=false", "--strict_exit"]);
        client.args([&nameservers, &cmd, &db]);

        let output = client.stdin(Stdio::null()).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        self.indexed = !self.indexed;
        Ok(())
    }

    async fn move_leaders_and_back(&mut self) -> Result<()> {
        let tablet = self.tablets.choose(&mut self.random).context("no tablet")?.clone();
        let drained = run_job(&self.client, "pre-upgrade", std::slice::from_ref(&tablet)).await;
        // Run this even if the first job failed, or the tablet would never lead again.
        let restored = run_job(&self.client, "post-upgrade", &[tablet]).await;
        drained.and(restored)
    }

    async fn backup(&self) -> Result<()> {
        let nameservers = format!("--nameservers={}", self.nameservers);
        self.run_backup_command(&["backup", "create", &nameservers, "--to"]).await
    }

    /// Runs `stela` with `args`, followed by the backup directory.
    async fn run_backup_command(&self, args: &[&str]) -> Result<()> {
        let mut command = Command::from(stela()?);
        command.args(args).arg(&self.backups).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(REQUEST_TIMEOUT, command.output()).await??;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
