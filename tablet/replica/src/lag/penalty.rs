//! Tells a server that keeps lagging from one that has had a hiccup, as route flap damping does in BGP.
//!
//! Time is divided into periods of one second by default. The worst offense of a period adds to the penalty, and a
//! period without any subtracts one point. Three periods in which a server becomes late therefore make it slow, and so do
//! five with a high average. It then stays slow until ten periods have passed without an offense.

use std::time::Duration;

use crate::message::Timing;
use crate::mutations::Mutations;

/// The number of periods in [`Timing::slow_for`].
const PERIODS_UNTIL_SLOW: u32 = 5;
/// The penalty that makes a server slow.
const THRESHOLD: u32 = PERIODS_UNTIL_SLOW * Offense::HighAverage as u32;
/// The penalty of a slow server after each offense.
const MAX_PENALTY: u32 = THRESHOLD + 2 * PERIODS_UNTIL_SLOW;

/// A reason for a penalty, with its points.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Offense {
    /// The server's entries lag by more than the limit on average.
    HighAverage = 4,
    /// The server has become late.
    Late = 8,
}

/// The recent offenses of a server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Penalty {
    points: u32,
    /// The worst offense in the current period.
    offense: Option<Offense>,
}

impl Penalty {
    /// Returns the length of a period.
    pub(super) fn period(timing: &Timing) -> Duration {
        timing.slow_for / PERIODS_UNTIL_SLOW
    }

    pub(super) fn record(&mut self, offense: Offense) {
        self.offense = self.offense.max(Some(offense));
    }

    /// Ends a period, and returns whether it had an offense.
    pub(super) fn end_period<V: Mutations>(&mut self) -> bool {
        let Some(offense) = self.offense.take().filter(|_| !V::forget_offenses()) else {
            self.points = self.points.saturating_sub(1);
            return false;
        };

        // The jump to the maximum keeps a server near the threshold from leaving and returning in turns.
        self.points += offense as u32;
        if self.points >= THRESHOLD {
            self.points = MAX_PENALTY;
        }
        true
    }

    pub(super) fn is_slow(self) -> bool {
        self.points > THRESHOLD
    }
}
