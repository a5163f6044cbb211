//! The leader's record of one follower's replication progress.
//!
//! Invariants: an acknowledgement counts only if it belongs to the current handshake and epoch, and comes from the
//! incarnation that the in-sync set names (R3, R8). A new connection starts without any. The highest offset that a
//! member has acknowledged in this epoch is kept separately, to detect data loss when it rejoins (R6). After the
//! follower has sent `Left`, its handshake no longer counts (R11).

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::{Incarnation, Offset, TabletId};
use stela_types::wire::Member;

use crate::invariant::invariant;
use crate::message::Conn;

/// A completed join handshake: the follower has described its log and received the common point (R4).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handshake {
    /// The nonce of the follower's `Hello`.
    pub(crate) nonce: u64,
    /// The last offset acknowledged since the handshake.
    pub(crate) acked: Option<Offset>,
}

/// A connection to a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection {
    /// The id of the connection.
    pub(crate) conn: Conn,
    /// The follower's incarnation.
    pub(crate) incarnation: Incarnation,
    /// The time at which the connection was opened.
    pub(crate) since: Millis,
    /// The time at which `Lead` was last sent.
    pub(crate) lead_sent_at: Option<Millis>,
    /// The current handshake, if the follower has joined.
    pub(crate) handshake: Option<Handshake>,
    /// Whether the follower has sent `Left`, after which its messages in this epoch are ignored.
    pub(crate) left: bool,
}

/// The replication progress of one follower.
#[derive(Clone, Debug)]
pub(crate) struct FollowerProgress {
    /// The follower's tablet.
    pub(crate) tablet: TabletId,
    /// The current connection.
    pub(crate) connection: Option<Connection>,
    /// The time at which the connection closed, while there is none.
    pub(crate) disconnected_at: Option<Millis>,
    /// The highest offset that the follower acknowledged in this epoch, as a member or a candidate.
    pub(crate) highest_acked: Offset,
    /// Whether the follower rejoined without entries that it had acknowledged (R6).
    pub(crate) untrusted: bool,
    /// Whether the follower's last handshake outside the commit set showed that it must not stay eligible (R46).
    pub(crate) is_incomplete: bool,
    /// The time of the follower's last removal from the in-sync set.
    pub(crate) removed_at: Option<Millis>,
    /// Whether that removal was for being late or slow, and the connection has lasted since.
    pub(crate) was_late: bool,
    /// An offset that the follower lacks, and the time since which it has lacked it.
    behind: Option<(Offset, Millis)>,
    /// How long the follower took to reach the previous such offset on this connection.
    last_delay: Option<Duration>,
}

impl FollowerProgress {
    /// A follower that is not connected yet.
    pub(crate) fn new(tablet: TabletId, last: Offset, now: Millis) -> Self {
        Self {
            tablet,
            connection: None,
            disconnected_at: None,
            highest_acked: Offset(0),
            untrusted: false,
            is_incomplete: false,
            removed_at: None,
            was_late: false,
            behind: Some((last, now)),
            last_delay: None,
        }
    }

    /// Asserts the invariants of the record. `last` is the end of the leader's log.
    pub(crate) fn check_invariants(&self, last: Offset) {
        let tablet = self.tablet;
        invariant!(self.highest_acked <= last, "{tablet} has acknowledged more than the log has");
        invariant!(self.acked() <= Some(last), "{tablet} counts with more than the log has");

        let Some(connection) = self.connection else { return };
        invariant!(self.disconnected_at.is_none(), "{tablet} is connected and disconnected");
        invariant!(
            !connection.left || connection.handshake.is_none(),
            "{tablet} has joined an epoch that it has left"
        );
    }

    /// Returns whether `conn` is the follower's current connection.
    pub(crate) fn is_on(&self, conn: Conn) -> bool {
        self.connection.is_some_and(|connection| connection.conn == conn)
    }

    /// Records a new connection, on which the follower must rejoin.
    pub(crate) fn connected(&mut self, conn: Conn, incarnation: Incarnation, now: Millis) {
        self.connection = Some(Connection {
            conn,
            incarnation,
            since: now,
            lead_sent_at: None,
            handshake: None,
            left: false,
        });
        self.disconnected_at = None;
        self.last_delay = None;
        self.was_late = false;
    }

    /// Records that the connection has closed.
    pub(crate) fn disconnected(&mut self, last: Offset, now: Millis) {
        invariant!(self.connection.is_some(), "only an open connection can close");

        self.connection = None;
        self.disconnected_at = Some(now);
        self.behind.get_or_insert((last, now));
    }

    /// Returns the last offset acknowledged in the current handshake.
    pub(crate) fn acked(&self) -> Option<Offset> {
        self.connection.filter(|connection| !connection.left)?.handshake?.acked
    }

    /// Returns the acknowledged offset that counts toward the commit offset, if the follower is trusted and is the
    /// incarnation that `member` names.
    pub(crate) fn counted_offset(&self, member: &Member) -> Option<Offset> {
        invariant!(member.tablet == self.tablet, "the member is on another tablet");

        let same_incarnation =
            self.connection.is_some_and(|connection| connection.incarnation == member.incarnation);
        if same_incarnation && !self.untrusted { self.acked() } else { None }
    }

    /// Returns the connection on which `incarnation` has joined in this epoch.
    pub(crate) fn joined_connection(&self, incarnation: Incarnation) -> Option<Conn> {
        let connection = self.connection?;
        let has_joined = connection.handshake.is_some() && !connection.left;
        (has_joined && connection.incarnation == incarnation).then_some(connection.conn)
    }

    /// Updates the lag tracking. `counted` is the follower's offset, and `last` is the end of the leader's log.
    pub(crate) fn update_lag(&mut self, counted: Option<Offset>, last: Offset, now: Millis) {
        invariant!(counted <= Some(last), "a follower cannot be ahead of its leader");

        if let Some((awaited_offset, since)) = self.behind
            && counted >= Some(awaited_offset)
        {
            self.last_delay = Some(now.since(since));
        }

        match (counted, self.behind) {
            (Some(acked), _) if acked >= last => self.behind = None,
            // The follower has reached the awaited offset, so its lag is now measured against the current end.
            (Some(acked), Some((awaited_offset, _))) if acked >= awaited_offset => {
                self.behind = Some((last, now))
            }
            (_, None) => self.behind = Some((last, now)),
            _ => {}
        }
    }

    /// Returns the time since which the follower has lagged.
    pub(crate) fn behind_since(&self) -> Option<Millis> {
        self.behind.map(|(_, since)| since)
    }

    /// Returns whether the follower has lately stored every entry within `max_delay`.
    pub(crate) fn trails_by_at_most(&self, max_delay: Duration, now: Millis) -> bool {
        self.last_delay.is_some_and(|delay| delay <= max_delay)
            && self.behind_since().is_none_or(|since| now.since(since) <= max_delay)
    }

    /// Clears the state that only applies to members of the commit set.
    pub(crate) fn reset_membership(&mut self) {
        self.highest_acked = Offset(0);
        self.untrusted = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(acked: u64) -> FollowerProgress {
        let mut progress = FollowerProgress::new(TabletId(2), Offset(0), Millis(0));
        progress.connected(Conn(1), Incarnation(7), Millis(0));
        progress.connection.as_mut().unwrap().handshake =
            Some(Handshake { nonce: 1, acked: Some(Offset(acked)) });
        progress
    }

    fn member(incarnation: u64) -> Member {
        Member { tablet: TabletId(2), incarnation: Incarnation(incarnation), untrusted: false }
    }

    #[test]
    fn only_the_named_incarnation_counts_until_it_leaves() {
        let mut progress = joined(5);
        assert_eq!(progress.counted_offset(&member(7)), Some(Offset(5)));
        assert_eq!(progress.counted_offset(&member(8)), None);
        assert_eq!(progress.joined_connection(Incarnation(7)), Some(Conn(1)));

        progress.connection.as_mut().unwrap().left = true;
        assert_eq!(progress.counted_offset(&member(7)), None);
        assert_eq!(progress.joined_connection(Incarnation(7)), None);
    }

    #[test]
    fn a_new_connection_starts_from_nothing() {
        let mut progress = joined(5);
        progress.disconnected(Offset(5), Millis(10));
        assert_eq!((progress.acked(), progress.disconnected_at), (None, Some(Millis(10))));

        progress.connected(Conn(2), Incarnation(7), Millis(20));
        assert_eq!((progress.acked(), progress.disconnected_at), (None, None));
        assert_eq!(progress.behind_since(), Some(Millis(0)));
    }

    #[test]
    fn lag_is_measured_from_the_oldest_missing_entry() {
        let mut progress = joined(0);
        progress.update_lag(Some(Offset(5)), Offset(5), Millis(10));
        assert_eq!(progress.behind_since(), None);

        progress.update_lag(Some(Offset(5)), Offset(8), Millis(20));
        progress.update_lag(Some(Offset(7)), Offset(9), Millis(30));
        assert_eq!(progress.behind_since(), Some(Millis(20)), "it still lacks 8");

        progress.update_lag(Some(Offset(8)), Offset(9), Millis(40));
        assert_eq!(progress.behind_since(), Some(Millis(40)), "it has 8 and lacks 9");
        progress.update_lag(None, Offset(9), Millis(50));
        assert_eq!(progress.behind_since(), Some(Millis(40)));

        progress.update_lag(Some(Offset(9)), Offset(9), Millis(60));
        assert_eq!(progress.behind_since(), None);
    }
}
