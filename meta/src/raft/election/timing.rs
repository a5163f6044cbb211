//! Measures the leader's heartbeat interval and the delay from the last heartbeat to an election. The tests run
//! openraft with the production settings against peers that respond immediately.
//!
//! The clock is paused and advances only while the member is idle, so machine load does not affect the results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::SnapshotResponse;
use openraft::storage::RaftLogReader as _;
use stela_common::fs::{Disk, Recorder};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;

use crate::config::Config;
use crate::raft::node::settings;
use crate::raft::storage::log::LogStore;
use crate::raft::storage::machine::Machine;
use crate::raft::storage::snapshot::Snapshots;
use crate::raft::storage::tests::owner;
use crate::raft::types::{
    AppendRequest, AppendResult, Entry, Image, Membership, Peer, Raft, RpcError, Snapshot,
    TypeConfig, Vote, VoteRequest, VoteResponse, log_id,
};

/// The role of the sender of a received message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SenderRole {
    Leader,
    Candidate,
}

/// Decides how the other members answer a vote request.
type Voter = fn(&VoteRequest) -> VoteResponse;

fn grant(request: &VoteRequest) -> VoteResponse {
    VoteResponse::new(request.vote, request.last_log_id, true)
}

fn reject_with_longer_log(_: &VoteRequest) -> VoteResponse {
    VoteResponse::new(Vote::new_committed(1, 2), Some(log_id(1, 2, 1)), false)
}

/// Records what members 2 and 3 receive, and accepts all entries.
#[derive(Clone)]
struct AcceptingNetwork {
    target: u64,
    voter: Voter,
    /// The receiver, the sender's role and the time of each message.
    messages: UnboundedSender<(u64, SenderRole, Instant)>,
}

impl RaftNetworkFactory<TypeConfig> for AcceptingNetwork {
    type Network = Self;

    async fn new_client(&mut self, target: u64, _: &Peer) -> Self {
        Self { target, ..self.clone() }
    }
}

impl RaftNetworkV2<TypeConfig> for AcceptingNetwork {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendResult, RpcError> {
        let _ = self.messages.send((self.target, SenderRole::Leader, Instant::now()));
        Ok(Ok(rpc.last_log_id()))
    }

    async fn vote(&mut self, rpc: VoteRequest, _: RPCOption) -> Result<VoteResponse, RpcError> {
        let _ = self.messages.send((self.target, SenderRole::Candidate, Instant::now()));
        Ok((self.voter)(&rpc))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(cancel.await.into())
    }
}

struct Member {
    raft: Raft,
    received: UnboundedReceiver<(u64, SenderRole, Instant)>,
    log: LogStore,
    /// Keeps a blocking task running, which prevents Tokio from advancing the clock while a thread syncs the log.
    _clock_guard: std::sync::mpsc::Sender<()>,
    _dir: tempfile::TempDir,
}

impl Member {
    /// Starts member 1 of three with the default settings.
    async fn start(voter: Voter) -> Self {
        let (clock_guard, released) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || released.recv());

        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("a:1".into(), vec!["a:1".into()], dir.path().into(), "c".into());
        // Skip physical syncs, because other tests may keep the real disk busy.
        let disk = Disk::recording(Arc::new(Recorder::new().without_physical_sync()));
        let snapshots = Snapshots::open(disk.clone(), dir.path()).unwrap();
        let path = dir.path().join("log");
        let covered = snapshots.0.covered();
        let fatal = |e| panic!("a sync failed: {e}");
        let log = LogStore::open(disk, &path, 64 << 10, covered, Arc::new(()), fatal);
        let log = log.unwrap();
        let machine =
            Machine::open(dir.path(), snapshots, &log, owner(dir.path()), Arc::new(())).unwrap();

        let (messages, received) = unbounded_channel();
        let network = AcceptingNetwork { target: 0, voter, messages };
        let settings = Arc::new(settings(&config).validate().unwrap());
        let raft = Raft::new(1, settings, network, log.clone(), machine).await.unwrap();
        Self { raft, received, log, _clock_guard: clock_guard, _dir: dir }
    }

    /// Advances the clock by milliseconds until the member sends a message.
    async fn next_message(&mut self) -> (u64, SenderRole, Instant) {
        self.advance_until(async |member| member.received.try_recv().ok()).await
    }

    /// Advances the clock by milliseconds until the member votes in a term after `term`, and returns that time.
    ///
    /// Timing the vote request instead would be unreliable. The request waits for the thread that syncs the vote, and
    /// the simulated clock keeps advancing while that thread is descheduled.
    async fn next_election(&mut self, term: u64) -> Instant {
        self.advance_until(async |member| {
            let vote = member.log.read_vote().await.unwrap()?;
            (vote.leader_id.term > term).then(Instant::now)
        })
        .await
    }

    async fn advance_until<T>(&mut self, event: impl AsyncFn(&mut Self) -> Option<T>) -> T {
        for _ in 0..10_000 {
            // A message passes through several tasks and syncs, none of which takes any simulated time.
            for _ in 0..16 {
                self.log.synced().await.unwrap();
                tokio::task::yield_now().await;
            }
            if let Some(result) = event(self).await {
                return result;
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        panic!("the member did nothing for 10 s");
    }

    fn members() -> BTreeMap<u64, Peer> {
        (1..=3).map(|id| (id, Peer::default())).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn leader_sends_heartbeat_every_100_ms() {
    let mut leader = Member::start(grant).await;
    leader.raft.initialize(Member::members()).await.unwrap();
    let mut beat = async || {
        loop {
            if let (2, SenderRole::Leader, at) = leader.next_message().await {
                break at;
            }
        }
    };
    // The first messages carry the leader's first entry and its commit index.
    let mut last = beat().await;
    for _ in 0..4 {
        last = beat().await;
    }
    for _ in 0..10 {
        let at = beat().await;
        assert!((99..=102).contains(&(at - last).as_millis()), "{:?}", at - last);
        last = at;
    }
}

/// Sends the first entry and `more`, and returns the time from then until the follower starts an election.
async fn silence_before_an_election(follower: &mut Member, term: u64, more: &[Entry]) -> Duration {
    let members = Membership::from(Member::members());
    let first = Entry { log_id: log_id(0, 0, 0), payload: EntryPayload::Membership(members) };
    let heartbeat = AppendRequest {
        vote: Vote::new_committed(term, 2),
        prev_log_id: None,
        entries: [&[first], more].concat(),
        leader_commit: None,
    };

    // The reply is not awaited, because openraft sends it only once the clock has advanced.
    let sent = Instant::now();
    let raft = follower.raft.clone();
    tokio::spawn(async move { raft.append_entries(heartbeat).await });
    let began = follower.next_election(term).await;

    let (_, received, _) = follower.next_message().await;
    assert_eq!(received, SenderRole::Candidate);
    began - sent
}

#[tokio::test(start_paused = true)]
async fn an_election_begins_between_750_and_1000_ms_after_the_last_heartbeat() {
    // The election timeout is random.
    for _ in 0..16 {
        let mut follower = Member::start(grant).await;
        let wait = silence_before_an_election(&mut follower, 1, &[]).await;
        assert!((750..=1010).contains(&wait.as_millis()), "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_election_does_not_delay_the_next_failover() {
    let mut member = Member::start(reject_with_longer_log).await;
    silence_before_an_election(&mut member, 1, &[]).await;
    // This is the vote request to the other member.
    member.next_message().await;

    let missing = Entry { log_id: log_id(1, 2, 1), payload: EntryPayload::Blank };
    let wait = silence_before_an_election(&mut member, 3, &[missing]).await;
    assert!((750..=1010).contains(&wait.as_millis()), "{wait:?}");
}
