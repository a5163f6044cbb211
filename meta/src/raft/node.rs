//! This process as a member of the group: its log and state from the start, and the running library once it is a
//! member.
//!
//! **Invariants**
//! * The library runs under one number, which is written to the directory's identity first (O13).
//! * When the library ends, the process ends (O15): [`RaftNode::died`].
//! * The library owns the state machine. When the library ends, the log learns that no further snapshot will be stored.
//! * A process that starts does not resume the leadership of the process before it, and knows no leader until it has
//!   heard one ([`LogStore::forget_leadership`]). When it may stand for election is decided in `witnesses`.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::SnapshotPolicy;

use parking_lot::Mutex;
use stela_common::version;
use stela_meta_state::command::{Proposal, Reply};
use stela_types::ids::NodeId;
use stela_types::level::Level;
use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::addresses::{self, Addresses};
use super::applied::Copy;
use super::channels::Channels;
use super::coalesce::Coalesce;
use super::committed::Committed;
use super::compare;
use super::distance;
use super::diverged::Rival;
use super::error::{NotLeading, ProposeError};
use super::learners::Admission;
use super::levels::{Levels, Said};
use super::log::LogStore;
use super::machine::{Machine, MachineError, Store, WeakMachine};
use super::membership;
use super::membership::Leadership;
use super::network::{Network, Speaker};
use super::propose::{Limits, Proposer};
use super::retain;
use super::slow_sync;
use super::stored;
use super::types::{Image, Metrics, Peer, Raft, SnapshotMeta};
use super::voters;
use super::witnesses::{self, Witnesses};
use crate::config::{Config, RaftConfig};
use crate::error::StartError;
use crate::identity::Keeper;

/// This process as a member of the group.
pub struct RaftNode {
    config: Config,
    dir_uuid: String,
    owner: Keeper,
    levels: Levels,
    /// Locked while the format level is raised, and while an operator's decision to hold it back is stored.
    pub(super) deciding: tokio::sync::Mutex<()>,
    /// The reason why the format level cannot be raised.
    level_waits: Mutex<String>,
    /// Whether the leader names a format level. The first version does not.
    leader_names: AtomicBool,
    /// The state here differs from that of the other members.
    wrong: AtomicBool,
    /// A format level that is in force in the group and that this version does not know.
    unknown: SetOnce<Level>,
    log: LogStore,
    store: Arc<Store>,
    copy: Arc<Copy>,
    running: WeakMachine,
    /// The state machine, until the library takes it.
    machine: Mutex<Option<Machine>>,
    channels: Channels,
    /// The longest round trip to another member that answers.
    distance: Mutex<Option<Duration>>,
    addresses: Addresses,
    /// The address of another process with the same directory, which the group knows there.
    replaced: SetOnce<String>,
    /// The group has removed this member.
    removed: SetOnce<()>,
    /// The leader of a group that has gone on without this directory.
    rival: SetOnce<Rival>,
    witnesses: Witnesses,
    member: SetOnce<Member>,
    leadership: watch::Sender<Leadership>,
    waiting: watch::Sender<Option<String>>,
    pub(super) admission: Admission,
    stop: CancellationToken,
}

/// The running library, and what works through it.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) raft: Raft,
    proposer: Proposer,
    confirms: Coalesce<Result<u64, NotLeading>>,
    asks: Coalesce<Option<u64>>,
}

impl RaftNode {
    /// Opens the storage in the directory. `keep` lives as long as anything writes there.
    ///
    /// # Errors
    /// The directory cannot be opened, has a newer format, or has lost something; see [`StartError`].
    pub fn open(
        config: &Config,
        owner: Keeper,
        keep: Arc<dyn Any + Send + Sync>,
        stop: CancellationToken,
        on_fatal: impl Fn(io::Error) + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let segment = config.raft.segment_bytes;
        let (log, machine) = stored::open(
            config.log_disk.clone(),
            &config.dir,
            segment,
            owner.clone(),
            keep,
            on_fatal,
        )?;
        Ok(Self {
            config: config.clone(),
            dir_uuid: owner.get().dir_uuid,
            owner,
            levels: Levels::new(&config.raft),
            deciding: tokio::sync::Mutex::default(),
            level_waits: Mutex::default(),
            leader_names: AtomicBool::new(true),
            wrong: AtomicBool::new(false),
            unknown: SetOnce::new(),
            log,
            store: machine.store(),
            copy: machine.copy(),
            running: machine.downgrade(),
            machine: Mutex::new(Some(machine)),
            channels: Channels::new(&config.raft),
            distance: Mutex::default(),
            addresses: Addresses::default(),
            replaced: SetOnce::new(),
            removed: SetOnce::new(),
            rival: SetOnce::new(),
            witnesses: Witnesses::default(),
            member: SetOnce::new(),
            leadership: watch::Sender::default(),
            waiting: watch::Sender::default(),
            admission: Admission::default(),
            stop,
        })
    }

    /// Returns whether neither a vote nor an entry was ever written: then the directory is in no group, whatever its
    /// number.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.log.ends().pristine
    }

    /// The same member under another identity: its directory is empty and was given a new uuid.
    #[must_use]
    pub fn renamed(self) -> Self {
        Self { dir_uuid: self.owner.get().dir_uuid, ..self }
    }

    /// Starts the library as member `id`. The number must be on disk before.
    ///
    /// # Errors
    /// The library refuses.
    pub async fn start(self: &Arc<Self>, id: u64) -> Result<(), StartError> {
        let wrong = |what: String| StartError::Raft { dir: self.config.dir.clone(), what };
        let settings = openraft::Config { enable_elect: false, ..settings(&self.config) };
        let settings = settings.validate().map_err(|e| wrong(e.to_string()))?;
        self.addresses.learn(&self.dir_uuid, self.endpoint());
        self.addresses.runs(&self.dir_uuid, &version::with_commit());
        let network = Network::new(
            self.speaker(id),
            self.channels.clone(),
            self.addresses.clone(),
            self.levels.clone(),
            self.store.clone(),
        );
        self.log.forget_leadership();
        let machine = self.machine.lock().take();
        let machine = machine.ok_or_else(|| wrong("it was started twice".into()))?;
        let raft = Raft::new(id, Arc::new(settings), network, self.log.clone(), machine);
        let raft = raft.await.map_err(|e| wrong(e.to_string()))?;
        let confirms = {
            let (node, raft) = (Arc::downgrade(self), raft.clone());
            Coalesce::start(move || super::confirm::round(node.clone(), raft.clone()))
        };
        let asks = {
            let node = Arc::downgrade(self);
            Coalesce::start(move || {
                let node = node.upgrade();
                async move {
                    match node {
                        Some(node) => node.ask_index().await,
                        None => None,
                    }
                }
            })
        };
        let proposer =
            Proposer::start(raft.clone(), Limits::for_segments(self.config.raft.segment_bytes));
        tokio::spawn(retain::run(raft.clone(), self.log.clone(), self.config.raft.segment_bytes));
        let metrics = raft.metrics();
        if self.member.set(Member { id, raft, proposer, confirms, asks }).is_err() {
            return Err(wrong("it was started twice".into()));
        }
        self.waiting.send_replace(None);
        tokio::spawn(compare::run(Arc::downgrade(self)));
        tokio::spawn(distance::run(Arc::downgrade(self)));
        let (leadership, addresses) = (self.leadership.clone(), self.addresses.clone());
        tokio::spawn(membership::tell_leadership(metrics, leadership, addresses));
        tokio::spawn(addresses::run(Arc::downgrade(self)));
        tokio::spawn(voters::run(Arc::downgrade(self)));
        tokio::spawn(witnesses::run(Arc::downgrade(self)));
        let heartbeat = Duration::from_millis(self.config.raft.heartbeat_ms);
        tokio::spawn(slow_sync::run(Arc::downgrade(self), self.log.watch_appending(), heartbeat));
        Ok(())
    }

    /// Founds the group with these members. Once this is on disk here, this directory is one of them.
    ///
    /// # Errors
    /// The library refuses.
    pub async fn bootstrap(&self, members: BTreeMap<u64, Peer>) -> Result<(), StartError> {
        let wrong = |what: String| StartError::Raft { dir: self.config.dir.clone(), what };
        let member = self.member().ok_or_else(|| wrong("it has no number yet".into()))?;
        member.raft.initialize(members).await.map_err(|e| wrong(e.to_string()))
    }

    /// Waits until the library has ended after its start, and returns the reason.
    pub async fn died(&self) -> StartError {
        let rival = tokio::select! {
            rival = self.rival.wait() => rival,
            why = self.ended() => return why,
        };
        self.diverged(rival).await
    }

    async fn ended(&self) -> StartError {
        let mut metrics = self.member.wait().await.raft.metrics();
        let ended = tokio::select! {
            level = self.unknown.wait() => return StartError::TooOld { level: *level },
            _ = self.removed.wait() => {
                return StartError::Removed { dir: self.config.dir.clone() };
            }
            endpoint = self.replaced.wait() => {
                return StartError::InUse { dir: self.config.dir.clone(), endpoint: endpoint.clone() };
            }
            ended = metrics.wait_for(|m| m.running_state.is_err()) => ended,
        };
        let what = match ended.as_deref() {
            Ok(Metrics { running_state: Err(why), .. }) => why.to_string(),
            _ => "it has stopped".to_owned(),
        };
        StartError::Raft { dir: self.config.dir.clone(), what }
    }

    /// A clean stop: first the library, then the storage that it writes to.
    pub async fn close(self: Arc<Self>) {
        if let Some(member) = self.member()
            && let Err(error) = member.raft.shutdown().await
        {
            tracing::warn!(%error, "the raft group did not stop cleanly");
        }
        let closed = tokio::task::spawn_blocking(move || {
            self.copy.close();
            self.log.close()
        });
        match closed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the log was not closed cleanly"),
            Err(error) => tracing::warn!(%error, "the state was not closed cleanly"),
        }
    }

    pub(super) fn member(&self) -> Option<&Member> {
        self.member.get()
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.channels
    }

    pub(super) fn set_distance(&self, distance: Option<Duration>) {
        *self.distance.lock() = distance;
    }

    pub(super) fn distance(&self) -> Option<Duration> {
        *self.distance.lock()
    }

    pub(super) fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Another process has the same directory, and the group knows it there: this one must end.
    pub(super) fn set_replaced(&self, endpoint: String) {
        let _ = self.replaced.set(endpoint); // it may have been found before
    }

    /// The leader does not know this directory as a member any more: it must end.
    pub(super) fn set_removed(&self) {
        let _ = self.removed.set(()); // it may have been found before
    }

    /// The group has committed other entries than this directory: it must end.
    pub(super) fn set_rival(&self, rival: Rival) {
        let _ = self.rival.set(rival); // it may have been found before
    }

    pub(super) fn witnesses(&self) -> &Witnesses {
        &self.witnesses
    }

    pub(super) fn log(&self) -> &LogStore {
        &self.log
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns whether the state here differs from that of the other members.
    pub(super) fn is_wrong(&self) -> bool {
        self.wrong.load(Ordering::Acquire)
    }

    /// Returns the previous value.
    pub(super) fn set_wrong(&self, wrong: bool) -> bool {
        self.wrong.swap(wrong, Ordering::AcqRel)
    }

    /// See [`Machine::capture`].
    pub(super) fn capture_state(&self) -> Result<(SnapshotMeta, Image), MachineError> {
        Ok(self.running.upgrade()?.capture()?)
    }

    /// See [`Machine::replace`].
    pub(super) fn replace_state(
        &self,
        meta: &SnapshotMeta,
        image: &Image,
    ) -> Result<(), MachineError> {
        self.running.upgrade()?.replace(&self.log, meta, image)
    }

    /// The identity of the directory.
    pub(crate) fn owner(&self) -> &Keeper {
        &self.owner
    }

    /// What this nameserver reports about the format level.
    pub(super) fn said(&self) -> Said {
        Said { known: Level::KNOWN, holds: self.hold().holds }
    }

    /// Returns whether that member answers this nameserver, which leads.
    pub(super) fn answers(&self, id: u64) -> bool {
        self.levels.of(id).is_some()
    }

    /// The format level that each nameserver reports; `None`: it does not answer. Only the leader asks.
    #[must_use]
    pub fn levels(&self) -> Vec<(String, Option<Said>)> {
        let own = self.node();
        let said =
            |id: NodeId| if Some(id) == own { Some(self.said()) } else { self.levels.of(id.0) };
        self.members().into_iter().map(|(id, endpoint)| (endpoint, said(id))).collect()
    }

    /// Stores why the format level cannot be raised, for requests that need a higher one.
    pub fn set_level_waits(&self, waits: String) {
        *self.level_waits.lock() = waits;
    }

    /// Returns whether the leader's messages name a format level.
    pub(super) fn leader_names_level(&self) -> bool {
        self.leader_names.load(Ordering::Relaxed)
    }

    /// The leader names the format level in force. If this version does not know it, the nameserver must end.
    pub(super) fn knows(&self, said: u32) -> bool {
        self.leader_names.store(said != 0, Ordering::Relaxed);
        let level = Level::of_message(said);
        if level > Level::KNOWN {
            let _ = self.unknown.set(level); // it may have been told before
        }
        level <= Level::KNOWN
    }

    pub(super) fn dir_uuid(&self) -> &str {
        &self.dir_uuid
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    pub(super) async fn propose_here_until(
        &self,
        proposals: Vec<Proposal>,
        deadline: Instant,
    ) -> Result<Committed<Vec<Reply>>, ProposeError> {
        let needed = proposals.iter().map(|p| p.command.level()).max().unwrap_or_default();
        let level = self.store().read(|state| state.level);
        if needed > level {
            let waits = self.level_waits.lock().clone();
            return Err(ProposeError::Level(format!(
                "this needs format level {needed}, and {level} is in force: {waits}"
            )));
        }
        match self.member() {
            Some(member) => member.proposer.propose(proposals, deadline).await,
            None => Err(ProposeError::NotLeading { hint: None }),
        }
    }

    /// R17: a quorum confirms, after this call, that this nameserver leads. Returns an index; everything that was
    /// acknowledged before the call is applied here up to it. Concurrent calls share one round.
    ///
    /// # Errors
    /// This nameserver does not lead, or no quorum answered twice.
    pub async fn confirm(&self) -> Result<u64, NotLeading> {
        match self.member().filter(|_| !self.is_wrong()) {
            Some(member) => member.confirms.join().await.unwrap_or(Err(NotLeading { hint: None })),
            None => Err(NotLeading { hint: None }),
        }
    }

    /// Joins a round that asks the leader for its index.
    pub(super) async fn index_from_leader(&self) -> Option<u64> {
        self.member()?.asks.join().await?
    }

    /// The applied state of this nameserver.
    #[must_use]
    pub fn store(&self) -> Arc<Store> {
        self.store.clone()
    }

    /// The leader. Changes are published at once.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// What this nameserver waits for: to become a member, or for entries that its directory lacks; `None`: for nothing.
    #[must_use]
    pub fn waiting(&self) -> watch::Receiver<Option<String>> {
        self.waiting.subscribe()
    }

    /// Stores what this nameserver waits for. Returns whether that has changed.
    pub(crate) fn set_waiting(&self, what: String) -> bool {
        self.waiting.send_if_modified(|now| {
            let new = now.as_ref() != Some(&what);
            *now = Some(what);
            new
        })
    }

    /// It waits for nobody.
    pub(super) fn end_waiting(&self) {
        self.waiting.send_if_modified(|now| now.take().is_some());
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.config.cluster
    }

    /// The endpoint of this nameserver.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.config.endpoint
    }

    /// The number of this nameserver in the group; `None`: it is not a member yet.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.member().map(|m| NodeId(m.id))
    }

    /// Cancelled when this process must stop. Everything that was started with the group ends then.
    #[must_use]
    pub fn stop(&self) -> CancellationToken {
        self.stop.clone()
    }

    pub(super) fn speaker(&self, node: u64) -> Speaker {
        Speaker { cluster: self.config.cluster.clone(), node, dir_uuid: self.dir_uuid.clone() }
    }
}

pub(super) fn settings(config: &Config) -> openraft::Config {
    let RaftConfig { election_min_ms, election_max_ms, snapshot_every, keep_entries, .. } =
        config.raft;
    openraft::Config {
        cluster_name: config.cluster.clone(),
        // The library checks its timers once in 3/2 of this interval, and sends no heartbeat in between.
        heartbeat_interval: config.raft.deadline_ms(),
        election_timeout_min: election_min_ms,
        election_timeout_max: election_max_ms,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_every),
        max_in_snapshot_log_to_keep: keep_entries,
        // Above the snapshot policy, as otherwise a snapshot might not end the lag.
        replication_lag_threshold: snapshot_every + keep_entries,
        max_payload_entries: 64,
        purge_batch_size: 256.min(keep_entries.max(1)),
        ..openraft::Config::default()
    }
}

/// The time for answers that the library gives at once while it runs.
pub(super) const SOON: Duration = Duration::from_secs(2);
