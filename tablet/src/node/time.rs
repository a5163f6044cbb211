//! The cluster time, which determines when rows expire.
//!
//! The nameserver leader sends it with every heartbeat, and the monotonic clock advances it in between. An incorrect
//! local wall clock therefore neither hides nor removes rows.

use std::sync::atomic::{AtomicI64, Ordering};

use stela_common::clock::{Millis, wall_ms};

/// This tablet's estimate of the cluster time.
#[derive(Debug, Default)]
pub struct ClusterTime(
    /// The offset from the monotonic clock in milliseconds, or 0 if unknown.
    AtomicI64,
);

impl ClusterTime {
    /// Adopts a time received from the nameserver, in Unix milliseconds. 0 is ignored.
    pub fn learn(&self, time: u64) {
        if time != 0 {
            self.0.store(time.wrapping_sub(Millis::now().0).cast_signed(), Ordering::Relaxed);
        }
    }

    /// Returns the cluster time in Unix milliseconds, or the local wall clock until a nameserver has sent one.
    #[must_use]
    pub fn now(&self) -> u64 {
        match self.0.load(Ordering::Relaxed) {
            0 => wall_ms(),
            ahead => Millis::now().0.saturating_add_signed(ahead),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advances_from_the_time_sent_by_the_nameserver() {
        let time = ClusterTime::default();
        assert!(wall_ms().abs_diff(time.now()) < 60_000, "its own, as long as it knows no other");
        time.learn(0);
        assert!(wall_ms().abs_diff(time.now()) < 60_000);
        for far in [1_000_000, wall_ms() + 8 * 3_600_000] {
            time.learn(far);
            assert!((far..far + 60_000).contains(&time.now()));
        }
    }
}
