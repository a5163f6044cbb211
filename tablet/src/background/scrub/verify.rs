//! Verifies the data at the cursor of a scrub pass, and quarantines the replicas that corruption affects.

use std::io;
use std::sync::Arc;

use stela_common::log::{self, Position};
use stela_engine::recovery::offset_index::{self, LookupError, OffsetIndex};
use stela_engine::snapshot::CHUNKS_PER_READ;
use stela_engine::snapshot::checksummed_file::CHECKSUM_CHUNK_BYTES;
use stela_shard::restart::quarantine;
use stela_types::ids::{Offset, PartitionKey};

use super::STEP_BYTES;
use super::pass::files_of;
use crate::directory::scrub_pass::{Cursor, ScrubPass};
use crate::node::Node;
use crate::replica::LocalReplica;

/// Advances a pass until it has read about [`STEP_BYTES`] or the rest of a file, or until it is finished. Returns
/// `false` if the pass must wait for a replica that is loading.
pub(super) fn next_step(node: &Node, pass: &mut ScrubPass) -> bool {
    let is_loading = |key: PartitionKey| {
        node.shard(key).partitions.get(&key).is_some_and(|replica| replica.loading().is_some())
    };

    let bytes_before = pass.bytes;
    while pass.bytes == bytes_before && !node.stop.is_cancelled() {
        pass.next = match pass.next {
            Cursor::File { key, .. } | Cursor::Entries { key, .. } if is_loading(key) => {
                return false;
            }
            Cursor::Log { next, end } => verify_log(node, pass, next, end),
            Cursor::Replica(from) => first_file_from(node, from),
            Cursor::File { key, id, chunk } => verify_file(node, pass, key, id, chunk),
            Cursor::Entries { key, next, last } => verify_entries(node, pass, key, next, last),
            Cursor::StateFiles => verify_state_files(node, pass),
            Cursor::Finished => break,
        };
    }
    true
}

/// Verifies the log by reading it from disk.
fn verify_log(node: &Node, pass: &mut ScrubPass, next: Position, end: Position) -> Cursor {
    let first_replica = Cursor::Replica(PartitionKey::default());
    if next >= end {
        return first_replica;
    }

    let verified = match node.log.verify(next, STEP_BYTES as u64) {
        Ok(Some(verified)) => verified,
        Ok(None) => return first_replica,
        Err(error) => {
            tracing::warn!(%error, "the scrub cannot read the log");
            return first_replica;
        }
    };

    pass.bytes += verified.bytes;
    for (position, key) in verified.lost {
        pass.corrupt += 1;
        let reason = format!("the disk has lost the record at {position} of the log");
        // Records before the replica's replay position are never read again.
        quarantine_if_affected(node, key, &reason, |replica| {
            replica.needs_log_from().is_some_and(|from| from <= position)
        });
    }
    Cursor::Log { next: verified.next, end }
}

/// Returns the cursor at the start of the first replica with at least the key `from`.
fn first_file_from(node: &Node, from: PartitionKey) -> Cursor {
    let first_keys =
        node.shards().filter_map(|shard| Some(*shard.partitions.range(from..).next()?.0));
    first_keys.min().map_or(Cursor::StateFiles, |key| Cursor::File { key, id: 0, chunk: 0 })
}

/// Verifies the next chunks of a replica's first file with at least this ID.
fn verify_file(
    node: &Node,
    pass: &mut ScrubPass,
    key: PartitionKey,
    id: u64,
    chunk: usize,
) -> Cursor {
    let shard = node.shard(key);
    let Some(replica) = shard.partitions.get(&key).filter(|replica| replica.health.is_intact())
    else {
        return Cursor::after_replica(key);
    };
    let entries = Cursor::Entries { key, next: replica.store.base().next(), last: replica.applied };

    let later_files = files_of(replica).filter(|(file_id, _)| *file_id >= id);
    let Some((file_id, file)) = later_files.min_by_key(|(file_id, _)| *file_id) else {
        return entries;
    };
    let file = file.clone();
    drop(shard);

    // The snapshot file has the ID `u64::MAX`, so an overflow means that only the entries remain.
    let next_file = file_id.checked_add(1).map_or(entries, |id| Cursor::File { key, id, chunk: 0 });

    // The file may have replaced the one at the cursor, and be shorter.
    let from = if file_id == id { chunk } else { 0 };
    let to = file.chunks().min(from.saturating_add(CHUNKS_PER_READ));
    if from >= to {
        return next_file;
    }

    match file.verify_on_disk(node.files.disk(), from..to) {
        Ok(()) => {
            pass.bytes += ((to - from) * CHECKSUM_CHUNK_BYTES) as u64;
            if to < file.chunks() {
                Cursor::File { key, id: file_id, chunk: to }
            } else {
                next_file
            }
        }
        Err(error)
            if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) =>
        {
            let is_active = |replica: &LocalReplica| {
                files_of(replica).any(|(_, active)| Arc::ptr_eq(active, &file))
            };
            if quarantine_if_affected(node, key, &error.to_string(), is_active) {
                pass.corrupt += 1;
            }
            next_file
        }
        Err(error) => {
            tracing::warn!(%error, "the scrub cannot read a snapshot");
            next_file
        }
    }
}

/// Verifies the next entries of a replica that its snapshot does not cover.
fn verify_entries(
    node: &Node,
    pass: &mut ScrubPass,
    key: PartitionKey,
    next: Offset,
    last: Offset,
) -> Cursor {
    // Snapshots and truncations may have changed the range since the cursor was placed.
    let shard = node.shard(key);
    let Some(replica) = shard.partitions.get(&key).filter(|replica| replica.health.is_intact())
    else {
        return Cursor::after_replica(key);
    };
    let next = next.max(replica.store.base().next());
    let last = last.min(replica.applied);
    if next > last {
        return Cursor::after_replica(key);
    }

    let offset_index = replica.entries.offset_index.clone();
    let rebuild_count = replica.rebuild_count;
    drop(shard);

    match read_entries(node, &offset_index, key, next, last) {
        Ok(Some((verified, bytes))) => {
            pass.bytes += bytes;
            Cursor::Entries { key, next: verified.next(), last }
        }
        Ok(None) => Cursor::after_replica(key),
        Err((offset, reason)) => {
            pass.corrupt += 1;
            // Entries that a newer snapshot covers by now are never read again.
            quarantine_if_affected(node, key, &reason, |replica| {
                replica.rebuild_count == rebuild_count && offset > replica.store.base()
            });
            Cursor::after_replica(key)
        }
    }
}

/// Reads and verifies one step of entries starting at `from`. Returns the last offset and the bytes read, or `None` if
/// these entries are gone. An error has the offset of the corrupt entry.
fn read_entries(
    node: &Node,
    offset_index: &OffsetIndex,
    key: PartitionKey,
    from: Offset,
    to: Offset,
) -> Result<Option<(Offset, u64)>, (Offset, String)> {
    let records =
        match offset_index::read_entries(&node.log, offset_index, key, from, to, STEP_BYTES) {
            Ok(records) => records,
            Err(LookupError::Gone(_)) => return Ok(None),
            Err(error) => return Err((from, error.to_string())),
        };

    let mut last = from;
    let mut bytes = 0;
    for record in records {
        last = record.offset();
        bytes += record.raw().len() as u64;
        match log::parse(record.raw()).next() {
            Some(Ok(_)) => {}
            Some(Err(error)) => {
                return Err((last, format!("entry {last} at {}: {error}", record.position())));
            }
            None => return Err((last, format!("entry {last} is not there"))),
        }
    }
    Ok(Some((last, bytes)))
}

fn verify_state_files(node: &Node, pass: &mut ScrubPass) -> Cursor {
    let outcomes = [
        node.files.identity().map(drop),
        node.files.fences().map(drop),
        node.files.tables().map(drop),
    ];
    for error in outcomes.into_iter().filter_map(Result::err) {
        pass.corrupt += 1;
        tracing::error!(%error, "a file cannot be read any more");
    }

    tracing::info!(bytes = pass.bytes, damaged = pass.corrupt, "the scrub has read all data");
    Cursor::Finished
}

/// Quarantines the replica if `is_affected` confirms that the corruption concerns its current state. Returns whether it
/// did.
fn quarantine_if_affected(
    node: &Node,
    key: PartitionKey,
    reason: &str,
    is_affected: impl Fn(&LocalReplica) -> bool,
) -> bool {
    node.with_shard(key, |context| {
        let replica = context.shard.partitions.get(&key);
        let is_corrupt =
            replica.is_some_and(|replica| replica.health.is_intact() && is_affected(replica));
        if is_corrupt {
            quarantine(context, key, format!("found by the scrub: {reason}"));
        }
        is_corrupt
    })
}
