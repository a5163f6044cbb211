//! The openraft network implementation, which sends RPCs to the other members.
//!
//! **Invariants**
//! * Every call identifies the cluster, the sender and the receiver's directory. Calls other than snapshots and
//!   large appends (O25) use openraft's deadline.
//! * A snapshot transfer has no deadline as long as it makes progress.
//! * A member that cannot be reached, or that rejects the call's identity, is reported as *unreachable*, so that
//!   openraft backs off before retrying (O18). After any other error, openraft retries immediately.
//! * A snapshot is read from disk only when the connection polls for its first message, so an unreachable member causes
//!   no read.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use openraft::StorageIOError;
use openraft::error::{
    Fatal, NetworkError, PayloadTooLarge, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use stela_client::secure::Channel;
use stela_proto::raft as pb;
use stela_proto::raft::raft_client::RaftClient;
use stela_types::level::Level;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::addresses::Addresses;
use super::channels::{Channels, Lane};
use super::codec;
use super::election_backoff::ElectionBackoff;
use super::error::ReadError;
use super::large_append::{self, LargeAppend};
use super::levels::{LevelReport, PeerLevels};
use super::machine::Store;
use super::types::{Peer, RpcError, Snapshot, StorageError, TypeConfig, Vote};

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
pub struct Network {
    sender: Arc<SenderIdentity>,
    channels: Channels,
    addresses: Addresses,
    levels: PeerLevels,
    store: Arc<Store>,
    election_backoff: Arc<ElectionBackoff>,
}

impl Network {
    /// Creates the network for a sender. The members' format level reports are recorded in `levels`.
    #[must_use]
    pub fn new(
        sender: SenderIdentity,
        channels: Channels,
        addresses: Addresses,
        levels: PeerLevels,
        store: Arc<Store>,
        election_backoff: Arc<ElectionBackoff>,
    ) -> Self {
        Self { sender: Arc::new(sender), channels, addresses, levels, store, election_backoff }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        PeerClient { network: self.clone(), target, peer: node.clone(), large_append: None }
    }
}

/// The client for one member.
pub struct PeerClient {
    network: Network,
    target: u64,
    peer: Peer,
    large_append: Option<LargeAppend>,
}

impl PeerClient {
    fn identity(&self) -> pb::Identity {
        self.network.sender.to(self.target, &self.peer.dir_uuid)
    }

    fn client(&self, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        self.network.channels.client(&self.network.addresses.endpoint_of(&self.peer), lane)
    }

    fn request<T>(message: T, deadline: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        request
    }

    /// Returns an `AppendEntries` call, which starts when it is polled.
    fn send_append(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        lane: Lane,
        deadline: Duration,
    ) -> impl Future<Output = Result<AppendEntriesResponse<u64>, RpcError>> + use<> {
        let client = self.client(lane);
        let entries = rpc.entries.len() as u64;
        let level = self.network.store.read(|state| state.level);
        let message = codec::append(self.identity(), rpc, level);
        let levels = self.network.levels.clone();
        let target = self.target;

        async move {
            let mut client = client.map_err(|e| to_rpc_error(&e))?;
            // The deadline of the request does not cover the wait for a connection.
            let call = timeout(deadline, client.append_entries(Self::request(message, deadline)));
            match call.await.map_err(|e| NetworkError::new(&e))? {
                Ok(reply) => {
                    let reply = reply.get_ref();
                    let report =
                        LevelReport { known: Level::of_message(reply.level), holds: reply.holds };
                    levels.record(target, report);
                    codec::decode_append_reply(reply)
                        .map_err(|e| Unreachable::new(&Status::from(e)).into())
                }
                // The message exceeds the receiver's size limit, so make openraft send fewer entries (O19).
                Err(status) if status.code() == Code::OutOfRange && entries > 1 => {
                    Err(PayloadTooLarge::new_entries_hint(entries / 2).into())
                }
                Err(status) => Err(to_rpc_error(&status)),
            }
        }
    }

    /// Resets the member's election timer through the snapshot lane, which is idle while the member receives entries.
    fn spawn_heartbeat(&self, vote: Vote, deadline: Duration) {
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        tokio::spawn(self.send_append(&heartbeat, Lane::Bulk, deadline));
    }
}

fn is_unreachable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::PermissionDenied | Code::InvalidArgument | Code::Unimplemented
    )
}

fn to_rpc_error(status: &Status) -> RpcError {
    if is_unreachable(status) {
        Unreachable::new(status).into()
    } else {
        NetworkError::new(status).into()
    }
}

impl RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        if !rpc.entries.is_empty() {
            self.large_append.take_if(|append| !append.is_retried_by(&rpc));
        }
        if self.large_append.as_ref().is_some_and(LargeAppend::needs_heartbeat) {
            self.spawn_heartbeat(rpc.vote, option.hard_ttl());
        }
        if !large_append::is_large(&rpc) {
            return self.send_append(&rpc, Lane::Control, option.hard_ttl()).await;
        }

        let call = self.send_append(&rpc, Lane::Control, large_append::CALL_TIMEOUT);
        let append = self.large_append.get_or_insert_with(|| LargeAppend::new(&rpc));
        append.reply(&rpc, call).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        let mut client = self.client(Lane::Control).map_err(|e| to_rpc_error(&e))?;
        let message = codec::vote_request(self.identity(), &rpc);
        let reply = client
            .vote(Self::request(message, option.hard_ttl()))
            .await
            .map_err(|e| to_rpc_error(&e))?;
        let reply = codec::decode_vote_reply(reply.get_ref())
            .map_err(|e| Unreachable::new(&Status::from(e)))?;
        Ok(self.network.election_backoff.on_vote_reply(&rpc, reply, Instant::now()))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let to_streaming_error = |status: &Status| -> StreamingError<TypeConfig, Fatal<u64>> {
            if is_unreachable(status) {
                Unreachable::new(status).into()
            } else {
                NetworkError::new(status).into()
            }
        };

        let mut client = self.client(Lane::Bulk).map_err(|e| to_streaming_error(&e))?;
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
                _ => StorageError::from(StorageIOError::read_snapshot(None, &error)).into(),
            }),
            () = wait_for_stall(progress, SNAPSHOT_STALL_TIMEOUT, SNAPSHOT_INSTALL_TIMEOUT) => {
                Err(to_streaming_error(&Status::deadline_exceeded("the snapshot transfer stalled")))
            }
            reply = sent => {
                let reply = reply.map_err(|e| to_streaming_error(&e))?.into_inner();
                let no_vote = || to_streaming_error(&Status::internal("an answer without a vote"));
                let vote = reply.vote.ok_or_else(no_vote)?;
                Ok(SnapshotResponse::new(codec::decode_vote(&vote)))
            }
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_BACKOFF))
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
        match tokio::task::spawn_blocking(move || snapshot.read(&meta)).await {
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

    use super::super::snapshot::Snapshots;
    use super::super::types::SnapshotMeta;
    use super::*;
    use crate::config::RaftConfig;
    use crate::raft::applied::Applied;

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
        let store = Arc::new(Store::new(Applied::default()));
        let raft = RaftConfig::default();
        let channels = Channels::new(&raft);
        let addresses = Addresses::default();
        let backoff = Arc::new(ElectionBackoff::new(&raft));
        let network =
            Network::new(speaker, channels, addresses, PeerLevels::new(&raft), store, backoff);
        let peer = Peer { endpoint: endpoint.clone(), dir_uuid: "v".into() };
        let mut line = PeerClient { network, target: 2, peer, large_append: None };

        let mut send = async || {
            let image = Box::new(snapshots.lazy_image());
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
