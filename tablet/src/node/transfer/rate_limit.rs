//! A rate limit that concurrent transfers, backups or merges can share.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::Millis;

/// Limits the bytes that are sent per second.
pub(crate) struct ByteRateLimiter {
    /// The limit in bytes per second; 0 disables it.
    per_second: u64,
    /// The time, in microseconds, by which all admitted bytes will have been sent.
    next_free_us: Mutex<u64>,
}

impl ByteRateLimiter {
    pub(crate) fn new(per_second: u64) -> Self {
        Self { per_second, next_free_us: Mutex::new(0) }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn take(&self, bytes: usize) {
        let wait = self.reserve(bytes as u64, Millis::now());
        // Timers are coarser than this. The time is still reserved, so the average rate is kept.
        if wait >= Duration::from_millis(1) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Accounts for `bytes` that have been sent, which delays the next sender.
    pub(crate) fn charge(&self, bytes: usize) {
        self.reserve(bytes as u64, Millis::now());
    }

    /// Accounts for `bytes`, and returns how long the caller must wait before it continues.
    pub(crate) fn reserve_now(&self, bytes: usize) -> Duration {
        self.reserve(bytes as u64, Millis::now())
    }

    /// Reserves time for `bytes` and returns the wait before sending them. Unused time is not saved up, so there are no
    /// bursts.
    fn reserve(&self, bytes: u64, now: Millis) -> Duration {
        let Some(duration_us) = bytes.saturating_mul(1_000_000).checked_div(self.per_second) else {
            return Duration::ZERO;
        };

        let now = now.0.saturating_mul(1000);
        let mut next_free_us = self.next_free_us.lock();
        let start_us = now.max(*next_free_us);
        *next_free_us = start_us.saturating_add(duration_us);
        Duration::from_micros(start_us - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_queue_up_without_bursts() {
        let pace = ByteRateLimiter::new(1_000_000);
        let at = |ms, bytes| pace.reserve(bytes, Millis(ms)).as_millis();
        assert_eq!(at(1000, 100_000), 0);
        assert_eq!(at(1000, 50_000), 100, "behind what goes already");
        assert_eq!(at(1100, 1), 50);
        assert_eq!(at(9000, 100_000), 0, "it was idle");
        assert_eq!(at(9000, 1), 100, "and saved nothing up");
        assert_eq!(ByteRateLimiter::new(0).reserve(u64::MAX, Millis(5)), Duration::ZERO);
    }
}
