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
//! be elected even if its removal fails.
//!
//! The leader keeps the members with the best [`standing`](super::standing) that suffice (R7b). A set is *sufficient* if
//! it is a majority that meets `min_insync` and `min_insync_zones`. Members that are late or slow leave only if the rest
//! is sufficient, but failed members leave whatever remains, because they block requests. A replica outside the set joins
//! as soon as it has caught up, unless it is late or slow and the set is sufficient without it.

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Offset, TabletId, Version};
use stela_types::wire::{Member, View};

use super::base::{CommonState, StepContext};
use super::leader::Leader;
use crate::commit::ProposedSet;
use crate::invariant::invariant;
use crate::message::{Output, Standing};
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
    /// The members that the proposal removes, each with the standing that is the reason.
    removals: Vec<(TabletId, Standing)>,
    sent_at: Millis,
}

impl PendingProposal {
    fn proposes(&self, expected: Version, in_sync: &[Member]) -> bool {
        self.expected == expected && self.proposed.in_sync() == in_sync
    }

    fn send(&self, base: &CommonState, out: &mut Vec<Output>) {
        invariant!(base.log.is_settled(), "cannot propose before the epoch is synced");
        invariant!(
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
        invariant!(
            base.view.as_ref().is_some_and(|view| view.epoch <= base.log.epoch()),
            "a later epoch must end the role"
        );

        let removals = self.pending_proposal.take().map(|proposal| proposal.removals);
        self.rejected = None;

        if let Some(view) = &base.view {
            for (tablet, standing) in removals.unwrap_or_default() {
                if view.in_sync.iter().any(|member| member.tablet == tablet) {
                    continue;
                }
                out.push(Output::Removed(standing));
                for follower in self.followers.iter_mut().filter(|other| other.tablet == tablet) {
                    follower.was_late = standing != Standing::Failed;
                }
            }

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

        // A new member may be elected as soon as the meta group has decided, whenever this leader learns of that.
        for member in proposed.in_sync().iter().filter(|member| may_be_added(member.tablet, view)) {
            let offset =
                self.follower(member.tablet).and_then(|follower| follower.counted_offset(member));
            invariant!(offset >= Some(base.commit), "a new member lacks committed entries");
        }

        let is_removed = |member: &&Member| {
            proposed.in_sync().iter().all(|remaining| remaining.tablet != member.tablet)
        };
        let removals = view.in_sync.iter().filter(is_removed);
        let removals = removals
            .map(|member| (member.tablet, self.standing(member, Duration::ZERO, base, ctx)))
            .collect();

        let expected = view.version;
        let proposal =
            PendingProposal { expected, proposed, eligibility, removals, sent_at: ctx.now };
        proposal.send(base, out);
        self.pending_proposal = Some(proposal);
        self.update_followers::<V>(base, ctx.now);

        // Only mutation B1 can commit here, by not waiting for the member being removed. Otherwise a proposal never
        // shrinks the commit set.
        self.advance::<V>(base, ctx, out);
    }

    /// Returns a proposal that marks the members that lost acknowledged entries as untrusted. Their removal may be
    /// rejected if it leaves the leader alone, and one of them would then be elected (R6, R20b).
    fn mark_untrusted_proposal(&self, view: &View, ctx: StepContext<'_>) -> Option<ProposedSet> {
        invariant!(self.pending_proposal.is_none(), "only one proposal may be pending");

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

    /// Returns a proposal without the members that have failed, and without as many late and slow ones as possible.
    fn removal_proposal(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        invariant!(self.pending_proposal.is_none(), "only one proposal may be pending");

        let standing = |member: &Member| self.standing(member, Duration::ZERO, base, ctx);
        // Avoid the allocations in the common case.
        if view.in_sync.iter().all(|member| standing(member) == Standing::Prompt) {
            return None;
        }

        for worst_kept in [Standing::Prompt, Standing::Slow] {
            let kept = view.in_sync.iter().filter(|member| standing(member) <= worst_kept);
            let kept: Vec<Member> = kept.copied().collect();
            // A member that has not even joined may be worse than the one that it would replace.
            if kept.len() == view.in_sync.len() || !self.have_joined(&kept, base) {
                continue;
            }

            let proposed = self.with_substitutes(kept, worst_kept, view, base, ctx);
            if self.is_sufficient(proposed.in_sync(), view, base)
                && !self.was_rejected(view.version, &proposed, ctx.now)
            {
                return Some(proposed);
            }
        }
        self.failure_proposal(view, base, ctx)
    }

    /// Returns a proposal without the members that have failed, even if the rest is not sufficient.
    fn failure_proposal(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        let has_failed = |member: &Member, reconnect_grace| {
            self.standing(member, reconnect_grace, base, ctx) == Standing::Failed
        };

        // A leader without followers holds the only copy of new rows, so its last members get the time for two attempts
        // to reconnect (H39). They may also finish receiving a large message, which another leader would only send over
        // the same slow network again.
        let mut followers = view.in_sync.iter().filter(|member| member.tablet != base.me.tablet);
        let would_be_alone = followers.all(|member| has_failed(member, Duration::ZERO));
        let stays = |member: &&Member| {
            if would_be_alone {
                !has_failed(member, base.me.timing.permit_interval())
                    || self.is_receiving(member, base, ctx)
            } else {
                !has_failed(member, Duration::ZERO)
            }
        };

        let kept: Vec<Member> = view.in_sync.iter().filter(stays).copied().collect();
        if kept.len() == view.in_sync.len() {
            return None;
        }

        // The meta group rejects a substitute whose tablet is offline, and the removal must not wait for that tablet.
        let proposals = [
            self.with_substitutes(kept.clone(), Standing::Slow, view, base, ctx),
            ProposedSet::Removal(kept),
        ];
        proposals.into_iter().find(|proposal| !self.was_rejected(view.version, proposal, ctx.now))
    }

    /// Returns whether every follower among `members` has acknowledged an offset in this epoch.
    fn have_joined(&self, members: &[Member], base: &CommonState) -> bool {
        let others = members.iter().filter(|member| member.tablet != base.me.tablet);
        self.replicated_offset(base.log.last(), others).is_some()
    }

    /// Returns a proposal of the `kept` members, and of as many ready replicas as a sufficient set needs. Their standing
    /// must be `worst` or better.
    fn with_substitutes(
        &self,
        kept: Vec<Member>,
        worst: Standing,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> ProposedSet {
        invariant!(
            kept.iter().any(|member| member.tablet == base.me.tablet),
            "a leader must not remove itself"
        );

        // Before the barrier, the commit offset does not show which entries a substitute needs.
        let substitutes = self
            .followers
            .iter()
            .filter(|follower| self.serving && ctx.env.lags.standing(follower.tablet) <= worst);
        let kept_count = kept.len();

        let mut in_sync = kept;
        for substitute in
            substitutes.filter_map(|follower| self.ready_member(follower, view, base, ctx))
        {
            if !self.is_sufficient(&in_sync, view, base) {
                in_sync.push(substitute);
            }
        }

        if in_sync.len() > kept_count {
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

    /// Returns a proposal that adds one replica that has caught up (R8).
    fn addition_proposal<V: Mutations>(
        &self,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<ProposedSet> {
        invariant!(self.pending_proposal.is_none(), "only one proposal may be pending");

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
            followers.filter_map(|follower| self.addable_member::<V>(follower, view, base, ctx));
        let mut proposals = candidates.map(|member| {
            let set = view.in_sync.iter().copied().chain([member]).collect();
            ProposedSet::Addition(set)
        });
        proposals.find(|proposal| !self.was_rejected(view.version, proposal, ctx.now))
    }

    /// Returns the member for a follower that is ready, unless the set is better without it.
    fn addable_member<V: Mutations>(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<Member> {
        let member = self.ready_member(follower, view, base, ctx)?;
        let is_recent = |removed_at: Millis| ctx.now.since(removed_at) < base.me.timing.replica_lag;
        if V::delay_every_return() && follower.removed_at.is_some_and(is_recent) {
            return None;
        }

        self.is_wanted(follower, view, base, ctx).then_some(member)
    }

    /// Returns whether the set is better with a follower than without it.
    fn is_wanted(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        // A new replica is added once even if it is slow, because an operation waits for that.
        let worst = if follower.removed_at.is_some() { Standing::Prompt } else { Standing::Slow };
        ctx.env.lags.standing(follower.tablet) <= worst
            || !self.is_sufficient(&view.in_sync, view, base)
    }

    /// Returns the lowest offset of the followers that are about to join. Under steady writes, a distant follower always
    /// lacks the entries of its last round trip, so it can reach the commit offset only if that waits for it. Writes will
    /// wait just as long once the follower is a member (R8).
    pub(super) fn joining_offset(
        &self,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<Offset> {
        // This runs for every acknowledgement, and usually all followers are members.
        if self.followers.len() == self.commit_set.others().len() {
            return None;
        }

        let view = base.view.as_ref()?;
        let is_joining = |follower: &&FollowerProgress| {
            let max_delay =
                ctx.env.lags.round_trip(follower.tablet) + base.me.timing.permit_interval();
            may_be_added(follower.tablet, view)
                && follower.trails_by_at_most(max_delay, ctx.now)
                && Self::is_responsive(follower, base, ctx)
                && self.is_wanted(follower, view, base, ctx)
        };
        self.followers.iter().filter(is_joining).filter_map(FollowerProgress::acked).min()
    }

    /// Returns the member for a follower outside the set that has every committed entry and responds (R8).
    fn ready_member(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Option<Member> {
        let incarnation = follower.connection?.incarnation;
        let is_ready = may_be_added(follower.tablet, view)
            && follower.acked()? >= base.commit
            && Self::is_responsive(follower, base, ctx)
            && !self.has_timed_out(follower, base, ctx);
        is_ready.then_some(Member { tablet: follower.tablet, incarnation, untrusted: false })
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
