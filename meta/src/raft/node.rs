//! The local Raft node. It owns the log and the state from process start, and runs openraft once the nameserver is a
//! member.
//!
//! **Invariants**
//! * openraft runs under a single node ID, which is first written to the directory's identity file (O13).
//! * If openraft stops, the process exits (O15); see [`RaftNode::wait_for_fatal_error`].
//! * openraft owns the state machine. When openraft stops, the log therefore learns that no further snapshot will be
//!   stored.
//! * A restarted process does not resume its earlier leadership, and knows no leader until it receives a message from
//!   one ([`LogStore::forget_leadership`]). [`super::election::witnesses`] decides when it may stand for election.

mod start;

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::SnapshotPolicy;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use stela_meta_state::command::{Command, Proposal};
use stela_meta_state::reply::Reply;
use stela_types::ids::NodeId;
use stela_types::level::Level;
use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::diverged::DivergedLeader;
use super::election::witnesses::Witnesses;
use super::error::ProposeError;
use super::membership::Leadership;
use super::membership::learners::MembershipChanges;
use super::membership::levels::{LevelReport, PeerLevels};
use super::network::SenderIdentity;
use super::network::addresses::Addresses;
use super::network::channels::Channels;
use super::requests::coalesce::Coalesce;
use super::requests::committed::Committed;
use super::requests::propose::Proposer;
use super::storage::applied::CopyWriter;
use super::storage::log::LogStore;
use super::storage::machine::{Machine, MachineError, Store, WeakMachine};
use super::storage::stored;
use super::types::{Image, Metrics, Raft, SnapshotMeta, StoredMembership};
use crate::config::{Config, RaftConfig};
use crate::disk_probe::DiskProbe;
use crate::error::StartError;
use crate::host;
use crate::identity::IdentityStore;

/// The timeout for requests that a healthy openraft instance completes promptly.
pub(super) const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The local node of the nameservers' Raft group.
pub struct RaftNode {
    // Configuration and identity.
    config: Config,
    /// A copy of the directory UUID in `owner`, which identifies this directory in messages to other members.
    dir_uuid: String,
    /// The identity of the data directory.
    owner: IdentityStore,

    // Format levels.
    /// The level reports of the other nameservers.
    levels: PeerLevels,
    /// Held while the format level is raised, and while an operator's hold is stored.
    pub(super) level_change_lock: tokio::sync::Mutex<()>,
    /// The reason why the format level cannot be raised.
    level_blockers: Mutex<String>,
    /// Whether the leader's messages carry a format level. Those of the first released version do not.
    leader_sends_level: AtomicBool,

    // The log and the state machine.
    log: LogStore,
    /// The applied state.
    store: Arc<Store>,
    /// The writer of the applied state's copy in sled.
    copy: Arc<CopyWriter>,
    /// The access to the state machine that remains after openraft has taken ownership of it.
    weak_machine: WeakMachine,
    /// The state machine, until it is handed to openraft.
    machine: Mutex<Option<Machine>>,
    /// Whether the local state differs from that of the other members.
    state_mismatch: AtomicBool,
    /// Checks for a hung disk while the log is idle.
    pub(super) disk_probe: DiskProbe,

    // The network.
    /// The pool of connections to other nameservers.
    channels: Channels,
    /// The discovered addresses of the members.
    addresses: Addresses,

    // Membership and leadership.
    /// The state that decides whether this process may stand for election.
    witnesses: Witnesses,
    /// This nameserver does not stand for election before this time.
    pub(super) abstains_until: Mutex<Instant>,
    /// Set once this nameserver is a member and openraft has started.
    member: SetOnce<RunningMember>,
    /// The leader of the group, as far as this nameserver knows.
    leadership: watch::Sender<Leadership>,
    /// The reason of the last request to take over the leadership, and the time at which that request expires.
    pub(super) transfer_reason: Mutex<Option<(String, Instant)>>,
    /// Held while this nameserver waits for another one to take over its leadership.
    pub(super) transfer_lock: tokio::sync::Mutex<()>,
    /// The reason why this nameserver is blocked: it is not a member yet, or lacks committed entries.
    waiting: watch::Sender<Option<String>>,
    /// Ensures that only one membership change runs at a time.
    pub(super) membership_changes: MembershipChanges,

    // Reasons for the process to exit.
    /// Set if the group's active format level is not supported by this version.
    unsupported_level: SetOnce<Level>,
    /// Set to the address of another process that has the same directory and is known to the group.
    replaced: SetOnce<String>,
    /// Set if the group has removed this member.
    removed: SetOnce<()>,
    /// Set if the leader's log has diverged from this directory.
    diverged_leader: SetOnce<DivergedLeader>,
    /// Cancelled at shutdown.
    stop: CancellationToken,
}

/// The running openraft instance and the tasks that depend on it.
pub(super) struct RunningMember {
    pub(super) id: u64,
    pub(super) raft: Raft,
    pub(super) proposer: Proposer,
    read_index_rounds: Coalesce<Option<u64>>,
}

impl RunningMember {
    /// Returns a copy of openraft's latest metrics.
    pub(super) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the active membership, whether or not it is committed.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.raft.metrics().borrow_watched().membership_config.clone()
    }
}

impl RaftNode {
    /// Opens the storage in the data directory. `keep` is held for as long as anything can write there.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened, has a newer format, or is corrupt; see [`StartError`].
    pub fn open(
        config: &Config,
        owner: IdentityStore,
        keep: Arc<dyn Any + Send + Sync>,
        stop: CancellationToken,
        on_fatal: impl Fn(io::Error) + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let segment_bytes = config.raft.segment_bytes;
        let (log, machine) = stored::open(
            config.log_disk.clone(),
            &config.dir,
            segment_bytes,
            owner.clone(),
            keep,
            on_fatal,
        )?;

        Ok(Self {
            config: config.clone(),
            dir_uuid: owner.get().dir_uuid,
            owner,
            levels: PeerLevels::new(&config.raft),
            level_change_lock: tokio::sync::Mutex::default(),
            level_blockers: Mutex::default(),
            transfer_reason: Mutex::default(),
            transfer_lock: tokio::sync::Mutex::default(),
            leader_sends_level: AtomicBool::new(true),
            state_mismatch: AtomicBool::new(false),
            unsupported_level: SetOnce::new(),
            log,
            store: machine.store(),
            copy: machine.copy(),
            weak_machine: machine.downgrade(),
            machine: Mutex::new(Some(machine)),
            disk_probe: DiskProbe::new(config.log_disk.clone(), &config.dir),
            channels: Channels::new(&config.raft),
            addresses: Addresses::default(),
            replaced: SetOnce::new(),
            removed: SetOnce::new(),
            diverged_leader: SetOnce::new(),
            witnesses: Witnesses::new(),
            abstains_until: Mutex::new(Instant::now()),
            member: SetOnce::new(),
            leadership: watch::Sender::default(),
            waiting: watch::Sender::default(),
            membership_changes: MembershipChanges::default(),
            stop,
        })
    }

    /// Returns whether neither a vote nor an entry has ever been written. Such a directory belongs to no group, even if
    /// it has a node ID.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.log.bounds().pristine
    }

    /// Reloads the directory UUID, after an empty directory was given a new identity.
    #[must_use]
    pub fn with_reloaded_identity(self) -> Self {
        Self { dir_uuid: self.owner.get().dir_uuid, ..self }
    }

    /// Waits until openraft stops or this node must exit, and returns the reason.
    pub async fn wait_for_fatal_error(&self) -> StartError {
        let leader = tokio::select! {
            leader = self.diverged_leader.wait() => leader,
            reason = self.wait_until_stopped() => return reason,
        };
        self.divergence_error(leader).await
    }

    async fn wait_until_stopped(&self) -> StartError {
        let mut metrics = self.member.wait().await.raft.metrics();
        let ended = tokio::select! {
            level = self.unsupported_level.wait() => return StartError::TooOld { level: *level },
            _ = self.removed.wait() => {
                return StartError::Removed { dir: self.config.dir.clone() };
            }
            endpoint = self.replaced.wait() => {
                return StartError::InUse { dir: self.config.dir.clone(), endpoint: endpoint.clone() };
            }
            ended = metrics.wait_until(|metrics| metrics.running_state.is_err()) => ended,
        };

        let what = match ended {
            Ok(Metrics { running_state: Err(reason), .. }) => reason.to_string(),
            _ => "it has stopped".to_owned(),
        };
        StartError::Raft { dir: self.config.dir.clone(), what }
    }

    /// Shuts down cleanly: first openraft, then the storage that it writes to.
    pub async fn close(self: Arc<Self>) {
        if let Some(member) = self.member()
            && let Err(error) = member.raft.shutdown().await
        {
            tracing::warn!(%error, "the raft group did not stop cleanly");
        }

        let closed = host::blocking(move || {
            self.copy.close();
            self.log.close()
        });
        match closed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the log was not closed cleanly"),
            Err(error) => tracing::warn!(%error, "the state was not closed cleanly"),
        }
    }

    pub(super) fn member(&self) -> Option<&RunningMember> {
        self.member.get()
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.channels
    }

    pub(super) fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Makes this process exit, because the group knows another process with the same directory at `endpoint`.
    pub(super) fn set_replaced(&self, endpoint: String) {
        let _ = self.replaced.set(endpoint); // may already be set
    }

    /// Makes this process exit, because the leader no longer lists this directory as a member.
    pub(super) fn set_removed(&self) {
        let _ = self.removed.set(()); // may already be set
    }

    /// Makes this process exit, because the group has committed different entries than this directory.
    pub(super) fn set_diverged(&self, leader: DivergedLeader) {
        let _ = self.diverged_leader.set(leader); // may already be set
    }

    pub(super) fn witnesses(&self) -> &Witnesses {
        &self.witnesses
    }

    pub(super) fn log(&self) -> &LogStore {
        &self.log
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns whether the local state differs from that of the other members.
    pub(super) fn has_state_mismatch(&self) -> bool {
        self.state_mismatch.load(Ordering::Acquire)
    }

    /// Sets whether the local state differs, and returns the previous value.
    pub(super) fn set_state_mismatch(&self, differs: bool) -> bool {
        self.state_mismatch.swap(differs, Ordering::AcqRel)
    }

    /// See [`Machine::capture`].
    pub(super) fn capture_state(&self) -> Result<(SnapshotMeta, Image), MachineError> {
        Ok(self.weak_machine.upgrade()?.capture()?)
    }

    /// See [`Machine::replace`].
    pub(super) fn replace_state(
        &self,
        meta: &SnapshotMeta,
        image: &Image,
    ) -> Result<(), MachineError> {
        self.weak_machine.upgrade()?.replace(&self.log, meta, image)
    }

    /// Returns the identity store of the directory.
    pub(crate) fn owner(&self) -> &IdentityStore {
        &self.owner
    }

    /// Returns this nameserver's format level report.
    pub(super) fn level_report(&self) -> LevelReport {
        LevelReport { known: Level::KNOWN, holds: self.hold().holds }
    }

    /// Returns whether the member has recently responded to this nameserver. Only meaningful on the leader.
    pub(super) fn is_responsive(&self, id: u64) -> bool {
        self.levels.report_of(id).is_some()
    }

    /// Returns each nameserver's format level report, or `None` for one that does not respond. Only the leader collects
    /// reports.
    #[must_use]
    pub fn levels(&self) -> Vec<(String, Option<LevelReport>)> {
        let own_id = self.node();
        let report_of = |id: NodeId| {
            if Some(id) == own_id { Some(self.level_report()) } else { self.levels.report_of(id.0) }
        };
        self.members().into_iter().map(|(id, endpoint)| (endpoint, report_of(id))).collect()
    }

    /// Stores the reason why the format level cannot be raised, for the errors of requests that need a higher level.
    pub fn set_level_blockers(&self, reason: String) {
        *self.level_blockers.lock() = reason;
    }

    /// Returns whether the leader's messages carry a format level.
    pub(super) fn leader_names_level(&self) -> bool {
        self.leader_sends_level.load(Ordering::Relaxed)
    }

    /// Records the active format level sent by the leader, and returns whether this version supports it. If not, the
    /// process exits.
    pub(super) fn accept_leader_level(&self, reported_level: u32) -> bool {
        self.leader_sends_level.store(reported_level != 0, Ordering::Relaxed);
        let level = Level::of_message(reported_level);
        if level > Level::KNOWN {
            let _ = self.unsupported_level.set(level); // may already be set
        }
        level <= Level::KNOWN
    }

    pub(super) fn dir_uuid(&self) -> &str {
        &self.dir_uuid
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Proposes commands in one entry without forwarding them, unless they need a higher format level.
    pub(super) async fn propose_here_until(
        &self,
        proposals: Vec<Proposal>,
        deadline: Instant,
    ) -> Result<Committed<Vec<Reply>>, ProposeError> {
        let needed =
            proposals.iter().map(|proposal| proposal.command.level()).max().unwrap_or_default();
        let level = match proposals.first().map(|proposal| &proposal.command) {
            // The other commands of the entry are applied at the new level.
            Some(Command::SetLevel { level }) => *level,
            _ => self.store().read(|state| state.level),
        };

        if needed > level {
            let blockers = self.level_blockers.lock().clone();
            let reason = match blockers.as_str() {
                "" => "retry in a few seconds; 'stela cluster level' shows the progress",
                blockers => blockers,
            };
            return Err(ProposeError::Level(format!(
                "this needs format level {needed}, and {level} is active: {reason}"
            )));
        }

        match self.member() {
            Some(member) => member.proposer.propose(proposals, deadline).await,
            None => Err(ProposeError::NotLeading { hint: None }),
        }
    }

    /// Fetches a read index from the leader. Concurrent calls share one request.
    pub(super) async fn index_from_leader(&self) -> Option<u64> {
        self.member()?.read_index_rounds.join().await?
    }

    /// Returns the applied state of this nameserver.
    #[must_use]
    pub fn store(&self) -> Arc<Store> {
        self.store.clone()
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Subscribes to the reason why this nameserver is blocked: it is not a member yet, or its directory lacks
    /// committed entries. The value is `None` if it is not blocked.
    #[must_use]
    pub fn waiting(&self) -> watch::Receiver<Option<String>> {
        self.waiting.subscribe()
    }

    /// Stores the reason why this nameserver is blocked. Returns whether the reason changed.
    pub(crate) fn set_waiting(&self, reason: String) -> bool {
        self.waiting.send_if_modified(|current| {
            let has_changed = current.as_ref() != Some(&reason);
            *current = Some(reason);
            has_changed
        })
    }

    /// Clears the reason why this nameserver is blocked.
    pub(super) fn end_waiting(&self) {
        self.waiting.send_if_modified(|current| current.take().is_some());
    }

    /// Returns the cluster's name.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.config.cluster
    }

    /// Returns the endpoint of this nameserver.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.config.endpoint
    }

    /// Returns the node ID of this nameserver, or `None` if it is not a member yet.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.member().map(|member| NodeId(member.id))
    }

    /// Returns the token that is cancelled at shutdown. All tasks that were started with the group stop then.
    #[must_use]
    pub fn stop(&self) -> CancellationToken {
        self.stop.clone()
    }

    pub(super) fn sender_identity(&self, node: u64) -> SenderIdentity {
        SenderIdentity {
            cluster: self.config.cluster.clone(),
            node,
            dir_uuid: self.dir_uuid.clone(),
        }
    }
}

/// Converts the nameserver's settings to openraft's.
pub(super) fn settings(config: &Config) -> openraft::Config {
    let RaftConfig { election_min_ms, election_max_ms, snapshot_every, keep_entries, .. } =
        config.raft;
    openraft::Config {
        cluster_name: config.cluster.clone(),
        heartbeat_interval: config.raft.heartbeat_ms,
        election_timeout_min: election_min_ms,
        election_timeout_max: election_max_ms,
        // The election of a restarted leader would bypass the witnesses (O20).
        enable_leader_restore: Some(false),
        // A follower may return with a stale disk.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_every),
        max_in_snapshot_log_to_keep: keep_entries,
        max_payload_entries: 64,
        purge_batch_size: 256.min(keep_entries.max(1)),
        ..openraft::Config::default()
    }
}
