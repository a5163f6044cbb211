//! Restores an empty replica from a backup: first the snapshot, then the log up to a point in time.
//!
//! The snapshot is installed like one received from a leader, and the entries are appended to the log. The result is
//! the same as if the replica had received everything from a leader in epoch 1. All replicas of the partition get the
//! same entries; a replica that is unavailable later catches up from the elected leader.
//!
//! **Invariants**
//! * A replica is only filled while it has no leader and its table is being restored.
//! * An interrupted attempt resumes after the last entry in the log.
//! * The final reply is sent once all data is durable and readable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::BoxStream;
use stela_backup::chunk::{self, BackupChunk};
use stela_backup::{BackupLocation, Error};
use stela_engine::entry::{Content, Entry};
use stela_engine::format::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use stela_engine::read::traverse::PageRequest;
use stela_proto::common::Member;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionId, PartitionKey};
use stela_types::level::Level;
use stela_types::schema::Hidden;
use stela_types::split::{Partitioning, SPLIT_LEVEL};
use stela_types::wire;
use tonic::Status;

use super::ancestors::InheritedChunks;
use super::append::LogRestore;
use super::compact::compact_if_sparse;
use super::download::SnapshotDownload;
use super::log_chunk::read_batches;
use super::{
    RESTORE_EPOCH, backup_failed, open_location, restored_header, run_blocking, run_with_progress,
    unreadable_error,
};
use crate::background::{Maintenance, resource_limits};
use crate::node::Node;
use crate::replica::LocalReplica;

pub(crate) fn serve(
    maintenance: Arc<Maintenance>,
    request: pb::RestoreRequest,
) -> BoxStream<'static, Result<pb::RestoreReply, Status>> {
    run_with_progress(
        maintenance.node.stop.clone(),
        |done| restore(maintenance, request, done),
        |done| pb::RestoreReply { status: wire::ok(), done, ..Default::default() },
        |refusal| pb::RestoreReply { status: wire::refused(refusal), ..Default::default() },
    )
}

async fn restore(
    maintenance: Arc<Maintenance>,
    request: pb::RestoreRequest,
    done: Arc<AtomicU64>,
) -> Result<pb::RestoreReply, Refusal> {
    let node = &maintenance.node;
    let key = PartitionKey::new(request.tid, request.pid);
    let location = open_location(request.place.unwrap_or_default())?;
    let chunks: Vec<BackupChunk> = request.pieces.into_iter().map(BackupChunk::from).collect();

    // A test restore must not bring the tablet close to its memory or disk limit.
    if request.rehearsal {
        // The rows need disk space twice: in the snapshot and in the log.
        let files = chunks.iter().flat_map(BackupChunk::with_runs);
        let bytes = files.map(|chunk| chunk.content).fold(0, u64::saturating_add);
        resource_limits::check_capacity(node, request.memory, bytes.saturating_mul(2))?;
    }

    let (inherited, own): (Vec<BackupChunk>, Vec<BackupChunk>) =
        chunks.into_iter().partition(|chunk| chunk.ancestor.is_some());
    let (snapshots, logs): (Vec<BackupChunk>, Vec<BackupChunk>) =
        own.into_iter().partition(|chunk| chunk.rows);

    // Chunks that an earlier attempt has restored are skipped.
    if !inherited.is_empty()
        && restorable_last_offset(node, key, request.created_index)? == Offset(0)
    {
        require_level(node, SPLIT_LEVEL)?;
        let inherited = InheritedChunks {
            chunks: inherited,
            partitioning: Partitioning::new(request.initial_partition_num, 0),
            pid: PartitionId(request.source_pid),
            until: request.until,
        };
        if let Some(seed) = inherited.build_seed(node, key, &location, &done).await? {
            maintenance.install_restored(key, seed.path().to_owned(), is_awaiting_restore).await?;
        }
    }
    for chunk in snapshots {
        if chunk.last > restorable_last_offset(node, key, request.created_index)?.0 {
            install(&maintenance, key, request.created_index, &location, &chunk, &done).await?;
        }
        done.fetch_add(chunk.content, Ordering::Relaxed);
    }

    // The restore may be cancelled at any time, so the table is checked between the steps.
    restorable_last_offset(node, key, request.created_index)?;
    let log_restore = LogRestore::begin(node, key, is_awaiting_restore)?;
    for chunk in logs {
        if chunk.last > restorable_last_offset(node, key, request.created_index)?.0 {
            append_log_chunk(node, &log_restore, &location, &chunk, request.until, done.clone())
                .await?;
        }
    }

    log_restore.finish().await?;
    restorable_last_offset(node, key, request.created_index)?;
    if request.rehearsal {
        read_back(node, key).await?;
    }

    let rows = node.shard(key).partitions.get(&key).map_or(0, |replica| replica.store.records());
    let member = Member {
        tablet: node.tablet().0,
        incarnation: node.cluster.incarnation.0,
        untrusted: false,
    };
    Ok(pb::RestoreReply {
        status: wire::ok(),
        done: done.load(Ordering::Relaxed),
        member: Some(member),
        rows,
    })
}

/// Reads all rows, which verifies their checksums.
async fn read_back(node: &Arc<Node>, key: PartitionKey) -> Result<(), Refusal> {
    let node = node.clone();
    let read = tokio::task::spawn_blocking(move || {
        let mut cursor = Bytes::new();
        loop {
            let (view, viewed_snapshot) = {
                let shard = node.shard(key);
                let replica = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
                let Some(index) = replica.store.table().first_index() else { return Ok(()) };
                let index = u32::try_from(index).unwrap_or(u32::MAX);
                let request = PageRequest { cursor: &cursor, ..PageRequest::default() };
                (replica.store.view_page(index, request, 0)?, snapshot_id(replica))
            };

            let located = view.find(&node.log).map_err(unreadable_error);
            let page = located.and_then(|located| located.read().map_err(unreadable_error));
            let is_stale =
                || node.shard(key).partitions.get(&key).map(snapshot_id) != Some(viewed_snapshot);
            // After a snapshot, the log of the view may have been deleted.
            if page.is_err() && is_stale() {
                continue;
            }
            match page?.next {
                Some(next) => cursor = next,
                None => return Ok(()),
            }
        }
    });
    read.await.unwrap_or_else(|error| Err(unreadable_error(error)))
}

fn snapshot_id(replica: &LocalReplica) -> Option<u64> {
    replica.store.snapshot().map(|snapshot| snapshot.header().id)
}

/// Returns the last offset of the replica, or an error if the replica is not being restored.
fn restorable_last_offset(
    node: &Node,
    key: PartitionKey,
    created_index: u64,
) -> Result<Offset, Refusal> {
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    let table = replica.store.table();
    if table.created_index != created_index || !is_awaiting_restore(replica) {
        let text = "this table is not being restored: nothing was changed";
        return Err(Refusal::new(Code::InvalidParameter, text));
    }
    Ok(replica.last())
}

fn is_awaiting_restore(replica: &LocalReplica) -> bool {
    matches!(replica.store.table().hidden, Some(Hidden::Restoring(_))) && !replica.core.leads()
}

/// Fails unless the format level that some data of the backup needs is active.
fn require_level(node: &Node, needed: Level) -> Result<(), Refusal> {
    if node.level() >= needed {
        return Ok(());
    }
    let text = format!(
        "the backup needs format level {needed}, but tablet {} is at level {}: upgrade all servers and let the level rise (see stela cluster level)",
        node.config.endpoint,
        node.level()
    );
    Err(Refusal::new(Code::LevelTooLow, text))
}

/// Installs the snapshot of a backup.
async fn install(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    created_index: u64,
    location: &BackupLocation,
    chunk: &BackupChunk,
    done: &AtomicU64,
) -> Result<(), Refusal> {
    let node = &maintenance.node;
    if !chunk.runs.is_empty() {
        require_level(node, RUNS_LEVEL)?;
    }

    let dir = node.files.incoming_dir();
    let header = move |old| restored_header(old, key, created_index);
    let download = SnapshotDownload::fetch(node, dir, key, location, chunk, header, done).await;
    let mut download = download.map_err(|error| backup_failed(&error))?;

    let table = node.shard(key).partitions.get(&key).map(|replica| replica.store.table().clone());
    if let Some(table) = table.filter(|table| table.split.is_some()) {
        let node = node.clone();
        download = run_blocking(move || compact_if_sparse(&node, &table, download)).await?;
    }

    maintenance
        .install_restored(key, download.path().to_owned(), is_awaiting_restore)
        .await
        .map(drop)
}

/// Appends the entries of one log chunk, up to the timestamp `until` (0 means all).
async fn append_log_chunk(
    node: &Node,
    log_restore: &Arc<LogRestore>,
    location: &BackupLocation,
    chunk: &BackupChunk,
    until: u64,
    done: Arc<AtomicU64>,
) -> Result<(), Refusal> {
    let log_restore = log_restore.clone();
    let accepts_rules = require_level(node, EXPIRY_RULES_LEVEL);
    let appended = chunk::read(location, chunk, move |from| {
        read_batches(from, until, |batch| {
            if let Err(too_low) = &accepts_rules
                && batch.iter().any(|(_, body)| has_expiry_rules(body))
            {
                return Err(io::Error::other(Error::Rejected(too_low.text.clone())));
            }

            done.fetch_add(
                batch.iter().map(|(_, body)| body.len() as u64).sum(),
                Ordering::Relaxed,
            );
            let appended = log_restore.append(RESTORE_EPOCH, batch);
            appended.map_err(|refusal| io::Error::other(Error::Rejected(refusal.text)))
        })
    });
    appended.await.map_err(|error| backup_failed(&error))
}

fn has_expiry_rules(body: &[u8]) -> bool {
    Entry::parse(body).is_ok_and(|entry| matches!(entry.content(), Content::ExpiryRules(_)))
}
