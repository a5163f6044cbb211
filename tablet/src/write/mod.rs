//! The write path: the writes that the inbox releases are validated, appended to the log and sent to the followers as
//! one batch.
//!
//! One task per shard drains its part of the inbox after every session and stream has been polled once (a `yield_now`).
//! Batches therefore form naturally on a busy tablet, while an idle one replies immediately. A write is fully validated
//! before anything changes.

pub(crate) mod expiry_rules;
pub(crate) mod replicated_leader;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_engine::entry::{Content, Entry};
use stela_engine::format::{CONDITIONAL_PUT_LEVEL, Format, SINGLE_REQUEST_LEVEL};
use stela_engine::store::Store;
use stela_proto::tablet as pb;
use stela_replica::message;
use stela_shard::batch::{PendingWork, Record};
use stela_shard::dedup::RequestStatus;
use stela_shard::replica::RequestId;
use stela_shard::writes;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey, TableId};
use stela_types::level::Level;
use stela_types::point::MERGE_LEVEL;
use stela_types::schema::Table;
use tokio::sync::oneshot;

use crate::admission::large_write::{EncodedWrite, MAX_SMALL_WRITE_BYTES};
use crate::admission::request::Request;
use crate::admission::waiters::{Caller, Waiter, condition_unmet_reply, rejected_write_reply};
use crate::admission::{Admission, QueuedWrite, WritePermit};
use crate::node::{Node, ShardContext};
use crate::replica::LocalReplica;

/// The limit on a partition's writes waiting for acknowledgement.
pub(crate) const MAX_WAITING_WRITES: usize = 65_536;

/// The first format level at which a deletion can carry a standalone request ID.
const DELETE_ONCE_LEVEL: Level = Level(4);

/// Queues a write in the inbox. A retry of a write that is already in the log adds nothing to it, and skips the queue.
pub(crate) fn submit(node: &Node, admission: &Admission, mut request: Request, caller: Caller) {
    let bytes = request.bytes();
    let is_large = bytes > MAX_SMALL_WRITE_BYTES;
    let encoded = if is_large { encode_in_advance(node, &mut request) } else { None };

    let (key, id) = (request.key(), request.id());
    let is_in_log = |p: &LocalReplica| {
        let status = p.dedup.lookup(id.session, id.seq, true);
        matches!(status, RequestStatus::Pending(_) | RequestStatus::Committed(_))
    };
    let skips_queue =
        request.is_retry() && node.shard(key).partitions.get(&key).is_some_and(is_in_log);
    if !skips_queue {
        return admission.inbox.offer_encoded(request, encoded, bytes, caller);
    }
    let write = QueuedWrite { request, encoded, caller, bytes, permit: None };
    node.with_shard(key, |context| admit(context, admission, write, &mut None));
}

/// Handles the writes to one shard until the node stops.
pub async fn drain(node: Arc<Node>, admission: Arc<Admission>, at: usize) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = admission.inbox.wait(at) => {}
        }
        admission.backpressure.wait(&node.stop).await;
        // Let other tasks queue their writes before this batch is taken.
        tokio::task::yield_now().await;
        let writes = admission.inbox.take(&admission.write_activity, node.time.now(), at);
        if writes.len() > 0 {
            node.with_shard_at(at, |context| {
                let mut last_table = None;
                writes.for_each(|write| admit(context, &admission, write, &mut last_table));
            });
            tokio::task::yield_now().await;
        }
    }
}

/// Validates a write, and either adds it to the section's batch or answers it. `last_table` is the table of the
/// previous write that was added.
fn admit(
    context: &mut ShardContext<'_>,
    admission: &Admission,
    write: QueuedWrite,
    last_table: &mut Option<TableId>,
) {
    let QueuedWrite { request, encoded, caller, bytes, permit } = write;
    admit_request(
        context,
        admission,
        (&request, encoded.as_deref()),
        bytes,
        caller,
        permit,
        last_table,
    );

    // Freeing a million rows would double the time for which the shard is locked.
    if bytes > MAX_SMALL_WRITE_BYTES && encoded.is_none() {
        tokio::task::spawn_blocking(move || drop(request));
    }
}

fn admit_request(
    context: &mut ShardContext<'_>,
    admission: &Admission,
    (request, encoded): (&Request, Option<&EncodedWrite>),
    bytes: usize,
    caller: Caller,
    permit: Option<WritePermit>,
    last_table: &mut Option<TableId>,
) {
    let ShardContext { node, shard, work } = &mut *context;
    let node = *node;
    let since = shard.locked_at;
    let (target, key) = (request.target(), request.key());
    // The leader hint is only needed if the caller has the wrong tablet or epoch.
    let is_target_leader =
        |p: &LocalReplica| p.core.leads() && [0, p.core.epoch().0].contains(&target.epoch);
    let hint = match shard.partitions.get(&key) {
        Some(p) if is_target_leader(p) => String::new(),
        _ => node.leader_hint(shard, key),
    };
    let id = request.id();
    let Some(p) = shard.partitions.get_mut(&key).filter(|p| p.is_table_visible()) else {
        return caller.answer(&rejected_write_reply(&Code::TableNotFound.into(), "", Epoch(0)));
    };
    let refuse = |caller: Caller, refusal: &Refusal, epoch: Epoch| {
        let leader = if needs_leader_hint(refusal.code) { hint.as_str() } else { "" };
        caller.answer(&rejected_write_reply(refusal, leader, epoch));
    };
    let epoch = p.core.epoch();
    if let Some(loading) = p.loading() {
        return refuse(caller, &loading.refusal(), epoch);
    }
    if p.health.is_suspended() {
        return refuse(caller, &Code::NotServing.into(), epoch);
    }
    if !p.core.leads() {
        return refuse(caller, &Code::TableIsFollower.into(), epoch);
    }
    if p.waiting.len() >= MAX_WAITING_WRITES {
        return refuse(caller, &Code::Busy.into(), epoch);
    }
    if target.epoch != 0 && target.epoch != epoch.0 {
        return refuse(caller, &Code::StaleEpoch.into(), epoch);
    }
    if let Err(refusal) = replicated_leader::prepare_write(node, p, key, work) {
        return refuse(caller, &refusal, epoch);
    }
    let (known, version) = (request.version(), p.store.table().version());
    if known > version && known != u32::MAX {
        // The client knows a newer table version, which this tablet will receive soon.
        return refuse(caller, &Code::NotServing.into(), epoch);
    }
    if let Request::Put(r) = request
        && r.filling
        && !r.rows.iter().all(|row| targets_only_filling_index(p.store.table(), row))
    {
        let text = "the index is not being filled any more";
        return refuse(caller, &Refusal::new(Code::AddIndexFailed, text), epoch);
    }
    if request.put().is_some_and(|put| put.once) && node.level() < SINGLE_REQUEST_LEVEL {
        return refuse(caller, &level_too_low(node.level()), epoch);
    }
    if matches!(request, Request::Delete(delete) if delete.once) && node.level() < DELETE_ONCE_LEVEL
    {
        // The client learned of the new format level before this tablet did.
        return refuse(caller, &Code::NotServing.into(), epoch);
    }
    p.work.add_write(bytes);
    let checked = match encoded {
        Some(encoded) => encoded.body_for(&p.store, node.level()),
        None => encode(node, &p.store, request, node.level()),
    };
    let body = match checked {
        Ok(body) => body,
        Err(refusal) => return refuse(caller, &refusal, epoch),
    };
    let level = p.core.ack_level(request.requested_ack());
    let verdict = p.dedup.lookup(id.session, id.seq, request.is_retry());
    // A retry adds nothing to the log, and its latency says nothing about the pipeline.
    let permit = permit.filter(|_| verdict == RequestStatus::New);
    let waiter = Waiter { caller, retryable: id.session != 0, level, accepted_at: since, permit };
    match verdict {
        RequestStatus::Pending(_) | RequestStatus::Committed(_)
            if !replicated_leader::may_answer_retry(node, p) =>
        {
            return refuse(waiter.caller, &Code::NotServing.into(), epoch);
        }
        RequestStatus::New if matches!(request, Request::Delete(delete) if delete.probe) => {
            return refuse(waiter.caller, &Code::KeyNotFound.into(), epoch);
        }
        RequestStatus::New if known < version => {
            return refuse(waiter.caller, &Code::StaleTable.into(), epoch);
        }
        // Deletions are accepted: they free memory.
        RequestStatus::New
            if node.resources.disk_low.load(Ordering::Relaxed) && request.put().is_some() =>
        {
            return refuse(waiter.caller, &Code::DiskFull.into(), epoch);
        }
        RequestStatus::New
            if node.resources.is_out_of_memory(key.tid) && request.put().is_some() =>
        {
            return refuse(waiter.caller, &Code::MemoryFull.into(), epoch);
        }
        _ => {}
    }
    let is_metered = admission.has_quotas.load(Ordering::Relaxed)
        && verdict == RequestStatus::New
        && request.is_subject_to_quotas();
    let metered_table = is_metered.then(|| p.store.table().clone());
    if let Some(table) = &metered_table {
        // The request ID has not been recorded yet, so the client can send the put again.
        let is_continuation = request.put().is_some_and(|put| put.continuation);
        let checked = admission.quotas.lock().check(&table.db, bytes, is_continuation, since);
        if let Err(refusal) = checked {
            return refuse(waiter.caller, &refusal, epoch);
        }
    }
    if verdict == RequestStatus::New
        && let Err(code) = expiry_rules::lift_before_write(node, p, key, work)
    {
        return refuse(waiter.caller, &code.into(), epoch);
    }
    match writes::enqueue(context, key, (id, verdict), body, waiter) {
        writes::WriteStatus::Waits => {
            if let Some(table) = metered_table {
                admission.quotas.lock().charge(&table.db, bytes, since);
            }
            if last_table.replace(key.tid) != Some(key.tid) {
                admission.write_activity.lock().record(key.tid, since);
            }
        }
        writes::WriteStatus::Busy(waiter) => refuse(waiter.caller, &Code::Busy.into(), epoch),
        writes::WriteStatus::Unknown(waiter) => {
            refuse(waiter.caller, &Code::UnknownOutcome.into(), epoch)
        }
        writes::WriteStatus::Refused(refusal, waiter) => {
            refuse(waiter.caller, &code_of(refusal).into(), epoch);
        }
        writes::WriteStatus::Done(offset, waiter) => {
            let Some(p) = context.shard.partitions.get(&key) else { return };
            // If the outcome of the condition has been forgotten, the stored row may still prove that it was met.
            let ignored = p.skipped_puts.was_skipped(offset).or_else(|| {
                if request.is_merge() {
                    return None;
                }
                let sure = !matches!(request, Request::PutIfNewest(..));
                (sure || has_stored(node, p, key, offset)).then_some(false)
            });
            let answer = pb::PutReply {
                offset: offset.0,
                skipped_rows: p.skipped_puts.bounds_of_skipped_rows(offset),
                ..p.ack_reply()
            };
            match ignored {
                Some(true) => waiter.caller.answer(&condition_unmet_reply(&answer)),
                Some(false) => waiter.caller.answer(&answer),
                None => refuse(waiter.caller, &Code::UnknownOutcome.into(), epoch),
            }
        }
    }
}

/// Validates a write against the definition of its table, and returns the body of its entry.
pub(crate) fn encode(
    node: &Node,
    store: &Store,
    request: &Request,
    level: Level,
) -> Result<Bytes, Refusal> {
    request.check_keys(store.table())?;

    let format = node.config.data_format;
    let now = node.time.now();
    match request {
        // The client learned of the new format level before this tablet did.
        _ if request.is_merge() && level < MERGE_LEVEL => Err(Code::NotServing.into()),
        Request::Put(put) => store.encode_put(put, None, format, now, level),
        Request::PutIfNewest(..) if level < CONDITIONAL_PUT_LEVEL => Err(level_too_low(level)),
        Request::PutIfNewest(put, expected) => {
            store.encode_put(put, Some(expected), format, now, level)
        }
        Request::Delete(delete) => store.encode_delete(delete, format, now, level),
    }
}

/// Returns whether the entry at `offset` stored its first row, and that row still exists.
fn has_stored(node: &Node, p: &LocalReplica, key: PartitionKey, offset: Offset) -> bool {
    let at = p.entries.position_of(&node.log, key, offset).ok();
    let Some(record) = at.and_then(|at| node.log.read(at).ok()) else { return false };
    let Ok(Content::Rows(mut rows)) = Entry::parse(record.body()).map(|entry| entry.content())
    else {
        return false;
    };
    let row = rows.next().and_then(|row| Some((row, row.dimensions.clone().next()?)));
    row.is_some_and(|(row, first)| p.store.contains_row_of_record(record.position(), &first, &row))
}

fn level_too_low(level: Level) -> Refusal {
    let text = format!(
        "this needs format level 2, and {level} is active: it rises once every server runs this version"
    );
    Refusal::new(Code::LevelTooLow, text)
}

/// Whether a row goes into the index that is being filled, and into no other.
fn targets_only_filling_index(table: &Table, row: &pb::Row) -> bool {
    let filling = table.filling().map(|(at, _)| at);
    row.dimensions.iter().all(|d| Some(d.index as usize) == filling)
}

/// Removes the rows of dropped indexes in the partitions that this tablet leads. The removal is a log entry, because
/// earlier deletions depend on these rows, on every replica and on every replay.
pub fn clear_dropped_indexes(context: &mut ShardContext<'_>) {
    let ShardContext { node, shard, work } = context;
    // Earlier versions cannot read such an entry, so the rows are kept.
    if node.config.data_format == Format::Plain {
        return;
    }
    for (key, p) in &mut shard.partitions {
        if !p.core.serving() || p.health.is_suspended() || p.last_own_entry > p.applied {
            continue;
        }
        let Some(body) = p.store.purge_deleted_indexes_entry(node.time.now()) else { continue };
        write_internal_entry(node, p, *key, work, body);
    }
}

/// Writes an entry that the leader generates itself, without a client request. A standby gets these from its primary.
pub fn write_internal_entry(
    node: &Node,
    p: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    body: Bytes,
) {
    if replicated_leader::prepare_write(node, p, key, work).is_ok()
        && let Ok(offset) =
            append_without_caller(p, key, work, RequestId { session: 0, seq: 0 }, body)
    {
        p.last_own_entry = offset;
    }
}

/// Appends an entry for which no client waits at this tablet, and returns its offset.
pub(crate) fn append_without_caller(
    p: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    request: RequestId,
    body: Bytes,
) -> Result<Offset, Code> {
    let level = p.store.table().options.ack;
    let accepted = p.core.accept_write(level, Millis::now()).map_err(code_of)?;
    p.dedup.appended(accepted.offset, request.session, request.seq);
    p.note_appended_entry(&body);
    let (caller, accepted_at) = (Caller::Unary(oneshot::channel().0), Instant::now());
    let waiter = Waiter { caller, retryable: false, level, accepted_at, permit: None };
    work.write(key, Record::New { accepted, body, waiter });
    Ok(accepted.offset)
}

fn needs_leader_hint(code: Code) -> bool {
    matches!(code, Code::TableIsFollower | Code::StaleEpoch)
}

/// Maps a core's rejection to the status code for the client.
#[must_use]
pub fn code_of(refusal: message::Refusal) -> Code {
    match refusal {
        message::Refusal::NotLeader => Code::TableIsFollower,
        message::Refusal::NotServing => Code::NotServing,
        message::Refusal::LeaseExpired => Code::LeaseExpired,
        message::Refusal::NotEnoughInSync => Code::NotEnoughInSync,
        message::Refusal::Quarantined => Code::Quarantined,
    }
}

/// Encodes a request, and removes its rows. Returns `None` if the tablet lacks the replica, or if admission needs the rows.
pub(crate) fn encode_in_advance(node: &Node, request: &mut Request) -> Option<Box<EncodedWrite>> {
    if matches!(request, Request::Put(put) if put.filling) {
        return None;
    }
    let key = request.key();
    let definition = node.shard(key).partitions.get(&key)?.store.without_rows();

    let level = node.level();
    let body = encode(node, &definition, request, level);
    match request {
        Request::Put(put) | Request::PutIfNewest(put, _) => put.rows = Vec::new(),
        Request::Delete(delete) => {
            delete.rows = Vec::new();
            delete.dimensions = Vec::new();
        }
    }
    Some(Box::new(EncodedWrite { definition, level, body }))
}
