//! Records a run of a nameserver's storage: bootstrap, votes, appends, uncommitted entries of a deposed leader,
//! building and installing snapshots, purges and restarts.
//!
//! The calls are made in the same order as by openraft 0.10.2: a snapshot is installed concurrently with log writes,
//! and the purge up to the snapshot is requested without waiting for the install.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, RaftLogReader as _, RaftSnapshotBuilder as _, StorageHelper};
use rand::RngExt as _;
use rand::rngs::StdRng;
use stela_common::fs::{Disk, Recorder};
use stela_meta::Config;
use stela_meta::identity::{Identity, IdentityStore};
use stela_meta::raft::storage::log::LogStore;
use stela_meta::raft::storage::machine::Machine;
use stela_meta::raft::storage::snapshot::Snapshots;
use stela_meta::raft::types::{Entry, LogId, Membership, Payload, Peer, Vote, log_id};
use stela_meta_state::command::{Batch, Command, Proposal};
use tokio::sync::watch;

/// Segments are small, so that the log rolls over and frees them.
const SEGMENT_BYTES: u64 = 64 << 10;
/// The node id of the nameserver under test.
pub const NODE: u64 = 1;

/// Everything that the nameserver had acknowledged at one point of the run.
#[derive(Clone, Default, Debug)]
pub struct AckedState {
    /// Whether the node id is on disk.
    pub member: bool,
    pub vote: Option<Vote>,
    /// The ids of all entries since the first, whether they are in the log or in a snapshot.
    pub log: Vec<LogId>,
}

/// A stand-in for the rest of the Raft group, which holds the committed entries.
pub struct OtherMembers {
    pub committed: Vec<Entry>,
    _log: LogStore,
    machine: Machine,
    term: u64,
}

/// The nameserver whose directory is recorded.
pub struct Member {
    config: Config,
    recorder: Arc<Recorder>,
    pub log: LogStore,
    pub machine: Machine,
    now: AckedState,
    pub acked_states: Vec<AckedState>,
    hasty: bool,
}

/// Opens the log store and the state machine as a nameserver does. With `hasty`, a purge does not wait for its
/// snapshot, which is the bug that the test must detect.
pub fn open(disk: Disk, dir: &Path, hasty: bool) -> Result<(LogStore, Machine)> {
    let snapshots = Snapshots::open(disk.clone(), dir)?;
    let hasty_covered = watch::Sender::new(*snapshots.0.covered().borrow());
    let covered = if hasty { hasty_covered.subscribe() } else { snapshots.0.covered() };

    let nameservers = vec!["a:1".to_owned()];
    let config = Config::new("a:1".into(), nameservers, dir.to_owned(), "c".into());
    let owner = IdentityStore::new(disk.clone(), dir.to_owned(), Identity::generate(&config));

    let log = LogStore::open(disk, &dir.join("log"), SEGMENT_BYTES, covered, Arc::new(()), |_| {})?;
    hasty_covered.send_replace(Some(id(u64::MAX, u64::MAX)));
    let machine = Machine::open(dir, snapshots, &log, owner, Arc::new(()))?;
    Ok((log, machine))
}

/// Makes the calls with which openraft initializes its storage.
pub async fn load_initial_state(log: &mut LogStore, machine: &mut Machine) -> Result<()> {
    StorageHelper::new(log, machine).with_id(NODE).get_initial_state().await?;
    Ok(())
}

fn id(term: u64, index: u64) -> LogId {
    log_id(term, 2, index)
}

/// Returns an entry that creates a database, padded to a length that depends on `index`.
pub fn entry(term: u64, index: u64, name: &str) -> Result<Entry> {
    let by = "x".repeat(usize::try_from(index % 5)? * 1000);
    let commands = [
        Command::CreateDatabase { name: format!("{name}{index}") },
        Command::SetConfig { key: "auto_failover".into(), value: "true".into(), by },
    ];
    let commands = commands.map(|command| Proposal { request: None, now: 1, command });
    let batch = Batch { commands: commands.into() };
    let payload = Payload::encode(batch).map_err(anyhow::Error::msg)?;
    Ok(Entry { log_id: id(term, index), payload: EntryPayload::Normal(payload) })
}

impl OtherMembers {
    pub async fn new(dir: &Path) -> Result<Self> {
        let (log, machine) = open(Disk::real(), dir, false)?;
        let peer = Peer { endpoint: "a:1".into(), dir_uuid: "u".into() };
        let members = Membership::from(BTreeMap::from([(NODE, peer)]));
        let first = Entry { log_id: id(0, 0), payload: EntryPayload::Membership(members) };
        let others = Self { committed: vec![first.clone()], _log: log, machine, term: 1 };
        others.machine.apply_entries(vec![first]).await?;
        Ok(others)
    }

    async fn commit(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            let entry = entry(self.term, self.committed.len() as u64, "d")?;
            self.machine.apply_entries(vec![entry.clone()]).await?;
            self.committed.push(entry);
        }
        Ok(())
    }
}

impl Member {
    /// Initializes a new directory as a Raft member, with the same steps as the real nameserver.
    pub async fn bootstrap(config: Config, recorder: Arc<Recorder>, hasty: bool) -> Result<Self> {
        let disk = Disk::recording(recorder.clone());
        let mut identity = Identity::generate(&config);
        identity.write(&disk, &config.dir)?;
        let (log, machine) = open(disk.clone(), &config.dir, hasty)?;
        identity.node = NODE;
        identity.write(&disk, &config.dir)?;

        let now = AckedState { member: true, ..AckedState::default() };
        let mut member =
            Self { config, recorder, log, machine, now, acked_states: Vec::new(), hasty };
        member.mark_acked();
        member.vote(1).await?;
        Ok(member)
    }

    /// Records that everything so far is acknowledged.
    fn mark_acked(&mut self) {
        self.recorder.mark(0, self.acked_states.len() as u64);
        self.acked_states.push(self.now.clone());
    }

    async fn vote(&mut self, term: u64) -> Result<()> {
        let vote = Vote::new(term, 2);
        self.log.save_vote(&vote).await?;
        self.now.vote = Some(vote);
        self.mark_acked();
        Ok(())
    }

    async fn append(&mut self, entries: &[Entry]) -> Result<()> {
        self.log.blocking_append(entries.to_vec()).await?;
        self.now.log.extend(entries.iter().map(|e| e.log_id));
        self.mark_acked();
        Ok(())
    }

    /// Returns the length of the log prefix that matches the committed entries.
    fn committed_prefix_len(&self, others: &OtherMembers) -> usize {
        let pairs = self.now.log.iter().zip(&others.committed);
        pairs.take_while(|(ours, theirs)| **ours == theirs.log_id).count()
    }

    /// Truncates the log at `from`. The removed entries no longer need to survive a crash.
    async fn truncate(&mut self, from: usize) -> Result<()> {
        if from < self.now.log.len() {
            self.now.log.truncate(from);
            self.mark_acked();
            self.log.truncate_after(self.now.log.last().copied()).await?;
        }
        Ok(())
    }

    /// Appends committed entries, as sent by a leader.
    async fn follow(&mut self, others: &mut OtherMembers, count: usize) -> Result<()> {
        let from = self.committed_prefix_len(others);
        self.truncate(from).await?;
        let missing = (from + count).saturating_sub(others.committed.len());
        others.commit(missing as u64).await?;
        self.append(&others.committed[from..from + count]).await
    }

    async fn apply(&mut self, others: &OtherMembers) -> Result<()> {
        let from = self.machine.applied_state().await?.0.map_or(0, |last| last.index + 1);
        let to = self.committed_prefix_len(others) as u64;
        if from < to {
            let entries = self.log.try_get_log_entries(from..to).await?;
            ensure!(entries.len() as u64 == to - from, "entries {from} to {to} are not in the log");
            self.log.save_committed(entries.last().map(|e| e.log_id)).await?;
            self.machine.apply_entries(entries).await?;
        }
        Ok(())
    }

    /// Builds a snapshot, and purges all but the last `keep` entries that it covers.
    async fn compact(&mut self, others: &OtherMembers, keep: u64) -> Result<()> {
        self.apply(others).await?;
        let snapshot = self.machine.build_snapshot().await?;
        let last = snapshot.meta.last_log_id.context("a snapshot of nothing")?;

        let upto = last.index.saturating_sub(keep);
        let purged = self.log.bounds().purged.map_or(0, |id| id.index);
        if upto > purged {
            self.log.purge(others.committed[usize::try_from(upto)?].log_id).await?;
        }
        Ok(())
    }

    /// Installs the leader's snapshot in openraft's call order. With `append_concurrently`, the next entries are
    /// appended before the install completes.
    async fn install(
        &mut self,
        others: &mut OtherMembers,
        lag: u64,
        append_concurrently: bool,
    ) -> Result<()> {
        self.apply(others).await?;
        others.commit(lag).await?;
        let snapshot = others.machine.build_snapshot().await?;
        let last = snapshot.meta.last_log_id.context("a snapshot of nothing")?;

        let common = self.committed_prefix_len(others);
        let ours = self.now.log.get(usize::try_from(last.index)?).copied();
        if ours.is_some_and(|ours| ours != last) {
            self.truncate(common).await?;
        } else if common < self.now.log.len() && ours.is_none() {
            // The purge also removes uncommitted entries of a deposed leader, which need not survive a crash.
            self.now.log.truncate(common);
            self.mark_acked();
        }

        let mut machine = self.machine.clone();
        let install =
            async move { machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await };
        // A hasty purge would race with the install, so the install is started last. That is the order that loses
        // entries.
        let installing = match self.hasty {
            true => install.map(Ok).left_future(),
            false => tokio::spawn(install).right_future(),
        };
        self.log.purge(last).await?;

        let upto = usize::try_from(last.index)? + 1;
        if !append_concurrently {
            installing.await??;
            self.now.log = others.committed[..upto].iter().map(|e| e.log_id).collect();
            self.mark_acked();
            return Ok(());
        }

        others.commit(2).await?;
        self.log.blocking_append(others.committed[upto..].to_vec()).await?;
        // The entries are acknowledged before openraft learns that the install has completed.
        self.now.log = others.committed.iter().map(|e| e.log_id).collect();
        self.mark_acked();
        installing.await??;
        Ok(())
    }

    async fn restart(self, clean: bool) -> Result<Self> {
        let Self { config, recorder, log, machine, now, acked_states, hasty } = self;
        machine.copy().close();
        if clean {
            log.close()?;
        }
        drop((log, machine));

        let disk = Disk::recording(recorder.clone());
        let (mut log, mut machine) = open(disk, &config.dir, hasty)?;
        load_initial_state(&mut log, &mut machine).await?;
        Ok(Self { config, recorder, log, machine, now, acked_states, hasty })
    }

    /// Performs one random storage event.
    pub async fn step(mut self, others: &mut OtherMembers, random: &mut StdRng) -> Result<Self> {
        match random.random_range(0..100) {
            0..30 => self.follow(others, random.random_range(1..8)).await?,
            30..40 => self.apply(others).await?,
            40..50 => {
                others.term += 1;
                self.vote(others.term).await?;
            }
            50..62 => {
                // Entries of a leader that loses its term before they are committed.
                let from = self.now.log.len() as u64;
                let lost = (from..from + random.random_range(1..25))
                    .map(|index| entry(others.term, index, "lost"))
                    .collect::<Result<Vec<_>>>()?;
                self.append(&lost).await?;
                others.term += 1;
                self.vote(others.term).await?;
            }
            62..72 if self.committed_prefix_len(others) > 0 => {
                self.compact(others, random.random_range(0..6)).await?;
            }
            72..92 => {
                let lag = random.random_range(1..20);
                let append_concurrently = random.random_bool(0.4);
                self.install(others, lag, append_concurrently).await?;
            }
            _ => return self.restart(random.random_bool(0.5)).await,
        }
        Ok(self)
    }
}
