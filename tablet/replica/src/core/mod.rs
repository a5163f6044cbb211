//! The state machine of one replica. A replica always starts as a follower, and leads only in an epoch for which the
//! meta group has elected it (R1).
//!
//! Invariants, with the modules that maintain them:
//! * no message is sent in an epoch before that epoch is synced (R2): [`base`], [`journal`](crate::journal);
//! * a follower's log equals its leader's up to the offset that it acknowledges (R3-R5): [`follower`];
//! * a leader commits only entries that its entire commit set has, and only after its barrier, the point at which that
//!   set has confirmed the log that the leader inherited (R6, R9, R10): [`serve`];
//! * a leader reads only with a permit from every member of its commit set, and a new leader waits until the permits
//!   that it granted as a follower have expired (R11): [`serve`];
//! * a leader proposes one change of the in-sync set at a time, and waits for every replica that may be in the set (R7,
//!   R8): [`members`]. It judges its followers in [`standing`];
//! * a leader accepts writes, and acknowledges committed ones, only while its in-sync set has enough replicas and zones
//!   (R36): [`minimums`];
//! * a leader commits nothing that a replica which may still be elected lacks, even outside the in-sync set (R47, R48):
//!   [`eligibility`].
//!
//! The driver executes the outputs of a step in order, except that it first writes all records as one batch. If that
//! write fails, it discards the other outputs and rebuilds the core from the log.
//!
//! No input may panic a server, so `assert!` covers only what the core's own control flow guarantees. Each handler's
//! other preconditions use [`invariant!`](crate::invariant), and so do the checks after each step in [`invariants`].
//!
//! The core has no clock, and its only inputs are those in [`message`](crate::message). It sets no timers, so a replica
//! needs ticks while it is not [`idle`](Replica::idle).

mod base;
mod drain;
mod eligibility;
mod follower;
mod invariants;
mod leader;
mod members;
mod minimums;
mod serve;
mod standing;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;
use std::time::Duration;

pub use base::Env;
use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId, Version};
use stela_types::schema::Ack;
use stela_types::wire::View;

use self::base::{CommonState, StepContext};
use self::follower::{Follower, Sender};
use self::leader::Leader;
use self::minimums::allows_leader_ack;
use crate::invariant::{self, invariant};
use crate::lag::{Lags, Server};
use crate::message::{
    FollowerStatus, Identity, Input, Output, Refusal, Stored, ToFollower, ToLeader, Write,
};
use crate::mutations::{Mutations, NoMutations};

/// A client write that has been assigned an offset in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// The assigned offset.
    pub offset: Offset,
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The commit offset at the time of admission.
    pub commit: Offset,
    /// The sequence number of the log write.
    pub write: Write,
}

#[derive(Clone, Debug)]
enum Role {
    Follower(Follower),
    Leader(Box<Leader>),
}

/// The replica of one partition.
#[derive(Clone, Debug)]
pub struct Replica<V: Mutations = NoMutations> {
    base: CommonState,
    role: Role,
    variant: PhantomData<V>,
}

impl<V: Mutations> Replica<V> {
    /// Creates a replica from its stored state. It starts as a follower even if it led before, because it may have lost
    /// entries that its followers have, and would reuse their offsets in the same epoch (R1).
    #[must_use]
    pub fn new(me: Identity, stored: Stored, now: Millis) -> Self {
        Self {
            base: CommonState::new(me, stored, now),
            role: Role::Follower(Follower::default()),
            variant: PhantomData,
        }
    }

    /// Handles an input and appends the resulting outputs to `out`.
    pub fn step(&mut self, now: Millis, env: &Env<'_>, input: Input, out: &mut Vec<Output>) {
        let ctx = StepContext { now, env };
        if let Role::Leader(leader) = &mut self.role {
            leader.running_since = leader.running_since.max(env.lags.running_since());
            // A lease extension creates no work for a quiescent leader.
            leader.quiescent &= matches!(input, Input::Tick | Input::MetaLease(_));
        }

        let before = invariant::is_enabled().then(|| (self.watermarks(), out.len()));
        self.dispatch(input, ctx, out);
        if let Some((watermarks, first_output)) = before {
            self.check_step(watermarks, &out[first_output..]);
        }
    }

    /// Applies an input to the common state, and passes it to the current role.
    fn dispatch(&mut self, input: Input, ctx: StepContext<'_>, out: &mut Vec<Output>) {
        let base = &mut self.base;
        match (input, &mut self.role) {
            // Only these inputs can change the role.
            (Input::View(view), _) => self.view_changed(view, ctx, out),
            (Input::FromLeader { conn, peer, incarnation, message }, _) => {
                self.on_leader_message(Sender { conn, peer, incarnation }, message, ctx, out);
            }

            // These inputs concern both roles.
            (Input::Options(options), role) => {
                base.me.options = options;
                match role {
                    Role::Follower(follower) => follower.on_synced::<V>(base, out),
                    Role::Leader(leader) => {
                        leader.refresh_minimums(base);
                        leader.advance::<V>(base, ctx, out);
                    }
                }
            }
            (Input::MetaLease(until), role) => {
                base.lease_until = base.lease_until.max(until);
                if let Role::Leader(leader) = role {
                    leader.on_lease_renewed::<V>(base, ctx, out);
                }
            }
            (Input::Disconnected(conn), role) => match role {
                Role::Follower(follower) => follower.on_disconnected(conn, base, ctx, out),
                Role::Leader(leader) => leader.on_disconnected::<V>(conn, base, ctx, out),
            },
            (Input::Synced(write), role) => {
                base.log.mark_synced(write);
                match role {
                    Role::Follower(follower) => follower.on_synced::<V>(base, out),
                    Role::Leader(leader) => leader.on_synced::<V>(base, ctx, out),
                }
            }
            (Input::Snapshot(to), _) => base.snapshot = base.snapshot.max(to),
            (Input::Floor(to), role) => {
                base.floor = base.floor.max(to);
                base.snapshot = base.snapshot.max(to);
                if let Role::Leader(leader) = role {
                    leader.on_floor_moved(base, ctx, out);
                }
            }

            // The remaining inputs concern only a leader.
            (_, Role::Follower(_)) => {}
            (Input::Connected { conn, peer, incarnation }, Role::Leader(leader)) => {
                leader.on_connected(conn, peer, incarnation, base, ctx, out);
            }
            (Input::FromFollower { conn, message }, Role::Leader(leader)) => {
                leader.on_message::<V>(conn, message, base, ctx, out);
            }
            (Input::Verdict { expected, in_sync, applied }, Role::Leader(leader)) => {
                leader.on_verdict::<V>(expected, &in_sync, applied, base, ctx, out);
            }
            (Input::NameserverChanged, Role::Leader(leader)) => {
                leader.resend_proposal(base, Duration::ZERO, ctx.now, out);
            }
            (Input::Drain { epoch, deadline }, Role::Leader(leader)) => {
                leader.start_drain::<V>(epoch, deadline, base, ctx, out);
            }
            (Input::Tick, Role::Leader(leader)) => {
                leader.tick::<V>(base, ctx, out);
                leader.quiescent = leader.is_quiescent(base);
            }
        }
    }

    /// Handles a decision of the meta group. Older decisions, from a nameserver that lags behind, are ignored (R7).
    fn view_changed(&mut self, view: View, ctx: StepContext<'_>, out: &mut Vec<Output>) {
        let base = &mut self.base;
        if base.view.as_ref().is_some_and(|current_view| view.version <= current_view.version) {
            return;
        }

        let epoch = view.epoch;
        let is_elected = CommonState::is_elected(&view, &base.me)
            || (V::resume_epoch() && view.leader == base.me.tablet);
        let known_epoch = base.known_epoch();
        base.set_view(view);
        base.clear_divergence_before(epoch, out);

        // A leader keeps its role until a view names a later epoch.
        let stored_epoch = base.log.epoch();
        if let Role::Leader(leader) = &mut self.role
            && epoch <= stored_epoch
        {
            return leader.on_view_changed::<V>(base, ctx, out);
        }

        // A replica leads only in an epoch that it has not entered before. Only then do an offset and an epoch identify
        // one entry, on which the handshake relies (R1).
        let is_new_epoch = epoch > stored_epoch || (V::resume_epoch() && epoch == stored_epoch);
        if is_elected && is_new_epoch && !base.is_quarantined() {
            if base.lacks_split_point() && !V::lead_without_split_point() {
                self.decline_election(epoch, ctx, out);
            } else {
                self.become_leader(epoch, ctx, out);
            }
        } else if epoch > known_epoch {
            self.leave_epoch(epoch, ctx, out);
        }
    }

    /// Becomes the leader in `epoch`. The leader serves only after it has stored the epoch and passed its barrier (R2,
    /// R10).
    fn become_leader(&mut self, epoch: Epoch, ctx: StepContext<'_>, out: &mut Vec<Output>) {
        invariant!(
            epoch > self.base.log.epoch(),
            "cannot lead in epoch {epoch}, which was entered before"
        );
        invariant!(
            self.base
                .view
                .as_ref()
                .is_some_and(|view| CommonState::is_elected(view, &self.base.me)),
            "only the elected incarnation may lead"
        );

        let former_connections = match &mut self.role {
            Role::Follower(_) => None,
            Role::Leader(leader) => Some(leader.connections()),
        };

        self.leave_epoch(epoch, ctx, out);
        self.base.store_epoch(epoch, true, out);

        let mut leader = Leader::new::<V>(&self.base, ctx);
        leader.adopt_connections(former_connections.unwrap_or_default());
        self.role = Role::Leader(Box::new(leader));
    }

    /// Enters `epoch` without leading in it, which shows the meta group that the partition needs another election (S8).
    fn decline_election(&mut self, epoch: Epoch, ctx: StepContext<'_>, out: &mut Vec<Output>) {
        invariant!(self.base.lacks_split_point(), "only a replica without its seed may decline");

        self.leave_epoch(epoch, ctx, out);
        self.base.store_epoch(epoch, false, out);
        self.role = Role::Follower(Follower::default());
    }

    /// Ends the current role because a higher epoch is known.
    fn leave_epoch(&mut self, epoch: Epoch, ctx: StepContext<'_>, out: &mut Vec<Output>) {
        invariant!(epoch > self.base.log.epoch(), "only a later epoch ends a role");

        match &mut self.role {
            Role::Follower(follower) => follower.leave(epoch, &mut self.base, ctx, out),
            Role::Leader(_) => {
                out.push(Output::SteppedDown);
                self.role = Role::Follower(Follower::default());
            }
        }
    }

    /// Handles a leader's message. Only `Lead` can move the replica to a later epoch.
    fn on_leader_message(
        &mut self,
        sender: Sender,
        message: ToFollower,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        let stored_epoch = self.base.log.epoch();
        let known_epoch = self.base.known_epoch();
        let epoch = match &message {
            ToFollower::Lead { epoch }
            | ToFollower::CommonPoint { epoch, .. }
            | ToFollower::NeedSnapshot { epoch, .. }
            | ToFollower::Records { epoch, .. }
            | ToFollower::Commit { epoch, .. } => *epoch,
        };

        if let ToFollower::Lead { .. } = message {
            if epoch < known_epoch {
                // Notify the stale leader that this replica no longer acknowledges or grants it permits (R3, R11).
                return out
                    .push(Output::SendLeader(sender.conn, ToLeader::Left { epoch: known_epoch }));
            }
            if !self.may_follow(sender, epoch) {
                return;
            }

            // A leader may hear from its successor before it receives the view that deposes it.
            if epoch > stored_epoch && matches!(self.role, Role::Leader(_)) {
                self.leave_epoch(epoch, ctx, out);
            }
            if let Role::Follower(follower) = &mut self.role {
                follower.on_lead::<V>(sender, epoch, &mut self.base, ctx, out);
            }
        } else if let Role::Follower(follower) = &mut self.role {
            // A deposed leader could commit a write with this replica's acknowledgement, so the messages of an epoch that
            // it has left or never joined are ignored (R3).
            let is_current = epoch == stored_epoch && epoch == known_epoch;
            let is_unchecked = V::no_epoch_check() && matches!(message, ToFollower::Records { .. });
            if is_current || is_unchecked {
                follower.on_message::<V>(sender, message, &mut self.base, out);
            }
        }
    }

    /// Returns whether `sender` may be the leader in `epoch`, according to the last known view.
    fn may_follow(&self, sender: Sender, epoch: Epoch) -> bool {
        if V::resume_epoch() {
            return true;
        }
        match &self.base.view {
            Some(view) if view.epoch == epoch => {
                view.leader == sender.peer && view.leader_incarnation == sender.incarnation
            }
            _ => true,
        }
    }

    /// Returns the acknowledgement level of a write: the requested level, or else the table's default (R34). A table
    /// that requires several zones raises every request to [`Ack::All`] (R36b).
    #[must_use]
    pub fn ack_level(&self, requested: Option<Ack>) -> Ack {
        if !allows_leader_ack::<V>(&self.base.me.options) {
            return Ack::All;
        }

        let table_level = self.base.me.options.ack;
        if V::weaker_level() && table_level == Ack::Leader {
            table_level
        } else {
            requested.unwrap_or(table_level)
        }
    }

    /// Assigns an offset to a client write. `level` determines which replicas must have the write before it is
    /// acknowledged. The caller must append the write to the log before the next step.
    ///
    /// # Errors
    /// Fails if the replica cannot accept writes, for example because it is not serving yet. A rejected write has had
    /// no effect, so the client can safely retry it.
    pub fn accept_write(&mut self, level: Ack, now: Millis) -> Result<Accepted, Refusal> {
        match &mut self.role {
            _ if self.base.is_quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => {
                leader.quiescent = false;
                leader.accept_write(level, &mut self.base, now)
            }
        }
    }

    /// Returns the last offset that may be acknowledged with `ack=leader` (R34), or `None` if the replica is not a
    /// serving leader with a lease, or if the table requires several zones (R36b).
    #[must_use]
    pub fn leader_ack_offset(&self, now: Millis) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader) if !self.base.is_quarantined() => {
                leader.leader_ack_offset::<V>(&self.base, now)
            }
            _ => None,
        }
    }

    /// Undoes the admission of a write that the log rejected. Several writes must be revoked in reverse order, and all
    /// before the next step.
    pub fn revoke(&mut self, accepted: Accepted) {
        invariant!(accepted.offset > self.base.commit, "a committed write cannot be revoked");

        self.base.log.revoke(accepted.write, accepted.offset);
    }

    /// Checks whether the result of a completed read may be returned. Permits must be checked after the read,
    /// because the process may pause in between while another leader acknowledges writes (R11).
    ///
    /// `since` is the arrival time of the read. A table with [`Read::Confirm`](stela_types::schema::Read::Confirm)
    /// needs permits that were requested after that time. For other tables, such permits count even if they have
    /// expired.
    ///
    /// # Errors
    /// Fails if the read could be stale. [`Refusal::LeaseExpired`] and [`Refusal::NotServing`] are usually transient.
    pub fn may_read(&self, since: Millis, now: Millis, env: &Env<'_>) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.is_quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => {
                leader.may_read::<V>(&self.base, since, StepContext { now, env })
            }
        }
    }

    /// Reports the progress of the leader and of its followers to `lags`. The driver calls this after each input that
    /// may be such progress.
    pub fn report_progress(&self, lags: &mut Lags, now: Millis) {
        if let Role::Leader(leader) = &self.role {
            leader.report_progress::<V>(&self.base, lags, now);
        }
    }

    /// Returns whether [`report_progress`](Self::report_progress) still covers `server`.
    #[must_use]
    pub fn is_timed(&self, server: Server, lags: &Lags) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        match server {
            Server::Leader => leader.followers.iter().any(|follower| follower.acked().is_some()),
            Server::Follower(tablet) => {
                leader.follower(tablet).is_some_and(|follower| leader.is_timed(follower, lags))
            }
        }
    }

    /// Checks whether a retried write may wait for the original to commit.
    ///
    /// # Errors
    /// Fails if the replica is not a healthy leader, too few replicas or zones are in sync, or commits have stalled
    /// without a lease.
    pub fn may_wait(&self, now: Millis) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.is_quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => leader.may_wait(&self.base, now),
        }
    }

    /// Checks whether a retry of a committed write may be acknowledged (R9, R36).
    ///
    /// # Errors
    /// Fails if the replica is not a serving leader, lacks a required lease, or too few replicas or zones are in sync.
    pub fn may_acknowledge(&self, now: Millis) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.is_quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => leader.may_acknowledge::<V>(&self.base, now),
        }
    }

    /// Returns whether the replica is the leader, even if it is not serving yet.
    #[must_use]
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns whether this is a replica of a child that lacks the split point, and therefore neither leads nor serves
    /// reads. An unclean election of the child lifts that restriction (S8).
    #[must_use]
    pub fn lacks_split_point(&self) -> bool {
        self.base.lacks_split_point()
    }

    /// Returns whether the replica is a leader that has passed its barrier (R10) and has not surrendered (R12).
    #[must_use]
    pub fn serving(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.serving())
    }

    /// Returns whether the replica is a leader whose barrier is delayed only by other replicas. Such a leader is not
    /// replaced for being slow (R23).
    #[must_use]
    pub fn waits_for_others(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.waits_for_others::<V>(&self.base))
    }

    /// Returns the epoch in which the leader has surrendered (R12), until it enters a higher epoch.
    #[must_use]
    pub fn surrendered(&self) -> Option<Epoch> {
        matches!(&self.role, Role::Leader(leader) if leader.has_surrendered())
            .then(|| self.base.log.epoch())
    }

    /// Returns whether the replica needs no ticks until its next input.
    #[must_use]
    pub fn idle(&self) -> bool {
        match &self.role {
            Role::Follower(_) => true,
            Role::Leader(leader) => leader.idle(&self.base),
        }
    }

    /// Returns whether the replica needs ticks. A quiescent leader needs them only if `silent` is set, which means that
    /// a follower of this tablet may have stopped responding.
    #[must_use]
    pub fn wants_tick(&self, silent: bool) -> bool {
        match &self.role {
            Role::Follower(_) => false,
            Role::Leader(leader) => (silent || !leader.quiescent) && !leader.idle(&self.base),
        }
    }

    /// Extends the lease from the nameserver. Returns `true` if the leader may be waiting for the lease, in which case
    /// the caller must also pass [`Input::MetaLease`].
    pub fn extend_lease(&mut self, until: Millis) -> bool {
        self.base.lease_until = self.base.lease_until.max(until);
        matches!(&self.role, Role::Leader(leader) if !leader.quiescent)
    }

    /// Returns whether the replica is waiting for a snapshot that may replace its data. This ends when it learns of a
    /// later epoch or restarts the join handshake.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.awaits_snapshot())
    }

    /// Returns whether the replica has joined the leader of its epoch, which means that the leader has every entry of
    /// this log.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.has_joined())
    }

    /// Returns the highest epoch that the replica has entered.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.base.log.epoch()
    }

    /// Returns the commit offset known to this replica.
    #[must_use]
    pub fn commit(&self) -> Offset {
        self.base.commit
    }

    /// Returns whether the replica has caught up with a leader's commit offset, or has been the leader, since it
    /// started. Until then its data may come from a stale disk.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.base.caught_up
    }

    /// Returns the version of the last view, if this replica is eligible in it and has the entry at its commit limit.
    /// The meta group needs this proof before it elects the replica (R48).
    #[must_use]
    pub fn eligible_version(&self) -> Option<Version> {
        let base = &self.base;
        let view = base.view.as_ref()?;
        let limit = view.eligibility.commit_limit?;
        let is_eligible = view.eligibility.replicas.contains(&base.me.tablet);
        let is_durable = base.log.durable_offset::<V>(base.me.options.sync) >= limit.offset;

        (is_eligible && is_durable && base.log.contains(limit) && !base.corrupt)
            .then_some(view.version)
    }

    /// Returns the offset of the last entry.
    #[must_use]
    pub fn last(&self) -> Offset {
        self.base.log.last()
    }

    /// The last known decision of the meta group.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.base.view.as_ref()
    }

    /// Returns the leader known to this replica.
    #[must_use]
    pub fn leader(&self) -> Option<(TabletId, Incarnation)> {
        let base = &self.base;
        let me = &base.me;
        let follower = match &self.role {
            Role::Leader(_) => return Some((me.tablet, me.incarnation)),
            Role::Follower(follower) => follower,
        };

        // A leader's own announcement takes precedence, unless the view has a later epoch.
        let view = base.view.as_ref();
        let has_later_view = view.is_some_and(|view| view.epoch > base.log.epoch());
        let leader = match follower.leader() {
            Some(announced) if !has_later_view => Some(announced),
            _ => view.map(|view| (view.leader, view.leader_incarnation)),
        };

        // This tablet is not leading: either an earlier incarnation was the leader, or the election has not been
        // applied yet.
        leader.filter(|(tablet, _)| *tablet != me.tablet)
    }

    /// Returns the epoch in which this replica has diverged, because that epoch's leader lacks entries that are
    /// committed here. The replica does not take part in that epoch.
    #[must_use]
    pub fn diverged_epoch(&self) -> Option<Epoch> {
        self.base.diverged_in
    }

    /// Returns each follower's last acknowledged offset in this epoch, and whether it is in the commit set. The result
    /// is empty on a follower.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        let leader = match &self.role {
            Role::Follower(_) => None,
            Role::Leader(leader) => Some(leader),
        };
        leader.into_iter().flat_map(|leader| leader.followers())
    }
}
