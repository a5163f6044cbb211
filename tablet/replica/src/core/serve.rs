//! Decides what a leader commits and acknowledges, and when it may read.
//!
//! Invariants: the commit offset is the last entry that every member of the commit set has, and never decreases (R6).
//! Nothing is committed, acknowledged or read before the barrier: every member must have confirmed, in this epoch, the
//! log that the leader inherited (R10), and the permits that this replica granted to others must have expired (R11).
//!
//! A leader that is alone in its commit set needs a lease from the nameserver to acknowledge, to read, and to commit
//! past its barrier (R9). A read also needs a permit from every other member of the commit set, on the connection on
//! which that member joined (R11).
//!
//! While too few replicas or zones are in sync, the leader serves reads, but neither accepts nor acknowledges writes
//! (R36). While a replica outside the in-sync set is eligible, the leader does not commit past that replica, and needs
//! its lease to read (R47, R50).
//!
//! These guarantees do not cover tables with `ack=leader`, whose leader only needs its lease to acknowledge and read
//! (R34).

use stela_types::clock::Millis;
use stela_types::ids::Offset;
use stela_types::schema::{Ack, Read};
use stela_types::wire::Member;

use super::Accepted;
use super::base::{CommonState, StepContext};
use super::drain::Drain;
use super::leader::Leader;
use super::minimums::allows_leader_ack;
use crate::invariant::invariant;
use crate::message::{Output, Refusal, ToFollower};
use crate::mutations::Mutations;

impl Leader {
    pub(super) fn serving(&self) -> bool {
        self.serving && !self.has_surrendered()
    }

    /// Returns whether the leader's own log is durable, and its barrier only waits for confirmations (R10), for
    /// permits to expire (R11) or for the meta group (R48, R50).
    pub(super) fn waits_for_others<V: Mutations>(&self, base: &CommonState) -> bool {
        self.announced
            && !self.serving
            && base.log.durable_offset::<V>(base.me.options.sync) >= self.barrier_offset
    }

    /// Returns whether the leader has no pending work and no followers to monitor, neither members nor candidates.
    pub(super) fn idle(&self, base: &CommonState) -> bool {
        self.serving()
            && self.commit_set.is_alone()
            && self.pending_proposal.is_none()
            && self.drain == Drain::Off
            && self.acknowledged == base.log.last()
            && self.followers.iter().all(|follower| follower.connection.is_none())
    }

    /// Returns whether no work is in progress: every follower is either a member that has all entries, or a
    /// disconnected non-member. The leader then only needs to detect unresponsive followers.
    pub(super) fn is_quiescent(&self, base: &CommonState) -> bool {
        let last = base.log.last();
        self.serving()
            && self.pending_proposal.is_none()
            && self.rejected.is_none()
            && self.drain == Drain::Off
            && self.acknowledged == last
            && self.followers.iter().all(|follower| match self.commit_set.member(follower.tablet) {
                Some(_) => follower.acked() == Some(last),
                None => follower.connection.is_none(),
            })
    }

    /// Passes the barrier, advances the commit offset and acknowledges writes, as far as the current state allows.
    pub(super) fn advance<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        if !self.announced || self.has_surrendered() {
            return;
        }

        let own_offset = base.log.durable_offset::<V>(base.me.options.sync);
        let replicated = self.replicated_offset(own_offset, self.commit_set.others().iter());

        // A new leader first commits the inherited entries that a predecessor may have acknowledged (R10).
        if !self.serving {
            let skips_barrier = V::serve_log_end() || V::serve_old_commit();
            if !skips_barrier && !self.has_passed_barrier::<V>(base, ctx.now) {
                return;
            }

            invariant!(ctx.now >= self.wait_until, "a former leader may still hold a permit");
            self.serving = true;
            out.push(Output::Serving { epoch: base.log.epoch(), start: self.barrier_offset });
            if !V::serve_old_commit() {
                self.commit::<V>(self.initial_commit(base), base, ctx.now, out);
            }
        }

        // Any member may be the next leader, so an entry commits only once the entire commit set has it. An eligible
        // replica may be the next leader too, and therefore holds the commit offset back (R6, R47).
        if let Some(replicated) = replicated
            && self.may_commit(base, ctx.now)
        {
            let joining = self
                .joining_offset(base, ctx)
                .filter(|_| !V::outrun_candidates() && !V::forget_candidate());
            let to = replicated.min(base.max_commit::<V>()).min(joining.unwrap_or(replicated));
            self.commit::<V>(to, base, ctx.now, out);
        }

        // The set may have shrunk since a write was admitted. An acknowledgement promises copies, so it trails the
        // commit offset while too few replicas or zones are in sync (R36).
        if base.commit > self.acknowledged && self.may_acknowledge::<V>(base, ctx.now).is_ok() {
            self.acknowledged = base.commit;
            out.push(Output::Acknowledged(base.commit));
        }

        self.try_surrender::<V>(base, ctx.now, out);
    }

    /// Returns whether a new leader may start serving.
    fn has_passed_barrier<V: Mutations>(&self, base: &CommonState, now: Millis) -> bool {
        self.is_established::<V>(base, now) && self.initial_commit(base) <= base.max_commit::<V>()
    }

    /// Returns whether the commit set has confirmed the inherited log, and no former leader can serve any more. The
    /// leader may still need more members before it commits that log (R48).
    pub(super) fn is_established<V: Mutations>(&self, base: &CommonState, now: Millis) -> bool {
        let own_offset = base.log.durable_offset::<V>(base.me.options.sync);
        let replicated = self.replicated_offset(own_offset, self.commit_set.others().iter());
        let is_confirmed = replicated.is_some_and(|offset| offset >= self.barrier_offset);

        let awaits_fencing = base.view.as_ref().is_some_and(|view| view.eligibility.awaits_fencing);
        let has_no_rival = now >= self.wait_until && (!awaits_fencing || V::skip_fencing());
        is_confirmed && has_no_rival
    }

    /// Handles a renewal of the tablet's lease from the nameserver.
    pub(super) fn on_lease_renewed<V: Mutations>(
        &mut self,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        self.waiters_failed = self.waiters_failed && !base.has_lease(ctx.now);
        self.advance::<V>(base, ctx, out);
    }

    /// Returns the last offset that the leader and all of `others` have, or `None` if one of them has confirmed nothing
    /// in this epoch.
    pub(super) fn replicated_offset<'a>(
        &self,
        own_offset: Offset,
        mut others: impl Iterator<Item = &'a Member>,
    ) -> Option<Offset> {
        others.try_fold(own_offset, |min_offset, member| {
            let acked = self.follower(member.tablet)?.counted_offset(member)?;
            Some(min_offset.min(acked))
        })
    }

    /// Advances the commit offset to `to`, and sends it to the followers that have joined.
    fn commit<V: Mutations>(
        &mut self,
        to: Offset,
        base: &mut CommonState,
        now: Millis,
        out: &mut Vec<Output>,
    ) {
        invariant!(self.serving(), "only a serving leader may commit");
        invariant!(to <= base.log.last(), "cannot commit {to}, after the end of the log");

        if to <= base.commit {
            return;
        }

        // Every replica that can be elected must have the entry, or the next leader could truncate it.
        let own_offset = base.log.durable_offset::<V>(base.me.options.sync);
        invariant!(
            self.replicated_offset(own_offset, self.commit_set.others().iter()) >= Some(to),
            "a member of the commit set lacks entry {to}"
        );
        invariant!(to <= base.max_commit::<V>(), "an eligible replica may lack entry {to}");

        base.advance_commit(to, out);
        self.last_progress = now;
        self.waiters_failed = false;

        let epoch = base.log.epoch();
        let commit = base.commit;
        for follower in &self.followers {
            if let Some(connection) = &follower.connection
                && connection.handshake.is_some()
            {
                out.push(Output::SendFollower(
                    connection.conn,
                    ToFollower::Commit { epoch, commit },
                ));
            }
        }
    }

    /// A leader that is alone needs the lease to commit, because another leader may have been elected without its
    /// knowledge (R9, R16).
    fn may_commit(&self, base: &CommonState, now: Millis) -> bool {
        !self.commit_set.is_alone() || base.has_lease(now)
    }

    /// Rejects waiting for an earlier write if that write may never commit (R9, R36). This cannot be known before the
    /// barrier.
    pub(super) fn may_wait(&self, base: &CommonState, now: Millis) -> Result<(), Refusal> {
        if self.serving() && !self.minimums.are_met() {
            Err(Refusal::NotEnoughInSync)
        } else if self.serving() && self.is_stalled(base, now) {
            Err(Refusal::LeaseExpired)
        } else {
            Ok(())
        }
    }

    /// Whether a committed write may be acknowledged (R9, R36).
    pub(super) fn may_acknowledge<V: Mutations>(
        &self,
        base: &CommonState,
        now: Millis,
    ) -> Result<(), Refusal> {
        let has_replicas = self.minimums.has_replicas || V::replicas_only_at_admission();
        let has_zones = self.minimums.has_zones || V::zones_only_at_admission();

        if !self.serving() {
            Err(Refusal::NotServing)
        } else if !self.may_commit(base, now) {
            Err(Refusal::LeaseExpired)
        } else if !has_replicas || !has_zones {
            Err(Refusal::NotEnoughInSync)
        } else {
            Ok(())
        }
    }

    /// Assigns the next offset to a write, if the leader may accept writes (R9, R10, R12, R36).
    pub(super) fn accept_write(
        &mut self,
        level: Ack,
        base: &mut CommonState,
        now: Millis,
    ) -> Result<Accepted, Refusal> {
        if !self.serving || self.drain != Drain::Off {
            return Err(Refusal::NotServing);
        }
        if !self.minimums.are_met() {
            return Err(Refusal::NotEnoughInSync);
        }

        // Inherited entries after a commit limit commit only once no replica is eligible.
        if base.commit < self.barrier_offset && !base.eligible_replicas().is_empty() {
            return Err(Refusal::NotServing);
        }

        let lacks_required_lease = level == Ack::Leader && !base.has_lease(now);
        if self.is_stalled(base, now) || lacks_required_lease {
            return Err(Refusal::LeaseExpired);
        }

        // A stall is measured from the first write that waits, so idle time does not count.
        if base.commit == base.log.last() {
            self.last_progress = now;
        }

        invariant!(base.log.is_settled(), "a write precedes the sync of its epoch");
        let epoch = base.log.epoch();
        let write = base.log.append(epoch);
        Ok(Accepted { offset: base.log.last(), epoch, commit: base.commit, write })
    }

    /// Returns the last offset that may be acknowledged with `ack=leader` (R34). The entry must be as durable as the
    /// table's `sync` option requires, and the leader must be serving with a valid lease. Writes that were
    /// accepted before the table required several zones wait for the commit offset instead (R36b).
    pub(super) fn leader_ack_offset<V: Mutations>(
        &self,
        base: &CommonState,
        now: Millis,
    ) -> Option<Offset> {
        (self.serving() && base.has_lease(now) && allows_leader_ack::<V>(&base.me.options))
            .then(|| base.log.durable_offset::<V>(base.me.options.sync))
    }

    /// Whether there is no lease, and writes have waited too long for the commit offset (R9).
    fn is_stalled(&self, base: &CommonState, now: Millis) -> bool {
        let stall_time = now.since(self.last_progress.max(self.running_since));
        !base.has_lease(now)
            && base.commit < base.log.last()
            && stall_time >= base.me.timing.replica_lag
    }

    /// Fails the writes that have waited too long without a lease, once per stall.
    pub(super) fn fail_waiting(&mut self, base: &CommonState, now: Millis, out: &mut Vec<Output>) {
        if self.serving() && !self.waiters_failed && self.is_stalled(base, now) {
            invariant!(self.acknowledged < base.log.last(), "no write is waiting");
            self.waiters_failed = true;
            out.push(Output::FailWaiting);
        }
    }

    /// Whether a read may be answered (R11).
    pub(super) fn may_read<V: Mutations>(
        &self,
        base: &CommonState,
        since: Millis,
        ctx: StepContext<'_>,
    ) -> Result<(), Refusal> {
        if !self.serving() {
            return Err(Refusal::NotServing);
        }
        if V::read_without_permit() {
            return Ok(());
        }
        if base.me.options.ack == Ack::Leader {
            // The followers may lack acknowledged writes, so their permits would prove nothing (R34).
            return if base.has_lease(ctx.now) { Ok(()) } else { Err(Refusal::LeaseExpired) };
        }

        // A confirmation does not depend on clock rates, only on the order of this replica's own steps (R38).
        let permits = ctx.env.permits;
        let confirms =
            |conn| permits.requested_at(conn).is_some_and(|requested_at| requested_at > since);
        let has_permit = |conn| match base.me.options.read {
            // The permits of a distant follower expire in transit.
            Read::Permit => {
                permits.holds(conn, ctx.now, base.me.timing.read_lease) || confirms(conn)
            }
            Read::Confirm => confirms(conn),
        };
        let has_all_permits = self.commit_set.others().iter().all(|member| {
            let follower = self.follower(member.tablet);
            follower
                .and_then(|follower| follower.joined_connection(member.incarnation))
                .is_some_and(has_permit)
        });

        // An eligible replica grants no permits, so only the lease shows that it has not replaced this leader (R50).
        let may_be_replaced = !base.eligible_replicas().is_empty() && !base.has_lease(ctx.now);
        if has_all_permits
            && self.may_commit(base, ctx.now)
            && (!may_be_replaced || V::read_without_lease())
        {
            Ok(())
        } else {
            Err(Refusal::LeaseExpired)
        }
    }
}
