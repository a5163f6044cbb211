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

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::BoxStream;
use stela_backup::chunk::{self, BackupChunk};
use stela_backup::{BackupLocation, Error};
use stela_common::log::{self, Kind};
use stela_engine::entry::{Content, Entry, accepted_at, without_request_id};
use stela_engine::format::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use stela_engine::read::traverse::PageRequest;
use stela_engine::snapshot::Header;
use stela_engine::snapshot::manifest::Manifest;
use stela_engine::snapshot::skipped_puts::SkippedPuts;
use stela_proto::common::Member;
use stela_proto::tablet as pb;
use stela_shard::dedup::DedupSnapshot;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::level::Level;
use stela_types::schema::Hidden;
use stela_types::wire;
use tonic::Status;

use super::append::LogRestore;
use super::download::SnapshotDownload;
use super::{backup_failed, open_location, run_with_progress, unreadable_error};
use crate::background::{Maintenance, resource_limits};
use crate::node::Node;
use crate::replica::LocalReplica;

/// The epoch of all restored entries. The first leader gets a higher epoch.
const RESTORE_EPOCH: Epoch = Epoch(1);
/// Approximate size of each batch of appended entries.
const APPEND_BATCH_BYTES: usize = 4 << 20;
const MAX_RECORD_BYTES: usize = 64 << 20;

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
    let chunks = request.pieces.into_iter().map(BackupChunk::from);
    let (snapshots, logs): (Vec<BackupChunk>, Vec<BackupChunk>) =
        chunks.partition(|chunk| chunk.rows);

    // A test restore must not bring the tablet close to its memory or disk limit.
    if request.rehearsal {
        // The rows need disk space twice: in the snapshot and in the log.
        let chunks = snapshots.iter().flat_map(BackupChunk::with_runs).chain(&logs);
        let bytes = chunks.map(|chunk| chunk.content).fold(0, u64::saturating_add);
        resource_limits::check_capacity(node, request.memory, bytes.saturating_mul(2))?;
    }

    // Chunks that an earlier attempt has restored are skipped.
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

    // The rows move to another table, so the original's identity, epochs, request IDs and log position are replaced.
    let header = move |old: Header| Header {
        id: rand::random(),
        key,
        created_index,
        last_epoch: RESTORE_EPOCH,
        epoch: RESTORE_EPOCH,
        epochs: [(RESTORE_EPOCH, Offset(1))].into_iter().collect(),
        dedup: DedupSnapshot::empty_at(old.offset),
        replay_from: Default::default(),
        uncleans: 0,
        manifest: old
            .manifest
            .map(|manifest| Manifest { skipped_puts: SkippedPuts::after(old.offset), ..manifest }),
        ..old
    };

    let download = SnapshotDownload::fetch(node, key, location, chunk, header, done).await;
    let download = download.map_err(|error| backup_failed(&error))?;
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
        let mut batch: Vec<(Offset, Bytes)> = Vec::new();
        let mut bytes = 0;
        let append = |batch: &mut Vec<(Offset, Bytes)>| {
            let appended = log_restore.append(RESTORE_EPOCH, &std::mem::take(batch));
            appended.map_err(|refusal| io::Error::other(Error::Rejected(refusal.text)))
        };

        while let Some(raw) = read_raw_record(from)? {
            let record = match log::parse(&raw).next() {
                Some(Ok(record)) if record.kind == Kind::Entry => record,
                _ => {
                    let text = "the backup contains a corrupt log record";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
            };
            if until != 0 && accepted_at(record.body) > until {
                break;
            }
            if let Err(too_low) = &accepts_rules
                && has_expiry_rules(record.body)
            {
                return Err(io::Error::other(Error::Rejected(too_low.text.clone())));
            }

            // The request IDs belong to sessions with the original table, so they are not restored.
            bytes += raw.len();
            batch.push((record.offset, without_request_id(record.body)));
            if bytes >= APPEND_BATCH_BYTES {
                done.fetch_add(bytes as u64, Ordering::Relaxed);
                append(&mut batch)?;
                bytes = 0;
            }
        }
        append(&mut batch)
    });
    appended.await.map_err(|error| backup_failed(&error))
}

fn has_expiry_rules(body: &[u8]) -> bool {
    Entry::parse(body).is_ok_and(|entry| matches!(entry.content(), Content::ExpiryRules(_)))
}

/// Reads the next raw record. Returns `None` at the end of the input.
fn read_raw_record(from: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
    // A record begins with its length, which includes this prefix. The input may end only before a record.
    let mut prefix = [0; 4];
    let mut filled = 0;
    while filled < prefix.len() {
        match from.read(&mut prefix[filled..])? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => filled += count,
        }
    }

    let len = u32::from_le_bytes(prefix) as usize;
    if !(prefix.len()..=MAX_RECORD_BYTES).contains(&len) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a log record in the backup has an invalid length",
        ));
    }

    let mut raw = vec![0; len];
    raw[..4].copy_from_slice(&prefix);
    from.read_exact(&mut raw[4..])?;
    Ok(Some(raw))
}
