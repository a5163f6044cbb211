//! Decides which replicas should be in the in-sync set, and proposes changes (R7, R8).
//!
//! Invariants: there is one proposal at a time. It is repeated unchanged until the partition's version changes, or
//! until this set at this version is rejected. Every replica that may be in the set counts meanwhile (`commit`). A
//! leader adds members only after its barrier, when an acknowledgement of this epoch has reached the commit offset, and
//! names the run that gave it.
//!
//! A member that joins without entries that it has acknowledged is marked first (R6), so that it is not elected,
//! whatever happens to its removal. A member is removed
//! * at once when it is untrusted, or when its connection is closed (H39). The last other member is removed only when
//!   two attempts to reconnect have failed: a leader without followers is a single copy, and the meta group would
//!   rather elect the other member while it believes that to be healthy (R20b);
//! * when it has been behind, not joined, or silent for `replica_lag`. If that would leave the leader alone, members stay
//!   while they are receiving a large message: an election would only send the same message over the same slow links;
//! * when its disk has kept every write waiting for a while, and a majority of the replicas remains that does not
//!   ([`pace`](crate::pace)).
//!
//! It is added again when it has caught up, can be reached, is fast enough or needed for a majority, and has been out
//! for `replica_lag`. So a connection that
//! breaks repeatedly costs the meta group two commands in that time, not hundreds. Time in which this process itself
//! had no ticks does not count.

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::{TabletId, Version};
use stela_types::wire::{Member, View};

use super::base::{At, Base};
use super::leader::Leader;
use crate::commit::Proposed;
use crate::message::Output;
use crate::mutations::Mutations;
use crate::progress::FollowerProgress;

/// A proposal whose outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Open {
    expected: Version,
    /// The proposed set.
    pub(super) proposed: Proposed,
    sent: Millis,
}

impl Open {
    fn is(&self, expected: Version, in_sync: &[Member]) -> bool {
        self.expected == expected && self.proposed.in_sync() == in_sync
    }

    fn send(&self, base: &Base, out: &mut Vec<Output>) {
        let (epoch, in_sync) = (base.log.epoch(), self.proposed.in_sync().to_vec());
        out.push(Output::Propose { epoch, expected: self.expected, in_sync });
    }
}

impl Leader {
    /// Time has passed.
    pub(super) fn tick<V: Mutations>(
        &mut self,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        let now = at.now;
        let last = base.log.last();
        for follower in &mut self.followers {
            let counted = match self.set.member(follower.tablet) {
                Some(member) => follower.counted(member),
                None => follower.acked(),
            };
            follower.observe(counted, last, now);
        }
        self.advance::<V>(base, at, out);
        if self.announced && !self.superseded {
            self.tell_again(base, now, out);
            self.repeat(base, now, out);
        }
        self.propose_membership::<V>(base, at, out);
        self.fail_waiting(base, now, out);
    }

    /// A later decision in this epoch settles a pending proposal at an earlier version.
    pub(super) fn decided<V: Mutations>(
        &mut self,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        self.open = None;
        self.rejected = None;
        if let Some(view) = &base.view {
            let gone =
                self.followers.iter().filter(|f| !has_copy(f.tablet, view)).filter_map(|f| f.link);
            out.extend(gone.map(|link| Output::StopShip(link.conn)));
            // A replica outside the set may have been removed and added again while this leader heard nothing. What its
            // former copy had counts for nothing: it joins again (R8).
            let outside = |f: &&mut FollowerProgress| {
                view.replicas.contains(&f.tablet)
                    && view.in_sync.iter().all(|m| m.tablet != f.tablet)
            };
            for follower in self.followers.iter_mut().filter(outside).filter(|_| !V::KEEP_JOINED) {
                follower.join_again(base.log.epoch(), at.now, out);
            }
        }
        self.rearranged::<V>(base, at, out);
    }

    /// The answer to a proposal. An applied one takes effect when its view arrives.
    pub(super) fn verdict<V: Mutations>(
        &mut self,
        expected: Version,
        in_sync: &[Member],
        applied: bool,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if applied || !self.open.as_ref().is_some_and(|o| o.is(expected, in_sync)) {
            return;
        }
        let until = at.now.plus(base.me.timing.propose_again);
        self.rejected = self.open.take().map(|open| (open, until));
        self.rearranged::<V>(base, at, out);
    }

    fn rearranged<V: Mutations>(&mut self, base: &mut Base, at: At<'_>, out: &mut Vec<Output>) {
        self.update_followers::<V>(base, at.now);
        self.advance::<V>(base, at, out);
        self.propose_membership::<V>(base, at, out);
    }

    fn repeat(&mut self, base: &Base, now: Millis, out: &mut Vec<Output>) {
        if let Some(open) = &mut self.open
            && now.since(open.sent) >= base.me.timing.propose_again
        {
            open.sent = now;
            open.send(base, out);
        }
    }

    /// Proposes a change of the set if one is needed and none is pending.
    pub(super) fn propose_membership<V: Mutations>(
        &mut self,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if !self.announced || self.superseded || self.surrendered() || self.open.is_some() {
            return;
        }
        let Some(view) = &base.view else { return };
        let proposed = self
            .distrust(view, at)
            .or_else(|| self.removal(view, base, at))
            .or_else(|| self.relief(view, base, at))
            .or_else(|| self.addition::<V>(view, base, at));
        let Some(proposed) = proposed else { return };
        let open = Open { expected: view.version, proposed, sent: at.now };
        open.send(base, out);
        self.open = Some(open);
        self.update_followers::<V>(base, at.now);
        // B1: without the member to be removed, enough may have acknowledged already. In a correct leader the set is
        // still the same.
        self.advance::<V>(base, at, out);
    }

    /// The set with a mark on members that lost acknowledged entries (R6).
    fn distrust(&self, view: &View, at: At<'_>) -> Option<Proposed> {
        let lost = |m: &Member| self.follower(m.tablet).is_some_and(|f| f.untrusted);
        if view.in_sync.iter().all(|m| m.untrusted || !lost(m)) {
            return None;
        }
        let marked = |m: &Member| Member { untrusted: m.untrusted || lost(m), ..*m };
        let set = Proposed::Removal(view.in_sync.iter().map(marked).collect());
        Some(set).filter(|p| !self.was_rejected(view.version, p, at.now))
    }

    /// The set without the members that must be removed (R7).
    fn removal(&self, view: &View, base: &Base, at: At<'_>) -> Option<Proposed> {
        let me = base.me.tablet;
        let stays =
            |m: &Member, broken_for| m.tablet == me || !self.should_go(m, broken_for, base, at);
        let others_stay = view.in_sync.iter().any(|m| m.tablet != me && stays(m, Duration::ZERO));
        let stays = |m: &Member, broken_for| {
            stays(m, broken_for) || (!others_stay && self.is_receiving(m, base, at))
        };
        let broken_for = if others_stay { Duration::ZERO } else { base.me.timing.read_lease / 3 };
        // Nearly always all members stay.
        if view.in_sync.iter().all(|m| stays(m, broken_for)) {
            return None;
        }
        let in_sync = view.in_sync.iter().filter(|m| stays(m, broken_for)).copied().collect();
        Some(Proposed::Removal(in_sync)).filter(|p| !self.was_rejected(view.version, p, at.now))
    }

    /// The set without the members that are slow, if enough others stay.
    fn relief(&self, view: &View, base: &Base, at: At<'_>) -> Option<Proposed> {
        let (me, timing) = (base.me.tablet, &base.me.timing);
        let slow = |m: &Member| m.tablet != me && at.env.paces.should_go(m.tablet, at.now, timing);
        if !self.serving || !view.in_sync.iter().any(slow) {
            return None;
        }
        let in_sync: Vec<Member> = view.in_sync.iter().filter(|m| !slow(m)).copied().collect();
        let enough = are_enough(in_sync.len(), view, base);
        Some(Proposed::Removal(in_sync))
            .filter(|p| enough && !self.was_rejected(view.version, p, at.now))
    }

    fn should_go(&self, member: &Member, broken_for: Duration, base: &Base, at: At<'_>) -> bool {
        let Some(follower) = self.follower(member.tablet) else { return false };
        let lag = base.me.timing.replica_lag;
        let broken = follower.broken.is_some_and(|since| at.now.since(since) >= broken_for);
        let behind = follower.behind_since().is_some_and(|since| self.over(since, lag, at.now));
        member.untrusted
            || follower.untrusted
            || broken
            || behind
            || self.is_silent(follower, lag, at)
    }

    /// Whether a trusted member has recently reported progress on a large message.
    fn is_receiving(&self, member: &Member, base: &Base, at: At<'_>) -> bool {
        let follower = self.follower(member.tablet).filter(|f| !f.untrusted && !member.untrusted);
        let reported = follower.and_then(|f| at.env.permits.receiving(f.link?.conn));
        reported.is_some_and(|reported| at.now.since(reported) < base.me.timing.replica_lag)
    }

    /// Whether no permit was granted that was requested in that time. (A hung follower stalls reads until it is
    /// removed.)
    fn is_silent(&self, follower: &FollowerProgress, lag: Duration, at: At<'_>) -> bool {
        follower.link.is_some_and(|link| {
            let heard = at.env.permits.asked(link.conn).unwrap_or_default();
            self.over(heard.max(link.since), lag, at.now)
        })
    }

    fn over(&self, since: Millis, lag: Duration, now: Millis) -> bool {
        now.since(since.max(self.awake)) >= lag
    }

    /// The set with one more replica that has caught up (R8).
    fn addition<V: Mutations>(&self, view: &View, base: &Base, at: At<'_>) -> Option<Proposed> {
        if !self.serving && !V::ADD_BEFORE_BARRIER {
            return None;
        }
        let candidates = self.followers.iter().filter_map(|f| self.candidate(f, view, base, at));
        let sets = candidates.map(|member| {
            let set = view.in_sync.iter().copied().chain([member]).collect();
            Proposed::Addition(set)
        });
        let mut sets = sets.filter(|p| !self.was_rejected(view.version, p, at.now));
        sets.next()
    }

    fn candidate(
        &self,
        follower: &FollowerProgress,
        view: &View,
        base: &Base,
        at: At<'_>,
    ) -> Option<Member> {
        let (tablet, link, timing) = (follower.tablet, follower.link?, &base.me.timing);
        let caught_up = follower.acked()? >= base.commit;
        let settled = follower.removed.is_none_or(|t| at.now.since(t) >= timing.replica_lag);
        let heard = at.env.permits.holds(link.conn, at.now, timing.read_lease);
        let behind = follower
            .behind_since()
            .is_some_and(|since| self.over(since, timing.replica_lag, at.now));
        // A new copy is not kept away, since operations wait for it.
        let fast = follower.removed.is_none()
            || at.env.paces.is_well(tablet, at.now, timing)
            || !are_enough(view.in_sync.len(), view, base);
        let may = may_come(tablet, view) && caught_up && settled && heard && !behind && fast;
        may.then_some(Member { tablet, incarnation: link.incarnation, untrusted: false })
    }

    /// Whether a connected replica may be added to the set.
    pub(super) fn has_candidates(&self, base: &Base) -> bool {
        base.view.as_ref().is_some_and(|view| {
            self.followers.iter().any(|f| f.acked().is_some() && may_come(f.tablet, view))
        })
    }

    fn was_rejected(&self, version: Version, proposed: &Proposed, now: Millis) -> bool {
        let rejected = self.rejected.as_ref().filter(|(_, until)| now < *until);
        rejected.is_some_and(|(open, _)| open.is(version, proposed.in_sync()))
    }
}

/// Whether the tablet has a copy of the partition, or has been counted on until now.
pub(super) fn has_copy(tablet: TabletId, view: &View) -> bool {
    view.replicas.contains(&tablet) || view.in_sync.iter().any(|m| m.tablet == tablet)
}

/// Whether so many members are a majority of the replicas, and as many as the table asks for. Then nobody has to wait for
/// a slow one.
fn are_enough(members: usize, view: &View, base: &Base) -> bool {
    let wanted = usize::try_from(base.me.options.min_insync).unwrap_or(usize::MAX);
    2 * members > view.replicas.len() && members >= wanted
}

/// Whether it is a replica that is neither in the set nor held back.
fn may_come(tablet: TabletId, view: &View) -> bool {
    view.replicas.contains(&tablet)
        && !view.held.contains(&tablet)
        && view.in_sync.iter().all(|m| m.tablet != tablet)
}
