//! A nameserver that was down for so long that it gets its leader's snapshot is killed at one step of the install after
//! the other, and restarted at once.
//!
//! Pass: it starts each time, and has the leader's state each time that it was not killed. At the end the three have
//! the same entries and the same state on disk.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use openraft::RaftLogReader as _;
use openraft::storage::RaftStateMachine as _;
use stela_client::{Client, Options};
use stela_common::fs;
use stela_meta::RaftConfig;
use stela_meta::raft::types::Image;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::faults::points;
use crate::stopped;

const ROUNDS: usize = 200;
const LIMIT: Duration = Duration::from_secs(60);
/// Killed at one of these, the nameserver has no snapshot yet and receives it again.
const BEFORE: [&str; 5] = [
    "raft.install.received",
    "raft.snapshot.create",
    "raft.snapshot.write",
    "raft.snapshot.sync",
    "raft.snapshot.rename",
];
/// Killed at one of these, it has the snapshot, or may have it.
const BEHIND: [&str; 11] = [
    "raft.purge.owed",
    "raft.snapshot.replaced",
    "raft.install.stored",
    "raft.install.done",
    "raft.purge.covered",
    "raft.purge.written",
    "raft.purge.synced",
    "raft.purge.done",
    "raft.copy.written",
    "raft.copy.flushed",
    "raft.copy.synced",
];

struct Bench {
    cluster: Cluster,
    points: tempfile::TempDir,
    /// The position of the nameserver that is killed.
    at: usize,
    leader: Client,
    kills: BTreeMap<&'static str, usize>,
    databases: usize,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let rounds = plan.rounds.unwrap_or(ROUNDS);
    let mut bench = Bench::new().await?;
    let begun = Instant::now();
    let (mut behind, mut missed) = (BEHIND.iter().cycle(), 0);
    while bench.count() < rounds {
        bench.cluster.kill(bench.at)?;
        bench.leave_behind().await?;
        let last = behind.next().context("no place")?;
        for place in BEFORE.iter().chain([last]) {
            if bench.count() < rounds && !bench.start(place).await? {
                missed += 1;
                println!("{place} was not reached");
            }
        }
        bench.start_whole().await?;
        println!(
            "{} kills after {:.1?}: it has the leader's state",
            bench.count(),
            begun.elapsed()
        );
    }
    println!("{:#?}", bench.kills);
    let panics = bench.cluster.panics();
    ensure!(panics.is_empty(), "panics: {panics:?}");
    // All at the same time, so that none of them can become leader.
    for at in bench.cluster.of(Role::Nameserver) {
        bench.cluster.kill(at)?;
    }
    let same = bench.same_on_disk().await?;
    println!(
        "{} kills at {} places, {missed} times a place was not reached; the three directories {}",
        bench.count(),
        bench.kills.len(),
        if same { "hold the same" } else { "DIFFER" }
    );
    let enough = missed * 10 <= bench.count();
    Ok(match (same, enough) {
        (false, _) => Outcome::Fail,
        (true, false) => Outcome::Unknown,
        (true, true) => Outcome::Pass,
    })
}

impl Bench {
    async fn new() -> Result<Self> {
        let cluster = Cluster::start(&Setup { tablets: 0, ..Setup::default() }).await?;
        let leader = cluster.client().await?.admin().cluster().await?.leader;
        let at = (0..3)
            .find(|at| cluster.servers[*at].endpoint != leader)
            .context("no other nameserver")?;
        let leader = Options { timeout: LIMIT, ..Options::new(vec![leader]) };
        let leader = Client::connect(leader).await?;
        let points = tempfile::tempdir()?;
        let (kills, databases) = (BTreeMap::new(), 0);
        let mut bench = Self { cluster, points, at, leader, kills, databases };
        let environment = (points::ENVIRONMENT.into(), bench.points.path().display().to_string());
        bench.cluster.servers[at].extra.environment.push(environment);
        Ok(bench)
    }

    fn count(&self) -> usize {
        self.kills.values().sum()
    }

    /// The others continue until their logs no longer reach back to its last entry.
    async fn leave_behind(&mut self) -> Result<()> {
        let raft = RaftConfig::default();
        self.databases += 1;
        self.leader.admin().create_db(&format!("d{}", self.databases)).await?;
        for _ in 0..raft.snapshot_every + raft.keep_entries + 100 {
            self.leader.admin().conf_set("auto_failover", "true").await?;
        }
        Ok(())
    }

    /// Starts it with a kill at that failpoint. `false`: it became ready without reaching the failpoint.
    async fn start(&mut self, place: &'static str) -> Result<bool> {
        let points = self.points.path().to_owned();
        points::arm(&points, place)?;
        let before = self.times_ready();
        self.cluster.launch(self.at)?;
        let deadline = Instant::now() + LIMIT;
        while !self.cluster.reap(self.at)? {
            if self.times_ready() > before {
                fs::remove_file(points.join(place))?;
                self.cluster.kill(self.at)?;
                return Ok(false);
            }
            ensure!(Instant::now() < deadline, "it neither starts nor comes to {place}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // Only that kill may have ended it.
        ensure!(
            !points::is_armed(&points, place),
            "it ended by itself before {place}:\n{}",
            self.cluster.servers[self.at].printed()
        );
        *self.kills.entry(place).or_default() += 1;
        Ok(true)
    }

    async fn start_whole(&mut self) -> Result<()> {
        self.cluster.launch(self.at)?;
        self.cluster.await_ready(self.at).await
    }

    /// How often it has reported that it is ready, which means that it has everything that the group acknowledged.
    fn times_ready(&self) -> usize {
        self.cluster.servers[self.at].printed().matches(" ready at ").count()
    }

    /// Compares the states of all three at the last entry that all of them have.
    async fn same_on_disk(&self) -> Result<bool> {
        let mut opened = Vec::new();
        for at in self.cluster.of(Role::Nameserver) {
            opened.push(stopped::open(&self.cluster.servers[at].dir)?);
        }
        let ends = opened.iter().filter_map(|(log, _)| log.ends().last);
        let last = ends.min().context("a log is empty")?;
        let mut states = Vec::new();
        for (log, machine) in &mut opened {
            let from = machine.applied_state().await?.0.map_or(0, |id| id.index + 1);
            let entries = log.try_get_log_entries(from..=last.index).await?;
            machine.apply(entries).await?;
            let state = machine.store().read(Image::encode).map_err(anyhow::Error::msg)?;
            states.push((machine.applied_state().await?.0, state.bytes));
        }
        println!("applied: {:?}", states.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        Ok(states.windows(2).all(|pair| pair[0] == pair[1]))
    }
}
