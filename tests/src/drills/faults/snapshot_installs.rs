//! A nameserver stays down until it needs a snapshot from its leader. The drill then kills it at each step of the
//! snapshot installation in turn, and restarts it immediately.
//!
//! Pass: the nameserver starts every time, and reaches the leader's state whenever it is not killed. At the end, all
//! three nameservers have the same entries and the same state on disk.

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

const DEFAULT_KILLS: usize = 200;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The failpoints before the snapshot is stored. After a kill at one of them, the nameserver receives the snapshot
/// again.
const EARLY_FAILPOINTS: [&str; 5] = [
    "raft.install.received",
    "raft.snapshot.create",
    "raft.snapshot.write",
    "raft.snapshot.sync",
    "raft.snapshot.rename",
];
/// The failpoints at which the nameserver has, or may have, stored the snapshot.
const LATE_FAILPOINTS: [&str; 11] = [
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

struct Harness {
    cluster: Cluster,
    failpoint_dir: tempfile::TempDir,
    /// The index of the nameserver that is killed.
    victim: usize,
    leader: Client,
    kills: BTreeMap<&'static str, usize>,
    databases: usize,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let rounds = plan.rounds.unwrap_or(DEFAULT_KILLS);
    let mut harness = Harness::new().await?;
    let started = Instant::now();
    let mut late_failpoints = LATE_FAILPOINTS.iter().cycle();
    let mut missed = 0;
    while harness.total_kills() < rounds {
        harness.cluster.kill(harness.victim)?;
        harness.advance_log_past_victim().await?;

        let last = late_failpoints.next().context("no failpoint is defined")?;
        for failpoint in EARLY_FAILPOINTS.iter().chain([last]) {
            if harness.total_kills() < rounds && !harness.start_with_failpoint(failpoint).await? {
                missed += 1;
                println!("{failpoint} was not reached");
            }
        }

        harness.start_until_ready().await?;
        println!(
            "{} kills after {:.1?}: it has the leader's state",
            harness.total_kills(),
            started.elapsed()
        );
    }

    println!("{:#?}", harness.kills);
    let panics = harness.cluster.panics();
    ensure!(panics.is_empty(), "panics: {panics:?}");
    harness.cluster.check_recovery();

    // Kill all nameservers together, so that none of them can become leader.
    for nameserver in harness.cluster.servers_with_role(Role::Nameserver) {
        harness.cluster.kill(nameserver)?;
    }
    let states_match = harness.states_match_on_disk().await?;
    println!(
        "{} kills at {} places, {missed} times a place was not reached; the three directories {}",
        harness.total_kills(),
        harness.kills.len(),
        if states_match { "hold the same" } else { "DIFFER" }
    );

    let is_conclusive = missed * 10 <= harness.total_kills();
    Ok(match (states_match, is_conclusive) {
        (false, _) => Outcome::Fail,
        (true, false) => Outcome::Unknown,
        (true, true) => Outcome::Pass,
    })
}

impl Harness {
    async fn new() -> Result<Self> {
        let cluster = Cluster::start(&Setup { tablets: 0, ..Setup::default() }).await?;
        let leader = cluster.client().await?.admin().cluster().await?.leader;
        let victim = (0..3)
            .find(|victim| cluster.servers[*victim].endpoint != leader)
            .context("no other nameserver")?;
        let leader = Options { timeout: WAIT_TIMEOUT, ..Options::new(vec![leader]) };
        let leader = Client::connect(leader).await?;

        let failpoint_dir = tempfile::tempdir()?;
        let kills = BTreeMap::new();
        let databases = 0;
        let mut harness = Self { cluster, failpoint_dir, victim, leader, kills, databases };
        let environment =
            (points::ENVIRONMENT.into(), harness.failpoint_dir.path().display().to_string());
        harness.cluster.servers[victim].extra.environment.push(environment);
        Ok(harness)
    }

    fn total_kills(&self) -> usize {
        self.kills.values().sum()
    }

    /// Commits entries until the other nameservers have purged the log entries that the victim needs to catch up.
    async fn advance_log_past_victim(&mut self) -> Result<()> {
        let raft = RaftConfig::default();
        self.databases += 1;
        self.leader.admin().create_db(&format!("d{}", self.databases)).await?;
        for _ in 0..raft.snapshot_every + raft.keep_entries + 100 {
            self.leader.admin().conf_set("auto_failover", "true").await?;
        }
        Ok(())
    }

    /// Starts the victim with `failpoint` armed to kill it. Returns `false` if it became ready without reaching the
    /// failpoint.
    async fn start_with_failpoint(&mut self, failpoint: &'static str) -> Result<bool> {
        let points = self.failpoint_dir.path().to_owned();
        points::arm(&points, failpoint)?;
        let times_ready = self.times_ready();
        self.cluster.launch(self.victim)?;

        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.cluster.reap(self.victim)? {
            if self.times_ready() > times_ready {
                fs::remove_file(points.join(failpoint))?;
                self.cluster.kill(self.victim)?;
                return Ok(false);
            }
            ensure!(
                Instant::now() < deadline,
                "the nameserver neither became ready nor reached {failpoint}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        // The failpoint is the only acceptable reason for the exit.
        ensure!(
            !points::is_armed(&points, failpoint),
            "the nameserver exited unexpectedly before {failpoint}:\n{}",
            self.cluster.servers[self.victim].printed()
        );
        *self.kills.entry(failpoint).or_default() += 1;
        Ok(true)
    }

    async fn start_until_ready(&mut self) -> Result<()> {
        self.cluster.launch(self.victim)?;
        self.cluster.await_ready(self.victim).await
    }

    /// Returns how often the victim has reported that it is ready, meaning that it has every entry that the Raft group
    /// acknowledged.
    fn times_ready(&self) -> usize {
        self.cluster.servers[self.victim].printed().matches(" ready at ").count()
    }

    /// Returns whether all three nameservers have the same state at the last log entry that they share.
    async fn states_match_on_disk(&self) -> Result<bool> {
        let mut stores = Vec::new();
        for nameserver in self.cluster.servers_with_role(Role::Nameserver) {
            stores.push(stopped::open(&self.cluster.servers[nameserver].dir)?);
        }

        // The logs may end at different entries, so each is applied only up to the earliest end.
        let ends = stores.iter().filter_map(|(log, _)| log.bounds().last);
        let last = ends.min().context("a log is empty")?;
        let mut states = Vec::new();
        for (log, machine) in &mut stores {
            let from = machine.applied_state().await?.0.map_or(0, |id| id.index + 1);
            let entries = log.try_get_log_entries(from..=last.index).await?;
            machine.apply_entries(entries).await?;
            let state = machine.store().read(Image::encode).map_err(anyhow::Error::msg)?;
            states.push((machine.applied_state().await?.0, state.bytes));
        }

        println!("applied: {:?}", states.iter().map(|(id, _)| *id).collect::<Vec<_>>());
        Ok(states.windows(2).all(|pair| pair[0] == pair[1]))
    }
}
