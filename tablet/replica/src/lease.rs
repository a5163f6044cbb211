//! Read permits, as a tablet receives and grants them (R11). There is one set for all partitions of a tablet, since one
//! request and one answer for each pair of tablets cover all of them.
//!
//! Invariants: a permit is valid from when it was *requested*, and a grant from when it was *given*. So the permit
//! expires at its holder before it does at the grantor, no matter how long the messages took. Neither time ever
//! decreases. A closed connection ends the permit. The grant is kept, because its holder may not have noticed.
//!
//! A permit alone does not apply to a partition: the [`Replica`](crate::core::Replica) knows whether the follower has
//! joined that partition on that connection, in the leader's epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::TabletId;

use crate::message::{Conn, Timing};

/// The permits that this tablet has received from followers.
#[derive(Clone, Debug, Default)]
pub struct Permits {
    asked: BTreeMap<Conn, Millis>,
    /// When each follower last reported that a large message is still arriving.
    receiving: BTreeMap<Conn, Millis>,
    /// The last tick.
    ticked: Millis,
    /// Since when ticks have been regular.
    regular: Millis,
}

impl Permits {
    /// The follower has granted the permit that was requested at that time, on this tablet's clock.
    pub fn granted(&mut self, conn: Conn, asked_at: Millis) {
        let known = self.asked.entry(conn).or_default();
        *known = asked_at.max(*known);
    }

    /// The follower is receiving a large message, and grants no permit until its end. This report is not a permit.
    pub fn note_receiving(&mut self, conn: Conn, now: Millis) {
        self.receiving.insert(conn, now);
    }

    /// When the follower on that connection last reported such progress.
    #[must_use]
    pub fn receiving(&self, conn: Conn) -> Option<Millis> {
        self.receiving.get(&conn).copied()
    }

    /// Time has passed: called regularly. A longer gap is a pause of this process.
    pub fn tick(&mut self, now: Millis, timing: &Timing) {
        if now.since(self.ticked) > timing.replica_lag / 2 {
            self.regular = now;
        }
        self.ticked = now;
    }

    /// Since when this process has had regular ticks: before, it could not receive permits.
    #[must_use]
    pub fn regular(&self) -> Millis {
        self.regular
    }

    /// Whether the follower on one of these connections may have fallen silent.
    pub fn is_any_old(&self, mut conns: impl Iterator<Item = Conn>, timing: &Timing) -> bool {
        let old = |asked| self.ticked.since(asked) >= timing.replica_lag / 4;
        conns.any(|conn| self.asked(conn).is_none_or(old))
    }

    /// The connection is closed.
    pub fn dropped(&mut self, conn: Conn) {
        self.asked.remove(&conn);
        self.receiving.remove(&conn);
    }

    /// When the latest permit of that connection was requested.
    #[must_use]
    pub fn asked(&self, conn: Conn) -> Option<Millis> {
        self.asked.get(&conn).copied()
    }

    /// Whether it is valid now, if permits are valid for that long.
    #[must_use]
    pub fn holds(&self, conn: Conn, now: Millis, length: Duration) -> bool {
        self.asked(conn).is_some_and(|asked| now < asked.plus(length))
    }
}

/// The permits that this tablet has granted to leaders.
#[derive(Clone, Debug)]
pub struct Grants {
    start: Millis,
    given: BTreeMap<TabletId, Millis>,
}

impl Grants {
    /// For a process that starts now: all grants of the previous process were given before.
    #[must_use]
    pub fn new(start: Millis) -> Self {
        Self { start, given: BTreeMap::new() }
    }

    /// Grants a permit for all partitions that `peer` leads and that have joined it.
    pub fn grant(&mut self, peer: TabletId, now: Millis) {
        let known = self.given.entry(peer).or_default();
        *known = now.max(*known);
    }

    /// When `peer` got its last grant; the start of the process if it got none since.
    #[must_use]
    pub fn last(&self, peer: TabletId) -> Millis {
        self.given.get(&peer).copied().unwrap_or_default().max(self.start)
    }

    /// When the process started.
    #[must_use]
    pub fn start(&self) -> Millis {
        self.start
    }
}

/// The permits of one replica to former leaders of its partition, which it must wait out before it leads itself (R11).
///
/// A grant is given to a tablet and covers all replicas that have joined it. For this partition, the last grant counts
/// that was given *before this replica stopped following*: it sends `Left` before the next grant. That time is recorded
/// then. Tablets that lead different partitions grant each other permits all the time, so the latest grant would never
/// be old.
#[derive(Clone, Debug, Default)]
pub(crate) struct Given {
    /// The last grant to any leader before the recorded ones.
    before: Millis,
    to: Vec<(TabletId, Millis)>,
}

impl Given {
    /// Grants before that time are unknown.
    pub(crate) fn since(before: Millis) -> Self {
        Self { before, to: Vec::new() }
    }

    /// The replica does not follow that leader any more. `last_grant` is its last grant.
    pub(crate) fn left(&mut self, leader: TabletId, last_grant: Millis) {
        match self.to.iter_mut().find(|(tablet, _)| *tablet == leader) {
            Some((_, known)) => *known = last_grant.max(*known),
            None => self.to.push((leader, last_grant)),
        }
    }

    /// The last grant to any leader except the one that has surrendered (R12).
    pub(crate) fn last(&self, surrendered: Option<TabletId>) -> Millis {
        let to = self.to.iter().filter(|(tablet, _)| Some(*tablet) != surrendered);
        to.map(|(_, at)| *at).fold(self.before, Millis::max)
    }
}

#[cfg(test)]
mod tests {
    use stela_types::clock::ms;

    use super::*;

    #[test]
    fn a_surrender_frees_from_the_wait_for_one_leader_only() {
        let mut given = Given::since(Millis(10));
        given.left(TabletId(2), Millis(50));
        given.left(TabletId(3), Millis(40));
        given.left(TabletId(2), Millis(45));
        assert_eq!(given.last(None), Millis(50));
        assert_eq!(given.last(Some(TabletId(2))), Millis(40));
        assert_eq!(Given::since(Millis(10)).last(Some(TabletId(2))), Millis(10));
    }

    #[test]
    fn a_permit_counts_from_when_it_was_asked_for_and_ends_with_its_connection() {
        let mut permits = Permits::default();
        assert!(!permits.holds(Conn(1), Millis(0), ms(300)));
        permits.granted(Conn(1), Millis(1000));
        permits.granted(Conn(1), Millis(900));
        assert!(permits.holds(Conn(1), Millis(1299), ms(300)));
        assert!(!permits.holds(Conn(1), Millis(1300), ms(300)));
        assert!(!permits.holds(Conn(2), Millis(1000), ms(300)));
        permits.dropped(Conn(1));
        assert!(!permits.holds(Conn(1), Millis(1000), ms(300)));
    }

    #[test]
    fn after_a_start_everybody_may_hold_a_grant_of_the_run_before() {
        let mut grants = Grants::new(Millis(5000));
        assert_eq!(grants.last(TabletId(2)), Millis(5000));
        grants.grant(TabletId(2), Millis(5100));
        grants.grant(TabletId(2), Millis(5050));
        assert_eq!(grants.last(TabletId(2)), Millis(5100));
        assert_eq!(grants.last(TabletId(3)), Millis(5000));
    }
}
