//! The operator's hold on the format level, which prevents the level from being raised.
//!
//! Every nameserver stores the newest decision it has seen in its own directory, so that losing one disk loses no
//! decision. The hold cannot be stored in the metadata, because the first released version would not understand the
//! command.
//!
//! Invariant: nameservers with different decisions converge on the greater one ([`Ord`]), in whatever order they
//! exchange them. If two decisions have the same timestamp, the hold wins, because a mistaken hold can be released but
//! a raised level cannot be lowered.

/// An operator's decision to hold or release the format level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Hold {
    /// The time of the decision as Unix time in ms. It is later than every decision that the nameserver had seen,
    /// regardless of clock skew. 0 means that there is no decision, or that it came from an older version without
    /// timestamps.
    pub decided: u64,
    /// Whether the level is held back.
    pub holds: bool,
}

impl Hold {
    /// A hold reported by an older version, which has no timestamp.
    pub const UNDATED: Self = Self { decided: 0, holds: true };

    /// Returns a new decision that supersedes this one.
    #[must_use]
    pub fn followed_by(self, holds: bool, now: u64) -> Self {
        Self { decided: now.max(self.decided.saturating_add(1)), holds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELD: Hold = Hold { decided: 100, holds: true };
    const RELEASED: Hold = Hold { decided: 200, holds: false };

    /// Merges the decisions of three nameservers in every order, and asserts that all orders agree.
    fn agree(known: [Hold; 3]) -> Hold {
        let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
        let received = orders.map(|order| order.map(|n| known[n]).into_iter().reduce(Hold::max));
        assert!(received.iter().all(|newest| *newest == received[0]), "{received:?}");
        received[0].unwrap_or_default()
    }

    #[test]
    fn hold_survives_on_a_single_nameserver() {
        assert_eq!(agree([HELD, Hold::default(), Hold::default()]), HELD);
        assert_eq!(agree([Hold::default(), Hold::UNDATED, Hold::default()]), Hold::UNDATED);
    }

    #[test]
    fn stale_nameserver_does_not_restore_released_hold() {
        assert_eq!(agree([RELEASED, HELD, Hold::default()]), RELEASED);
        assert_eq!(agree([RELEASED, RELEASED, Hold::UNDATED]), RELEASED);
        let again = RELEASED.followed_by(true, 300);
        assert_eq!(agree([RELEASED, again, HELD]), again);
    }

    #[test]
    fn new_decision_wins_despite_clock_skew() {
        let ahead = Hold::default().followed_by(true, 1_000_000);
        let released = ahead.followed_by(false, 5);
        assert_eq!(agree([ahead, released, ahead]), released);
        assert!(agree([released, released.followed_by(true, 5), ahead]).holds);
    }

    #[test]
    fn hold_wins_timestamp_tie() {
        let released = Hold { holds: false, ..HELD };
        assert_eq!(agree([released, HELD, released]), HELD);
    }
}
