//! A group of nameservers that a test can start, kill and inspect.
//!
//! A kill drops the runtime without a clean stop: no buffer is flushed, and no record of a clean stop is written. The
//! page cache survives; the crash test of the log covers power loss.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use stela_meta::Committed;
use stela_meta::group::{Group, Leadership, ProposeError};
use stela_meta::run::run_with;
use stela_meta::{Config, RaftConfig, StartError};
use stela_meta_state::command::{Command, RequestId};
use stela_test_support::process::address;
pub use stela_test_support::until;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The maximum time that a test waits for an expected event.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A running nameserver.
pub struct Node {
    runtime: Runtime,
    stop: CancellationToken,
    server_task: JoinHandle<Result<(), StartError>>,
    ready: Receiver<()>,
    pub group: Group,
}

/// The nameservers of one cluster.
pub struct Nodes {
    root: tempfile::TempDir,
    pub configs: Vec<Config>,
    pub running: Vec<Option<Node>>,
}

/// The reason for the transfers of the leadership in tests.
pub const REASON: &str = "a test requested it";

/// Returns a configuration with small limits, so that segments roll over and snapshots are taken.
pub fn small_limits() -> RaftConfig {
    RaftConfig {
        segment_bytes: 256 << 10,
        snapshot_every: 100,
        keep_entries: 50,
        ..RaftConfig::default()
    }
}

/// Starts a nameserver, or returns the error that prevented the start.
pub fn start(config: &Config) -> Result<Node, StartError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let stop = CancellationToken::new();
    let (group_sender, group) = channel();
    let (ready_sender, ready) = channel();
    let mut ended = {
        let config = config.clone();
        let stop = stop.clone();
        runtime.spawn(async move {
            let ready = move |_| ready_sender.send(()).unwrap_or_default(); // the test may not be waiting
            run_with(config, stop, ready, move |group, _| group_sender.send(group.clone()).unwrap())
                .await
        })
    };
    match group.recv() {
        Ok(group) => Ok(Node { runtime, stop, server_task: ended, ready, group }),
        Err(_) => Err(runtime.block_on(&mut ended).unwrap().unwrap_err()),
    }
}

impl Node {
    pub fn run<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }

    pub fn handle(&self) -> &tokio::runtime::Handle {
        self.runtime.handle()
    }

    pub fn await_ready(&self) {
        self.ready.recv_timeout(WAIT_TIMEOUT).expect("the nameserver did not become ready in time");
    }

    pub fn leadership(&self) -> Leadership {
        self.group.leadership().borrow().clone()
    }

    pub fn propose(&self, command: Command) -> Result<Committed, ProposeError> {
        self.run(self.group.propose(command, None))
    }

    /// Proposes a command with a request ID, and retries until the outcome is known.
    pub fn propose_as(
        &self,
        command: Command,
        client: u64,
        seq: u64,
    ) -> Result<Committed, ProposeError> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let request = Some(RequestId { client, seq });
            match self.run(self.group.propose(command.clone(), request)) {
                Err(ProposeError::Unknown) if Instant::now() < deadline => {}
                known => return known,
            }
        }
    }

    /// Returns the database names after a linearizable read.
    pub fn databases(&self) -> Vec<String> {
        self.run(self.group.linearizable()).expect("a linearizable read");
        self.group.store().read(|state| state.databases.keys().cloned().collect())
    }

    pub fn waits_for(&self, text: &str) -> bool {
        self.group.waiting().borrow().as_ref().is_some_and(|reason| reason.contains(text))
    }

    fn kill(self) {
        let Self { runtime, group, .. } = self;
        drop(group);
        runtime.shutdown_background();
    }

    /// Waits until the nameserver exits on its own, and returns its error.
    pub fn wait_for_failure(self) -> StartError {
        let Self { runtime, server_task: ended, group, .. } = self;
        drop(group);
        runtime
            .block_on(async { tokio::time::timeout(WAIT_TIMEOUT, ended).await })
            .unwrap()
            .unwrap()
            .unwrap_err()
    }

    /// Shuts down gracefully, as on SIGTERM, and waits for the exit.
    pub fn stop(self) -> Result<(), StartError> {
        let Self { runtime, stop, server_task: ended, group, .. } = self;
        drop(group);
        stop.cancel();
        runtime.block_on(ended).unwrap()
    }
}

impl Nodes {
    /// Configures `count` nameservers without starting them.
    pub fn new(count: usize, raft: RaftConfig) -> Self {
        let root = tempfile::tempdir().unwrap();
        let ip = address();
        let endpoint = |n: usize| format!("{ip}:{}", 7001 + n);
        let list: Vec<String> = (0..count).map(endpoint).collect();
        let config = |n: usize| {
            let dir = root.path().join(n.to_string());
            let config = Config::new(list[n].clone(), list.clone(), dir, "test".into());
            Config { bootstrap: true, raft, ..config }
        };
        let configs = (0..count).map(config).collect();
        Self { configs, running: (0..count).map(|_| None).collect(), root }
    }

    /// Starts `count` nameservers and waits until they are ready.
    pub fn ready(count: usize, raft: RaftConfig) -> Self {
        let mut nodes = Self::new(count, raft);
        nodes.start_all();
        nodes
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn dir(&self, n: usize) -> PathBuf {
        self.configs[n].dir.clone()
    }

    /// Starts nameserver `n`. Retries while its directory or port is in use, because a nameserver that was just killed
    /// holds them briefly.
    pub fn start(&mut self, n: usize) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let node = loop {
            match start(&self.configs[n]) {
                Err(StartError::Lock(_) | StartError::Listen { .. })
                    if Instant::now() < deadline =>
                {
                    std::thread::sleep(Duration::from_millis(10));
                }
                other => break other.unwrap(),
            }
        };
        self.running[n] = Some(node);
    }

    pub fn start_all(&mut self) {
        let down: Vec<usize> =
            (0..self.configs.len()).filter(|n| self.running[*n].is_none()).collect();
        down.iter().for_each(|n| self.start(*n));
        down.iter().for_each(|n| self.node(*n).await_ready());
    }

    pub fn node(&self, n: usize) -> &Node {
        self.running[n].as_ref().expect("the nameserver is not running")
    }

    pub fn kill(&mut self, n: usize) {
        self.running[n].take().expect("the nameserver is not running").kill();
    }

    pub fn stop(&mut self, n: usize) {
        self.running[n].take().expect("the nameserver is not running").stop().unwrap();
    }

    /// Waits for a leader that a quorum confirms, and returns its index.
    pub fn leader(&self) -> usize {
        let mut leader = 0;
        until("a leader is confirmed", || {
            let leads = |n: &usize| {
                self.running[*n]
                    .as_ref()
                    .is_some_and(|x| x.leadership().here && x.run(x.group.confirm()).is_ok())
            };
            (0..self.configs.len()).find(leads).map(|n| leader = n).is_some()
        });
        leader
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in self.running.iter_mut().filter_map(Option::take) {
            node.kill();
        }
    }
}

/// Returns the command that creates a database.
pub fn create_database(name: impl Into<String>) -> Command {
    Command::CreateDatabase { name: name.into() }
}
