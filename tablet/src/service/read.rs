//! Reads. The leader checks its permit after it has found the rows (R11); without a permit the read waits for one.
//! Other replicas serve a read only if the client asks for that. Their reply has the offset up to which they are
//! readable.
//!
//! Rows are found under the lock of their shard, and their values are read without it, so that page faults delay only
//! the read that causes them. Reads that may cause them run on a thread of their own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_proto::tablet as pb;
use stela_replica::message;
use stela_shard::replica::ReadPosition;
use stela_shard::restart::quarantine;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::wire;
use stela_types::{route, schema};
use tokio::sync::futures::OwnedNotified;

use crate::node::{Node, Shard};
use crate::read_latency::ReadKind;
use crate::replica::LocalReplica;
use crate::store::values::Damaged;
use crate::workers::Turn;
use crate::write::code_of;

/// How long a read waits for a permit, or for the leader to serve.
const PARKED: Duration = Duration::from_secs(1);

/// A query of at most this many rows neither queues behind long ones nor runs at their low priority.
const SHORT_QUERY_ROWS: usize = 256;

/// What a reply has besides its result.
#[derive(Default)]
pub(super) struct About {
    pub(super) leader: String,
    pub(super) epoch: Epoch,
    pub(super) commit: Offset,
    /// How often the replica had been rebuilt.
    rebuilt: u64,
}

/// A read of one partition.
pub(super) trait Read {
    /// The reply.
    type Reply: Send + 'static;
    /// The rows that were found, without their values.
    type Found: Send + 'static;
    /// The name of such reads among the figures.
    const KIND: ReadKind;
    /// An estimate of a large reply, in bytes.
    const REPLY_BYTES: usize = 4 << 20;

    fn target(&self) -> pb::Target;
    fn find(&self, node: &Node, partition: &LocalReplica) -> Result<Self::Found, Refusal>;
    fn read(found: Self::Found) -> Result<Self::Reply, Damaged>;
    fn reply(outcome: Result<Self::Reply, Refusal>, about: About) -> Self::Reply;

    /// If any replica may serve it: what that must show at least, if the offset is not 0. The offset comes with the number
    /// of unclean elections that were known when the client received it (R35).
    fn at_any(&self) -> Option<(u64, Offset)> {
        None
    }

    /// Whether it may be about a dropped table, which users do not see.
    fn sees_dropped(&self) -> bool {
        false
    }

    /// Whether it examines many more rows than it returns. Then it runs on one of the [workers](crate::workers).
    fn is_long(&self) -> bool {
        false
    }

    /// An upper bound of the rows that a [long](Self::is_long) read examines, if that is cheap to find.
    fn max_rows(&self, _partition: &LocalReplica) -> Option<usize> {
        None
    }
    /// For how many reads it counts among those that wait. The reply to a long one may be large.
    fn weight(&self) -> u32 {
        if self.is_long() { 16 } else { 1 }
    }
}

/// A read that a session can have.
pub(super) trait InSession: Read {
    /// Adds the reply to the answers of a session.
    fn answer(id: u64, reply: Self::Reply, to: &mut pb::SessionAnswer);
}

/// The replica that a read is about, if it may see it.
fn seen<'a, R: Read>(request: &R, shard: &'a Shard, key: PartitionKey) -> Option<&'a LocalReplica> {
    let p = shard.partitions.get(&key)?;
    let dropped = || matches!(p.store.table().hidden, Some(schema::Hidden::Dropped(_)));
    (p.is_shown() || (request.sees_dropped() && dropped())).then_some(p)
}

enum Look<R: Read> {
    Answer(R::Reply),
    /// Wait until something has changed; a change after the look is noticed.
    Park(OwnedNotified, Refusal, About),
    /// Read the values without the lock. The epoch is set if only the leader of that epoch may answer.
    Read(R::Found, Option<Epoch>, About),
}

/// Serves a read that arrived at `since`, at once or when a permit has arrived. The reply is built only while the account has
/// room, and the caller must charge it before it waits for anything.
pub(super) async fn served<R: Read>(
    node: &Arc<Node>,
    request: &R,
    since: Millis,
    account: &Account,
) -> R::Reply {
    let deadline = tokio::time::Instant::now() + PARKED;
    loop {
        if let Err(busy) = account.admit().await {
            return R::reply(Err(busy), About::default());
        }
        let mut turn = if needs_worker(node, request) { Some(Turn::next().await) } else { None };
        if turn.is_some() && !account.has_room(0) {
            continue;
        }
        let mut look = look(node, request, since);
        if let Look::Read(found, epoch, about) = look {
            // Many reads can be on other threads at a time, so they are charged in advance.
            let is_deferred = request.is_long() || node.cold.load(Ordering::Relaxed);
            let _estimate = is_deferred.then(|| account.charge(R::REPLY_BYTES));
            let work = move || R::read(found);
            let read = match turn.take() {
                Some(turn) => turn.run(work).await,
                None if is_deferred => tokio::task::spawn_blocking(work).await,
                None => Ok(work()),
            };
            let read = read.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()));
            look = confirm::<R>(node, request, since, read, epoch, about);
        }
        drop(turn);
        let (parked, refusal, about) = match look {
            Look::Answer(reply) => return reply,
            Look::Park(parked, refusal, about) => (parked, refusal, about),
            Look::Read(..) => continue,
        };
        // A change by the clock alone causes no notification: look again soon.
        let again = (tokio::time::Instant::now() + Duration::from_millis(20)).min(deadline);
        if tokio::time::timeout_at(again, parked).await.is_err()
            && tokio::time::Instant::now() >= deadline
        {
            return R::reply(Err(refusal), about);
        }
    }
}

fn needs_worker<R: Read>(node: &Node, request: &R) -> bool {
    let key = key_of(request.target());
    let max_rows = || request.max_rows(node.shard(key).partitions.get(&key)?);
    request.is_long() && max_rows().is_none_or(|rows| rows > SHORT_QUERY_ROWS)
}

/// Serves a read that arrived at `since`, if that needs no waiting.
pub(super) fn at_once<R: Read>(
    node: &Node,
    request: &R,
    since: Millis,
    account: &Account,
) -> Option<R::Reply> {
    if request.is_long() || !account.has_room(0) {
        return None;
    }
    let mut look = look(node, request, since);
    if let Look::Read(found, epoch, about) = look {
        if node.cold.load(Ordering::Relaxed) {
            return None;
        }
        look = confirm::<R>(node, request, since, R::read(found), epoch, about);
    }
    match look {
        Look::Answer(reply) => Some(reply),
        Look::Park(..) | Look::Read(..) => None,
    }
}

pub(super) fn key_of(target: pb::Target) -> PartitionKey {
    PartitionKey::new(target.tid, target.pid)
}

fn about(node: &Node, shard: &Shard, p: &LocalReplica, key: PartitionKey, hint: bool) -> About {
    About {
        leader: if hint { node.leader_hint(shard, key) } else { String::new() },
        epoch: p.core.epoch(),
        commit: p.applied,
        rebuilt: p.rebuilt,
    }
}

fn look<R: Read>(node: &Node, request: &R, since: Millis) -> Look<R> {
    let target = request.target();
    let key = key_of(target);
    let shard = node.shard(key);
    let about = |p: &LocalReplica, hint: bool| about(node, &shard, p, key, hint);
    let Some(p) = seen(request, &shard, key) else {
        return Look::Answer(R::reply(Err(Code::TableNotFound.into()), About::default()));
    };
    if let Some(why) = p.health.quarantine() {
        return Look::Answer(R::reply(Err(quarantined(why)), about(p, true)));
    }
    if let Some(loading) = p.loading() {
        let parked = p.parked.clone().notified_owned();
        return Look::Park(parked, loading.refusal(), about(p, true));
    }
    let find = |p: &LocalReplica, epoch: Option<Epoch>| match request.find(node, p) {
        Ok(found) => Look::Read(found, epoch, about(p, false)),
        // This replica may not know yet of an index that others have, or that it is filled.
        Err(refusal)
            if matches!(refusal.code, Code::IndexNotFound | Code::IndexFilling)
                && !p.core.leads() =>
        {
            Look::Answer(R::reply(Err(Code::Behind.into()), about(p, true)))
        }
        Err(refusal) => Look::Answer(R::reply(Err(refusal), about(p, false))),
    };
    if let Some((uncleans, offset)) = request.at_any() {
        if p.awaits_copy(node.tablet()) {
            return Look::Answer(R::reply(Err(Code::TableLoading.into()), about(p, true)));
        }
        let known = p.core.view().map_or(0, |v| v.uncleans);
        if offset > Offset(0) && uncleans < known {
            // The client may have read entries that an unclean election has lost (R16).
            let text = format!("{}: leaders were elected uncleanly since", Code::Behind.text());
            return Look::Answer(R::reply(Err(Refusal::new(Code::Behind, text)), about(p, true)));
        }
        if offset > Offset(0)
            && p.visible_position() < (ReadPosition { unclean_elections: uncleans, offset })
        {
            // A leader has everything that there is. What it alone had acknowledged may be lost (R34).
            if p.core.leads() && p.shows_all() && permitted(&shard, p, since).is_ok() {
                return find(p, Some(p.core.epoch()));
            }
            return Look::Park(
                p.parked.clone().notified_owned(),
                Code::Behind.into(),
                about(p, true),
            );
        }
        return find(p, None);
    }
    if p.health.is_suspended() {
        return Look::Park(
            p.parked.clone().notified_owned(),
            Code::NotServing.into(),
            about(p, false),
        );
    }
    if !p.core.leads() {
        return Look::Answer(R::reply(Err(Code::TableIsFollower.into()), about(p, true)));
    }
    if !p.shows_all() {
        // Earlier leaders have acknowledged these entries.
        let parked = p.parked.clone().notified_owned();
        return Look::Park(parked, Code::NotServing.into(), about(p, false));
    }
    if target.epoch != 0 && target.epoch != p.core.epoch().0 {
        return Look::Answer(R::reply(Err(Code::StaleEpoch.into()), about(p, true)));
    }
    // The permit after the work decides (R11). This check saves the work if there is none.
    match permitted(&shard, p, since) {
        // Errors such as an unknown key are answers, too, and need the permit.
        Ok(()) => find(p, Some(p.core.epoch())),
        Err(refusal) => unpermitted(&shard, p, refusal, about(p, true)),
    }
}

/// Checks after the work whether the result may be returned.
fn confirm<R: Read>(
    node: &Node,
    request: &R,
    since: Millis,
    read: Result<R::Reply, Damaged>,
    epoch: Option<Epoch>,
    found: About,
) -> Look<R> {
    let key = key_of(request.target());
    let result = match read {
        Ok(reply) => reply,
        Err(damaged) => {
            let why = damaged.to_string();
            let refusal = quarantined(&why);
            // The copy is damaged (R30), unless it has been replaced since.
            node.act(key, |section| {
                let here = |p: &&LocalReplica| p.rebuilt == found.rebuilt && p.health.is_whole();
                if section.shard.partitions.get(&key).filter(here).is_some() {
                    quarantine(section, key, why);
                }
            });
            return Look::Answer(R::reply(Err(refusal), found));
        }
    };
    let Some(epoch) = epoch else { return Look::Answer(R::reply(Ok(result), found)) };
    let shard = node.shard(key);
    let Some(p) = seen(request, &shard, key) else {
        return Look::Answer(R::reply(Err(Code::TableNotFound.into()), About::default()));
    };
    let about = |hint| about(node, &shard, p, key, hint);
    if !p.core.leads() || p.core.epoch() != epoch {
        return Look::Answer(R::reply(Err(Code::TableIsFollower.into()), about(true)));
    }
    match permitted(&shard, p, since) {
        Ok(()) => Look::Answer(R::reply(Ok(result), found)),
        Err(refusal) => unpermitted(&shard, p, refusal, about(true)),
    }
}

fn unpermitted<R: Read>(
    shard: &Shard,
    p: &LocalReplica,
    refusal: message::Refusal,
    about: About,
) -> Look<R> {
    match refusal {
        message::Refusal::LeaseExpired | message::Refusal::NotServing => {
            // A leader that serves waits for a permit.
            let what =
                if refusal == message::Refusal::NotServing { &p.parked } else { &shard.permitted };
            let parked = what.clone().notified_owned();
            if p.store.table().options.read == schema::Read::Confirm {
                ask(shard, p);
            }
            Look::Park(parked, code_of(refusal).into(), About { leader: String::new(), ..about })
        }
        refusal => Look::Answer(R::reply(Err(code_of(refusal).into()), about)),
    }
}

fn quarantined(why: &str) -> Refusal {
    Refusal::new(Code::Quarantined, format!("{}: {why}", Code::Quarantined.text()))
}

fn permitted(shard: &Shard, p: &LocalReplica, since: Millis) -> Result<(), message::Refusal> {
    p.core.may_read(since, Millis::now(), &shard.env())
}

/// Asks all followers for a permit (R38). One request serves all reads that arrived before it.
fn ask(shard: &Shard, p: &LocalReplica) {
    let replicas = p.core.view().map_or(&[][..], |view| &view.replicas);
    for outgoing in shard.outgoing.values().filter(|o| replicas.contains(&o.peer)) {
        outgoing.queue.fill(|b| b.asked_at = Millis::now().0);
    }
}

/// Refuses a key of another partition, and one that no row can have: an answer from here would say that it has no rows.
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

pub(super) fn split<R: Default>(
    outcome: Result<R, Refusal>,
) -> (R, Option<stela_proto::common::Status>) {
    match outcome {
        Ok(reply) => (reply, wire::ok()),
        Err(refusal) => (R::default(), wire::refused(&refusal)),
    }
}
