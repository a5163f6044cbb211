//! The leader's side: sends a snapshot file, and each of its runs on request. A new snapshot is made first if the log
//! no longer continues from the last one.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use stela_common::clock::Millis;
use stela_engine::snapshot::{MappedFile, Snapshot};
use stela_proto::replication as pb;
use stela_shard::restart::quarantine;
use stela_types::ids::{Offset, PartitionKey, TabletId};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::fetch::FileRequest;
use super::send_history::OutgoingHistory;
use crate::background::Maintenance;
use crate::node::Node;
use crate::node::pins::Pin;
use crate::node::transfer::{MAX_CONCURRENT_TRANSFERS, SnapshotSource};

/// The limit on the snapshots that one request makes. The first one may be outdated by the time that it is pinned.
const MAX_SNAPSHOT_ATTEMPTS: usize = 2;

/// Streams the requested snapshot, run or history, starting after the part that the follower already has.
///
/// # Errors
/// Fails if the request is meant for another tablet, this tablet does not lead the partition, or too many transfers are
/// running.
pub async fn serve(
    maintenance: Arc<Maintenance>,
    request: pb::FetchRequest,
) -> Result<impl Stream<Item = Result<pb::FetchChunk, Status>> + Send + 'static, Status> {
    let node = &maintenance.node;
    check(node, &request)?;
    let permit = node.transfers.sending.clone().try_acquire_owned().map_err(|_| {
        Status::resource_exhausted(format!(
            "{MAX_CONCURRENT_TRANSFERS} snapshot transfers are already running: retry later"
        ))
    })?;

    let key = PartitionKey::new(request.tid, request.pid);
    let peer = TabletId(request.tablet);
    let pb::FetchRequest { snapshot_id, run_id, offset, history, .. } = request;
    let file_request = FileRequest { snapshot_id, run_id, offset, history };
    let file = Outgoing::open(&maintenance, key, peer, file_request, Offset(0), permit).await?;

    Ok(throttled_chunks(file))
}

/// Yields the chunks of a file as the follower's throttle allows.
fn throttled_chunks(file: Outgoing) -> impl Stream<Item = Result<pb::FetchChunk, Status>> {
    futures::stream::try_unfold((file, 0), async |(mut file, previous_bytes)| {
        // The connection should write the previous chunk before the permit request is sent.
        tokio::task::yield_now().await;
        let throttle = file.node.transfers.throttle(file.peer);
        throttle.on_sent_on_other_connection(previous_bytes);
        if file.is_finished() {
            return Ok(None);
        }

        let chunk = file.read_chunk(throttle.next_chunk_size().await).await?;
        let bytes = chunk.data.len();
        Ok(Some((chunk, (file, bytes))))
    })
}

/// Checks that the request is meant for this incarnation (R3), and for this creation of a partition that it leads
/// (R37).
fn check(node: &Node, request: &pb::FetchRequest) -> Result<(), Status> {
    let refuse = |reason: String| Err(Status::failed_precondition(reason));
    if request.cluster != node.config.cluster {
        return refuse(format!("this is cluster {}", node.config.cluster));
    }
    if (request.to_tablet, request.to_incarnation) != (node.tablet().0, node.cluster.incarnation.0)
    {
        return refuse("meant for another tablet or incarnation".into());
    }

    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    let Some(replica) = shard.partitions.get(&key) else {
        return refuse(format!("partition {key} is not here"));
    };
    let created = replica.store.table().created_index;
    if created != request.created_index {
        return refuse(format!(
            "partition {key} here is of the table that was created at {created}, not of that of {}",
            request.created_index
        ));
    }

    let peer = TabletId(request.tablet);
    let is_follower = replica.core.view().is_some_and(|view| view.replicas.contains(&peer));
    if !replica.core.leads() || replica.health.is_suspended() || !is_follower {
        return refuse(format!("partition {key} is not led here, or not followed by {peer}"));
    }
    Ok(())
}

/// Verifies a file before it is sent, and quarantines the replica if one of its active files is corrupt.
async fn verify(node: &Node, key: PartitionKey, file: &Arc<MappedFile>) -> Result<(), Status> {
    let mapped_file = file.clone();
    let Err(error) = blocking(move || mapped_file.verify()).await else { return Ok(()) };

    // A file that was retained only for this transfer is no longer a part of the replica.
    node.with_shard(key, |context| {
        let active =
            context.shard.partitions.get(&key).and_then(|replica| replica.store.snapshot());
        if active.is_some_and(|snapshot| {
            snapshot.files().any(|active_file| Arc::ptr_eq(active_file, file))
        }) {
            quarantine(context, key, format!("its snapshot is corrupt: {error}"));
        }
    });
    Err(Status::not_found(error.to_string()))
}

/// Starts a transfer of the newest snapshot, and retains the subsequent log for it (R29).
async fn start_transfer(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    peer: TabletId,
    reaching: Offset,
) -> Result<SnapshotSource, Status> {
    let node = &maintenance.node;
    let (snapshot, pin) = newest_usable_snapshot(maintenance, key, reaching).await?;
    verify(node, key, snapshot.file()).await?;

    // This size determines how much the log may grow before it is no longer retained for the transfer.
    let row_bytes: u64 = snapshot.runs().iter().map(|runs| runs.row_bytes()).sum();
    let total = snapshot.total_bytes().max(row_bytes);
    let source = SnapshotSource { id: snapshot.header().id, total, snapshot };

    let end = node.log.end();
    let now = Millis::now();
    let retained_until_caught_up =
        node.transfers.sources.lock().begin(key, peer, source.clone(), pin, end, now);
    if retained_until_caught_up {
        tracing::warn!(
            %key, %peer,
            "the log grew faster than a follower fetched its snapshot: it is kept until the follower has caught up or the disk is full"
        );
    }
    Ok(source)
}

/// Returns the active snapshot and pins the log after it, if the snapshot includes `reaching` and that log exists.
fn pin_usable_snapshot(
    maintenance: &Maintenance,
    key: PartitionKey,
    reaching: Offset,
) -> Option<(Arc<Snapshot>, Pin)> {
    let node = &maintenance.node;
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key)?;
    let snapshot = replica.store.snapshot()?.clone();
    if snapshot.header().offset < replica.entries.last_trimmed().max(reaching) {
        return None;
    }
    let log_from = replica.needs_log_from().unwrap_or_else(|| node.log.end());
    drop(shard);

    // The log may have been trimmed just before it was pinned.
    let pin = maintenance.pin(log_from);
    if log_from < node.log.start() {
        return None;
    }
    Some((snapshot, pin))
}

/// Returns the newest snapshot that includes `reaching` and from which the log continues, and a pin that retains that
/// log. Makes a snapshot if necessary.
async fn newest_usable_snapshot(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    reaching: Offset,
) -> Result<(Arc<Snapshot>, Pin), Status> {
    if let Some(pinned_snapshot) = pin_usable_snapshot(maintenance, key, reaching) {
        return Ok(pinned_snapshot);
    }

    for _ in 0..MAX_SNAPSHOT_ATTEMPTS {
        let snapshot_offset =
            maintenance.make_snapshot(key).await.map_err(|e| Status::unavailable(e.text))?;
        if snapshot_offset == Offset(0) {
            return Err(Status::unavailable(format!(
                "nothing of partition {key} is committed yet"
            )));
        }
        if let Some(pinned_snapshot) = pin_usable_snapshot(maintenance, key, reaching) {
            return Ok(pinned_snapshot);
        }
    }
    Err(Status::unavailable(format!(
        "the log after the snapshot of partition {key} has been trimmed"
    )))
}

/// A snapshot file, a run or a history that is being sent.
pub(crate) struct Outgoing {
    node: Arc<Node>,
    key: PartitionKey,
    peer: TabletId,
    content: Content,
    _permit: OwnedSemaphorePermit,
}

enum Content {
    File(OutgoingFile),
    History(OutgoingHistory),
}

struct OutgoingFile {
    /// The ID of the snapshot or run.
    id: u64,
    file: Arc<MappedFile>,
    /// The byte offset of the next chunk.
    next: u64,
}

impl Outgoing {
    /// Opens the requested file of the snapshot that is retained for `peer`, or else starts a transfer of a snapshot
    /// that includes `reaching`.
    pub(crate) async fn open(
        maintenance: &Arc<Maintenance>,
        key: PartitionKey,
        peer: TabletId,
        request: FileRequest,
        reaching: Offset,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Status> {
        let node = &maintenance.node;
        let retained_source =
            node.transfers.sources.lock().find(key, peer, request.snapshot_id, Millis::now());
        let send = |content| Self { node: Arc::clone(node), key, peer, content, _permit: permit };
        let file_from = |id, file, next| Content::File(OutgoingFile { id, file, next });

        if let Some(range) = request.history {
            return Ok(send(Content::History(OutgoingHistory::new(node, key, range))));
        }

        // A run can only come from the snapshot whose manifest the peer has fetched.
        if request.run_id != 0 {
            let snapshot = retained_source.map(|source| source.snapshot);
            let mut runs = snapshot.iter().flat_map(|snapshot| snapshot.run_files());
            let Some(run) = runs.find(|run| run.id() == request.run_id) else {
                return Err(Status::not_found("the snapshot has been replaced"));
            };
            verify(node, key, run.file()).await?;
            return Ok(send(file_from(run.id(), run.file().clone(), request.offset)));
        }

        // The peer's partial file is continued only if it belongs to the same snapshot.
        let source = match retained_source {
            Some(source) => source,
            None => start_transfer(maintenance, key, peer, reaching).await?,
        };
        let from = if source.id == request.snapshot_id { request.offset } else { 0 };
        tracing::info!(%key, %peer, from, bytes = source.snapshot.total_bytes(), "sends a snapshot");
        Ok(send(file_from(source.id, source.snapshot.file().clone(), from)))
    }

    pub(crate) fn is_finished(&self) -> bool {
        match &self.content {
            Content::File(outgoing) => outgoing.next >= outgoing.file.bytes(),
            Content::History(history) => history.is_finished(),
        }
    }

    /// Reads the next chunk, of at most `max_bytes`.
    pub(crate) async fn read_chunk(&mut self, max_bytes: usize) -> Result<pb::FetchChunk, Status> {
        self.node.transfers.sources.lock().mark_used(self.key, self.peer, Millis::now());
        match &mut self.content {
            Content::File(file) => file.read_chunk(max_bytes).await,
            Content::History(history) => {
                let data = history.read(max_bytes).await;
                let crc32c = crc32c::crc32c(&data);
                Ok(pb::FetchChunk { data, crc32c, is_history: true, ..Default::default() })
            }
        }
    }
}

impl OutgoingFile {
    async fn read_chunk(&mut self, max_bytes: usize) -> Result<pb::FetchChunk, Status> {
        let total = self.file.bytes();
        let offset = self.next;
        let len =
            max_bytes.min(usize::try_from(total.saturating_sub(offset)).unwrap_or(usize::MAX));

        let file = self.file.clone();
        let read = blocking(move || {
            let data = file.copy_range(offset, len)?;
            Ok((crc32c::crc32c(&data), Bytes::from(data)))
        });
        let (crc32c, data) = read.await.map_err(|e| Status::data_loss(e.to_string()))?;

        self.next += len as u64;
        Ok(pb::FetchChunk { snapshot_id: self.id, total, offset, data, crc32c, is_history: false })
    }
}

/// Runs disk I/O on a blocking thread, so that it does not stall the async runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
