//! What operators do meanwhile: tables are created, changed and dropped, leaders are moved, jobs run, and backups are made.
//! During a fault each of these may fail. What succeeded must be true in the end.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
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
use crate::drills::programs::TABLE;
use crate::drills::promise::Promise;
use crate::drills::stage::Stage;
use crate::workload::{DB, plain};

/// The longest pause between two actions, in ms.
const PAUSE: u64 = 4000;
/// The kinds of work.
const KINDS: usize = 6;
/// The rows of a new table.
const ROWS: u64 = 10;
/// The tables that exist at a time.
const TABLES: usize = 5;
const JOB: Duration = Duration::from_secs(60);

/// The operator.
pub(super) struct Work {
    stop: CancellationToken,
    task: JoinHandle<Operator>,
}

struct Operator {
    client: Client,
    nameservers: String,
    tablets: Vec<String>,
    backups: PathBuf,
    random: StdRng,
    /// Whether each table exists; `None`: the outcome of the last command is unknown.
    tables: BTreeMap<String, Option<bool>>,
    /// The new tables that have all of their rows.
    filled: Vec<String>,
    /// Whether the table of the programs has an index more.
    indexed: bool,
    /// How often each action succeeded and failed, and the last error.
    done: BTreeMap<&'static str, (usize, usize, String)>,
}

impl Work {
    pub(super) async fn start(stage: &Stage, seed: u64) -> Result<Self> {
        let tablets = stage.cluster.of(Role::Tablet).into_iter();
        let backups = stage.cluster.root().join("backups");
        fs::create_dir_all(&Disk::real(), &backups)?;
        let operator = Operator {
            client: stage.cluster.client_of(0, REQUEST_TIMEOUT).await?,
            nameservers: stage.cluster.nameservers().to_owned(),
            tablets: tablets.map(|at| stage.cluster.servers[at].endpoint.clone()).collect(),
            backups,
            random: StdRng::seed_from_u64(seed),
            tables: BTreeMap::new(),
            filled: Vec::new(),
            indexed: false,
            done: BTreeMap::new(),
        };
        let stop = CancellationToken::new();
        let task = tokio::spawn(operator.work(stop.clone()));
        Ok(Self { stop, task })
    }

    /// Ends it on a cluster that works.
    pub(super) async fn finish(self, stage: &Stage) -> Result<Vec<Promise>> {
        self.stop.cancel();
        let mut operator = self.task.await?;
        for (what, (good, bad, why)) in &operator.done {
            println!("{what}: {good} times, {bad} failed {why}");
        }
        let shown = stage.client.admin().show_table(DB, "", false).await?.tables;
        let there: Vec<String> =
            shown.into_iter().filter_map(|t| t.table.map(|table| table.name)).collect();
        let wrong = |(name, exists): (&String, &Option<bool>)| {
            exists.is_some_and(|exists| exists != there.contains(name)).then(|| name.clone())
        };
        let wrong: Vec<String> = operator.tables.iter().filter_map(wrong).collect();
        // The members may have changed since the operator began.
        operator.nameservers = stage.cluster.nameservers().to_owned();
        let backup = match operator.backup().await {
            Ok(()) => operator.stela(&["backup", "verify", "--from"]).await.err(),
            failed => failed.err(),
        };
        let moved = operator.done.values().filter(|(good, ..)| *good > 0).count();
        let lost = operator.lost_rows().await?;
        Ok(vec![
            Promise::new(
                format!("the tables are those that were created {wrong:?}"),
                wrong.is_empty(),
            ),
            Promise::new(format!("the last backup is whole {backup:?}"), backup.is_none()),
            Promise::new(format!("the new tables have their rows {lost:?}"), lost.is_empty()),
            Promise::new(format!("{moved} of {KINDS} kinds of work succeeded"), moved >= KINDS / 2),
        ])
    }
}

impl Operator {
    async fn work(mut self, stop: CancellationToken) -> Self {
        let mut number = 0;
        while !stop.is_cancelled() {
            number += 1;
            let (what, done) = match self.random.random_range(0..10) {
                0 | 1 => ("create a table", self.create(number).await),
                2 | 3 => ("drop a table", self.drop().await),
                4 | 5 => ("add or delete an index", self.index().await),
                6 | 7 => ("move the leaders of a tablet away and back", self.hand_over().await),
                8 => ("spread replicas", self.job("scaleout", &[]).await),
                _ => ("make a backup", self.backup().await),
            };
            let (good, bad, why) = self.done.entry(what).or_default();
            match done {
                Ok(()) => *good += 1,
                Err(e) => (*bad, *why) = (*bad + 1, format!("({e:#})")),
            }
            let pause = Duration::from_millis(self.random.random_range(0..PAUSE));
            let _ = tokio::time::timeout(pause, stop.cancelled()).await;
        }
        self
    }

    async fn create(&mut self, number: usize) -> Result<()> {
        let there = self.tables.values().filter(|exists| **exists == Some(true)).count();
        ensure!(there < TABLES, "there are enough");
        let name = format!("work{number}");
        self.tables.insert(name.clone(), None);
        let partitions = self.random.random_range(1..5);
        let table = plain(&name, partitions, 3, Options::default());
        self.client.admin().create(&table).await?;
        self.tables.insert(name.clone(), Some(true));
        let table = self.client.table(DB, &name).await?;
        for n in 0..ROWS {
            self.client.put(&table, vec![table.plain(n.to_string(), "row", n)]).await?;
        }
        self.filled.push(name);
        Ok(())
    }

    /// The tables that are there and lack a row that was acknowledged.
    async fn lost_rows(&self) -> Result<Vec<String>> {
        let mut lost = Vec::new();
        for name in self.filled.iter().filter(|name| self.tables[*name] == Some(true)) {
            let table = self.client.table(DB, name).await?;
            for n in 0..ROWS {
                let key = n.to_string();
                let found = self.client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader);
                if found.await?.is_none() {
                    lost.push(format!("{name} {n}"));
                }
            }
        }
        Ok(lost)
    }

    async fn drop(&mut self) -> Result<()> {
        let there = self.tables.iter().filter(|(_, exists)| **exists == Some(true));
        let there: Vec<String> = there.map(|(name, _)| name.clone()).collect();
        let name = there.choose(&mut self.random).context("there is none")?;
        self.tables.insert(name.clone(), None);
        self.client.admin().drop_table(DB, name).await?;
        self.tables.insert(name.clone(), Some(false));
        Ok(())
    }

    async fn index(&mut self) -> Result<()> {
        let command = match self.indexed {
            true => format!("deleteindex {TABLE} by_n"),
            false => format!("addindex {TABLE} by_n n at"),
        };
        let (cmd, db) = (format!("--cmd={command}"), format!("--database={DB}"));
        let nameservers = format!("--zk_cluster={}", self.nameservers);
        let mut client = Command::from(stela()?);
        client.args(["--role=ns_client", "--interactive=false", "--strict_exit"]);
        client.args([&nameservers, &cmd, &db]);
        let said = client.stdin(Stdio::null()).output().await?;
        ensure!(said.status.success(), "{}", String::from_utf8_lossy(&said.stdout));
        self.indexed = !self.indexed;
        Ok(())
    }

    async fn hand_over(&mut self) -> Result<()> {
        let tablet = self.tablets.choose(&mut self.random).context("no tablet")?.clone();
        let away = self.job("pre-upgrade", std::slice::from_ref(&tablet)).await;
        // Otherwise it would lead nothing from now on.
        let back = self.job("post-upgrade", &[tablet]).await;
        away.and(back)
    }

    async fn job(&self, kind: &str, tablets: &[String]) -> Result<()> {
        let (admin, begun) = (self.client.admin(), Instant::now());
        let id = admin.start_job(kind, tablets, false).await?.job;
        loop {
            let jobs = admin.show_jobs(id).await?.jobs;
            let job = jobs.first().context("the job is forgotten")?;
            if job.end_time != 0 {
                ensure!(job.status == "kDone", "{kind}: {job:?}");
                return Ok(());
            }
            if begun.elapsed() > JOB {
                admin.cancel_job(id).await?;
                bail!("{kind} takes too long: {job:?}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn backup(&self) -> Result<()> {
        let nameservers = format!("--nameservers={}", self.nameservers);
        self.stela(&["backup", "create", &nameservers, "--to"]).await
    }

    /// Runs a command that ends with the directory of the backups.
    async fn stela(&self, args: &[&str]) -> Result<()> {
        let mut command = Command::from(stela()?);
        command.args(args).arg(&self.backups).stdin(Stdio::null()).kill_on_drop(true);
        let said = tokio::time::timeout(REQUEST_TIMEOUT, command.output()).await??;
        ensure!(said.status.success(), "{args:?}: {}", String::from_utf8_lossy(&said.stderr));
        Ok(())
    }
}
