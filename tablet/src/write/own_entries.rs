//! Appends the entries for which no client waits: those that a leader generates, or copies from another cluster.

use std::time::Instant;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_engine::entry::{SplitEntry, Writer};
use stela_engine::format::Format;
use stela_shard::batch::{PendingWork, Record};
use stela_shard::replica::RequestId;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Table;
use tokio::sync::oneshot;

use super::{code_of, standby_leader};
use crate::admission::waiters::{Caller, Waiter};
use crate::node::{Node, ShardContext};
use crate::replica::LocalReplica;

/// Removes the rows of dropped indexes in the partitions that this tablet leads. The removal is a log entry, because
/// earlier deletions depend on these rows, on every replica and on every replay.
pub fn clear_dropped_indexes(context: &mut ShardContext<'_>) {
    let ShardContext { node, shard, work } = context;
    // Earlier versions cannot read such an entry, so the rows are kept.
    if node.config.data_format == Format::Plain {
        return;
    }

    let now = node.time.now();
    for (key, replica) in shard.partitions.iter_mut() {
        if !replica.core.serving()
            || replica.health.is_suspended()
            || replica.last_own_entry > replica.applied
        {
            continue;
        }
        let Some(body) = replica.store.purge_deleted_indexes_entry(now) else { continue };
        write_internal_entry(node, replica, *key, work, body);
    }
}

/// Writes an entry that the leader generates itself, without a client request. A standby gets these from its primary.
pub fn write_internal_entry(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    body: Bytes,
) {
    if prepare_append(node, replica, key, work).is_ok()
        && let Ok(offset) =
            append_without_caller(replica, key, work, RequestId { session: 0, seq: 0 }, body)
    {
        replica.last_own_entry = offset;
    }
}

/// Appends the entries that must precede any other from this leader: its marker (X3), and the splits that the table's
/// definition has but the log lacks (S4). A standby gets both from its primary.
///
/// # Errors
/// Fails if the leader cannot append now.
#[inline]
pub(crate) fn prepare_append(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
) -> Result<(), Refusal> {
    let table: &Table = replica.store.table();
    if table.stream.is_none() && table.split.is_none() {
        return Ok(());
    }

    standby_leader::prepare_write(node, replica, key, work)?;
    while let Some(parent) = replica.owed_split(replica.ownership(key.pid)) {
        if replica.must_save_child_rows(parent) {
            return Err(Code::NotServing.into());
        }

        let point = replica.core.view().and_then(|view| view.split_point(parent.child_half().pid));
        let offset = replica.core.last().next();
        let entry = SplitEntry { parent, offset, split_point: point.map(|point| point.offset) };
        let body = Writer::split(node.time.now(), &entry);

        append_without_caller(replica, key, work, RequestId { session: 0, seq: 0 }, body)?;
        replica.split_appended(parent);
    }
    Ok(())
}

/// Appends an entry for which no client waits at this tablet, and returns its offset.
pub(super) fn append_without_caller(
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    request: RequestId,
    body: Bytes,
) -> Result<Offset, Code> {
    let level = replica.store.table().options.ack;
    let accepted = replica.core.accept_write(level, Millis::now()).map_err(code_of)?;
    replica.dedup.appended(accepted.offset, request.session, request.seq);
    replica.note_appended_entry(&body);

    // Every new record has a waiter. The reply to this one is discarded.
    let caller = Caller::Unary(oneshot::channel().0);
    let accepted_at = Instant::now();
    let waiter =
        Waiter { caller, retryable: false, is_repeated: false, level, accepted_at, permit: None };
    work.write(key, Record::New { accepted, body, waiter });
    Ok(accepted.offset)
}
