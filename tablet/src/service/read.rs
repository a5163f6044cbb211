//! The read path. The leader checks its read permit after it has found the rows (R11), and waits if it has none.
//! Followers serve a read only if the client allows it, and their reply includes the offset that they have applied.
//!
//! A [view](stela_engine::read::view) of the rows is captured under the shard lock, and read without it, so a page fault delays
//! only the read that caused it. Reads that are likely to fault run on a separate thread, and so do reads whose work is not
//! bounded by a page. Such a read reserves its memory before it allocates it, and starts again if it had to wait for that.
//! [Large reads](super::large_reads) run on the bulk threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::budget::{Account, MAX_OVERDRAFT_BYTES, Reservation, Stage};
use stela_common::bulk_threads;
use stela_common::clock::Millis;
use stela_common::log::Log;
use stela_engine::read::view::KeyView;
use stela_engine::rows::error::{ReadFailure, ReadMemory, Unmetered};
use stela_proto::tablet as pb;
use stela_replica::message;
use stela_shard::replica::ReadPosition;
use stela_shard::restart::quarantine;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::{route, schema, wire};
use tokio::sync::futures::OwnedNotified;

use super::large_reads::{MAX_SMALL_REPLY_BYTES, SmallRead};
use super::read_latency::ReadKind;
use crate::node::workers::WorkerPermit;
use crate::node::{Node, Shard};
use crate::replica::LocalReplica;
use crate::service::read_state::Reads;
use crate::write::code_of;

/// How long a read waits for a read permit, or for the leader to start serving.
const PERMIT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A query of at most this many rows neither queues behind long ones nor runs at their low priority.
const SHORT_QUERY_ROWS: usize = 256;

/// The replica state that accompanies a reply.
#[derive(Default)]
pub(super) struct ReplyMetadata {
    pub(super) leader: String,
    pub(super) epoch: Epoch,
    pub(super) commit: Offset,
    /// The replica's rebuild count and the ID of its snapshot at the time of the read.
    generation: (u64, Option<u64>),
}

/// A read of one partition.
pub(super) trait Read {
    /// The reply.
    type Reply: Send + 'static;
    /// The view of the rows.
    type Found: Send + 'static;
    /// The kind under which these reads appear in the metrics.
    const KIND: ReadKind;
    /// An estimate of a large reply, in bytes.
    const REPLY_BYTES: usize = 4 << 20;
    /// Whether every read of this kind counts as [large](super::large_reads).
    const IS_LARGE: bool = false;

    fn target(&self) -> pb::Target;
    fn find(&self, node: &Node, partition: &LocalReplica) -> Result<Self::Found, Refusal>;
    /// Returns the reply, and the number of examined rows if that can be much more than it returns.
    fn read(
        found: Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(Self::Reply, usize), ReadFailure>;
    fn reply(outcome: Result<Self::Reply, Refusal>, metadata: ReplyMetadata) -> Self::Reply;

    /// Returns `Some` if any replica may serve the read, with the minimum position that the replica must have applied:
    /// the number of unclean elections known to the client, and an offset (0 for no minimum) (R35).
    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        None
    }

    /// Returns the key whose values the read returns, if there is only one.
    fn key(&self) -> Option<&[u8]> {
        None
    }

    /// Returns whether the read may access a dropped table, which is hidden from users.
    fn sees_dropped(&self) -> bool {
        false
    }

    /// Returns whether the read examines many more rows than it returns, and so runs on one of the
    /// [workers](crate::node::workers).
    fn is_long(&self) -> bool {
        false
    }

    /// Returns whether the rows that were found make the read [long](Self::is_long) after all.
    fn is_bulky(_found: &Self::Found) -> bool {
        false
    }

    /// Returns the key and the range of time to which a [long](Self::is_long) read is confined, if there is one.
    fn extent(&self, _partition: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        None
    }

    /// Returns the approximate size of the rows in a reply.
    fn returned_bytes(_reply: &Self::Reply) -> usize {
        0
    }

    /// Returns how many slots of the wait queue the read takes. Long reads take more, because their replies may be
    /// large.
    fn weight(&self) -> u32 {
        if self.is_long() { 16 } else { 1 }
    }
}

/// A read that can be sent within a session.
pub(super) trait SessionRead: Read {
    /// Adds the reply to the answers of a session.
    fn answer(id: u64, reply: Self::Reply, to: &mut pb::SessionAnswer);

    /// Returns the approximate memory that the caller needs to receive and decode the reply.
    fn decoded_bytes(reply: &Self::Reply) -> usize;
}

/// The memory of a read on another thread: an estimate that is charged while it runs, and a reservation for the rest.
struct DeferredMemory {
    estimate: usize,
    reservation: Arc<Reservation>,
}

impl ReadMemory for DeferredMemory {
    #[inline]
    fn ensure(&self, bytes: usize) -> Result<(), ReadFailure> {
        let beyond_estimate = bytes.saturating_sub(self.estimate);
        if beyond_estimate == 0 || self.reservation.try_grow_to(beyond_estimate) {
            return Ok(());
        }
        Err(ReadFailure::NeedsMemory(beyond_estimate))
    }
}

/// Returns the target replica, if its table is visible to this request.
fn visible_replica<'a, R: Read>(
    request: &R,
    shard: &'a Shard,
    key: PartitionKey,
) -> Option<&'a LocalReplica> {
    let p = shard.partitions.get(&key)?;
    let dropped = || matches!(p.store.table().hidden, Some(schema::Hidden::Dropped(_)));
    (p.is_table_visible() || (request.sees_dropped() && dropped())).then_some(p)
}

enum ReadStep<R: Read> {
    Answer(R::Reply),
    /// Wait for a notification. No change after the check is missed.
    Park(OwnedNotified, Refusal, ReplyMetadata),
    /// Read the values without the lock. The epoch is set if only the leader of that epoch may answer.
    Read(R::Found, Option<Epoch>, ReplyMetadata),
    /// Start over, because files of the view have been replaced.
    Retry,
    /// Start over once the reservation has this many bytes.
    Reserve(usize),
}

/// Serves a read that arrived at `since`, waiting for a read permit if necessary. The reply is built only while the
/// account has capacity, and the caller must charge it before its next `await`.
pub(super) async fn serve_read<R: Read>(
    reads: &Arc<Reads>,
    request: &R,
    since: Millis,
    account: &Account,
) -> R::Reply {
    let node = &reads.node;
    let deadline = tokio::time::Instant::now() + PERMIT_WAIT_TIMEOUT;
    let large_account = account.for_large_reads();
    let reservation = Arc::new(large_account.reservation(Stage::Storage));
    let mut is_bulky = false;
    let mut is_large = is_known_to_be_large(reads, request, since);
    loop {
        let has_reserved = reservation.bytes() > 0;
        if is_large || is_bulky || has_reserved {
            bulk_threads::enter().await.keep();
        }

        // Anything but a small read leaves room for the user's small ones. A read that has waited for its memory must
        // not wait for others while it holds that.
        let is_long = is_bulky || has_reserved || needs_worker(node, request);
        let account = if is_long || is_large { &large_account } else { account };
        let room = if is_long || is_large || request.is_long() { R::REPLY_BYTES } else { 0 };
        let has_room = || has_reserved || account.has_capacity(room);
        if !has_room()
            && let Err(busy) = account.reserve(room).await
        {
            return R::reply(Err(busy), ReplyMetadata::default());
        }
        let mut worker = if is_long { Some(WorkerPermit::acquire().await) } else { None };
        if worker.is_some() && !has_room() {
            continue;
        }

        let mut step = locate_rows(node, request, since);
        if let ReadStep::Read(found, epoch, about) = step {
            if worker.is_none() && R::is_bulky(&found) {
                is_bulky = true;
                continue;
            }

            // Many reads can be on other threads at a time, so they are charged in advance.
            let is_deferred = is_long
                || request.is_long()
                || node.resources.exceeds_page_cache.load(Ordering::Relaxed);
            let _estimate = is_deferred.then(|| account.charge(R::REPLY_BYTES));
            let work = |found, node: Arc<Node>| {
                let memory =
                    DeferredMemory { estimate: R::REPLY_BYTES, reservation: reservation.clone() };
                move || R::read(found, &node.log, &memory)
            };
            let read = match worker.take() {
                Some(worker) => worker.run(work(found, node.clone())).await,
                None if is_deferred => tokio::task::spawn_blocking(work(found, node.clone())).await,
                None if is_large => Ok(R::read(found, &node.log, &Unmetered)),
                None => {
                    let read = read_within(reads, request, found, MAX_SMALL_REPLY_BYTES);
                    if matches!(read, Err(ReadFailure::NeedsMemory(_))) {
                        is_large = true;
                        continue;
                    }
                    Ok(read)
                }
            };
            let read = read.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()));
            step = confirm_read::<R>(node, request, since, read, epoch, about);
        }
        drop(worker);

        let (parked, refusal, about) = match step {
            ReadStep::Answer(reply) => return reply,
            ReadStep::Park(parked, refusal, about) => (parked, refusal, about),
            ReadStep::Read(..) | ReadStep::Retry => continue,
            ReadStep::Reserve(bytes) => {
                // The margin keeps a read that grows in small steps from starting over for each.
                let with_margin = (2 * bytes).min(MAX_OVERDRAFT_BYTES).max(bytes);
                match reservation.grow_to(with_margin).await {
                    Ok(()) => continue,
                    Err(refusal) => return R::reply(Err(refusal), ReplyMetadata::default()),
                }
            }
        };
        // Changes caused only by the passing of time send no notification, so check again soon.
        let recheck_at = (tokio::time::Instant::now() + Duration::from_millis(20)).min(deadline);
        if tokio::time::timeout_at(recheck_at, parked).await.is_err()
            && tokio::time::Instant::now() >= deadline
        {
            return R::reply(Err(refusal), about);
        }
    }
}

fn is_known_to_be_large<R: Read>(reads: &Reads, request: &R, now: Millis) -> bool {
    let is_large_key = |key| reads.large_keys.contains(request.target(), key, now);
    R::IS_LARGE || request.key().is_some_and(is_large_key)
}

/// Reads the rows on this thread. Fails with [`ReadFailure::NeedsMemory`] as soon as the reply exceeds the limit.
fn read_within<R: Read>(
    reads: &Reads,
    request: &R,
    found: R::Found,
    max_reply_bytes: usize,
) -> Result<(R::Reply, usize), ReadFailure> {
    let allowance = SmallRead::new(max_reply_bytes);
    let read = R::read(found, &reads.node.log, &allowance);
    if let Some(key) = request.key().filter(|_| allowance.has_found_large_value()) {
        reads.large_keys.insert(request.target(), key, Millis::now());
    }
    read
}

fn needs_worker<R: Read>(node: &Node, request: &R) -> bool {
    let key = key_of(request.target());
    let is_short = || {
        let (view, start, end) = request.extent(node.shard(key).partitions.get(&key)?)?;
        let may_block =
            view.has_runs() && node.resources.exceeds_page_cache.load(Ordering::Relaxed);
        Some(!may_block && view.count_between(start, end).ok()? <= SHORT_QUERY_ROWS)
    };
    request.is_long() && is_short() != Some(true)
}

/// The reason why a read was not served immediately.
pub(super) enum NotServed {
    /// It must wait, or run on another thread.
    Deferred,
    /// Its reply exceeds the limit, and may need this many bytes.
    NeedsBytes(usize),
}

/// Serves a read that arrived at `since` immediately, if its reply has at most `max_reply_bytes`, which must be small.
pub(super) fn try_serve_read<R: Read>(
    reads: &Reads,
    request: &R,
    since: Millis,
    account: &Account,
    max_reply_bytes: usize,
) -> Result<R::Reply, NotServed> {
    let node = &reads.node;
    if request.is_long() || !account.has_capacity(0) || is_known_to_be_large(reads, request, since)
    {
        return Err(NotServed::Deferred);
    }

    let mut step = locate_rows(node, request, since);
    if let ReadStep::Read(found, epoch, about) = step {
        if node.resources.exceeds_page_cache.load(Ordering::Relaxed) || R::is_bulky(&found) {
            return Err(NotServed::Deferred);
        }
        let read = read_within(reads, request, found, max_reply_bytes);
        step = confirm_read::<R>(node, request, since, read, epoch, about);
    }

    match step {
        ReadStep::Answer(reply) => Ok(reply),
        ReadStep::Reserve(bytes) => Err(NotServed::NeedsBytes(bytes)),
        ReadStep::Park(..) | ReadStep::Read(..) | ReadStep::Retry => Err(NotServed::Deferred),
    }
}

pub(super) fn key_of(target: pb::Target) -> PartitionKey {
    PartitionKey::new(target.tid, target.pid)
}

fn reply_metadata(
    node: &Node,
    shard: &Shard,
    p: &LocalReplica,
    key: PartitionKey,
    hint: bool,
) -> ReplyMetadata {
    ReplyMetadata {
        leader: if hint { node.leader_hint(shard, key) } else { String::new() },
        epoch: p.core.epoch(),
        commit: p.applied,
        generation: generation(p),
    }
}

fn generation(p: &LocalReplica) -> (u64, Option<u64>) {
    (p.rebuild_count, p.store.snapshot().map(|snapshot| snapshot.header().id))
}

fn locate_rows<R: Read>(node: &Node, request: &R, since: Millis) -> ReadStep<R> {
    let target = request.target();
    let key = key_of(target);
    let shard = node.shard(key);
    let about = |p: &LocalReplica, hint: bool| reply_metadata(node, &shard, p, key, hint);
    let Some(p) = visible_replica(request, &shard, key) else {
        return ReadStep::Answer(R::reply(
            Err(Code::TableNotFound.into()),
            ReplyMetadata::default(),
        ));
    };
    if let Some(reason) = p.health.quarantine() {
        return ReadStep::Answer(R::reply(Err(quarantined(reason)), about(p, true)));
    }
    if let Some(loading) = p.loading() {
        let parked = p.parked.clone().notified_owned();
        return ReadStep::Park(parked, loading.refusal(), about(p, true));
    }
    if node.cluster.sites.awaits_first_copy(p, key.pid) {
        let text = "table is loading: the partition has not received its first copy from the other cluster";
        return ReadStep::Answer(R::reply(
            Err(Refusal::new(Code::TableLoading, text)),
            about(p, true),
        ));
    }
    if p.are_reads_blocked() {
        let parked = p.parked.clone().notified_owned();
        return ReadStep::Park(parked, Code::NotServing.into(), about(p, false));
    }
    let find_and_count = |p: &LocalReplica| {
        p.work.add_request();
        request.find(node, p)
    };
    let find = |p: &LocalReplica, epoch: Option<Epoch>| match find_and_count(p) {
        Ok(found) => ReadStep::Read(found, epoch, about(p, false)),
        // This replica may not know yet that the index exists or has been backfilled.
        Err(refusal)
            if matches!(refusal.code, Code::IndexNotFound | Code::IndexFilling)
                && !p.core.leads() =>
        {
            ReadStep::Answer(R::reply(Err(Code::Behind.into()), about(p, true)))
        }
        Err(refusal) => ReadStep::Answer(R::reply(Err(refusal), about(p, false))),
    };
    if let Some((uncleans, offset)) = request.follower_read_bound() {
        if p.awaits_initial_sync(node.tablet()) {
            return ReadStep::Answer(R::reply(Err(Code::TableLoading.into()), about(p, true)));
        }
        let known = p.core.view().map_or(0, |v| v.uncleans);
        if offset > Offset(0) && uncleans < known {
            // The client may have read entries that an unclean election has lost (R16).
            let text = format!("{}: leaders were elected uncleanly since", Code::Behind.text());
            return ReadStep::Answer(R::reply(
                Err(Refusal::new(Code::Behind, text)),
                about(p, true),
            ));
        }
        if offset > Offset(0)
            && p.visible_position() < (ReadPosition { unclean_elections: uncleans, offset })
        {
            // The leader has all data that still exists. Writes acknowledged with `ack=leader` may have been lost
            // (R34).
            if p.core.leads()
                && p.has_applied_inherited_entries()
                && check_read_permit(&shard, p, since).is_ok()
            {
                return find(p, Some(p.core.epoch()));
            }
            return ReadStep::Park(
                p.parked.clone().notified_owned(),
                Code::Behind.into(),
                about(p, true),
            );
        }
        return find(p, None);
    }
    if p.health.is_suspended() {
        return ReadStep::Park(
            p.parked.clone().notified_owned(),
            Code::NotServing.into(),
            about(p, false),
        );
    }
    if !p.core.leads() {
        return ReadStep::Answer(R::reply(Err(Code::TableIsFollower.into()), about(p, true)));
    }
    if !p.has_applied_inherited_entries() {
        // Entries that earlier leaders acknowledged must be visible first.
        let parked = p.parked.clone().notified_owned();
        return ReadStep::Park(parked, Code::NotServing.into(), about(p, false));
    }
    if target.epoch != 0 && target.epoch != p.core.epoch().0 {
        return ReadStep::Answer(R::reply(Err(Code::StaleEpoch.into()), about(p, true)));
    }
    // Only the permit check after the read is decisive (R11). This early check avoids wasted work.
    match check_read_permit(&shard, p, since) {
        // Errors such as an unknown key are answers, too, and need the permit.
        Ok(()) => find(p, Some(p.core.epoch())),
        Err(refusal) => handle_missing_permit(&shard, p, refusal, about(p, true)),
    }
}

/// Checks, after the values have been read, whether the result may be returned.
fn confirm_read<R: Read>(
    node: &Node,
    request: &R,
    since: Millis,
    read: Result<(R::Reply, usize), ReadFailure>,
    epoch: Option<Epoch>,
    found: ReplyMetadata,
) -> ReadStep<R> {
    let key = key_of(request.target());
    let (result, examined) = match read {
        Ok(read) => read,
        // The permit was valid when the view was captured.
        Err(ReadFailure::Refused(refusal)) => {
            return ReadStep::Answer(R::reply(Err(refusal), found));
        }
        Err(ReadFailure::NeedsMemory(bytes)) => return ReadStep::Reserve(bytes),
        Err(ReadFailure::Unreadable(error)) => {
            let reason = error.to_string();
            let refusal = quarantined(&reason);
            // After a snapshot, the log of the view may have been deleted. Otherwise the replica is corrupt (R30).
            let is_current = node.with_shard(key, |context| {
                let p = context
                    .shard
                    .partitions
                    .get(&key)
                    .filter(|p| generation(p) == found.generation);
                let is_current = p.is_some();
                if p.is_some_and(|p| p.health.is_intact()) {
                    quarantine(context, key, reason);
                }
                is_current
            });
            return if is_current {
                ReadStep::Answer(R::reply(Err(refusal), found))
            } else {
                ReadStep::Retry
            };
        }
    };
    let Some(epoch) = epoch else { return ReadStep::Answer(R::reply(Ok(result), found)) };
    let shard = node.shard(key);
    let Some(p) = visible_replica(request, &shard, key) else {
        return ReadStep::Answer(R::reply(
            Err(Code::TableNotFound.into()),
            ReplyMetadata::default(),
        ));
    };
    p.work.add_reply(examined, R::returned_bytes(&result));
    let about = |hint| reply_metadata(node, &shard, p, key, hint);
    if !p.core.leads() || p.core.epoch() != epoch {
        return ReadStep::Answer(R::reply(Err(Code::TableIsFollower.into()), about(true)));
    }
    match check_read_permit(&shard, p, since) {
        Ok(()) => ReadStep::Answer(R::reply(Ok(result), found)),
        Err(refusal) => handle_missing_permit(&shard, p, refusal, about(true)),
    }
}

fn handle_missing_permit<R: Read>(
    shard: &Shard,
    p: &LocalReplica,
    refusal: message::Refusal,
    about: ReplyMetadata,
) -> ReadStep<R> {
    match refusal {
        message::Refusal::LeaseExpired | message::Refusal::NotServing => {
            // A serving leader waits for a permit; otherwise the read waits for the leader to serve.
            let notify =
                if refusal == message::Refusal::NotServing { &p.parked } else { &shard.permitted };
            let parked = notify.clone().notified_owned();
            if p.store.table().options.read == schema::Read::Confirm {
                request_permits(shard, p);
            }
            ReadStep::Park(
                parked,
                code_of(refusal).into(),
                ReplyMetadata { leader: String::new(), ..about },
            )
        }
        refusal => ReadStep::Answer(R::reply(Err(code_of(refusal).into()), about)),
    }
}

fn quarantined(reason: &str) -> Refusal {
    Refusal::new(Code::Quarantined, format!("{}: {reason}", Code::Quarantined.text()))
}

fn check_read_permit(
    shard: &Shard,
    p: &LocalReplica,
    since: Millis,
) -> Result<(), message::Refusal> {
    p.core.may_read(since, Millis::now(), &shard.env())
}

/// Requests a read permit from all followers (R38). One request serves all reads that arrived before it.
fn request_permits(shard: &Shard, p: &LocalReplica) {
    let replicas = p.core.view().map_or(&[][..], |view| &view.replicas);
    for outgoing in shard.outgoing.values().filter(|o| replicas.contains(&o.peer)) {
        outgoing.queue.fill(|b| b.asked_at = Millis::now().0);
    }
}

/// Rejects a key that belongs to another partition or that no row can have, because an empty result would be
/// misleading.
pub(super) fn check_key(
    p: &LocalReplica,
    target: pb::Target,
    index: u32,
    key: &[u8],
) -> Result<(), Refusal> {
    let table = p.store.table();
    table.indexes.get(index as usize).map_or(Ok(()), |index| index.check_key(key))?;
    route::check(key, target.pid, table.partition_num)
}

pub(super) fn split_outcome<R: Default>(
    outcome: Result<R, Refusal>,
) -> (R, Option<stela_proto::common::Status>) {
    match outcome {
        Ok(reply) => (reply, wire::ok()),
        Err(refusal) => (R::default(), wire::refused(&refusal)),
    }
}
