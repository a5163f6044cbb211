//! The state machine of one replica. It starts as a follower (R1), and leads when, and as long as, the meta group has
//! elected it.
//!
//! Invariants, each with the module that keeps it:
//! * no message is sent in an epoch before that epoch is synced (R2): `base`, `journal`;
//! * a follower's log equals its leader's up to what it acknowledges (R3-R5): `follower`;
//! * a leader commits what its whole commit set has, and nothing before its barrier (R6, R9, R10): `serve`;
//! * it reads while its whole commit set permits it, and a new leader waits for the permits that it granted itself
//!   (R11): `serve`;
//! * it proposes one change of its set at a time, and counts every replica that may be in it (R7, R8): `members`.
//!
//! The driver carries out the outputs of a step in order, except that all records are written first, as one batch. If a
//! write fails, no other output of that step is carried out, and the core is rebuilt from the log. There is no clock,
//! and no input except those of [`message`](crate::message). Time is compared and never awaited, so a replica needs
//! ticks while it is not [`idle`](Replica::idle).

mod base;
mod drain;
mod follower;
mod leader;
mod members;
mod serve;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;

pub use base::Env;
use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};
use stela_types::schema::Ack;
use stela_types::wire::View;

use self::base::{At, Base};
use self::follower::{Follower, Sender};
use self::leader::Leader;
use crate::message::{
    FollowerStatus, Identity, Input, Output, Refusal, Stored, ToFollower, ToLeader, Write,
};
use crate::mutations::{Mutations, NoMutations};
use crate::pace::Paces;

/// A client's write that was assigned a place in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Admitted {
    /// Its offset.
    pub offset: Offset,
    /// Its epoch.
    pub epoch: Epoch,
    /// The present commit offset.
    pub commit: Offset,
    /// The number of the write.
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
    base: Base,
    role: Role,
    variant: PhantomData<V>,
}

impl<V: Mutations> Replica<V> {
    /// A replica that follows no leader yet (R1).
    #[must_use]
    pub fn new(me: Identity, stored: Stored, now: Millis) -> Self {
        Self {
            base: Base::new(me, stored, now),
            role: Role::Follower(Follower::default()),
            variant: PhantomData,
        }
    }

    /// Handles an input. The outputs are added to `out`.
    pub fn step(&mut self, now: Millis, env: &Env<'_>, input: Input, out: &mut Vec<Output>) {
        let at = At { now, env };
        if let Role::Leader(leader) = &mut self.role {
            leader.awake = leader.awake.max(env.permits.regular());
            // A longer lease gives a leader at rest nothing to do.
            leader.rests &= matches!(input, Input::Tick | Input::MetaLease(_));
        }
        match input {
            Input::View(view) => self.view_changed(view, at, out),
            Input::Options(options) => {
                self.base.me.options = options;
                match &mut self.role {
                    Role::Follower(follower) => follower.synced::<V>(&mut self.base, out),
                    Role::Leader(leader) => leader.advance::<V>(&mut self.base, at, out),
                }
            }
            Input::MetaLease(until) => {
                self.base.lease_until = self.base.lease_until.max(until);
                if let Role::Leader(leader) = &mut self.role {
                    leader.leased::<V>(&mut self.base, at, out);
                }
            }
            Input::Connected { conn, peer, incarnation } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.connected(conn, peer, incarnation, &self.base, at, out);
                }
            }
            Input::Disconnected(conn) => match &mut self.role {
                Role::Follower(follower) => follower.disconnected(conn, &mut self.base, at, out),
                Role::Leader(leader) => leader.disconnected::<V>(conn, &mut self.base, at, out),
            },
            Input::FromLeader { conn, peer, incarnation, message } => {
                self.hear_leader(Sender { conn, peer, incarnation }, message, at, out);
            }
            Input::FromFollower { conn, message } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_message::<V>(conn, message, &mut self.base, at, out);
                }
            }
            Input::Synced(write) => {
                self.base.log.synced(write);
                match &mut self.role {
                    Role::Follower(follower) => follower.synced::<V>(&mut self.base, out),
                    Role::Leader(leader) => leader.synced::<V>(&mut self.base, at, out),
                }
            }
            Input::Snapshot(to) => self.base.snapshot = self.base.snapshot.max(to),
            Input::Floor(to) => {
                self.base.floor = self.base.floor.max(to);
                self.base.snapshot = self.base.snapshot.max(to);
                if let Role::Leader(leader) = &mut self.role {
                    leader.floor_moved(&self.base, at, out);
                }
            }
            Input::Verdict { expected, in_sync, applied } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.verdict::<V>(expected, &in_sync, applied, &mut self.base, at, out);
                }
            }
            Input::Drain { epoch, deadline } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.drain::<V>(epoch, deadline, &mut self.base, at, out);
                }
            }
            Input::Tick => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.tick::<V>(&mut self.base, at, out);
                    leader.rests = leader.has_nothing_under_way(&self.base);
                }
            }
        }
    }

    /// Handles a decision of the meta group. Older decisions, from a nameserver that lags behind, are ignored (R7).
    fn view_changed(&mut self, view: View, at: At<'_>, out: &mut Vec<Output>) {
        let base = &mut self.base;
        if base.view.as_ref().is_some_and(|known| view.version <= known.version) {
            return;
        }
        let epoch = view.epoch;
        let elected =
            Base::is_elected(&view, &base.me) || (V::RESUME_EPOCH && view.leader == base.me.tablet);
        let known = base.known_epoch();
        base.view = Some(view);
        base.reconsider(epoch, out);
        let stored = base.log.epoch();
        if let Role::Leader(leader) = &mut self.role
            && epoch <= stored
        {
            return leader.decided::<V>(base, at, out);
        }
        let fresh = epoch > stored || (V::RESUME_EPOCH && epoch == stored);
        if elected && fresh && !base.quarantined() {
            self.activate(epoch, at, out);
        } else if epoch > known {
            self.leave(epoch, at, out);
        }
    }

    /// This run is elected in that epoch (R1, R2, R10). It serves later.
    fn activate(&mut self, epoch: Epoch, at: At<'_>, out: &mut Vec<Output>) {
        let former = match &mut self.role {
            Role::Follower(_) => None,
            Role::Leader(leader) => Some(leader.links()),
        };
        self.leave(epoch, at, out);
        self.base.store_epoch(epoch, true, out);
        let mut leader = Leader::new::<V>(&self.base, at);
        leader.take_over(former.unwrap_or_default());
        self.role = Role::Leader(Box::new(leader));
    }

    /// A higher epoch is known: ends the present role.
    fn leave(&mut self, epoch: Epoch, at: At<'_>, out: &mut Vec<Output>) {
        match &mut self.role {
            Role::Follower(follower) => follower.leave(epoch, &mut self.base, at, out),
            Role::Leader(_) => {
                out.push(Output::SteppedDown);
                self.role = Role::Follower(Follower::default());
            }
        }
    }

    fn hear_leader(
        &mut self,
        sender: Sender,
        message: ToFollower,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        let (stored, known) = (self.base.log.epoch(), self.base.known_epoch());
        let epoch = match &message {
            ToFollower::Lead { epoch }
            | ToFollower::CommonPoint { epoch, .. }
            | ToFollower::NeedSnapshot { epoch, .. }
            | ToFollower::Records { epoch, .. }
            | ToFollower::Commit { epoch, .. } => *epoch,
        };
        if let ToFollower::Lead { .. } = message {
            if epoch < known {
                // The leader there must learn that it gets nothing from this replica (R3, R11).
                return out.push(Output::SendLeader(sender.conn, ToLeader::Left { epoch: known }));
            }
            if !self.may_follow(sender, epoch) {
                return;
            }
            if epoch > stored && matches!(self.role, Role::Leader(_)) {
                self.leave(epoch, at, out);
            }
            if let Role::Follower(follower) = &mut self.role {
                follower.lead::<V>(sender, epoch, &mut self.base, at, out);
            }
        } else if let Role::Follower(follower) = &mut self.role {
            // An epoch that was left, or never joined, gets no messages (R3).
            let current = epoch == stored && epoch == known;
            let unchecked = V::NO_EPOCH_CHECK && matches!(message, ToFollower::Records { .. });
            if current || unchecked {
                follower.on_message::<V>(sender, message, &mut self.base, out);
            }
        }
    }

    /// Whether that run leads in the epoch, as far as this replica knows.
    fn may_follow(&self, sender: Sender, epoch: Epoch) -> bool {
        let named = self.base.view.as_ref().filter(|v| v.epoch == epoch);
        V::RESUME_EPOCH
            || named.is_none_or(|v| {
                (v.leader, v.leader_incarnation) == (sender.peer, sender.incarnation)
            })
    }

    /// Which replicas must have a write before it is acknowledged (R34): those that it asks for, or else those of its
    /// table.
    #[must_use]
    pub fn level(&self, asked: Option<Ack>) -> Ack {
        let table = self.base.me.options.ack;
        if V::WEAKER_LEVEL && table == Ack::Leader { table } else { asked.unwrap_or(table) }
    }

    /// Assigns an offset to a client's write. `level` says which replicas must have it before it is acknowledged. A
    /// leader that does not serve yet refuses writes: these are certainly not applied, and the client can repeat them.
    /// The write must be in the log before the next step.
    ///
    /// # Errors
    /// Why it is not admitted; nothing has changed then.
    pub fn admit(&mut self, level: Ack, now: Millis) -> Result<Admitted, Refusal> {
        match &mut self.role {
            _ if self.base.quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => {
                leader.rests = false;
                leader.admit(level, &mut self.base, now)
            }
        }
    }

    /// The last write that may be acknowledged if it asks for the leader alone (R34); `None`: none at the moment.
    #[must_use]
    pub fn stored(&self, now: Millis) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader) if !self.base.quarantined() => leader.stored::<V>(&self.base, now),
            _ => None,
        }
    }

    /// The log refused an admitted write. If there are several, the last one must be revoked first, and all before the
    /// next step.
    pub fn revoke(&mut self, admitted: Admitted) {
        self.base.log.revoke(admitted.write, admitted.offset);
    }

    /// Whether the result of a read that has just been done may be returned (R11: the permit is checked after the
    /// work). `since` is when the read arrived. A table with [`Read::Confirm`](stela_types::schema::Read::Confirm)
    /// needs permits that were requested later.
    ///
    /// # Errors
    /// Why not. [`Refusal::LeaseExpired`] and [`Refusal::NotServing`] may pass soon.
    pub fn may_read(&self, since: Millis, now: Millis, env: &Env<'_>) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => leader.may_read::<V>(&self.base, since, At { now, env }),
        }
    }

    /// Its log is synced: measures how long its followers take for the same entries.
    pub fn time_followers(&self, paces: &mut Paces, now: Millis) {
        let Role::Leader(leader) = &self.role else { return };
        let (base, me) = (&self.base, &self.base.me);
        let entry = (me.key, base.log.stable::<V>(me.options.sync));
        for FollowerStatus { tablet, acked, in_sync: counts } in leader.joined() {
            paces.stored(tablet, entry, (acked, counts), now, &me.timing);
        }
    }

    /// Whether the repetition of a write may wait until that is committed.
    ///
    /// # Errors
    /// Why not.
    pub fn may_wait(&self, now: Millis) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => leader.may_wait(&self.base, now),
        }
    }

    /// Whether the repetition of a committed write may be acknowledged (R9, R36).
    ///
    /// # Errors
    /// Why not.
    pub fn may_acknowledge(&self, now: Millis) -> Result<(), Refusal> {
        match &self.role {
            _ if self.base.quarantined() => Err(Refusal::Quarantined),
            Role::Follower(_) => Err(Refusal::NotLeader),
            Role::Leader(leader) => leader.may_acknowledge(&self.base, now),
        }
    }

    /// Whether it leads, serving or not.
    #[must_use]
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether it leads, has passed its barrier (R10), and has not surrendered (R12).
    #[must_use]
    pub fn serving(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.serving())
    }

    /// Whether it leads, does not serve yet, and waits only for other replicas (R23).
    #[must_use]
    pub fn waits_for_others(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.waits_for_others::<V>(&self.base))
    }

    /// The epoch in which it has surrendered (R12), as long as it acts in no higher one.
    #[must_use]
    pub fn surrendered(&self) -> Option<Epoch> {
        matches!(&self.role, Role::Leader(leader) if leader.surrendered())
            .then(|| self.base.log.epoch())
    }

    /// Whether it needs no ticks until the next other input.
    #[must_use]
    pub fn idle(&self) -> bool {
        match &self.role {
            Role::Follower(_) => true,
            Role::Leader(leader) => leader.idle(&self.base),
        }
    }

    /// Whether it needs ticks. A leader at rest needs them only while a follower of this tablet may have fallen
    /// `silent`.
    #[must_use]
    pub fn wants_tick(&self, silent: bool) -> bool {
        match &self.role {
            Role::Follower(_) => false,
            Role::Leader(leader) => (silent || !leader.rests) && !leader.idle(&self.base),
        }
    }

    /// Extends the lease from the nameserver. `true`: this leader may have waited for it, and needs
    /// [`Input::MetaLease`], too.
    pub fn extend_lease(&mut self, until: Millis) -> bool {
        self.base.lease_until = self.base.lease_until.max(until);
        matches!(&self.role, Role::Leader(leader) if !leader.rests)
    }

    /// Whether it waits for a snapshot that may replace its copy. False again when a later epoch is known, or while the
    /// leader is being asked again.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.awaits_snapshot())
    }

    /// Whether the leader of the epoch that it acts in has every entry of this log: it has joined that leader.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.has_joined())
    }

    /// The highest epoch that it acts in.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.base.log.epoch()
    }

    /// The commit offset, as far as it is known here.
    #[must_use]
    pub fn commit(&self) -> Offset {
        self.base.commit
    }

    /// Whether it has had everything that a leader had committed, or has led itself. Before that its copy may be an older
    /// one than the others rely on.
    #[must_use]
    pub fn proven(&self) -> bool {
        self.base.proven
    }

    /// The last entry.
    #[must_use]
    pub fn last(&self) -> Offset {
        self.base.log.last()
    }

    /// The last known decision of the meta group.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.base.view.as_ref()
    }

    /// The leader, as far as it is known here.
    #[must_use]
    pub fn leader(&self) -> Option<(TabletId, Incarnation)> {
        let (base, me) = (&self.base, &self.base.me);
        let follower = match &self.role {
            Role::Leader(_) => return Some((me.tablet, me.incarnation)),
            Role::Follower(follower) => follower,
        };
        let viewed = base.view.as_ref();
        let heard =
            follower.leader().filter(|_| viewed.is_none_or(|v| v.epoch <= base.log.epoch()));
        heard
            .or_else(|| viewed.map(|v| (v.leader, v.leader_incarnation)))
            // It would be this tablet, which does not lead: a former run of it did, or it does not know of its election
            // yet.
            .filter(|(tablet, _)| *tablet != me.tablet)
    }

    /// The epoch whose leader lacks what is committed here. The replica does not take part in it.
    #[must_use]
    pub fn contradicted(&self) -> Option<Epoch> {
        self.base.contradicted
    }

    /// The followers of a leader, each with the last entry that it acknowledged in this epoch, and whether it counts
    /// for the commit offset.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        let leader = match &self.role {
            Role::Follower(_) => None,
            Role::Leader(leader) => Some(leader),
        };
        leader.into_iter().flat_map(|l| l.followers())
    }
}
