//! The openraft network implementation, which sends RPCs to the other members.
//!
//! **Invariants**
//! * Every call identifies the cluster, the sender and the receiver's directory.
//! * A late reply still counts, so calls have a long timeout. Keep-alives detect a dead receiver sooner.
//! * A snapshot transfer has no deadline as long as it makes progress.
//! * A member that cannot be reached, or that rejects the call's identity, is reported as *unreachable*, so that
//!   openraft backs off before retrying. After any other error, openraft retries immediately.
//! * A snapshot is read from disk only when the connection polls for its first message, so an unreachable member causes
//!   no read.

pub mod addresses;
pub mod channels;
pub(crate) mod introduce;
mod links;
mod reach;
pub mod service;

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::{self, Stream, StreamExt as _};
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::SnapshotResponse;
use openraft::{ErrorSubject, ErrorVerb, StorageError};
use stela_client::secure::Channel;
use stela_common::clock::ms;
use stela_proto::raft as pb;
use stela_proto::raft::raft_client::RaftClient;
use stela_types::level::Level;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use self::addresses::Addresses;
use self::channels::{Channels, Lane};
use super::codec;
use super::error::ReadError;
use super::membership::levels::{LevelReport, PeerLevels};
use super::node::RaftNode;
use super::storage::machine::Store;
use super::types::{
    AppendRequest, AppendResult, Image, PRE_VOTE_LEVEL, Peer, RpcError, Snapshot, TypeConfig, Vote,
    VoteRequest, VoteResponse,
};
use crate::config::RaftConfig;
use crate::host::{self, Mistake};
use crate::padding::padding;

/// The timeout of every call other than a snapshot transfer.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A vote request is repeated without padding after this time, which lets the members with working links win first.
const PADDED_VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before retrying an unreachable member.
const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(200);
/// A snapshot transfer is aborted if the receiver accepts no data for this long.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the receiver may take to install a fully transferred snapshot. Keep-alives detect a dead receiver sooner.
const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 << 10;

/// The identity of the sender of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SenderIdentity {
    /// The cluster's name.
    pub cluster: String,
    /// The sender's node ID.
    pub node: u64,
    /// The UUID of the sender's directory.
    pub dir_uuid: String,
}

impl SenderIdentity {
    /// Builds the identity header for a call to the given member.
    #[must_use]
    pub fn to(&self, node: u64, dir_uuid: &str) -> pb::Identity {
        pb::Identity {
            cluster: self.cluster.clone(),
            node: self.node,
            dir_uuid: self.dir_uuid.clone(),
            to: node,
            to_dir_uuid: dir_uuid.to_owned(),
        }
    }
}

/// Creates the per-member clients for openraft.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) sender: Arc<SenderIdentity>,
    pub(super) channels: Channels,
    pub(super) addresses: Addresses,
    /// Receives the members' format level reports.
    pub(super) levels: PeerLevels,
    pub(super) store: Arc<Store>,
    /// Tells whether the heartbeats must be marked as stalled.
    pub(super) node: Weak<RaftNode>,
}

impl Network {
    fn peer_client(&self, target: u64, peer: &Peer, lane: Lane) -> PeerClient {
        PeerClient { network: self.clone(), target, peer: peer.clone(), lane }
    }

    fn level(&self) -> Level {
        self.store.read(|state| state.level)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, peer: &Peer) -> PeerClient {
        self.peer_client(target, peer, Lane::Control)
    }

    async fn new_heartbeat_client(&mut self, target: u64, peer: &Peer) -> PeerClient {
        self.peer_client(target, peer, Lane::Heartbeats)
    }

    async fn new_snapshot_client(&mut self, target: u64, peer: &Peer) -> PeerClient {
        self.peer_client(target, peer, Lane::Bulk)
    }
}

/// The client for one member and one lane.
pub(super) struct PeerClient {
    network: Network,
    target: u64,
    peer: Peer,
    lane: Lane,
}

impl PeerClient {
    fn identity(&self) -> pb::Identity {
        self.network.sender.to(self.target, &self.peer.dir_uuid)
    }

    fn client(&self, lane: Lane) -> Result<RaftClient<Channel>, RpcError> {
        let endpoint = self.network.addresses.endpoint_of(&self.peer);
        self.network.channels.client(&endpoint, lane).map_err(to_rpc_error)
    }

    /// Requests a vote or a pre-vote with padding, because a leader whose large packets are lost cannot commit (O23).
    async fn campaign(
        &self,
        rpc: VoteRequest,
        is_pre_vote: bool,
    ) -> Result<VoteResponse, RpcError> {
        let supports_pre_vote = self.network.level() >= PRE_VOTE_LEVEL;
        let send = |lane, padding| {
            let mut message = codec::vote_request(self.identity(), &rpc);
            message.transfer_from = message.transfer_from.filter(|_| supports_pre_vote);
            message.padding = padding;
            async move {
                let mut client = self.client(lane)?;
                if !is_pre_vote {
                    return reply_to(client.vote(message)).await;
                }

                // openraft would pause for 1 s after it has seen a longer log, even that of a member that cannot win.
                let reply = reply_to(client.pre_vote(message)).await?;
                Ok(pb::VoteReply { last: None, ..reply })
            }
        };

        let reply = if !supports_pre_vote || host::makes(Mistake::NoVotePadding) {
            send(self.lane, Bytes::new()).await
        } else {
            let padding_timeout = sleep(self.network.channels.scale_timeout(PADDED_VOTE_TIMEOUT));
            tokio::select! {
                Ok(reply) = send(Lane::Probes, padding()) => Ok(reply),
                reply = padding_timeout.then(|()| send(self.lane, Bytes::new())) => reply,
            }
        };
        codec::decode_vote_reply(&reply?).map_err(to_rpc_error)
    }
}

fn to_rpc_error(status: impl Into<Status>) -> RpcError {
    let status = status.into();
    match status.code() {
        Code::Unavailable
        | Code::PermissionDenied
        | Code::InvalidArgument
        | Code::Unimplemented => Unreachable::new(&status).into(),
        _ => NetworkError::new(&status).into(),
    }
}

/// Waits for the reply to a call.
async fn reply_to<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, RpcError> {
    let is_short = host::makes(Mistake::ShortAppendDeadline);
    let limit = if is_short { ms(RaftConfig::default().heartbeat_ms) } else { CALL_TIMEOUT };
    let outcome = timeout(limit, call).await.map_err(|e| NetworkError::new(&e))?;
    outcome.map(Response::into_inner).map_err(to_rpc_error)
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendResult, RpcError> {
        let mut message = codec::append(self.identity(), &rpc, self.network.level());
        message.stalled = rpc.entries.is_empty()
            && self.network.node.upgrade().is_some_and(|node| node.is_stalled());

        let reply = reply_to(self.client(self.lane)?.append_entries(message)).await?;
        let report = LevelReport { known: Level::of_message(reply.level), holds: reply.holds };
        self.network.levels.record(self.target, report);
        codec::decode_append_reply(&reply, &rpc).map_err(to_rpc_error)
    }

    async fn vote(&mut self, rpc: VoteRequest, _: RPCOption) -> Result<VoteResponse, RpcError> {
        self.campaign(rpc, false).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, _: RPCOption) -> Result<VoteResponse, RpcError> {
        self.campaign(rpc, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client(self.lane)?;
        let head = pb::SnapshotChunk {
            from: Some(self.identity()),
            vote: Some(codec::vote(&vote)),
            meta: Some(codec::snapshot_meta(&snapshot.meta)),
            ..Default::default()
        };

        // Each chunk that the connection takes counts as progress.
        let (fail, failed) = oneshot::channel();
        let (progress_tx, progress) = watch::channel(());
        let chunks = messages(head, snapshot, fail).inspect(move |_| progress_tx.send_replace(()));
        let sent = client.install_snapshot(chunks);

        tokio::select! {
            closed = cancel => Err(closed.into()),
            Ok(error) = failed => Err(match error {
                ReadError::Replaced { .. } => NetworkError::new(&error).into(),
                _ => {
                    let error = std::io::Error::other(error);
                    StorageError::from_io_error(ErrorSubject::Snapshot(None), ErrorVerb::Read, error).into()
                }
            }),
            () = wait_for_stall(progress, SNAPSHOT_STALL_TIMEOUT, SNAPSHOT_INSTALL_TIMEOUT) => {
                Err(to_rpc_error(Status::deadline_exceeded("the snapshot transfer stalled")).into())
            }
            reply = sent => {
                let reply = reply.map_err(to_rpc_error)?.into_inner();
                let no_vote = || to_rpc_error(Status::internal("an answer without a vote"));
                let vote = reply.vote.ok_or_else(no_vote)?;
                Ok(SnapshotResponse::new(codec::decode_vote(&vote)))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_BACKOFF)))
    }
}

/// Completes when there has been no progress for `stall_timeout`. Once `progress` is closed, everything has been sent,
/// and the function completes after `install_timeout`.
async fn wait_for_stall(
    mut progress: watch::Receiver<()>,
    stall_timeout: Duration,
    install_timeout: Duration,
) {
    loop {
        match timeout(stall_timeout, progress.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return sleep(install_timeout).await,
            Err(_) => return,
        }
    }
}

/// Returns the message stream of a snapshot, which is read from disk when the first message is polled. If reading
/// fails, the stream yields nothing and the error is sent to `fail`.
fn messages(
    head: pb::SnapshotChunk,
    snapshot: Snapshot,
    fail: oneshot::Sender<ReadError>,
) -> impl Stream<Item = pb::SnapshotChunk> + Send + 'static {
    let read = async move {
        let Snapshot { meta, snapshot } = snapshot;
        match host::blocking(move || snapshot.read(&meta)).await {
            Ok(Ok(image)) => return std::iter::once(head).chain(chunks(image.bytes)),
            Ok(Err(error)) => drop(fail.send(error)),
            Err(_) => {} // the process is exiting
        }
        // The stream must not end, because the receiver takes its end for the end of the snapshot.
        std::future::pending().await
    };
    stream::once(read).flat_map(stream::iter)
}

/// Splits a snapshot into checksummed chunks without copying the bytes.
pub(super) fn chunks(bytes: Bytes) -> impl Iterator<Item = pb::SnapshotChunk> + Send + 'static {
    (0..bytes.len()).step_by(CHUNK_BYTES).map(move |start| {
        let data = bytes.slice(start..bytes.len().min(start + CHUNK_BYTES));
        pb::SnapshotChunk { crc: crc32c::crc32c(&data), data, ..Default::default() }
    })
}

#[cfg(test)]
mod tests {
    use stela_common::fs::Disk;

    use super::super::storage::snapshot::Snapshots;
    use super::super::types::SnapshotMeta;
    use super::*;
    use crate::raft::storage::applied::Applied;

    #[test]
    fn chunks_cover_snapshot_and_have_checksums() {
        let bytes: Bytes =
            (0..CHUNK_BYTES * 2 + 5).map(|n| (n % 251) as u8).collect::<Vec<_>>().into();
        let parts: Vec<_> = chunks(bytes.clone()).collect();
        assert_eq!(parts.len(), 3);
        assert!(parts.iter().all(|part| crc32c::crc32c(&part.data) == part.crc));
        assert_eq!(
            parts.iter().flat_map(|part| part.data.iter().copied()).collect::<Vec<_>>(),
            bytes
        );
        assert_eq!(chunks(Bytes::new()).count(), 0);
    }

    #[tokio::test]
    async fn transfer_does_not_time_out_while_progressing() {
        let still = Duration::from_secs(1);
        let (moves, moved) = watch::channel(());
        let waits = tokio::spawn(wait_for_stall(moved, still, Duration::MAX));
        let started = std::time::Instant::now();
        while started.elapsed() < still * 2 {
            moves.send(()).expect("it was given up while it moved");
            sleep(still / 50).await;
        }
        waits.await.unwrap();
        // The receiver has the entire snapshot.
        let (moves, moved) = watch::channel(());
        drop(moves);
        let waits = wait_for_stall(moved, Duration::ZERO, Duration::MAX);
        assert!(timeout(still / 10, waits).await.is_err());
    }

    /// The file does not exist, so reading it fails. That must not happen while no server is listening.
    #[tokio::test]
    async fn snapshot_is_read_only_for_reachable_peer() {
        let dir = tempfile::tempdir().unwrap();
        let (snapshots, _) = Snapshots::open(Disk::real(), dir.path()).unwrap();
        let port = stela_test_support::ClosedPort::reserve_for_server();
        let endpoint = port.endpoint.clone();
        let speaker = SenderIdentity { cluster: "c".into(), node: 1, dir_uuid: "u".into() };
        let raft = RaftConfig::default();
        let mut network = Network {
            sender: Arc::new(speaker),
            channels: Channels::new(&raft),
            addresses: Addresses::default(),
            levels: PeerLevels::new(&raft),
            store: Arc::new(Store::new(Applied::default())),
            node: Weak::new(),
        };
        let peer = Peer { endpoint: endpoint.clone(), dir_uuid: "v".into() };
        let mut line = network.new_snapshot_client(2, &peer).await;

        let mut send = async || {
            let image = snapshots.lazy_image();
            let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: image };
            let option = RPCOption::new(Duration::from_secs(10));
            line.full_snapshot(Vote::new(1, 1), snapshot, std::future::pending(), option).await
        };

        let unreachable = send().await;
        assert!(matches!(unreachable, Err(StreamingError::Unreachable(_))), "{unreachable:?}");

        // Once the peer is reachable, the snapshot is read, which fails because none was stored.
        let listener = tokio::net::TcpListener::bind(endpoint).await.unwrap();
        let there = tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            tokio::io::copy(&mut connection, &mut tokio::io::sink()).await
        });
        let there_is_none = send().await;
        assert!(matches!(there_is_none, Err(StreamingError::StorageError(_))), "{there_is_none:?}");
        there.abort();
    }
}
