//! The follower's side: fetches the snapshots that its cores need, verifies them, and installs them if they are still
//! needed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use stela_client::secure;
use stela_common::clock::Millis;
use stela_common::fs;
use stela_engine::snapshot::Header;
use stela_proto::replication as pb;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_types::ids::PartitionKey;
use tonic::transport::Endpoint;

use super::fetch::{Chunks, FileRequest, Sender, Source};
use super::partial_file;
use crate::background::Maintenance;
use crate::node::transfer::{MAX_CONCURRENT_TRANSFERS, SnapshotRequest};
use crate::node::{Address, Node};
use crate::replica::LocalReplica;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often to check that transfers, and the data retained for followers, are still needed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A leader with less free disk space than this many segments retains no log for transfers.
const MIN_FREE_SEGMENTS: u64 = 4;

/// The reason why a rebuild attempt failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RebuildError {
    /// A transient failure of the connection or the leader.
    #[error("{0}")]
    Transient(String),
    /// The leader no longer has the snapshot whose runs are being fetched.
    #[error("{0}")]
    Replaced(String),
    /// The replica no longer needs a snapshot.
    #[error("it is no longer wanted")]
    Unwanted,
    /// The leader rejected the request, the snapshot is unusable, or a disk failed. An operator should investigate.
    #[error("{0}")]
    Refused(String),
}

impl From<tonic::Status> for RebuildError {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            tonic::Code::FailedPrecondition | tonic::Code::InvalidArgument => {
                Self::Refused(status.message().into())
            }
            tonic::Code::NotFound => Self::Replaced(status.message().into()),
            _ => Self::Transient(status.message().into()),
        }
    }
}

impl From<io::Error> for RebuildError {
    fn from(error: io::Error) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Fetches the snapshots that replicas need, and releases data retained too long for followers, until the node stops.
pub async fn run(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    remove_stale_partial_files(node);
    if let Err(e) = crate::backup::remove_restore_leftovers(node) {
        tracing::warn!(error = %e, "cannot remove the files of an interrupted restore");
    }

    loop {
        while let Some((key, request)) = start_next_transfer(node) {
            tokio::spawn(run_attempt(maintenance.clone(), key, request));
        }
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.transfers.wake.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        release_stale_sources(node);
    }
}

fn start_next_transfer(node: &Node) -> Option<(PartitionKey, SnapshotRequest)> {
    node.transfers.jobs.lock().begin(MAX_CONCURRENT_TRANSFERS, Millis::now())
}

/// Removes the partial files of partitions that are no longer on this tablet.
pub(crate) fn remove_stale_partial_files(node: &Node) {
    let hosted_keys = node.keys();
    let removed = partial_file::remove(node.files.disk(), &node.files.incoming_dir(), |key| {
        !hosted_keys.contains(&key)
    });
    if let Err(e) = removed {
        tracing::warn!(error = %e, "cannot remove partial snapshots that are not needed");
    }
}

/// Removes the incoming files of a partition.
pub(crate) fn remove_incoming_files(node: &Node, key: PartitionKey) -> io::Result<()> {
    partial_file::remove(node.files.disk(), &node.files.incoming_dir(), |file_key| file_key == key)
}

/// Releases the snapshots and the log that were retained for transfers which have stalled or cannot keep up.
fn release_stale_sources(node: &Node) {
    let min_free_bytes = MIN_FREE_SEGMENTS * node.config.segment_bytes;
    let full =
        fs::free_bytes(node.files.log_dir()).is_ok_and(|space| space.available < min_free_bytes);
    let cleanup = node.transfers.sources.lock().release_stale(node.log.end(), full, Millis::now());
    drop(cleanup.released_pins);

    for (key, peer) in cleanup.outrun {
        tracing::warn!(%key, %peer, full, "the log grows faster than a follower fetches its snapshot: it is no longer kept for that follower");
    }
}

/// Tries one rebuild, and schedules a retry if it fails.
async fn run_attempt(maintenance: Arc<Maintenance>, key: PartitionKey, request: SnapshotRequest) {
    let node = &maintenance.node;
    let outcome = tokio::select! {
        () = node.stop.cancelled() => return,
        outcome = rebuild(&maintenance, key, request) => outcome,
    };

    // The replica may have been dropped during the transfer.
    if !node.shard(key).partitions.contains_key(&key) {
        remove_stale_partial_files(node);
    }

    let peer = request.peer;
    let mut jobs = node.transfers.jobs.lock();
    match outcome {
        Ok(()) => jobs.done(key),
        Err(RebuildError::Unwanted) => {
            tracing::info!(%key, "a snapshot is no longer wanted");
            jobs.done(key);
        }
        Err(RebuildError::Transient(reason) | RebuildError::Replaced(reason)) => {
            let again_ms = jobs.failed(key, Millis::now()).as_millis();
            tracing::info!(%key, %peer, why = reason, again_ms, "snapshot transfer failed; will retry");
        }
        Err(RebuildError::Refused(reason)) => {
            let again_ms = jobs.failed(key, Millis::now()).as_millis();
            tracing::error!(
                %key, %peer, why = reason, again_ms,
                "a snapshot cannot be used: this copy is kept, and the snapshot is fetched again; if that repeats, check the disks of both tablets"
            );
        }
    }
    drop(jobs);

    node.transfers.wake.notify_one();
}

/// The leader in this cluster, from which a follower fetches.
struct Leader<'a> {
    node: &'a Node,
    key: PartitionKey,
    /// The creation index of the table.
    created: u64,
    snapshot: SnapshotRequest,
    address: Address,
}

impl Sender for Leader<'_> {
    async fn request(&self, file: FileRequest) -> Result<Chunks, RebuildError> {
        let Self { node, key, created: created_index, snapshot, ref address } = *self;
        let FileRequest { snapshot_id, run_id, offset, history } = file;
        let transient = |e: tonic::transport::Error| RebuildError::Transient(e.to_string());
        let address = Endpoint::from_shared(format!("http://{}", address.endpoint))
            .map_err(transient)?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2))
            .keep_alive_while_idle(true);
        let channel = secure::connect(&address).await.map_err(transient)?;

        let request = pb::FetchRequest {
            cluster: node.config.cluster.clone(),
            tid: key.tid.0,
            pid: key.pid.0,
            created_index,
            tablet: node.tablet().0,
            incarnation: node.cluster.incarnation.0,
            to_tablet: snapshot.peer.0,
            to_incarnation: snapshot.incarnation.0,
            snapshot_id,
            run_id,
            offset,
            history,
        };
        if history.is_none() {
            tracing::info!(%key, peer = %snapshot.peer, from = offset, run_id, "fetches a snapshot");
        }
        Ok(Box::pin(ReplicationClient::new(channel).fetch(request).await?.into_inner()))
    }

    fn is_wanted(&self) -> bool {
        let exists = self.node.shard(self.key).partitions.contains_key(&self.key);
        exists && self.node.transfers.jobs.lock().is_wanted(self.key, Millis::now())
    }
}

/// Fetches and installs the leader's snapshot. The replica then rejoins at the snapshot's last offset.
async fn rebuild(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    request: SnapshotRequest,
) -> Result<(), RebuildError> {
    let node = &maintenance.node;
    let (created, address) = {
        let shard = node.shard(key);
        let replica = shard.partitions.get(&key).ok_or(RebuildError::Unwanted)?;
        (
            replica.store.table().created_index,
            node.cluster.addresses.read().get(&request.peer).cloned(),
        )
    };
    let address = address
        .filter(|address| address.incarnation == request.incarnation)
        .ok_or_else(|| RebuildError::Transient("the leader's address is not known yet".into()))?;

    let sender = Leader { node, key, created, snapshot: request, address };
    let source = Source { node, key, created, sender };
    let (path, header) =
        source.fetch_snapshot(move |header| check(header, key, created, request)).await?;
    let Header { id, offset, .. } = header;

    // If the installation fails but leaves the file, the next attempt can use it.
    let awaits_snapshot =
        |replica: &LocalReplica| !replica.health.is_suspended() && replica.core.awaits_snapshot();
    let installed = maintenance
        .install_snapshot(key, path.clone(), Some(request.common), awaits_snapshot)
        .await;
    if let Err(refusal) = installed {
        if fs::exists(&path) {
            return Err(RebuildError::Transient(refusal.text));
        }
        return Err(RebuildError::Refused(refusal.text));
    }

    tracing::info!(%key, peer = %request.peer, id = format!("{id:016x}"), %offset, "the copy here was replaced by a snapshot of the leader");
    Ok(())
}

/// Checks that this is the requested snapshot (R37).
fn check(
    header: &Header,
    key: PartitionKey,
    created: u64,
    request: SnapshotRequest,
) -> io::Result<()> {
    let invalid = |reason: String| Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    if header.key != key {
        return invalid(format!("the leader's snapshot is of partition {}", header.key));
    }
    if header.created_index != created {
        return invalid(format!(
            "the leader's snapshot is of the table that was created at {}, the copy here of that of {created}",
            header.created_index
        ));
    }

    if let Some(reason) = &header.corruption {
        return invalid(format!("the leader's snapshot was made from a corrupt replica: {reason}"));
    }
    if header.offset < request.offset {
        return invalid(format!(
            "the leader's snapshot ends at offset {}, but its log starts after {}",
            header.offset, request.offset
        ));
    }
    Ok(())
}
