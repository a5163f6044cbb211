//! Exponential backoff. The caller does the waiting, and adds jitter if it needs any.

use std::time::Duration;

/// A sequence of delays that double until they reach a maximum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    doublings: u32,
}

impl Backoff {
    /// Creates a backoff whose delays grow from `initial` to `max`.
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, doublings: 0 }
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay_after(self.doublings);
        self.doublings = self.doublings.saturating_add(1);
        delay
    }

    /// Starts over with the initial delay.
    pub fn reset(&mut self) {
        self.doublings = 0;
    }

    /// Returns the initial delay after a number of doublings, for callers that count their own attempts.
    #[must_use]
    pub fn delay_after(&self, doublings: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        for seconds in [1, 2, 4, 5, 5] {
            assert_eq!(backoff.next_delay().as_secs(), seconds);
        }
        assert_eq!(backoff.delay_after(u32::MAX).as_secs(), 5);

        backoff.reset();
        assert_eq!(backoff.next_delay().as_secs(), 1);
    }
}
