//! A token bucket of bytes that can go into debt.
//!
//! A write is admitted whenever the balance is positive, whatever its size. If it needed enough tokens, a write larger
//! than the burst would never be admitted, and a stream of small writes could starve a large one.

use std::time::Instant;

/// The bucket holds the tokens of this many seconds.
const BURST_SECONDS: f64 = 1.0;

/// A limit on the average rate of writes.
#[derive(Debug)]
pub(super) struct TokenBucket {
    bytes_per_second: f64,
    balance: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(super) fn new(bytes_per_second: u64, now: Instant) -> Self {
        let bytes_per_second = bytes_per_second as f64;
        Self { bytes_per_second, balance: bytes_per_second * BURST_SECONDS, refilled_at: now }
    }

    /// Changes the rate. This neither refills the bucket nor forgives a debt.
    pub(super) fn set_rate(&mut self, bytes_per_second: u64, now: Instant) {
        self.refill(now);
        self.bytes_per_second = bytes_per_second as f64;
    }

    /// Returns the bytes that must be repaid before the next write, or `None` if a write may be admitted.
    pub(super) fn debt(&mut self, now: Instant) -> Option<f64> {
        self.refill(now);
        (self.balance <= 0.0).then_some(self.balance.abs())
    }

    pub(super) fn spend(&mut self, bytes: usize) {
        self.balance -= bytes as f64;
    }

    fn refill(&mut self, now: Instant) {
        let earned = now.duration_since(self.refilled_at).as_secs_f64() * self.bytes_per_second;
        self.balance = (self.balance + earned).min(self.bytes_per_second * BURST_SECONDS);
        // Different threads may report their times out of order.
        self.refilled_at = self.refilled_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    #[test]
    fn a_greedy_writer_gets_the_rate_plus_one_burst() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(1000, start);
        let mut admitted = 0;
        // An idle time earns no more than the burst.
        for at in 60_000..=70_000 {
            while bucket.debt(start + ms(at)).is_none() {
                bucket.spend(10);
                admitted += 10;
            }
        }
        assert!((11_000..=11_010).contains(&admitted), "{admitted}");
    }

    #[test]
    fn a_large_write_leaves_a_debt_that_a_new_rate_does_not_forgive() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(1000, start);
        bucket.spend(6000);
        bucket.set_rate(2000, start + ms(1000));
        assert_eq!(bucket.debt(start + ms(2000)), Some(2000.0));
        assert_eq!(bucket.debt(start + ms(3001)), None);
    }
}
