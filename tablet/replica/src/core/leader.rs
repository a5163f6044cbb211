//! The leader's role: its state, and its side of the streams.
//!
//! Invariants: nothing is sent before the epoch is on disk (R2). A follower's message counts if it arrives on the
//! connection that was opened last, in this epoch, and names the joining that was answered last (R3). After a follower
//! has sent `Left`, its later messages on that connection are ignored (R11).

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};

use super::base::{At, Base};
use super::drain::Drain;
use super::members::{Open, has_copy};
use crate::commit::CommitSet;
use crate::epochs::Epochs;
use crate::message::{Conn, FollowerStatus, Output, ToFollower, ToLeader};
use crate::mutations::Mutations;
use crate::progress::{FollowerProgress, Joining, Link};

/// The state of a leader, from the decision that elected it.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The end of its log at that time (R10).
    pub(super) start: Offset,
    /// It neither reads nor acknowledges before (R11).
    pub(super) wait_until: Millis,
    /// The epoch is on disk: messages may be sent.
    pub(super) announced: bool,
    /// It has passed the barrier, and serves.
    pub(super) serving: bool,
    /// The other replicas, by tablet.
    pub(super) followers: Vec<FollowerProgress>,
    /// The replicas whose acknowledgements are needed.
    pub(super) set: CommitSet,
    /// The proposal whose outcome is unknown.
    pub(super) open: Option<Open>,
    /// A rejected proposal, which is not repeated before that time.
    pub(super) rejected: Option<(Open, Millis)>,
    /// A follower knows of a higher epoch: no proposal in this one can succeed.
    pub(super) superseded: bool,
    /// The state of a planned change of leader (R12).
    pub(super) drain: Drain,
    /// The last write that was acknowledged to its caller.
    pub(super) acknowledged: Offset,
    /// When the commit offset last changed, or a write began to wait for it.
    pub(super) moved: Millis,
    /// Waiting writes were answered with an unknown outcome, and the commit offset has not changed since (R9).
    pub(super) failed: bool,
    /// Nothing was under way after the last tick, and nothing has happened since.
    pub(super) rests: bool,
    /// Since when this process has had regular ticks: before, it could not receive messages.
    pub(super) awake: Millis,
}

impl Leader {
    /// A leader that was just elected. Its view is known, and its epoch is about to be stored.
    pub(super) fn new<V: Mutations>(base: &Base, at: At<'_>) -> Self {
        let start = base.log.last();
        let surrendered = base.view.as_ref().and_then(|v| v.surrendered);
        let granted = base.given.last(surrendered).max(at.env.grants.start());
        let wait =
            if V::SKIP_GRANT_WAIT { Duration::ZERO } else { base.me.timing.read_lease_grantor };
        let mut leader = Self {
            start,
            wait_until: granted.plus(wait),
            announced: false,
            serving: false,
            followers: Vec::new(),
            set: CommitSet::default(),
            open: None,
            rejected: None,
            superseded: false,
            drain: Drain::Off,
            acknowledged: Offset(0),
            moved: at.now,
            failed: false,
            rests: false,
            awake: at.now,
        };
        leader.update_followers::<V>(base, at.now);
        leader
    }

    /// Updates followers and commit set from the last decision and the pending proposal.
    pub(super) fn update_followers<V: Mutations>(&mut self, base: &Base, now: Millis) {
        let Some(view) = &base.view else { return };
        let me = base.me.tablet;
        self.followers.retain(|f| has_copy(f.tablet, view));
        for tablet in view.replicas.iter().copied().chain(view.in_sync.iter().map(|m| m.tablet)) {
            if tablet != me && self.follower(tablet).is_none() {
                self.followers.push(FollowerProgress::new(tablet, base.log.last(), now));
            }
        }
        self.followers.sort_by_key(|f| f.tablet);
        let former = std::mem::take(&mut self.set);
        self.set = CommitSet::new::<V>(me, &view.in_sync, self.open.as_ref().map(|o| &o.proposed));
        for follower in &mut self.followers {
            if self.set.member(follower.tablet).is_none() {
                follower.outside();
                if former.member(follower.tablet).is_some() {
                    follower.removed = Some(now);
                }
            }
        }
    }

    pub(super) fn follower(&self, tablet: TabletId) -> Option<&FollowerProgress> {
        self.followers.iter().find(|f| f.tablet == tablet)
    }

    /// The followers, each with the last entry that it has acknowledged, and whether it counts.
    pub(super) fn followers(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        self.followers.iter().map(|f| FollowerStatus {
            tablet: f.tablet,
            acked: f.acked().unwrap_or_default(),
            in_sync: self.set.member(f.tablet).is_some(),
        })
    }

    /// The same, without those that have acknowledged nothing in this epoch.
    pub(super) fn joined(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        let joined = self.followers.iter().filter_map(|f| Some((f.tablet, f.acked()?)));
        joined.map(|(tablet, acked)| FollowerStatus {
            tablet,
            acked,
            in_sync: self.set.member(tablet).is_some(),
        })
    }

    /// Its connections.
    pub(super) fn links(&self) -> Vec<(TabletId, Link)> {
        self.followers.iter().filter_map(|f| Some((f.tablet, f.link?))).collect()
    }

    /// Takes over the connections of this tablet's previous leadership; the followers must join again.
    pub(super) fn take_over(&mut self, links: Vec<(TabletId, Link)>) {
        for (tablet, link) in links {
            if let Some(follower) = self.followers.iter_mut().find(|f| f.tablet == tablet) {
                follower.connected(link.conn, link.incarnation, link.since);
            }
        }
    }

    /// A follower is connected.
    pub(super) fn connected(
        &mut self,
        conn: Conn,
        peer: TabletId,
        incarnation: Incarnation,
        base: &Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if let Some(follower) = self.followers.iter_mut().find(|f| f.tablet == peer) {
            follower.connected(conn, incarnation, at.now);
            if self.announced {
                tell(follower, base.log.epoch(), at.now, out);
            }
        }
    }

    /// A connection is closed. A member behind it is proposed for removal (H39).
    pub(super) fn disconnected<V: Mutations>(
        &mut self,
        conn: Conn,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        let last = base.log.last();
        if let Some(follower) = self.followers.iter_mut().find(|f| f.is_on(conn)) {
            follower.disconnected(last, at.now);
            self.propose_membership::<V>(base, at, out);
        }
    }

    /// Writes are on disk. The first one is the epoch: from now on messages may be sent (R2).
    pub(super) fn synced<V: Mutations>(
        &mut self,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if !self.announced && base.log.settled() {
            self.announced = true;
            for follower in &mut self.followers {
                tell(follower, base.log.epoch(), at.now, out);
            }
            self.propose_membership::<V>(base, at, out);
        }
        self.advance::<V>(base, at, out);
    }

    /// Handles a follower's message.
    pub(super) fn on_message<V: Mutations>(
        &mut self,
        conn: Conn,
        message: ToLeader,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        let mine = base.log.epoch();
        let Some(index) = self.followers.iter_mut().position(|f| f.is_on(conn)) else { return };
        if !self.announced {
            return;
        }
        match message {
            ToLeader::Hello { epoch, nonce, history, last, rebuild } if epoch == mine => {
                self.join(index, nonce, (&history, last), rebuild, base, out);
                self.propose_membership::<V>(base, at, out);
            }
            ToLeader::Ack { epoch, nonce, offset }
                if epoch == mine || (V::OLD_ACKS && epoch < mine) =>
            {
                if self.acked(index, (epoch < mine, nonce), offset, base, at.now) {
                    self.advance::<V>(base, at, out);
                    if self.has_candidates(base) {
                        self.propose_membership::<V>(base, at, out);
                    }
                }
            }
            ToLeader::Left { epoch } if epoch > mine => {
                if let Some(link) = &mut self.followers[index].link {
                    link.left = true;
                    link.joining = None;
                    self.superseded = true;
                    out.push(Output::StopShip(conn));
                }
            }
            // It belongs to an epoch that is over, or to one that this leader does not know yet.
            ToLeader::Hello { .. } | ToLeader::Ack { .. } | ToLeader::Left { .. } => {}
        }
    }

    /// A follower has described its log. It is told where that differs from this one, and gets the entries behind (R4).
    fn join(
        &mut self,
        index: usize,
        nonce: u64,
        (history, last): (&Epochs, Offset),
        rebuild: bool,
        base: &Base,
        out: &mut Vec<Output>,
    ) {
        let follower = &mut self.followers[index];
        let counted_on = self.set.member(follower.tablet).is_some();
        if !counted_on {
            follower.outside();
        }
        let Some(link) = follower.link.as_mut().filter(|l| !l.left) else { return };
        let offset = base.log.epochs().common_point(base.log.last(), history, last);
        // Acknowledged entries that are missing have been lost: nothing in this copy counts (R6).
        follower.untrusted |= offset < follower.floor;
        let (conn, epoch) = (link.conn, base.log.epoch());
        // An unclean epoch since its last entry may take back entries that it knows to be committed (R16).
        let known = history.last().map_or(Epoch(0), |(epoch, _)| epoch);
        let unclean = base.view.as_ref().is_some_and(|v| v.last_unclean > known);
        if rebuild || offset < base.floor {
            link.joining = None;
            out.push(Output::StopShip(conn));
            if counted_on {
                // A replica that may be in the set may be elected: it must not give up its copy before it is removed.
                // It is told again.
                follower.untrusted = true;
            } else {
                let (common, offset) = (offset, base.floor);
                let need = ToFollower::NeedSnapshot { epoch, nonce, common, offset, unclean };
                out.push(Output::SendFollower(conn, need));
            }
            return;
        }
        link.joining = Some(Joining { nonce, acked: None });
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

    /// A follower's log equals this one up to `offset`. Returns whether that is new.
    fn acked(
        &mut self,
        index: usize,
        (old, nonce): (bool, u64),
        offset: Offset,
        base: &Base,
        now: Millis,
    ) -> bool {
        let last = base.log.last();
        let follower = &mut self.followers[index];
        let Some(link) = follower.link.as_mut().filter(|l| !l.left) else { return false };
        let joining = match &mut link.joining {
            // Planted mistake B9.
            joining if old => joining.get_or_insert(Joining { nonce: 0, acked: None }),
            Some(joining) if joining.nonce == nonce => joining,
            _ => return false,
        };
        // No replica can have entries that this log does not have.
        if offset > last || joining.acked.is_some_and(|known| known >= offset) {
            return false;
        }
        joining.acked = Some(offset);
        follower.floor = follower.floor.max(offset);
        let counted = match self.set.member(follower.tablet) {
            Some(member) => follower.counted(member),
            None => Some(offset),
        };
        follower.observe(counted, last, now);
        true
    }

    /// The log begins later now. Followers that are being shipped older entries join again, and learn what they need
    /// (H37).
    pub(super) fn floor_moved(&mut self, base: &Base, at: At<'_>, out: &mut Vec<Output>) {
        for follower in &mut self.followers {
            let joining = follower.link.and_then(|link| link.joining);
            if joining.is_some_and(|j| j.acked.is_none_or(|acked| acked < base.floor)) {
                follower.join_again(base.log.epoch(), at.now, out);
            }
        }
    }

    /// Repeats `Lead` to followers on which it had no effect: on a connection that was taken for another, or because
    /// their core was rebuilt since.
    pub(super) fn tell_again(&mut self, base: &Base, now: Millis, out: &mut Vec<Output>) {
        let pause = base.me.timing.propose_again;
        for follower in &mut self.followers {
            let silent = follower.link.is_some_and(|l| {
                !l.left
                    && l.joining.is_none_or(|j| j.acked.is_none())
                    && l.told.is_some_and(|told| now.since(told) >= pause)
            });
            if silent {
                tell(follower, base.log.epoch(), now, out);
            }
        }
    }
}

impl FollowerProgress {
    /// Lets a follower that has joined, or begun to, join from the start.
    pub(super) fn join_again(&mut self, epoch: Epoch, now: Millis, out: &mut Vec<Output>) {
        if let Some(link) = self.link.as_mut().filter(|link| link.joining.is_some()) {
            link.joining = None;
            out.push(Output::StopShip(link.conn));
            tell(self, epoch, now, out);
        }
    }
}

/// Sends "I lead in this epoch".
fn tell(follower: &mut FollowerProgress, epoch: Epoch, now: Millis, out: &mut Vec<Output>) {
    if let Some(link) = &mut follower.link {
        link.told = Some(now);
        out.push(Output::SendFollower(link.conn, ToFollower::Lead { epoch }));
    }
}
