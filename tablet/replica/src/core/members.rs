//! Decides which replicas should be in the in-sync set, and proposes changes (R7, R8).
//!
//! Invariants: at most one proposal is pending. It is resent unchanged until the partition's version changes or the
//! proposal is rejected. Meanwhile the commit set includes every replica that may be in the in-sync set
//! (see [`commit`](crate::commit)).
//!
//! A leader adds a follower only after its barrier, once the follower has acknowledged the commit offset in this epoch,
//! or the whole inherited log while that is not committed (R48). The proposal names the incarnation that sent this
//! acknowledgement.
//!
//! A member that rejoins without entries that it had acknowledged is first marked as untrusted (R6), so that it cannot
//! be elected even if its removal fails. A member is removed:
//! * immediately, if it is untrusted or its connection closes (H39). The last remaining follower is removed only after
//!   two reconnection attempts have failed, because a leader without followers holds the only replica, and the meta
//!   group would rather elect that follower while it appears healthy (R20b);
//! * after it has lagged, failed to join, or been unresponsive for `replica_lag`. If that would leave the leader alone,
//!   members that are receiving a large message stay, because a new leader would only send the same message over the
//!   same slow network. In a new partition, a responsive member also gets the time that creating its table may take.
//!   A distant member also gets the round trips that connecting takes (R7d);
//! * as soon as it falls behind another follower, if a majority remains that satisfies `min_insync` and
//!   `min_insync_zones` ([`stragglers`](crate::stragglers));
//! * if its disk has delayed every write for some time, on the same condition
//!   ([`slow_followers`](crate::slow_followers)).
//!
//! The first two removals happen whatever remains, because an unresponsive member blocks reads. If too few members
//! would remain, the same proposal adds the replicas that have caught up but were kept out.
//!
//! A replica is added again when it has caught up, is reachable, is fast enough or needed for a majority or for these
//! options, and has been out of the set for a short delay. A flapping connection therefore costs the meta group two
//! commands in that period, not hundreds. Time during which this process was paused does not count toward removal.

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Epoch, TabletId, Version};
use stela_types::wire::{Member, View};

use super::base::{CommonState, StepContext};
use super::leader::Leader;
use crate::commit::ProposedSet;
use crate::message::Output;
use crate::mutations::Mutations;
use crate::progress::FollowerProgress;

/// A proposal whose outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PendingProposal {
    /// The version of the view that the proposal replaces.
    expected: Version,
    /// The proposed set.
    pub(super) proposed: ProposedSet,
    eligibility: EligibilityChange,
    sent_at: Millis,
}

impl PendingProposal {
    fn proposes(&self, expected: Version, in_sync: &[Member]) -> bool {
        self.expected == expected && self.proposed.in_sync() == in_sync
    }

    fn send(&self, base: &CommonState, out: &mut Vec<Output>) {
        debug_assert!(base.log.is_settled(), "cannot propose before the epoch is synced");
        debug_assert!(
            base.view.as_ref().is_some_and(|view| view.version == self.expected),
            "a proposal must be based on the last view"
        );

        let epoch = base.log.epoch();
        let in_sync = self.proposed.in_sync().to_vec();
        let eligibility = self.eligibility.clone();
        out.push(Output::Propose { epoch, expected: self.expected, in_sync, eligibility });
    }
}

impl Leader {
    /// Handles a tick: updates follower lag, resends unanswered messages, and proposes membership changes.
    pub(super) fn tick<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        let now = ctx.now;
        let last = base.log.last();
        for follower in &mut self.followers {
            let counted_offset = match self.commit_set.member(follower.tablet) {
                Some(member) => follower.counted_offset(member),
                None => follower.acked(),
            };
            follower.update_lag(counted_offset, last, now);
        }

        self.advance::<V>(base, ctx, out);

        // The core sets no timers, so ticks retry the messages that may have been lost.
        if self.announced && !self.superseded {
            self.resend_lead(base, ctx, out);
            self.resend_proposal(base, base.me.timing.propose_again, now, out);
        }

        self.propose_membership::<V>(base, ctx, out);
        self.fail_waiting(base, now, out);
    }

    /// Handles a new view in this epoch, which settles any proposal for an earlier version.
    pub(super) fn on_view_changed<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        self.pending_proposal = None;
        self.rejected = None;

        if let Some(view) = &base.view {
            let obsolete_connections = self
                .followers
                .iter()
                .filter(|follower| !hosts_replica(follower.tablet, view))
                .filter_map(|follower| follower.connection);
            out.extend(obsolete_connections.map(|connection| Output::StopShip(connection.conn)));

            // A replica outside the set may have been deleted and recreated while this leader missed views. Its earlier
            // acknowledgements then mean nothing, so it must rejoin (R8).
            for follower in &mut self.followers {
                let is_outside = view.replicas.contains(&follower.tablet)
                    && view.in_sync.iter().all(|member| member.tablet != follower.tablet);
                if is_outside && !V::keep_joined() {
                    follower.restart_handshake(base.log.epoch(), ctx.now, out);
                }
            }
        }

        self.on_membership_changed::<V>(base, ctx, out);
    }

    /// Handles the reply to a proposal. An accepted proposal takes effect only when its view arrives.
    pub(super) fn on_verdict<V: Mutations>(
        &mut self,
        expected: Version,
        in_sync: &[Member],
        applied: bool,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        let Some(pending) = &self.pending_proposal else { return };
        if applied || !pending.proposes(expected, in_sync) {
            return;
        }

        // Remembering the rejection keeps the leader from repeating the same proposal immediately.
        let retry_at = ctx.now.plus(base.me.timing.propose_again);
        self.rejected = self.pending_proposal.take().map(|proposal| (proposal, retry_at));
        self.on_membership_changed::<V>(base, ctx, out);
    }

    /// Rebuilds the commit set after a proposal is settled, which may unblock commits and the next proposal.
    fn on_membership_changed<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        assert!(self.pending_proposal.is_none(), "the previous proposal is still pending");

        self.update_followers::<V>(base, ctx.now);
        self.advance::<V>(base, ctx, out);
        self.propose_membership::<V>(base, ctx, out);
    }

    /// Sends the pending proposal again, if it was last sent at least `min_age` ago.
    pub(super) fn resend_proposal(
        &mut self,
        base: &CommonState,
        min_age: Duration,
        now: Millis,
        out: &mut Vec<Output>,
    ) {
        if let Some(proposal) = &mut self.pending_proposal
            && !self.superseded
            && now.since(proposal.sent_at) >= min_age
        {
            proposal.sent_at = now;
            proposal.send(base, out);
        }
    }

    /// Proposes a change of the set or of the eligible replicas, if one is needed and none is pending.
    pub(super) fn propose_membership<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        if !self.announced
            || self.superseded
            || self.has_surrendered()
            || self.pending_proposal.is_some()
        {
            return;
        }
        let Some(view) = &base.view else { return };

        // Only one proposal may be pending, so the most urgent change goes first.
        let proposed = self
            .mark_untrusted_proposal(view, ctx)
            .or_else(|| self.removal_proposal(view, base, ctx))
            .or_else(|| self.straggler_removal_proposal(view, base, ctx))
            .or_else(|| self.slow_removal_proposal(view, base, ctx))
            .or_else(|| self.addition_proposal::<V>(view, base, ctx));
        let in_sync = proposed.as_ref().map_or(&view.in_sync[..], ProposedSet::in_sync);
        let eligibility = self.eligibility_change::<V>(in_sync, view, base, ctx.now);
        if proposed.is_none() && eligibility.is_empty() {
            return;
        }

        let proposed = proposed.unwrap_or_else(|| ProposedSet::Unchanged(view.in_sync.clone()));
        if self.was_rejected(view.version, &proposed, ctx.now) {
            return;
        }

        let proposal =
            PendingProposal { expected: view.version, proposed, eligibility, sent_at: ctx.now };
        proposal.send(base, out);
        self.pending_proposal = Some(proposal);
        self.update_followers::<V>(base, ctx.now);

        // Only mutation B1 can commit here, by not waiting for the member being removed. Otherwise a proposal never
        // shrinks the commit set.
        self.advance::<V>(base, ctx, out);
    }

    /// Returns a proposal that marks the members that lost acknowledged entries as untrusted (R6).
    fn mark_untrusted_proposal(&self, view: &View, ctx: StepContext<'_>) -> Option<ProposedSet> {
        let has_lost_entries = |member: &Member| {
            self.follower(member.tablet).is_some_and(|follower| follower.untrusted)
        };
        if view.in_sync.iter().all(|member| member.untrusted || !has_lost_entries(member)) {
            return None;
        }

        let mark = |member: &Member| Member {
            untrusted: member.untrusted || has_lost_entries(member),
            ..*member
        };
        let proposed = ProposedSet::Removal(view.in_sync.iter().map(mark).collect());
        (!self.was_rejected(view.version, &proposed, ctx.now)).then_some(proposed)
    }

    /// Returns a proposal without the members that must be removed (R7).
    fn removal_proposal(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        let me = base.me.tablet;
        let is_healthy = |member: &Member, reconnect_grace| {
            member.tablet == me || !self.should_remove(member, reconnect_grace, base, ctx)
        };

        // A leader that would be left alone gives its members time to reconnect or to receive a large message.
        let others_stay = view
            .in_sync
            .iter()
            .any(|member| member.tablet != me && is_healthy(member, Duration::ZERO));
        let reconnect_grace =
            if others_stay { Duration::ZERO } else { base.me.timing.read_lease / 3 };
        let stays = |member: &Member| {
            is_healthy(member, reconnect_grace)
                || (!others_stay && self.is_receiving(member, base, ctx))
        };

        // Avoid the allocation in the common case that all members stay.
        if view.in_sync.iter().all(stays) {
            return None;
        }

        // Caught-up replicas may substitute for the removed members, but only if straggler detection is enabled. If the
        // meta group has rejected the set with substitutes, the plain removal is the fallback.
        let remaining: Vec<Member> =
            view.in_sync.iter().filter(|member| stays(member)).copied().collect();
        let substitutes =
            self.followers.iter().filter(|_| ctx.env.stragglers.is_enabled(&base.me.timing));
        let proposals = [
            self.with_substitutes(remaining.clone(), substitutes, view, base, ctx),
            ProposedSet::Removal(remaining),
        ];
        proposals.into_iter().find(|proposal| !self.was_rejected(view.version, proposal, ctx.now))
    }

    /// Returns a proposal without the stragglers, if enough responsive members remain or can replace them (R7c).
    fn straggler_removal_proposal(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        let is_leader = |member: &Member| member.tablet == base.me.tablet;
        let straggles =
            |member: &Member| !is_leader(member) && ctx.env.stragglers.is_straggling(member.tablet);
        if !view.in_sync.iter().any(straggles) {
            return None;
        }

        let remaining: Vec<Member> =
            view.in_sync.iter().filter(|member| !straggles(member)).copied().collect();
        let has_joined = |member: &Member| {
            self.follower(member.tablet)
                .is_some_and(|follower| follower.counted_offset(member).is_some())
        };
        if !remaining.iter().all(|member| is_leader(member) || has_joined(member)) {
            return None;
        }

        // Two followers that straggle in turn must not replace each other many times per second.
        let delay = ctx.env.stragglers.rejoin_delay(&base.me.timing) / 2;
        let substitutes =
            self.followers.iter().filter(|follower| follower.has_settled(ctx.now, delay));
        let proposed = self.with_substitutes(remaining, substitutes, view, base, ctx);
        let is_acceptable = self.is_sufficient(proposed.in_sync(), view, base)
            && !self.was_rejected(view.version, &proposed, ctx.now);
        is_acceptable.then_some(proposed)
    }

    /// Returns a proposal of the `remaining` members, and of as many ready `substitutes` as a sufficient set needs.
    fn with_substitutes<'a>(
        &self,
        remaining: Vec<Member>,
        substitutes: impl Iterator<Item = &'a FollowerProgress>,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> ProposedSet {
        let substitutes = substitutes
            .filter(|follower| self.serving && !ctx.env.stragglers.is_straggling(follower.tablet));
        let remaining_count = remaining.len();

        let mut in_sync = remaining;
        for substitute in
            substitutes.filter_map(|follower| self.ready_member(follower, view, base, ctx))
        {
            if !self.is_sufficient(&in_sync, view, base) {
                in_sync.push(substitute);
            }
        }

        if in_sync.len() > remaining_count {
            ProposedSet::Addition(in_sync)
        } else {
            ProposedSet::Removal(in_sync)
        }
    }

    /// Returns whether `members` form a majority and meet the table's minimums, so that writes need not wait for a slow
    /// replica.
    pub(super) fn is_sufficient(
        &self,
        members: &[Member],
        view: &View,
        base: &CommonState,
    ) -> bool {
        2 * members.len() > view.replicas.len() && self.minimums_of(members, view, base).are_met()
    }

    /// Returns a proposal without the slow members, if enough members remain.
    fn slow_removal_proposal(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        let me = base.me.tablet;
        let timing = &base.me.timing;
        let paces = &ctx.env.paces;

        // A predecessor that is slow right after its handover has most likely lost the leadership for that reason.
        let is_slow_predecessor = |tablet: TabletId| {
            let shortly_after = self.elected_at.plus(timing.slow_for);
            view.surrendered == Some(tablet)
                && paces.is_slow_since(tablet, shortly_after, ctx.now, timing)
        };
        let is_slow = |member: &Member| {
            member.tablet != me
                && (paces.should_remove(member.tablet, ctx.now, timing)
                    || is_slow_predecessor(member.tablet))
        };
        if !self.serving || !view.in_sync.iter().any(is_slow) {
            return None;
        }

        let in_sync: Vec<Member> =
            view.in_sync.iter().filter(|member| !is_slow(member)).copied().collect();
        let proposed = ProposedSet::Removal(in_sync);
        let is_acceptable = self.is_sufficient(proposed.in_sync(), view, base)
            && !self.was_rejected(view.version, &proposed, ctx.now);
        is_acceptable.then_some(proposed)
    }

    /// Returns whether a member is untrusted, lagging or silent, or has been disconnected for `reconnect_grace`.
    fn should_remove(
        &self,
        member: &Member,
        reconnect_grace: Duration,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        debug_assert!(member.tablet != base.me.tablet, "a leader must not remove itself");

        let Some(follower) = self.follower(member.tablet) else { return false };
        let is_disconnected =
            follower.disconnected_at.is_some_and(|since| ctx.now.since(since) >= reconnect_grace);

        member.untrusted
            || follower.untrusted
            || is_disconnected
            || self.has_lagged_too_long(follower, base, ctx)
            || self.is_silent(follower, base.me.timing.replica_lag, ctx)
    }

    /// Returns whether a member has lacked an entry for long enough to be removed.
    fn has_lagged_too_long(
        &self,
        follower: &FollowerProgress,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        let Some(since) = follower.behind_since() else { return false };

        // A member gets extra time to create the replicas of a new table, and to connect from a distance (R7d).
        let mut max_lag = base.me.timing.replica_lag;
        let is_new = base.log.epoch() == Epoch(1) && !self.serving;
        if is_new {
            max_lag += base.me.creation_time;
        }
        let includes_connecting =
            follower.connection.is_none_or(|connection| since <= connection.since);
        if includes_connecting {
            max_lag += ctx.env.paces.join_allowance(follower.tablet);
        }

        self.has_elapsed(since, max_lag, ctx.now)
    }

    /// Whether a trusted member has recently reported progress on a large message.
    fn is_receiving(&self, member: &Member, base: &CommonState, ctx: StepContext<'_>) -> bool {
        let Some(follower) = self.follower(member.tablet) else { return false };
        if follower.untrusted || member.untrusted {
            return false;
        }

        let Some(connection) = &follower.connection else { return false };
        let Some(reported_at) = ctx.env.permits.receiving(connection.conn) else { return false };
        ctx.now.since(reported_at) < base.me.timing.replica_lag
    }

    /// Returns whether the follower has granted no permit that was requested within `lag`. A hung follower blocks reads
    /// until it is removed.
    fn is_silent(&self, follower: &FollowerProgress, lag: Duration, ctx: StepContext<'_>) -> bool {
        follower.connection.is_some_and(|connection| {
            let last_permit = ctx.env.permits.requested_at(connection.conn).unwrap_or_default();
            self.has_elapsed(last_permit.max(connection.since), lag, ctx.now)
        })
    }

    /// Returns whether `lag` has passed since `since`, counting only the time after this process was last paused.
    fn has_elapsed(&self, since: Millis, lag: Duration, now: Millis) -> bool {
        now.since(since.max(self.running_since)) >= lag
    }

    /// Returns a proposal that adds one replica that has caught up (R8).
    fn addition_proposal<V: Mutations>(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        let knows_commit = self.serving || V::add_before_barrier();
        if !knows_commit && !self.is_established::<V>(base, ctx.now) {
            return None;
        }

        // Until the leader serves, any inherited entry may be committed, so a new member needs all of them.
        let has_committed_entries = |follower: &&FollowerProgress| {
            knows_commit || follower.acked().is_some_and(|acked| acked >= self.barrier_offset)
        };
        let followers = self.followers.iter().filter(has_committed_entries);
        let candidates =
            followers.filter_map(|follower| self.addable_member(follower, view, base, ctx));
        let mut proposals = candidates.map(|member| {
            let set = view.in_sync.iter().copied().chain([member]).collect();
            ProposedSet::Addition(set)
        });
        proposals.find(|proposal| !self.was_rejected(view.version, proposal, ctx.now))
    }

    /// Returns the member for a follower that is ready, and is not kept out for being slow or recently removed.
    fn addable_member(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<Member> {
        let member = self.ready_member(follower, view, base, ctx)?;
        let timing = &base.me.timing;
        let stragglers = ctx.env.stragglers;

        // A new replica is added even if it is slow, because operations wait for it.
        let is_fast = follower.removed_at.is_none()
            || (ctx.env.paces.is_fast(member.tablet, ctx.now, timing)
                && !stragglers.is_in_backoff(member.tablet, timing));
        let keeps_up = is_fast && !stragglers.is_straggling(member.tablet);
        let is_wanted = keeps_up || !self.is_sufficient(&view.in_sync, view, base);
        (is_wanted && follower.has_settled(ctx.now, stragglers.rejoin_delay(timing)))
            .then_some(member)
    }

    /// Returns the member for a follower outside the set that has caught up and responds (R8).
    fn ready_member(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<Member> {
        let connection = follower.connection?;
        let timing = &base.me.timing;

        let caught_up = follower.acked()? >= base.commit;
        let responsive = ctx.env.permits.is_responsive(connection.conn, ctx.now, timing);
        let is_lagging = follower
            .behind_since()
            .is_some_and(|since| self.has_elapsed(since, timing.replica_lag, ctx.now));
        let is_ready =
            may_be_added(follower.tablet, view) && caught_up && responsive && !is_lagging;
        is_ready.then_some(Member {
            tablet: follower.tablet,
            incarnation: connection.incarnation,
            untrusted: false,
        })
    }

    /// Whether a connected replica may be added to the set.
    pub(super) fn has_candidates(&self, base: &CommonState) -> bool {
        base.view.as_ref().is_some_and(|view| {
            self.followers
                .iter()
                .any(|follower| follower.acked().is_some() && may_be_added(follower.tablet, view))
        })
    }

    /// Returns whether the meta group has rejected this proposal too recently for a retry.
    fn was_rejected(&self, version: Version, proposed: &ProposedSet, now: Millis) -> bool {
        let Some((proposal, retry_at)) = &self.rejected else { return false };
        now < *retry_at && proposal.proposes(version, proposed.in_sync())
    }
}

/// Returns whether the tablet hosts a replica of the partition or is still in the in-sync set.
pub(super) fn hosts_replica(tablet: TabletId, view: &View) -> bool {
    view.replicas.contains(&tablet) || view.in_sync.iter().any(|member| member.tablet == tablet)
}

/// Returns whether the tablet hosts a replica that is neither in the in-sync set nor held.
fn may_be_added(tablet: TabletId, view: &View) -> bool {
    view.replicas.contains(&tablet)
        && !view.held.contains(&tablet)
        && view.in_sync.iter().all(|member| member.tablet != tablet)
}
