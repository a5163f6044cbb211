//! The read path. The leader checks its read permit after it has found the rows (R11), and waits if it has none.
//! Followers serve a read only if the client allows it, and their reply includes the offset that they have applied.
//!
//! A [view](stela_engine::read::view) of the rows is captured under the shard lock, and read without it, so a page
//! fault delays only the read that caused it. [`read_scheduling`](super::read_scheduling) drives these steps.

use stela_common::clock::Millis;
use stela_common::log::Log;
use stela_engine::read::view::KeyView;
use stela_engine::rows::error::{ReadFailure, ReadMemory};
use stela_proto::tablet as pb;
use stela_replica::message;
use stela_shard::replica::ReadPosition;
use stela_shard::restart::quarantine;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::{schema, wire};
use tokio::sync::futures::OwnedNotified;

use super::read_latency::ReadKind;
use crate::node::{Node, Shard};
use crate::replica::LocalReplica;
use crate::write::code_of;

/// The slots of the wait queue that a long read takes. Any other read takes one.
const LONG_READ_WEIGHT: u32 = 16;

/// The replica state that accompanies a reply.
#[derive(Default)]
pub(super) struct ReplyMetadata {
    pub(super) leader: String,
    pub(super) epoch: Epoch,
    pub(super) commit: Offset,
    /// The generation of the replica at the time of the read.
    generation: Generation,
}

/// Identifies the files from which a replica reads. A view of another generation is outdated.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Generation {
    rebuild_count: u64,
    snapshot_id: Option<u64>,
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

    /// Returns the partition, and the epoch that the client expects.
    fn target(&self) -> pb::Target;

    /// Captures the view of the rows, while the shard is locked.
    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal>;

    /// Returns the reply, and the number of examined rows if that can be much more than it returns.
    fn read(
        view: Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(Self::Reply, usize), ReadFailure>;

    /// Completes a reply with its status and the replica's state.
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

    /// Returns whether the read counts as [large](super::large_reads), whatever it finds.
    fn is_large(&self) -> bool {
        false
    }

    /// Returns whether the read examines many more rows than it returns, and so runs on one of the
    /// [workers](crate::node::workers).
    fn is_long(&self) -> bool {
        false
    }

    /// Returns whether the rows that were found make the read [long](Self::is_long) after all.
    fn is_bulky(_view: &Self::Found) -> bool {
        false
    }

    /// Returns the key and the range of time to which a [long](Self::is_long) read is confined, if there is one.
    fn extent(&self, _replica: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        None
    }

    /// Returns the approximate size of the rows in a reply.
    fn returned_bytes(_reply: &Self::Reply) -> usize {
        0
    }

    /// Returns how many slots of the wait queue the read takes. Long reads take more, because their replies may be
    /// large.
    fn weight(&self) -> u32 {
        if self.is_long() { LONG_READ_WEIGHT } else { 1 }
    }
}

/// A read that can be sent within a session.
pub(super) trait SessionRead: Read {
    /// Adds the reply to the answers of a session.
    fn answer(id: u64, reply: Self::Reply, message: &mut pb::SessionAnswer);

    /// Returns the approximate memory that the caller needs to receive and decode the reply.
    fn decoded_bytes(reply: &Self::Reply) -> usize;
}

pub(super) fn key_of(target: pb::Target) -> PartitionKey {
    PartitionKey::new(target.tid, target.pid)
}

/// Returns the target replica, if its table is visible to this request.
fn visible_replica<'a, R: Read>(
    request: &R,
    shard: &'a Shard,
    key: PartitionKey,
) -> Option<&'a LocalReplica> {
    let replica =
        shard.partitions.get(&key).filter(|replica| replica.is_target(request.target()))?;
    let dropped = || matches!(replica.store.table().hidden, Some(schema::Hidden::Dropped(_)));
    (replica.is_table_visible() || (request.sees_dropped() && dropped())).then_some(replica)
}

/// What a read does next.
pub(super) enum ReadStep<R: Read> {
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

impl<R: Read> ReadStep<R> {
    fn reject(refusal: impl Into<Refusal>, metadata: ReplyMetadata) -> Self {
        Self::Answer(R::reply(Err(refusal.into()), metadata))
    }

    /// Waits for a change of the replica. The client gets `refusal` if the read times out.
    fn park(replica: &LocalReplica, refusal: impl Into<Refusal>, metadata: ReplyMetadata) -> Self {
        Self::Park(replica.parked.clone().notified_owned(), refusal.into(), metadata)
    }
}

/// The replica that a read addresses, while its shard is locked.
struct ReadTarget<'a> {
    node: &'a Node,
    shard: &'a Shard,
    replica: &'a LocalReplica,
    key: PartitionKey,
}

impl ReadTarget<'_> {
    fn metadata(&self) -> ReplyMetadata {
        ReplyMetadata {
            leader: String::new(),
            epoch: self.replica.core.epoch(),
            commit: self.replica.applied,
            generation: generation(self.replica),
        }
    }

    /// Returns the metadata for a client that may have to try the leader.
    fn metadata_with_leader(&self) -> ReplyMetadata {
        ReplyMetadata { leader: self.node.leader_hint(self.shard, self.key), ..self.metadata() }
    }
}

fn generation(replica: &LocalReplica) -> Generation {
    Generation {
        rebuild_count: replica.rebuild_count,
        snapshot_id: replica.store.snapshot().map(|snapshot| snapshot.header().id),
    }
}

/// Locks the shard, checks that the replica may serve a read that arrived at `since`, and captures its view.
pub(super) fn locate_rows<R: Read>(node: &Node, request: &R, since: Millis) -> ReadStep<R> {
    let key = key_of(request.target());
    let shard = node.shard(key);
    let Some(replica) = visible_replica(request, &shard, key) else {
        return handle_missing_replica(node, request, key);
    };
    let target = ReadTarget { node, shard: &shard, replica, key };

    if let Err(refusal) =
        replica.store.check_signature(schema::Signature(request.target().signature))
    {
        return ReadStep::reject(refusal, target.metadata());
    }

    // Whatever its role, a replica serves nothing while its store is invalid or incomplete.
    if let Some(reason) = replica.health.quarantine() {
        return ReadStep::reject(quarantined(reason), target.metadata_with_leader());
    }
    if let Some(loading) = replica.loading() {
        return ReadStep::park(replica, loading.refusal(), target.metadata_with_leader());
    }
    if node.cluster.standby.awaits_first_copy(replica, key.pid) {
        let text = "table is loading: the partition has not received its first copy from the other cluster";
        let refusal = Refusal::new(Code::TableLoading, text);
        return ReadStep::reject(refusal, target.metadata_with_leader());
    }
    if replica.are_reads_blocked() {
        return ReadStep::park(replica, Code::NotServing, target.metadata());
    }

    match request.follower_read_bound() {
        Some((unclean_elections, offset)) => {
            let minimum = ReadPosition { unclean_elections, offset };
            locate_on_any_replica(&target, request, since, minimum)
        }
        None => locate_on_leader(&target, request, since),
    }
}

/// Rejects a read of a partition that has no replica here, unless it can wait for a seed. The shard must be locked.
fn handle_missing_replica<R: Read>(node: &Node, request: &R, key: PartitionKey) -> ReadStep<R> {
    let metadata = ReplyMetadata::default();
    if !node.splits.awaits_seed(key) {
        ReadStep::reject(Code::TableNotFound, metadata)
    } else if request.follower_read_bound().is_some() {
        ReadStep::reject(Code::TableLoading, metadata)
    } else {
        ReadStep::Park(
            node.splits.parked.clone().notified_owned(),
            Code::NotServing.into(),
            metadata,
        )
    }
}

/// Captures the view for a read that any replica may serve, once that has reached the client's `minimum` position.
fn locate_on_any_replica<R: Read>(
    target: &ReadTarget<'_>,
    request: &R,
    since: Millis,
    minimum: ReadPosition,
) -> ReadStep<R> {
    let ReadTarget { node, shard, replica, .. } = *target;
    if replica.awaits_initial_sync(node.tablet()) || replica.may_lack_split_point(target.key.pid) {
        return ReadStep::reject(Code::TableLoading, target.metadata_with_leader());
    }
    if minimum.offset == Offset(0) {
        return capture_view(target, request, None);
    }

    // The token may have the count of another cluster, which was the primary when it acknowledged the write.
    if minimum.offset <= replica.visible_position().offset
        && replica.markers_have_token(minimum.offset, minimum.unclean_elections)
    {
        return capture_view(target, request, None);
    }

    // The client may have read entries that an unclean election has lost (R16).
    if minimum.unclean_elections < replica.core.view().map_or(0, |view| view.uncleans) {
        let text = format!("{}: leaders were elected uncleanly since", Code::Behind.text());
        return ReadStep::reject(Refusal::new(Code::Behind, text), target.metadata_with_leader());
    }
    if replica.visible_position() >= minimum {
        return capture_view(target, request, None);
    }

    // The leader has all data that still exists. Writes acknowledged with `ack=leader` may have been lost (R34).
    // Its followers may have applied more than it has, for example while it waits for a seed (S6).
    if replica.core.leads()
        && replica.has_applied_inherited_entries()
        && replica.unapplied_entries() == 0
        && check_read_permit(shard, replica, since).is_ok()
    {
        return capture_view(target, request, Some(replica.core.epoch()));
    }
    ReadStep::park(replica, Code::Behind, target.metadata_with_leader())
}

/// Captures the view for a read that only the leader may serve.
fn locate_on_leader<R: Read>(target: &ReadTarget<'_>, request: &R, since: Millis) -> ReadStep<R> {
    let ReadTarget { shard, replica, .. } = *target;
    if replica.health.is_suspended() {
        return ReadStep::park(replica, Code::NotServing, target.metadata());
    }
    if !replica.core.leads() {
        return ReadStep::reject(Code::TableIsFollower, target.metadata_with_leader());
    }

    // Entries that earlier leaders acknowledged must be visible first.
    if !replica.has_applied_inherited_entries() {
        return ReadStep::park(replica, Code::NotServing, target.metadata());
    }

    let client_epoch = request.target().epoch;
    if client_epoch != 0 && client_epoch != replica.core.epoch().0 {
        return ReadStep::reject(Code::StaleEpoch, target.metadata_with_leader());
    }

    // Only the permit check after the read is decisive (R11). This early check avoids wasted work.
    match check_read_permit(shard, replica, since) {
        // Errors such as an unknown key are answers, too, and need the permit.
        Ok(()) => capture_view(target, request, Some(replica.core.epoch())),
        Err(refusal) => {
            handle_missing_permit(shard, replica, refusal, target.metadata_with_leader())
        }
    }
}

/// Finds the rows of a read. `epoch` is set if only the leader of that epoch may answer.
fn capture_view<R: Read>(
    target: &ReadTarget<'_>,
    request: &R,
    epoch: Option<Epoch>,
) -> ReadStep<R> {
    let ReadTarget { node, replica, .. } = *target;
    replica.work.add_request();

    match request.find(node, replica) {
        Ok(view) => ReadStep::Read(view, epoch, target.metadata()),
        // This replica may not know yet that the index exists or has been backfilled.
        Err(refusal)
            if matches!(refusal.code, Code::IndexNotFound | Code::IndexFilling)
                && !replica.core.leads() =>
        {
            ReadStep::reject(Code::Behind, target.metadata_with_leader())
        }
        // This replica has yet to apply a split, which a leader does soon.
        Err(refusal) if refusal.code == Code::NotServing && replica.core.leads() => {
            ReadStep::park(replica, refusal, target.metadata())
        }
        Err(refusal) if refusal.code == Code::NotServing => {
            ReadStep::reject(Code::Behind, target.metadata_with_leader())
        }
        Err(refusal) => ReadStep::reject(refusal, target.metadata()),
    }
}

/// Checks, after the values have been read, whether the result may be returned.
pub(super) fn confirm_read<R: Read>(
    node: &Node,
    request: &R,
    since: Millis,
    read: Result<(R::Reply, usize), ReadFailure>,
    epoch: Option<Epoch>,
    metadata: ReplyMetadata,
) -> ReadStep<R> {
    let key = key_of(request.target());
    let (result, examined) = match read {
        Ok(read) => read,
        // The permit was valid when the view was captured.
        Err(ReadFailure::Refused(refusal)) => return ReadStep::reject(refusal, metadata),
        Err(ReadFailure::NeedsMemory(bytes)) => return ReadStep::Reserve(bytes),
        Err(ReadFailure::Unreadable(error)) => {
            return handle_unreadable_view(node, key, error.to_string(), metadata);
        }
    };

    // A read that any replica may serve needs no permit.
    let Some(epoch) = epoch else { return ReadStep::Answer(R::reply(Ok(result), metadata)) };

    let shard = node.untimed_shard(key);
    let Some(replica) = visible_replica(request, &shard, key) else {
        return ReadStep::reject(Code::TableNotFound, ReplyMetadata::default());
    };
    replica.work.add_reply(examined, R::returned_bytes(&result));

    // The replica may have lost its leadership while the shard was unlocked.
    let target = ReadTarget { node, shard: &shard, replica, key };
    if !replica.core.leads() || replica.core.epoch() != epoch {
        return ReadStep::reject(Code::TableIsFollower, target.metadata_with_leader());
    }
    match check_read_permit(&shard, replica, since) {
        Ok(()) => ReadStep::Answer(R::reply(Ok(result), metadata)),
        Err(refusal) => {
            handle_missing_permit(&shard, replica, refusal, target.metadata_with_leader())
        }
    }
}

/// Retries a read whose view is outdated, because its log may have been deleted after a snapshot. Otherwise the replica
/// is corrupt, and is quarantined (R30).
fn handle_unreadable_view<R: Read>(
    node: &Node,
    key: PartitionKey,
    reason: String,
    metadata: ReplyMetadata,
) -> ReadStep<R> {
    let refusal = quarantined(&reason);
    let is_current = node.with_shard(key, |context| {
        let Some(replica) = context.shard.partitions.get(&key) else { return false };
        let is_current = generation(replica) == metadata.generation;
        if is_current && replica.health.is_intact() {
            quarantine(context, key, reason);
        }
        is_current
    });

    if is_current { ReadStep::reject(refusal, metadata) } else { ReadStep::Retry }
}

/// Parks a read if its permit may still arrive, and rejects it otherwise.
fn handle_missing_permit<R: Read>(
    shard: &Shard,
    replica: &LocalReplica,
    refusal: message::Refusal,
    metadata: ReplyMetadata,
) -> ReadStep<R> {
    match refusal {
        message::Refusal::LeaseExpired | message::Refusal::NotServing => {
            // A serving leader waits for a permit; otherwise the read waits for the leader to serve.
            let notify = if refusal == message::Refusal::NotServing {
                &replica.parked
            } else {
                &shard.permitted
            };
            let parked = notify.clone().notified_owned();
            if replica.store.table().options.read == schema::Read::Confirm {
                request_permits(shard, replica);
            }

            ReadStep::Park(
                parked,
                code_of(refusal).into(),
                ReplyMetadata { leader: String::new(), ..metadata },
            )
        }
        refusal => ReadStep::reject(code_of(refusal), metadata),
    }
}

fn quarantined(reason: &str) -> Refusal {
    Refusal::new(Code::Quarantined, format!("{}: {reason}", Code::Quarantined.text()))
}

fn check_read_permit(
    shard: &Shard,
    replica: &LocalReplica,
    since: Millis,
) -> Result<(), message::Refusal> {
    replica.core.may_read(since, Millis::now(), &shard.env())
}

/// Requests a read permit from all followers (R38). One request serves all reads that arrived before it.
fn request_permits(shard: &Shard, replica: &LocalReplica) {
    let replicas = replica.core.view().map_or(&[][..], |view| &view.replicas);
    for outgoing in shard.outgoing.values().filter(|stream| replicas.contains(&stream.peer)) {
        outgoing.queue.fill(|outbox| outbox.asked_at = Millis::now().0);
    }
}

/// Rejects a key that belongs to another partition or that no row can have, because an empty result would be
/// misleading.
pub(super) fn check_key(
    replica: &LocalReplica,
    target: pb::Target,
    index: u32,
    key: &[u8],
) -> Result<(), Refusal> {
    let table = replica.store.table();
    if let Some(definition) = table.indexes.get(index as usize) {
        definition.check_key(key)?;
    }
    replica.check_key(target, key)
}

pub(super) fn split_outcome<R: Default>(
    outcome: Result<R, Refusal>,
) -> (R, Option<stela_proto::common::Status>) {
    match outcome {
        Ok(reply) => (reply, wire::ok()),
        Err(refusal) => (R::default(), wire::refused(&refusal)),
    }
}
