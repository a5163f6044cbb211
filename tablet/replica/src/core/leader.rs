//! The leader role: its state, and its side of the replication streams.
//!
//! Invariants: nothing is sent before the epoch is synced (R2). A follower's message counts only if it arrives on the
//! latest connection, belongs to this epoch, and carries the nonce of the latest handshake (R3). After a follower has
//! sent `Left`, its later messages on that connection are ignored (R11).

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};

use super::base::{CommonState, StepContext};
use super::drain::Drain;
use super::members::{PendingProposal, hosts_replica};
use super::minimums::Minimums;
use crate::commit::CommitSet;
use crate::epochs::Epochs;
use crate::invariant::invariant;
use crate::message::{Conn, FollowerStatus, Output, ToFollower, ToLeader};
use crate::mutations::Mutations;
use crate::progress::{Connection, FollowerProgress, Handshake};

/// The state of a leader since its election.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The end of the log at the election. The commit set must confirm this offset before the leader serves (R10).
    pub(super) barrier_offset: Offset,
    /// The time at which the permits that this replica granted to earlier leaders have expired. It neither reads nor
    /// acknowledges before then (R11).
    pub(super) wait_until: Millis,
    /// The time at which this replica learned of its election.
    pub(super) elected_at: Millis,
    /// Whether the epoch is synced, so that messages may be sent.
    pub(super) announced: bool,
    /// Whether the leader has passed its barrier.
    pub(super) serving: bool,
    /// The other replicas, by tablet.
    pub(super) followers: Vec<FollowerProgress>,
    /// The replicas whose acknowledgements are needed.
    pub(super) commit_set: CommitSet,
    /// The minimums of the table that the decided in-sync set meets (R36).
    pub(super) minimums: Minimums,
    /// The proposal whose outcome is unknown.
    pub(super) pending_proposal: Option<PendingProposal>,
    /// A rejected proposal, and the earliest time at which it may be retried.
    pub(super) rejected: Option<(PendingProposal, Millis)>,
    /// Whether a follower knows of a higher epoch, so that no proposal in this epoch can succeed.
    pub(super) superseded: bool,
    /// The state of a planned change of leader (R12).
    pub(super) drain: Drain,
    /// The last write that was acknowledged to its caller.
    pub(super) acknowledged: Offset,
    /// The time at which the commit offset last advanced, or a write started waiting for it.
    pub(super) last_progress: Millis,
    /// Whether the waiting writes were failed with an unknown outcome since the commit offset last advanced (R9).
    pub(super) waiters_failed: bool,
    /// Whether the leader had no work in progress after the last tick and has had no input since.
    pub(super) quiescent: bool,
    /// The time since which this process has had regular ticks. Before that it was paused and could not receive
    /// messages.
    pub(super) running_since: Millis,
}

/// The contents of a follower's [`ToLeader::Hello`] in the leader's epoch.
struct JoinRequest {
    nonce: u64,
    history: Epochs,
    last: Offset,
    rebuild: bool,
}

impl Leader {
    /// Creates a newly elected leader. Its view must be set, and its epoch is about to be stored.
    pub(super) fn new<V: Mutations>(base: &CommonState, ctx: StepContext<'_>) -> Self {
        assert!(base.view.is_some(), "cannot lead without a view");

        // A former leader may still read with a permit from this replica, unless it has surrendered (R11, R12).
        let surrendered = base.view.as_ref().and_then(|view| view.surrendered);
        let last_grant = base.past_grants.last(surrendered).max(ctx.env.grants.start());
        let wait =
            if V::skip_grant_wait() { Duration::ZERO } else { base.me.timing.read_lease_grantor };

        let mut leader = Self {
            barrier_offset: base.log.last(),
            wait_until: last_grant.plus(wait),
            elected_at: ctx.now,
            announced: false,
            serving: false,
            followers: Vec::new(),
            commit_set: CommitSet::default(),
            minimums: Minimums::default(),
            pending_proposal: None,
            rejected: None,
            superseded: false,
            drain: Drain::Off,
            acknowledged: Offset(0),
            last_progress: ctx.now,
            waiters_failed: false,
            quiescent: false,
            running_since: ctx.now,
        };
        leader.update_followers::<V>(base, ctx.now);
        leader
    }

    /// Asserts the invariants of a leader.
    pub(super) fn check_invariants(&self, base: &CommonState) {
        invariant!(!base.is_quarantined(), "a quarantined replica must not lead");
        invariant!(self.barrier_offset <= base.log.last(), "the log lacks inherited entries");
        invariant!(self.acknowledged <= base.commit, "an uncommitted write was acknowledged");

        // A leader syncs its epoch, announces it, serves and surrenders, in that order.
        invariant!(!self.announced || base.log.is_settled(), "announced an unsynced epoch");
        invariant!(!self.serving || self.announced, "serving in an unannounced epoch");
        invariant!(!self.has_surrendered() || self.serving, "surrendered before the barrier");

        // Before its barrier, a leader changes nothing that a client could see.
        invariant!(self.serving || self.barrier_offset == base.log.last(), "wrote too early");
        invariant!(self.serving || self.acknowledged == Offset(0), "acknowledged too early");
        invariant!(self.announced || self.pending_proposal.is_none(), "proposed too early");

        invariant!(
            self.commit_set.others().iter().all(|member| self.follower(member.tablet).is_some()),
            "a member of the commit set is not tracked"
        );
        for follower in &self.followers {
            follower.check_invariants(base.log.last());
            invariant!(follower.tablet != base.me.tablet, "the leader follows itself");
            invariant!(self.announced || follower.acked().is_none(), "joined too early");
        }
    }

    /// Updates the followers, the commit set and the minimums from the last decision and the pending proposal.
    pub(super) fn update_followers<V: Mutations>(&mut self, base: &CommonState, now: Millis) {
        let Some(view) = &base.view else { return };
        let me = base.me.tablet;

        // The leader tracks every other tablet that hosts a replica or is still in the in-sync set.
        self.followers.retain(|follower| hosts_replica(follower.tablet, view));
        for tablet in
            view.replicas.iter().copied().chain(view.in_sync.iter().map(|member| member.tablet))
        {
            if tablet != me && self.follower(tablet).is_none() {
                self.followers.push(FollowerProgress::new(tablet, base.log.last(), now));
            }
        }
        self.followers.sort_by_key(|follower| follower.tablet);

        // Distrust applies only inside the commit set.
        let former_set = std::mem::take(&mut self.commit_set);
        self.commit_set = CommitSet::new::<V>(
            me,
            &view.in_sync,
            self.pending_proposal.as_ref().map(|proposal| &proposal.proposed),
        );
        for follower in &mut self.followers {
            if self.commit_set.member(follower.tablet).is_none() {
                follower.reset_membership();
                if former_set.member(follower.tablet).is_some() {
                    follower.removed_at = Some(now);
                }
            } else {
                follower.is_incomplete = false;
            }
        }

        self.refresh_minimums(base);
    }

    pub(super) fn follower(&self, tablet: TabletId) -> Option<&FollowerProgress> {
        self.followers.iter().find(|follower| follower.tablet == tablet)
    }

    /// Returns the status of each follower.
    pub(super) fn followers(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        self.followers.iter().map(|follower| FollowerStatus {
            tablet: follower.tablet,
            acked: follower.acked().unwrap_or_default(),
            in_sync: self.commit_set.member(follower.tablet).is_some(),
        })
    }

    /// Returns the connections to the followers.
    pub(super) fn connections(&self) -> Vec<(TabletId, Connection)> {
        self.followers
            .iter()
            .filter_map(|follower| Some((follower.tablet, follower.connection?)))
            .collect()
    }

    /// Takes over the connections from this tablet's previous epoch as leader. The followers must rejoin.
    pub(super) fn adopt_connections(&mut self, connections: Vec<(TabletId, Connection)>) {
        assert!(!self.announced, "connections must be adopted before Lead is sent");

        for (tablet, connection) in connections {
            if let Some(follower) =
                self.followers.iter_mut().find(|follower| follower.tablet == tablet)
            {
                follower.connected(connection.conn, connection.incarnation, connection.since);
            }
        }
    }

    /// Handles a new connection to a follower.
    pub(super) fn on_connected(
        &mut self,
        conn: Conn,
        peer: TabletId,
        incarnation: Incarnation,
        base: &CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        invariant!(
            self.followers.iter().all(|follower| !follower.is_on(conn) || follower.tablet == peer),
            "a connection leads to two tablets"
        );

        if let Some(follower) = self.followers.iter_mut().find(|follower| follower.tablet == peer) {
            follower.connected(conn, incarnation, ctx.now);
            if self.announced {
                send_lead(follower, base.log.epoch(), ctx.now, out);
            }
        }
    }

    /// Handles a closed connection. If the follower is in the in-sync set, its removal is proposed (H39).
    pub(super) fn on_disconnected<V: Mutations>(
        &mut self,
        conn: Conn,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        let last = base.log.last();
        if let Some(follower) = self.followers.iter_mut().find(|follower| follower.is_on(conn)) {
            follower.disconnected(last, ctx.now);
            self.propose_membership::<V>(base, ctx, out);
        }
    }

    /// Handles a log sync. The first sync covers the epoch record, after which messages may be sent (R2).
    pub(super) fn on_synced<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        if !self.announced && base.log.is_settled() {
            self.announced = true;
            for follower in &mut self.followers {
                send_lead(follower, base.log.epoch(), ctx.now, out);
            }
            self.propose_membership::<V>(base, ctx, out);
        }

        self.advance::<V>(base, ctx, out);

        // An entry that has just become durable cannot commit while a replica is eligible, so it may be the reason to
        // revoke that (R47).
        if !base.eligible_replicas().is_empty() {
            self.propose_membership::<V>(base, ctx, out);
        }
    }

    /// Handles a follower's message.
    pub(super) fn on_message<V: Mutations>(
        &mut self,
        conn: Conn,
        message: ToLeader,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        let own_epoch = base.log.epoch();
        let Some(index) = self.followers.iter_mut().position(|follower| follower.is_on(conn))
        else {
            return;
        };
        if !self.announced {
            return;
        }

        match message {
            ToLeader::Hello { epoch, nonce, history, last, rebuild } if epoch == own_epoch => {
                self.on_hello(index, &JoinRequest { nonce, history, last, rebuild }, base, out);

                // The follower may have rejoined without entries that it had acknowledged.
                self.refresh_minimums(base);
                self.propose_membership::<V>(base, ctx, out);
            }
            ToLeader::Ack { epoch, nonce, offset }
                if epoch == own_epoch || (V::old_acks() && epoch < own_epoch) =>
            {
                let is_old_epoch = epoch < own_epoch;
                if self.on_ack(index, is_old_epoch, nonce, offset, base, ctx.now) {
                    self.advance::<V>(base, ctx, out);
                    if self.has_candidates(base) || !base.eligible_replicas().is_empty() {
                        self.propose_membership::<V>(base, ctx, out);
                    }
                }
            }
            ToLeader::Left { epoch } if epoch > own_epoch => {
                if let Some(connection) = &mut self.followers[index].connection {
                    connection.left = true;
                    connection.handshake = None;
                    self.superseded = true;
                    out.push(Output::StopShip(conn));
                }
            }
            // The message belongs to a past epoch, or to one that this leader does not know yet.
            ToLeader::Hello { .. } | ToLeader::Ack { .. } | ToLeader::Left { .. } => {}
        }
    }

    /// Handles a follower's `Hello`: replies with the last offset that both logs share, and ships the entries after it
    /// (R4).
    fn on_hello(
        &mut self,
        index: usize,
        request: &JoinRequest,
        base: &CommonState,
        out: &mut Vec<Output>,
    ) {
        assert!(self.announced, "cannot reply to Hello before the epoch is synced");

        let JoinRequest { nonce, ref history, last, rebuild } = *request;
        let follower = &mut self.followers[index];
        let in_commit_set = self.commit_set.member(follower.tablet).is_some();
        if !in_commit_set {
            follower.reset_membership();
        }
        let Some(connection) = follower.connection.as_mut().filter(|connection| !connection.left)
        else {
            return;
        };

        let conn = connection.conn;
        let epoch = base.log.epoch();
        let offset = base.log.epochs().common_point(base.log.last(), history, last);
        invariant!(offset <= base.log.last().min(last), "the common point is outside a log");

        // A follower that lacks entries which it acknowledged has lost data. It must not count or be elected, because
        // writes were acknowledged on its word (R6).
        follower.untrusted |= offset < follower.highest_acked;
        follower.is_incomplete = !in_commit_set && (rebuild || offset < base.commit);

        // An unclean election after the follower's last entry may roll back entries that it knows as committed (R16).
        let last_epoch = history.last().map_or(Epoch(0), |(epoch, _)| epoch);
        let unclean = base.view.as_ref().is_some_and(|view| view.last_unclean > last_epoch);

        if rebuild || offset < base.floor {
            connection.handshake = None;
            out.push(Output::StopShip(conn));

            // A possible member of the in-sync set and an eligible replica can be elected, so they must keep their data
            // until the meta group has decided otherwise. They get `Lead` again later.
            if in_commit_set {
                follower.untrusted = true;
            } else if !base.eligible_replicas().contains(&follower.tablet) {
                let reply = ToFollower::NeedSnapshot {
                    epoch,
                    nonce,
                    common: offset,
                    offset: base.floor,
                    unclean,
                };
                out.push(Output::SendFollower(conn, reply));
            }
            return;
        }

        // The log still reaches back to the common point, so the follower can catch up from it.
        connection.handshake = Some(Handshake { nonce, acked: None });
        out.push(Output::SendFollower(
            conn,
            ToFollower::CommonPoint { epoch, nonce, offset, unclean },
        ));
        out.push(Output::Ship {
            conn,
            from: offset.next(),
            prev: (offset, base.log.epochs().epoch_at(offset)),
        });
        out.push(Output::SendFollower(conn, ToFollower::Commit { epoch, commit: base.commit }));
    }

    /// Records that a follower's log matches up to `offset`. Returns whether this is progress.
    fn on_ack(
        &mut self,
        index: usize,
        is_old_epoch: bool,
        nonce: u64,
        offset: Offset,
        base: &CommonState,
        now: Millis,
    ) -> bool {
        invariant!(self.announced, "no follower can acknowledge an epoch that was not announced");

        let last = base.log.last();
        let follower = &mut self.followers[index];
        let Some(connection) = follower.connection.as_mut().filter(|connection| !connection.left)
        else {
            return false;
        };

        let handshake = match &mut connection.handshake {
            // Only the deliberate bug B9 passes an acknowledgement of an earlier epoch.
            handshake if is_old_epoch => {
                handshake.get_or_insert(Handshake { nonce: 0, acked: None })
            }
            Some(handshake) if handshake.nonce == nonce => handshake,
            _ => return false,
        };

        // No replica can have entries that this log does not have.
        if offset > last || handshake.acked.is_some_and(|acked| acked >= offset) {
            return false;
        }

        handshake.acked = Some(offset);
        follower.highest_acked = follower.highest_acked.max(offset);

        let counted_offset = match self.commit_set.member(follower.tablet) {
            Some(member) => follower.counted_offset(member),
            None => Some(offset),
        };
        follower.update_lag(counted_offset, last, now);
        true
    }

    /// Handles the deletion of the start of the log. Followers that still need the deleted entries rejoin, and learn
    /// that they need a snapshot (H37).
    pub(super) fn on_floor_moved(
        &mut self,
        base: &CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        for follower in &mut self.followers {
            let handshake = follower.connection.and_then(|connection| connection.handshake);
            if handshake
                .is_some_and(|handshake| handshake.acked.is_none_or(|acked| acked < base.floor))
            {
                follower.restart_handshake(base.log.epoch(), ctx.now, out);
            }
        }
    }

    /// Resends `Lead` to followers that have not responded to it, because it was sent on a superseded connection or
    /// their core has been rebuilt.
    pub(super) fn resend_lead(
        &mut self,
        base: &CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        assert!(self.announced, "cannot send Lead before the epoch is synced");

        let now = ctx.now;
        for follower in &mut self.followers {
            // Resending restarts the handshake, which takes two round trips.
            let resend_interval =
                base.me.timing.propose_again + 2 * ctx.env.lags.round_trip(follower.tablet);
            let Some(connection) = &follower.connection else { continue };
            let has_acked = connection.handshake.is_some_and(|handshake| handshake.acked.is_some());
            if connection.left || has_acked {
                continue;
            }

            if connection.lead_sent_at.is_some_and(|sent_at| now.since(sent_at) >= resend_interval)
            {
                send_lead(follower, base.log.epoch(), now, out);
            }
        }
    }
}

impl FollowerProgress {
    /// Restarts the handshake of a follower that has joined or is joining.
    pub(super) fn restart_handshake(&mut self, epoch: Epoch, now: Millis, out: &mut Vec<Output>) {
        if let Some(connection) = &mut self.connection
            && connection.handshake.is_some()
        {
            connection.handshake = None;
            out.push(Output::StopShip(connection.conn));
            send_lead(self, epoch, now, out);
        }
    }
}

/// Announces this replica as the leader of `epoch`.
fn send_lead(follower: &mut FollowerProgress, epoch: Epoch, now: Millis, out: &mut Vec<Output>) {
    if let Some(connection) = &mut follower.connection {
        connection.lead_sent_at = Some(now);
        out.push(Output::SendFollower(connection.conn, ToFollower::Lead { epoch }));
    }
}
