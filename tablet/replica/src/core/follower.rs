//! The follower role. A follower joins the leader of the highest epoch that it knows, and stores the entries that this
//! leader ships.
//!
//! Invariants: no message is sent in an epoch before the epoch's record is synced (R2), and messages of an epoch below
//! the highest known one are ignored (R3). Each connection has its own join handshake, identified by a nonce. A
//! handshake truncates the log at most once, and never removes entries that were acknowledged in this epoch or are
//! known to be committed (R4).
//!
//! After the handshake, the log is a prefix of the leader's, so the follower acknowledges its last entry that is as
//! durable as the table requires. When it learns of a higher epoch, it sends `Left` on every connection on which it has
//! sent `Hello` (R11).
//!
//! A corrupt replica (R30) also stores the epoch and sends `Hello`, so that it only listens to the leader of the
//! highest known epoch (R2, R3). It requests a snapshot and acknowledges nothing. The same applies to a replica whose
//! log diverges from the leader's inside its snapshot. The replica discards its data only after the leader has
//! confirmed that it cannot be in the in-sync set, and only if no later message of the epoch supersedes that reply.
//!
//! A replica that has committed entries which its leader lacks is marked as diverged for that epoch. It is neither
//! truncated nor rebuilt, and takes no part in replication. One of the two has lost data, and a later epoch decides
//! which: the replica then either rejoins or leads.
//!
//! The handshake moves to another connection when `Lead` arrives there, or when its own connection closes. A leader
//! that has reconnected sends `Lead` first, and resends it to a follower that does not acknowledge.

use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};

use super::base::{CommonState, StepContext};
use crate::invariant::invariant;
use crate::message::{Conn, Output, ToFollower, ToLeader};
use crate::mutations::Mutations;

/// The stage of a join handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JoinStage {
    /// The epoch is being stored.
    Storing,
    /// `Hello` has been sent, and the reply is outstanding.
    HelloSent,
    /// The leader has replied that the follower needs a snapshot.
    Fetching,
    /// The log matches the leader's. The value is the last acknowledged offset.
    Joined(Option<Offset>),
}

/// A join handshake with the leader on one connection.
#[derive(Clone, Copy, Debug)]
struct JoinHandshake {
    conn: Conn,
    nonce: u64,
    stage: JoinStage,
}

impl JoinHandshake {
    /// Returns whether a reply with `nonce` is the first reply to this handshake (R4).
    fn awaits_reply(&self, nonce: u64) -> bool {
        (self.nonce, self.stage) == (nonce, JoinStage::HelloSent)
    }
}

/// A follower in the stored epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct Follower {
    /// The leader, known from its own messages.
    leader: Option<(TabletId, Incarnation)>,
    handshake: Option<JoinHandshake>,
    /// The connections on which `Hello` was sent in this epoch. The leader relies on permits from these connections.
    greeted: Vec<Conn>,
    /// The highest offset acknowledged in this epoch.
    acked: Offset,
    /// Whether the log diverges from the leader's inside the snapshot, which cannot be truncated.
    snapshot_conflicts: bool,
}

/// The sender of a message, and its connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) conn: Conn,
    pub(super) peer: TabletId,
    pub(super) incarnation: Incarnation,
}

impl Follower {
    /// Asserts the invariants of a follower.
    pub(super) fn check_invariants(&self, base: &CommonState) {
        invariant!(
            self.acked <= base.log.last(),
            "the log lacks entries that were acknowledged in this epoch"
        );

        if let Some(handshake) = &self.handshake {
            invariant!(base.diverged_in.is_none(), "a diverged replica must not join");
            invariant!(
                handshake.stage == JoinStage::Storing || self.greeted.contains(&handshake.conn),
                "Hello was sent, but its connection was not recorded"
            );
            invariant!(self.leader.is_some(), "a handshake needs a leader");

            if let JoinStage::Joined(last_ack) = handshake.stage {
                invariant!(last_ack <= Some(self.acked), "an acknowledgement was not recorded");
                invariant!(!base.corrupt, "a corrupt replica must be rebuilt before it joins");
                invariant!(!self.snapshot_conflicts, "a conflicting snapshot must be replaced");
            }
        }
    }

    /// The leader in the stored epoch, if it has sent a message.
    pub(super) fn leader(&self) -> Option<(TabletId, Incarnation)> {
        self.leader
    }

    /// Returns whether the follower has acknowledged an entry in this epoch, which makes its log a prefix of the
    /// leader's.
    pub(super) fn has_joined(&self) -> bool {
        self.acked > Offset(0)
    }

    /// Returns whether the follower is waiting for a snapshot.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.handshake.is_some_and(|handshake| handshake.stage == JoinStage::Fetching)
    }

    /// Leaves the current epoch because a higher one is known. The old leader must be notified before it gets another
    /// permit, which covers all partitions of the two tablets and would let it keep reading this one (R11).
    pub(super) fn leave(
        &mut self,
        epoch: Epoch,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        invariant!(epoch > base.log.epoch(), "only a later epoch ends a follower's handshake");

        self.record_grants(base, ctx);
        for conn in self.greeted.drain(..) {
            out.push(Output::SendLeader(conn, ToLeader::Left { epoch }));
        }
        self.handshake = None;
    }

    /// Handles a closed connection, and records the permits that the leader may still hold. A handshake on that
    /// connection moves to another one on which `Hello` was sent, because the leader may have nothing to send that
    /// would trigger a new handshake.
    pub(super) fn on_disconnected(
        &mut self,
        conn: Conn,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        if self.greeted.contains(&conn) {
            self.record_grants(base, ctx);
            self.greeted.retain(|greeted_conn| *greeted_conn != conn);
        }

        if self.handshake.is_some_and(|handshake| handshake.conn == conn) {
            self.handshake = None;
            if let Some(other) = self.greeted.last() {
                self.start_handshake(*other, base, out);
            }
        }
    }

    /// Records the last permit granted to the leader. A permit covers this partition only on connections on which
    /// `Hello` was sent.
    fn record_grants(&self, base: &mut CommonState, ctx: StepContext<'_>) {
        if let Some((peer, _)) = self.leader
            && !self.greeted.is_empty()
        {
            base.past_grants.left(peer, ctx.env.grants.last(peer));
        }
    }

    /// Sends the messages that were waiting for a log sync.
    pub(super) fn on_synced<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        match self.handshake {
            Some(JoinHandshake { stage: JoinStage::Storing, conn, .. })
                if base.log.is_settled() =>
            {
                self.send_hello(conn, base, out)
            }
            Some(JoinHandshake { stage: JoinStage::Joined(_), .. }) => {
                self.acknowledge::<V>(base, out)
            }
            _ => {}
        }
    }

    /// Handles `Lead` by starting a handshake on its connection. `epoch` must not be below any known epoch.
    pub(super) fn on_lead<V: Mutations>(
        &mut self,
        sender: Sender,
        epoch: Epoch,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        invariant!(epoch >= base.known_epoch(), "cannot follow the superseded epoch {epoch}");

        base.clear_divergence_before(epoch, out);
        if base.diverged_in.is_some() {
            return;
        }

        let leader = (sender.peer, sender.incarnation);
        if epoch > base.log.epoch() {
            self.leave(epoch, base, ctx, out);
            base.store_epoch(epoch, false, out);
            *self = Self { leader: Some(leader), ..Self::default() };
        } else if !V::resume_epoch()
            && self.leader.is_some_and(|current_leader| current_leader != leader)
        {
            // A second leader of one epoch would write other entries with the same offsets and epoch (R1).
            return;
        }

        invariant!(epoch == base.log.epoch(), "cannot join an epoch that is not stored");
        self.leader = Some(leader);
        self.start_handshake(sender.conn, base, out);
    }

    /// Starts a new handshake on `conn`.
    fn start_handshake(&mut self, conn: Conn, base: &mut CommonState, out: &mut Vec<Output>) {
        assert!(self.leader.is_some(), "cannot join without a leader");

        if base.log.is_settled() {
            self.send_hello(conn, base, out);
        } else {
            self.handshake = Some(JoinHandshake { conn, nonce: 0, stage: JoinStage::Storing });
        }
    }

    fn send_hello(&mut self, conn: Conn, base: &mut CommonState, out: &mut Vec<Output>) {
        invariant!(base.diverged_in.is_none(), "a diverged replica must not join");

        let nonce = base.next_nonce();
        self.handshake = Some(JoinHandshake { conn, nonce, stage: JoinStage::HelloSent });
        if !self.greeted.contains(&conn) {
            self.greeted.push(conn);
        }

        let hello = ToLeader::Hello {
            epoch: base.log.epoch(),
            nonce,
            history: base.log.epochs().clone(),
            last: base.log.last(),
            rebuild: base.corrupt || self.snapshot_conflicts,
        };
        out.push(Output::SendLeader(conn, hello));
    }

    /// Handles a message of the stored epoch, or of any epoch under mutation B3.
    pub(super) fn on_message<V: Mutations>(
        &mut self,
        sender: Sender,
        message: ToFollower,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        if base.diverged_in.is_some() {
            return;
        }
        if let ToFollower::Records { entries, commit, .. } = &message
            && V::no_epoch_check()
        {
            return self.append_unchecked::<V>(entries, *commit, base, out);
        }

        // A message counts only if this epoch's leader sent it on the connection of the current handshake.
        if self.leader != Some((sender.peer, sender.incarnation)) {
            return;
        }
        let Some(handshake) = self.handshake else {
            // The joined connection has closed, so start a handshake on this one.
            return self.start_handshake(sender.conn, base, out);
        };
        if handshake.conn != sender.conn {
            return;
        }

        match message {
            ToFollower::CommonPoint { nonce, offset, unclean, .. } => {
                let is_expected =
                    handshake.awaits_reply(nonce) && !base.corrupt && !self.snapshot_conflicts;
                if is_expected || (V::repeat_truncate() && handshake.stage != JoinStage::Storing) {
                    self.truncate_divergent_tail::<V>(handshake, offset, unclean, base, out);
                }
            }
            ToFollower::NeedSnapshot { nonce, common, offset, unclean, .. } => {
                if handshake.awaits_reply(nonce)
                    && !self.check_divergence(common, unclean, base, out)
                {
                    self.handshake =
                        Some(JoinHandshake { stage: JoinStage::Fetching, ..handshake });
                    let Sender { peer, incarnation, .. } = sender;
                    out.push(Output::FetchSnapshot { peer, incarnation, common, offset });
                }
            }
            // Records of the previous handshake may still arrive between `Hello` and its reply.
            ToFollower::Records { prev, entries, commit, .. } => {
                if matches!(handshake.stage, JoinStage::Joined(_)) {
                    self.append::<V>(handshake.conn, prev, &entries, commit, base, out);
                }
            }
            ToFollower::Commit { commit, .. } => {
                if matches!(handshake.stage, JoinStage::Joined(_)) {
                    base.advance_commit(commit, out);
                }
            }
            ToFollower::Lead { .. } => {}
        }
    }

    /// Truncates the log after `common_offset`, the last entry shared with the leader. If that would remove committed
    /// entries, the replica is marked as diverged instead, unless the election was unclean (R4).
    fn truncate_divergent_tail<V: Mutations>(
        &mut self,
        handshake: JoinHandshake,
        common_offset: Offset,
        unclean: bool,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        assert!(handshake.stage != JoinStage::Storing, "cannot truncate before sending Hello");

        let last = base.log.last();

        // A correct leader never reports a common point past the end of the follower's log.
        if common_offset > last {
            return;
        }

        if common_offset < last {
            if !V::repeat_truncate() && self.check_divergence(common_offset, unclean, base, out) {
                return;
            }
            if common_offset < base.snapshot {
                // Request a snapshot. The data is discarded once the leader confirms that the in-sync set does not rely
                // on it.
                self.snapshot_conflicts = true;
                return self.send_hello(handshake.conn, base, out);
            }

            invariant!(common_offset >= self.acked, "cannot truncate acknowledged entries");
            invariant!(
                common_offset >= base.commit || unclean || base.lacks_split_point(),
                "cannot truncate committed entries"
            );
            let write = base.log.truncate(common_offset);
            out.push(Output::Truncate { write, to: common_offset });
            // Only an unclean election can roll back committed entries (R16).
            base.commit = base.commit.min(common_offset);
        }

        self.handshake = Some(JoinHandshake { stage: JoinStage::Joined(None), ..handshake });
        self.acknowledge::<V>(base, out);
    }

    /// Marks the replica as diverged and returns `true` if an entry after `common_offset` is acknowledged or committed
    /// (R4). Either this replica or the leader has then lost data, so the replica is neither truncated nor rebuilt.
    fn check_divergence(
        &mut self,
        common_offset: Offset,
        unclean: bool,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) -> bool {
        // A seed without the split point may end in entries that the parent never committed (S7).
        let may_roll_back = unclean || base.lacks_split_point();
        let protected_offset = if may_roll_back { self.acked } else { self.acked.max(base.commit) };
        if common_offset >= protected_offset {
            return false;
        }

        self.handshake = None;
        let epoch = base.log.epoch();
        let reason = format!(
            "the leader of epoch {epoch} has this copy's entries up to {common_offset} only, but those up to \
             {protected_offset} are committed or acknowledged"
        );
        base.mark_diverged(reason, out);
        true
    }

    /// Appends records that continue this log. If the preceding entry has the expected offset and epoch, both logs are
    /// equal up to it, because one leader wrote that entry after the same history (R5).
    fn append<V: Mutations>(
        &mut self,
        conn: Conn,
        prev: (Offset, Epoch),
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        invariant!(!base.corrupt, "a corrupt replica must not append");

        let Some(present_count) = count_present_entries(base, prev, entries) else {
            // There is a gap, or the leader's log differs from the one that was joined. Repeat the handshake, so that
            // the leader ships from the common point.
            return self.send_hello(conn, base, out);
        };

        self.append_from::<V>(present_count, entries, commit, base, out);
    }

    /// Appends `entries[from..]`, acknowledges what is durable, and adopts the leader's commit offset.
    fn append_from<V: Mutations>(
        &mut self,
        from: usize,
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        invariant!(from <= entries.len(), "index {from} is outside the received entries");

        if from < entries.len() {
            invariant!(entries[from].0 == base.log.last().next(), "the log would have a gap");
            let write = base.log.append_all(entries[from..].iter().map(|(_, epoch)| *epoch));
            out.push(Output::Append { write, from, to: entries.len() });
        }

        self.acknowledge::<V>(base, out);
        base.advance_commit(commit, out);
    }

    /// Appends records whose offsets continue this log, without checking their epochs (mutation B3).
    fn append_unchecked<V: Mutations>(
        &mut self,
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut CommonState,
        out: &mut Vec<Output>,
    ) {
        let next = base.log.last().next();
        if let Some(from) = entries.iter().position(|(offset, _)| *offset == next) {
            self.append_from::<V>(from, entries, commit, base, out);
        }
    }

    /// Acknowledges the durable end of the log if it has changed, once the epoch and any truncation are synced.
    fn acknowledge<V: Mutations>(&mut self, base: &CommonState, out: &mut Vec<Output>) {
        let Some(JoinHandshake { conn, nonce, stage: JoinStage::Joined(last_ack) }) =
            &mut self.handshake
        else {
            return;
        };

        let offset = base.log.durable_offset::<V>(base.me.options.sync);
        let may_send = base.log.is_settled() || V::ack_before_sync();
        if *last_ack == Some(offset) || !may_send {
            return;
        }

        *last_ack = Some(offset);
        self.acked = self.acked.max(offset);
        let ack = ToLeader::Ack { epoch: base.log.epoch(), nonce: *nonce, offset };
        out.push(Output::SendLeader(*conn, ack));
    }
}

/// Returns how many of `entries` are already in this log, or `None` if they do not continue it.
fn count_present_entries(
    base: &CommonState,
    prev: (Offset, Epoch),
    entries: &[(Offset, Epoch)],
) -> Option<usize> {
    let epochs = base.log.epochs();
    let last = base.log.last();
    let (mut prev_offset, mut prev_epoch) = prev;
    if prev_offset > last || epochs.epoch_at(prev_offset) != prev_epoch {
        return None;
    }

    let mut present_count = 0;
    for (offset, epoch) in entries {
        // Offsets must be contiguous, and epochs must neither decrease nor exceed the leader's.
        if *offset != prev_offset.next() || *epoch < prev_epoch || *epoch > base.log.epoch() {
            return None;
        }

        // An entry that is shipped again must match the stored one.
        if *offset <= last {
            if epochs.epoch_at(*offset) != *epoch {
                return None;
            }
            present_count += 1;
        }

        prev_offset = *offset;
        prev_epoch = *epoch;
    }

    Some(present_count)
}
