//! Measures the leader's heartbeat interval and the delay from the last heartbeat to an election. The tests run
//! openraft with the production settings against peers that respond immediately.
//!
//! The clock is paused and advances only while the member is idle, so machine load does not affect the results.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::testing::log_id;
use stela_common::fs::{Disk, Recorder};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;

use super::log::LogStore;
use super::machine::Machine;
use super::node::settings;
use super::snapshot::Snapshots;
use super::tests::owner;
use super::types::{Entry, Membership, Peer, Raft, Snapshot, TypeConfig, Vote};
use crate::config::Config;

/// The role of the sender of a received message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SenderRole {
    Leader,
    Candidate,
}

/// Records what members 2 and 3 receive, and grants every request.
/// The first field is the receiver's node ID, which is recorded with the sender's role and the time of each message.
#[derive(Clone)]
struct AcceptingNetwork(u64, UnboundedSender<(u64, SenderRole, Instant)>);

impl RaftNetworkFactory<TypeConfig> for AcceptingNetwork {
    type Network = Self;

    async fn new_client(&mut self, target: u64, _: &Peer) -> Self {
        Self(target, self.1.clone())
    }
}

type Failed = RPCError<u64, Peer, RaftError<u64>>;

impl RaftNetwork<TypeConfig> for AcceptingNetwork {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failed> {
        let _ = self.1.send((self.0, SenderRole::Leader, Instant::now()));
        Ok(AppendEntriesResponse::Success)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, Failed> {
        let _ = self.1.send((self.0, SenderRole::Candidate, Instant::now()));
        Ok(VoteResponse::new(rpc.vote, rpc.last_log_id, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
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
    async fn start() -> Self {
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

        let (tell, received) = unbounded_channel();
        let settings = Arc::new(settings(&config).validate().unwrap());
        let raft =
            Raft::new(1, settings, AcceptingNetwork(0, tell), log.clone(), machine).await.unwrap();
        Self { raft, received, log, _clock_guard: clock_guard, _dir: dir }
    }

    /// Advances the clock by milliseconds until the member sends a message.
    async fn next_message(&mut self) -> (u64, SenderRole, Instant) {
        for _ in 0..10_000 {
            // A message passes through several tasks and syncs, none of which takes any simulated time.
            for _ in 0..16 {
                self.log.synced().await.unwrap();
                tokio::task::yield_now().await;
            }
            if let Ok(message) = self.received.try_recv() {
                return message;
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        panic!("the member sent nothing for 10 s");
    }

    fn members() -> BTreeMap<u64, Peer> {
        (1..=3).map(|id| (id, Peer::default())).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn leader_sends_heartbeat_every_150_ms() {
    let mut leader = Member::start().await;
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
    for _ in 0..2 {
        last = beat().await;
    }
    for _ in 0..10 {
        let at = beat().await;
        assert!((149..=152).contains(&(at - last).as_millis()), "{:?}", at - last);
        last = at;
    }
}

/// Returns the time from the last heartbeat until the follower starts an election.
async fn silence_before_an_election() -> Duration {
    let mut follower = Member::start().await;
    let members = Membership::new(vec![(1..=3).collect()], Member::members());
    let first = Entry { log_id: log_id(0, 0, 0), payload: EntryPayload::Membership(members) };
    let heartbeat = AppendEntriesRequest {
        vote: Vote::new_committed(1, 2),
        prev_log_id: None,
        entries: vec![first],
        leader_commit: None,
    };
    let sent = Instant::now();
    follower.raft.append_entries(heartbeat).await.unwrap();
    let (_, received, at) = follower.next_message().await;
    assert_eq!(received, SenderRole::Candidate);
    at - sent
}

#[tokio::test(start_paused = true)]
async fn an_election_begins_between_650_and_900_ms_after_the_last_heartbeat() {
    // The election timeout is random.
    for _ in 0..16 {
        let wait = silence_before_an_election().await;
        assert!((650..=910).contains(&wait.as_millis()), "{wait:?}");
    }
}
