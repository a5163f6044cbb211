//! The read permits that a tablet receives and grants (R11). A permit is a follower's promise not to serve as leader
//! for a short time. Permits are tracked per tablet, because one request and reply between two tablets covers all their
//! partitions.
//!
//! Invariants: the holder measures a permit from when it was *requested*, and the grantor from when it was *granted*.
//! The permit therefore expires at the holder first, whatever the message delays. Neither timestamp ever decreases.
//! Closing a connection ends the permit, but the grantor keeps its record, because the holder may not have noticed.
//!
//! A permit applies to a partition only if the follower has joined that partition on the same connection, in the
//! leader's epoch. The [`Replica`](crate::core::Replica) checks this.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::TabletId;

use crate::message::{Conn, Timing};

/// The permits that this tablet has received from followers.
#[derive(Clone, Debug, Default)]
pub struct Permits {
    requested: BTreeMap<Conn, Millis>,
    /// When each follower last reported that a large message is still arriving.
    receiving: BTreeMap<Conn, Millis>,
}

impl Permits {
    /// Records a permit that was requested at `requested_at`, by this tablet's clock.
    pub fn granted(&mut self, conn: Conn, requested_at: Millis) {
        let last_request = self.requested.entry(conn).or_default();
        *last_request = requested_at.max(*last_request);
    }

    /// Records that the follower is receiving a large message, during which it cannot grant permits. This is not a
    /// permit.
    pub fn note_receiving(&mut self, conn: Conn, now: Millis) {
        self.receiving.insert(conn, now);
    }

    /// Returns when the follower last reported progress on a large message.
    #[must_use]
    pub fn receiving(&self, conn: Conn) -> Option<Millis> {
        self.receiving.get(&conn).copied()
    }

    /// Returns whether any of these connections lacks a recent permit, so that its follower may be unresponsive.
    pub fn is_any_stale(
        &self,
        mut conns: impl Iterator<Item = Conn>,
        now: Millis,
        timing: &Timing,
    ) -> bool {
        conns.any(|conn| !self.holds(conn, now, timing.replica_lag / 4))
    }

    /// Forgets the permits of a closed connection.
    pub fn remove_connection(&mut self, conn: Conn) {
        self.requested.remove(&conn);
        self.receiving.remove(&conn);
    }

    /// Returns when the latest permit on `conn` was requested.
    #[must_use]
    pub fn requested_at(&self, conn: Conn) -> Option<Millis> {
        self.requested.get(&conn).copied()
    }

    /// Returns whether the permit on `conn` is still valid, given that permits last for `length`.
    #[must_use]
    pub fn holds(&self, conn: Conn, now: Millis, length: Duration) -> bool {
        self.requested_at(conn).is_some_and(|requested_at| now < requested_at.plus(length))
    }
}

/// The permits that this tablet has granted to leaders.
#[derive(Clone, Debug)]
pub struct Grants {
    start: Millis,
    granted_at: BTreeMap<TabletId, Millis>,
}

impl Grants {
    /// Creates the grants of a process that starts at `start`. The previous process may have granted permits until
    /// then.
    #[must_use]
    pub fn new(start: Millis) -> Self {
        Self { start, granted_at: BTreeMap::new() }
    }

    /// Grants a permit for all partitions that `peer` leads and that have joined it.
    pub fn grant(&mut self, peer: TabletId, now: Millis) {
        let last_grant = self.granted_at.entry(peer).or_default();
        *last_grant = now.max(*last_grant);
    }

    /// Returns the time of the last grant to `peer`, or the process start time if there has been none.
    #[must_use]
    pub fn last(&self, peer: TabletId) -> Millis {
        self.granted_at.get(&peer).copied().unwrap_or_default().max(self.start)
    }

    /// Returns the process start time.
    #[must_use]
    pub fn start(&self) -> Millis {
        self.start
    }
}

/// The permits that one replica has granted to former leaders of its partition. They must expire before it serves as
/// leader itself (R11).
///
/// A grant goes to a tablet and covers all replicas that have joined it. For this partition, only the last grant
/// *before this replica stopped following* matters, because the replica sends `Left` before the next one. The tablet's
/// latest grant cannot be used instead: tablets that lead different partitions keep granting each other permits, so it
/// would never expire.
#[derive(Clone, Debug, Default)]
pub(crate) struct PastGrants {
    /// An upper bound for the time of any grant that is not recorded individually.
    before: Millis,
    by_leader: Vec<(TabletId, Millis)>,
}

impl PastGrants {
    /// Creates a record that assumes unknown grants until `before`.
    pub(crate) fn since(before: Millis) -> Self {
        Self { before, by_leader: Vec::new() }
    }

    /// Records the last grant to a leader that this replica no longer follows.
    pub(crate) fn left(&mut self, leader: TabletId, last_grant: Millis) {
        match self.by_leader.iter_mut().find(|(tablet, _)| *tablet == leader) {
            Some((_, granted_at)) => *granted_at = last_grant.max(*granted_at),
            None => self.by_leader.push((leader, last_grant)),
        }
    }

    /// Returns the time of the last grant, ignoring a leader that has surrendered (R12).
    pub(crate) fn last(&self, surrendered: Option<TabletId>) -> Millis {
        let grants = self.by_leader.iter().filter(|(tablet, _)| Some(*tablet) != surrendered);
        grants.map(|(_, granted_at)| *granted_at).fold(self.before, Millis::max)
    }
}

#[cfg(test)]
mod tests {
    use stela_types::clock::ms;

    use super::*;

    #[test]
    fn surrender_excludes_only_that_leaders_grants() {
        let mut given = PastGrants::since(Millis(10));
        given.left(TabletId(2), Millis(50));
        given.left(TabletId(3), Millis(40));
        given.left(TabletId(2), Millis(45));
        assert_eq!(given.last(None), Millis(50));
        assert_eq!(given.last(Some(TabletId(2))), Millis(40));
        assert_eq!(PastGrants::since(Millis(10)).last(Some(TabletId(2))), Millis(10));
    }

    #[test]
    fn permit_runs_from_its_request_and_ends_with_its_connection() {
        let mut permits = Permits::default();
        assert!(!permits.holds(Conn(1), Millis(0), ms(300)));
        permits.granted(Conn(1), Millis(1000));
        permits.granted(Conn(1), Millis(900));
        assert!(permits.holds(Conn(1), Millis(1299), ms(300)));
        assert!(!permits.holds(Conn(1), Millis(1300), ms(300)));
        assert!(!permits.holds(Conn(2), Millis(1000), ms(300)));
        permits.remove_connection(Conn(1));
        assert!(!permits.holds(Conn(1), Millis(1000), ms(300)));
    }

    #[test]
    fn process_start_counts_as_a_grant_to_every_peer() {
        let mut grants = Grants::new(Millis(5000));
        assert_eq!(grants.last(TabletId(2)), Millis(5000));
        grants.grant(TabletId(2), Millis(5100));
        grants.grant(TabletId(2), Millis(5050));
        assert_eq!(grants.last(TabletId(2)), Millis(5100));
        assert_eq!(grants.last(TabletId(3)), Millis(5000));
    }
}
