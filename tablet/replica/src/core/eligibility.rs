//! The leader's obligations towards eligible replicas, which have left the in-sync set but may still be elected (R46).
//!
//! An eligible replica can replace the leader only as long as it has every committed entry. The *commit limit* is an
//! entry, recorded by the meta group, past which the leader does not commit. An eligible replica proves that it is up
//! to date by having that entry.
//!
//! Invariants: while the last view lists an eligible replica, the commit offset stays where it is, or at most reaches
//! the view's commit limit (R47, R48). Only a view lifts that restriction, so the outcome of a pending proposal does
//! not matter. A replica that a pending proposal would make eligible is still in the commit set.
//!
//! The leader revokes eligibility once the in-sync set is a majority that meets the table's minimums, so that writes do
//! not depend on the meta group. A smaller set keeps its eligible replicas until it is about to acknowledge an entry.

use stela_types::clock::Millis;
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Offset, TabletId};
use stela_types::schema::Ack;
use stela_types::wire::{Member, View};

use super::base::CommonState;
use super::leader::Leader;
use super::minimums::Minimums;
use crate::invariant::invariant;
use crate::mutations::Mutations;

/// The highest offset that a leader may commit while no replica is eligible.
const UNLIMITED_COMMIT: Offset = Offset(u64::MAX);

impl CommonState {
    /// Returns the eligible replicas of the last view.
    pub(super) fn eligible_replicas(&self) -> &[TabletId] {
        self.view.as_ref().map_or(&[], |view| &view.eligibility.replicas)
    }

    /// Returns the offset of the view's commit limit. A limit that this log lacks was recorded by a leader that never
    /// served, and does not count.
    fn commit_limit(&self) -> Option<Offset> {
        let limit = self.view.as_ref()?.eligibility.commit_limit?;
        self.log.contains(limit).then_some(limit.offset)
    }

    /// Returns the highest offset that the eligible replicas allow a leader to commit.
    pub(super) fn max_commit<V: Mutations>(&self) -> Offset {
        if self.eligible_replicas().is_empty() || V::commit_without_eligible() {
            return UNLIMITED_COMMIT;
        }
        self.commit_limit().unwrap_or_default().max(self.commit)
    }
}

impl Leader {
    /// Returns the offset that a new leader must commit before it serves, because no later entry can have been
    /// acknowledged. With `ack=leader`, entries after the commit limit may have been acknowledged too (R34).
    pub(super) fn initial_commit(&self, base: &CommonState) -> Offset {
        match base.commit_limit() {
            Some(limit) if base.me.options.ack == Ack::All => limit.min(self.barrier_offset),
            _ => self.barrier_offset,
        }
    }

    /// Returns whether the log has entries that cannot commit until more replicas are in sync.
    pub(super) fn has_blocked_entries<V: Mutations>(&self, base: &CommonState) -> bool {
        self.serving && !self.minimums.are_met() && base.log.last() > base.max_commit::<V>()
    }

    /// Returns the change of eligibility that must accompany a proposal of the set `in_sync`.
    pub(super) fn eligibility_change<V: Mutations>(
        &self,
        in_sync: &[Member],
        view: &View,
        base: &CommonState,
        now: Millis,
    ) -> EligibilityChange {
        invariant!(self.announced, "cannot change eligibility in an epoch that is not synced");

        // These replicas are eligible after the proposal, unless it revokes that.
        let members = view.in_sync.iter().map(|member| member.tablet);
        let eligible = members.chain(view.eligibility.replicas.iter().copied());
        let eligible: Vec<TabletId> = eligible
            .filter(|tablet| in_sync.iter().all(|member| member.tablet != *tablet))
            .collect();
        if eligible.is_empty() {
            return EligibilityChange::default();
        }

        if self.can_do_without_eligible::<V>(in_sync, view, base) {
            return EligibilityChange { revoked: eligible, commit_limit: None };
        }

        let has_lost_entries = |tablet: &TabletId| {
            self.follower(*tablet)
                .is_some_and(|follower| follower.untrusted || follower.is_incomplete)
        };
        let revoked = eligible.into_iter().filter(has_lost_entries).collect();
        let commit_limit = self
            .missing_commit_limit(view, base)
            .filter(|limit| {
                *limit <= base.commit || self.may_commit_tail::<V>(in_sync, view, base, now)
            })
            .map(|offset| base.log.entry_at(offset));
        EligibilityChange { revoked, commit_limit }
    }

    /// Returns whether the set `in_sync` must serve without the eligible replicas (R47). A majority does so right away,
    /// because the meta group may be unavailable when the next write arrives. A smaller set is more likely to need them
    /// as leaders, and waits until all of its members have an uncommitted entry.
    fn can_do_without_eligible<V: Mutations>(
        &self,
        in_sync: &[Member],
        view: &View,
        base: &CommonState,
    ) -> bool {
        let own_offset = base.log.durable_offset::<V>(base.me.options.sync);
        let others = in_sync.iter().filter(|member| member.tablet != base.me.tablet);
        let Some(replicated) = self.replicated_offset(own_offset, others) else { return false };

        let is_majority = self.is_sufficient(in_sync, view, base) && !V::revoke_only_for_writes();
        let has_next_entry =
            replicated > base.commit && self.minimums_of(in_sync, view, base).are_met();
        self.serving && (is_majority || has_next_entry)
    }

    /// Returns the commit limit that the leader must record, if any (R48). It proposes one only while eligible replicas
    /// already hold back the commit offset, so that it never commits past a limit whose outcome is unknown.
    fn missing_commit_limit(&self, view: &View, base: &CommonState) -> Option<Offset> {
        let required_limit = if self.serving { base.commit } else { self.initial_commit(base) };
        if view.eligibility.replicas.is_empty()
            || base.commit_limit().is_some_and(|limit| limit >= required_limit)
        {
            return None;
        }

        // Even a limit at the commit offset is useful: it exposes an eligible replica with a stale disk, and spares a
        // successor from committing later entries. It would only delay a revocation that is imminent.
        let will_revoke = self.serving && self.minimums.are_met() && base.log.last() > base.commit;
        let is_useful = base.log.last() > Offset(0) && !will_revoke;
        (is_useful || view.eligibility.commit_limit.is_some()).then_some(required_limit)
    }

    /// Returns whether a new leader may commit the entries that it has inherited (R48). Every later leader needs them,
    /// so they must first be on as many members of `in_sync` as an acknowledged write. A replica outside that set does
    /// not count, because it may be unable to lead.
    fn may_commit_tail<V: Mutations>(
        &self,
        in_sync: &[Member],
        view: &View,
        base: &CommonState,
        now: Millis,
    ) -> bool {
        invariant!(!self.serving, "a serving leader has already committed what it had to");

        let options = &base.me.options;
        let has_given_up =
            V::commit_tail_alone() && now.since(self.elected_at) >= 15 * base.me.timing.replica_lag;
        if options.ack == Ack::Leader || has_given_up {
            return true;
        }

        let has_tail = |member: &&Member| {
            let acked =
                self.follower(member.tablet).and_then(|follower| follower.counted_offset(member));
            member.tablet == base.me.tablet
                || acked.is_some_and(|acked| acked >= self.barrier_offset)
        };
        let holders = in_sync.iter().filter(has_tail).map(|member| member.tablet);
        Minimums::of_tablets(holders, view, options).are_met()
    }
}
