//! Takes the writes of clients from the inbox to their shard's batch, and answers those that add nothing to the log.
//!
//! One task per shard drains its part of the inbox after every session and stream has been polled once (a `yield_now`).
//! Batches therefore form naturally on a busy tablet, while an idle one replies immediately.

use std::sync::Arc;

use stela_engine::entry::{Content, Entry};
use stela_proto::tablet as pb;
use stela_shard::dedup::RequestStatus;
use stela_shard::writes::{self, WriteStatus};
use stela_types::code::{Code, Refusal};
use stela_types::idempotency::is_single_request;
use stela_types::ids::{Epoch, Offset, PartitionKey, TableId};

use super::code_of;
use super::encode::encode_in_advance;
use super::validate::{ClientWrite, ValidWrite, validate_write};
use crate::admission::large_write::MAX_SMALL_WRITE_BYTES;
use crate::admission::request::Request;
use crate::admission::waiters::{Caller, Waiter, condition_unmet_reply, rejected_write_reply};
use crate::admission::{Admission, QueuedWrite, WritePermit};
use crate::node::{Node, Shard, ShardContext};
use crate::replica::LocalReplica;

/// Queues a write in the inbox. A retry of a write that is already in the log adds nothing to it, and skips the queue.
pub(crate) fn submit(node: &Node, admission: &Admission, mut request: Request, caller: Caller) {
    let bytes = request.bytes();
    let is_large = bytes > MAX_SMALL_WRITE_BYTES;
    let encoded = if is_large { encode_in_advance(node, &mut request) } else { None };

    let key = request.key();
    let id = request.id();
    let is_in_log = |replica: &LocalReplica| {
        let is_retry = true;
        let status = replica.dedup.lookup(id.session, id.seq, is_retry);
        matches!(status, RequestStatus::Pending(_) | RequestStatus::Committed(_))
    };
    let skips_queue =
        request.is_retry() && node.shard(key).partitions.get(&key).is_some_and(is_in_log);
    if !skips_queue {
        return admission.inbox.offer_encoded(request, encoded, bytes, caller);
    }

    let write = QueuedWrite { request, encoded, caller, bytes, permit: None };
    node.with_shard(key, |context| {
        handle_write(context, admission, write, node.time.now(), &mut None)
    });
}

/// Handles the writes to one shard until the node stops.
pub async fn drain(node: Arc<Node>, admission: Arc<Admission>, shard_index: usize) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = admission.inbox.wait(shard_index) => {}
        }
        admission.backpressure.wait(&node.stop).await;

        // Let other tasks queue their writes before this batch is taken.
        tokio::task::yield_now().await;
        let writes = admission.inbox.take(&admission.write_activity, node.time.now(), shard_index);
        if writes.len() > 0 {
            node.with_shard_at(shard_index, |context| {
                context.work.reserve(writes.len());
                let cluster_time = node.time.now();
                let mut last_table = None;
                for write in writes {
                    handle_write(context, &admission, write, cluster_time, &mut last_table);
                }
            });
            tokio::task::yield_now().await;
        }
    }
}

/// Handles a write that has left the inbox, and frees its request. `last_table` is the table of the previous write that
/// was added to the batch.
fn handle_write(
    context: &mut ShardContext<'_>,
    admission: &Admission,
    write: QueuedWrite,
    cluster_time: u64,
    last_table: &mut Option<TableId>,
) {
    let QueuedWrite { request, encoded, caller, bytes, permit } = write;
    let write = ClientWrite {
        request: &request,
        encoded: encoded.as_deref(),
        target: request.target(),
        id: request.id(),
        bytes,
        accepted_at: context.shard.locked_at,
        cluster_time,
    };
    enqueue_or_answer(context, admission, &write, caller, permit, last_table);

    // Freeing a million rows would double the time for which the shard is locked.
    if bytes > MAX_SMALL_WRITE_BYTES && encoded.is_none() {
        tokio::task::spawn_blocking(move || drop(request));
    }
}

/// Validates a write, and either lets it wait for its entry or answers it.
fn enqueue_or_answer(
    context: &mut ShardContext<'_>,
    admission: &Admission,
    write: &ClientWrite<'_>,
    caller: Caller,
    permit: Option<WritePermit>,
    last_table: &mut Option<TableId>,
) {
    let ShardContext { node, shard, work } = &mut *context;
    let ClientWrite { id, bytes, accepted_at, .. } = *write;
    let key = write.key();
    let hint = leader_hint(node, shard, write);
    let replica = shard.partitions.get_mut(&key).filter(|replica| replica.is_target(write.target));
    let Some(replica) = replica.filter(|replica| replica.is_table_visible()) else {
        let code =
            if node.splits.awaits_seed(key) { Code::NotServing } else { Code::TableNotFound };
        return caller.answer(&rejected_write_reply(&code.into(), "", Epoch(0)));
    };

    let epoch = replica.core.epoch();
    let refuse = |caller: Caller, refusal: &Refusal| {
        let leader = if needs_leader_hint(refusal.code) { hint.as_str() } else { "" };
        caller.answer(&rejected_write_reply(refusal, leader, epoch));
    };
    let ValidWrite { body, level, status, metered_table } =
        match validate_write(node, admission, replica, work, write) {
            Ok(valid) => valid,
            Err(refusal) => return refuse(caller, &refusal),
        };

    // A retry adds nothing to the log, and its latency says nothing about the pipeline.
    let permit = permit.filter(|_| status == RequestStatus::New);
    let may_repeat_a_call = !write.request.is_retry() || is_single_request(id.seq);
    let is_repeated = status != RequestStatus::New && may_repeat_a_call;
    let waiter =
        Waiter { caller, retryable: id.session != 0, is_repeated, level, accepted_at, permit };

    match writes::enqueue(context, key, (id, status), body, waiter) {
        WriteStatus::Waits => {
            if let Some(table) = metered_table {
                admission.quotas.lock().charge(&table.db, bytes, accepted_at);
            }

            // Consecutive writes to one table record its activity only once.
            if last_table.replace(key.tid) != Some(key.tid) {
                admission.write_activity.lock().record(key.tid, accepted_at);
            }
        }
        WriteStatus::Busy(waiter) => refuse(waiter.caller, &Code::Busy.into()),
        WriteStatus::Unknown(waiter) => refuse(waiter.caller, &Code::UnknownOutcome.into()),
        WriteStatus::Refused(refusal, waiter) => {
            refuse(waiter.caller, &code_of(refusal).into());
        }
        WriteStatus::Done(offset, waiter) => {
            let Some(replica) = context.shard.partitions.get(&key) else { return };
            match reply_to_retry(context.node, replica, write, offset) {
                Some(reply) => {
                    waiter.caller.answer(&pb::PutReply { repeated: is_repeated, ..reply })
                }
                None => refuse(waiter.caller, &Code::UnknownOutcome.into()),
            }
        }
    }
}

/// Returns the leader's endpoint if the caller has the wrong tablet or epoch, and otherwise an empty string.
fn leader_hint(node: &Node, shard: &Shard, write: &ClientWrite<'_>) -> String {
    let key = write.key();
    match shard.partitions.get(&key) {
        Some(replica) if replica.core.leads() && write.allows_epoch(replica.core.epoch()) => {
            String::new()
        }
        _ => node.leader_hint(shard, key),
    }
}

fn needs_leader_hint(code: Code) -> bool {
    matches!(code, Code::TableIsFollower | Code::StaleEpoch)
}

/// Returns the reply to a retry whose first attempt is committed at `offset`, or `None` if its outcome is unknown.
fn reply_to_retry(
    node: &Node,
    replica: &LocalReplica,
    write: &ClientWrite<'_>,
    offset: Offset,
) -> Option<pb::PutReply> {
    // If the outcome of the condition has been forgotten, the stored row may still prove that it was met.
    let was_skipped = match replica.skipped_puts.was_skipped(offset) {
        Some(was_skipped) => was_skipped,
        None if write.request.is_merge() => return None,
        None if !matches!(write.request, Request::PutIfNewest(..)) => false,
        None if has_stored(node, replica, write.key(), offset) => false,
        None => return None,
    };

    let reply = pb::PutReply {
        offset: offset.0,
        skipped_rows: replica.skipped_puts.bounds_of_skipped_rows(offset),
        counts: replica.row_counts.get(offset),
        ..replica.ack_reply()
    };
    Some(if was_skipped { condition_unmet_reply(&reply) } else { reply })
}

/// Returns whether the entry at `offset` stored its first row, and that row still exists.
fn has_stored(node: &Node, replica: &LocalReplica, key: PartitionKey, offset: Offset) -> bool {
    let position = replica.entries.position_of(&node.log, key, offset).ok();
    let Some(record) = position.and_then(|position| node.log.read(position).ok()) else {
        return false;
    };
    let Ok(Content::Rows(mut rows)) = Entry::parse(record.body()).map(|entry| entry.content())
    else {
        return false;
    };

    let Some(row) = rows.next() else { return false };
    let Some(dimension) = row.dimensions.clone().next() else { return false };
    replica.store.contains_row_of_record(record.position(), &dimension, &row)
}
