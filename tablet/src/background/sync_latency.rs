//! Tracks how long the tablet's own log syncs take. Leaders time only their followers, so no other server notices a
//! slow disk on a tablet that follows no partition.

use std::time::Duration;

use stela_common::clock::Millis;
use stela_replica::message::Timing;
use stela_types::histogram::Histogram;

/// Each sample replaces this fraction (1/n) of the moving average.
const SMOOTHING_DIVISOR: u32 = 4;
/// The measurements are discarded after this long without a sync.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The moving average of the sync duration, and whether it has been too high for too long.
#[derive(Debug, Default)]
pub(crate) struct SyncLatency {
    /// The durations of all syncs up to the previous sample.
    syncs: Histogram,
    last_sync: Millis,
    average: Option<Duration>,
    /// The time since which the average has exceeded the limit.
    above_since: Option<Millis>,
    is_slow: bool,
}

impl SyncLatency {
    /// Accounts for the syncs that have finished since the previous call.
    pub(crate) fn sample(&mut self, syncs: Histogram, now: Millis, timing: &Timing) {
        let previous_syncs = std::mem::replace(&mut self.syncs, syncs);
        let count = u32::try_from(self.syncs.count() - previous_syncs.count()).unwrap_or(u32::MAX);

        // The sample is the mean duration of the new syncs. The division fails if there were none.
        let Some(sample) = (self.syncs.sum() - previous_syncs.sum()).checked_div(count) else {
            if now.since(self.last_sync) >= IDLE_TIMEOUT {
                *self = Self { syncs: std::mem::take(&mut self.syncs), ..Self::default() };
            }
            return;
        };

        let previous = self.average.unwrap_or(sample);
        let average = (previous * (SMOOTHING_DIVISOR - 1) + sample) / SMOOTHING_DIVISOR;
        self.average = Some(average);
        self.last_sync = now;

        let limit = timing.slow_follower;
        if limit.is_zero() || average <= limit {
            self.above_since = None;
            // A slow disk recovers only below half of the limit, so that the verdict does not flap.
            self.is_slow &= average >= limit / 2;
        } else {
            let since = *self.above_since.get_or_insert(now);
            // With few syncs, one outlier keeps the average high for long, so the latest syncs must be slow too.
            self.is_slow |= sample > limit && now.since(since) >= timing.slow_for;
        }
    }

    /// Returns the average duration of recent syncs in microseconds, or 0 if there were none.
    pub(crate) fn average_micros(&self) -> u64 {
        let micros = self.average.map_or(0, |average| average.as_micros().max(1));
        u64::try_from(micros).unwrap_or(u64::MAX)
    }

    /// Returns whether syncs have exceeded `slow_follower` for `slow_for`, and have not fallen to half of it since.
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    /// A disk with a limit of 50 ms for 5 s.
    #[derive(Default)]
    struct Disk {
        latency: SyncLatency,
        syncs: Histogram,
        now: Millis,
        timing: Timing,
    }

    impl Disk {
        /// Runs one sync per second, or none if `sync_ms` is 0.
        fn run(&mut self, seconds: u64, sync_ms: u64) -> bool {
            for _ in 0..seconds {
                self.now = self.now.plus(ms(1000));
                self.syncs.add_many(ms(sync_ms), u32::from(sync_ms > 0));
                self.latency.sample(self.syncs.clone(), self.now, &self.timing);
            }
            self.latency.is_slow()
        }
    }

    #[test]
    fn a_disk_is_slow_after_the_delay_and_recovers_at_half_the_limit() {
        let mut disk = Disk::default();
        assert!(!disk.run(5, 150));
        assert!(disk.run(1, 150));
        assert_eq!(disk.latency.average_micros(), 150_000);
        assert!(disk.run(60, 40));
        assert!(!disk.run(10, 10));
        assert!(!disk.run(60, 40));
    }

    #[test]
    fn one_outlier_is_not_a_slow_disk() {
        let mut disk = Disk::default();
        assert!(!disk.run(1, 1900));
        assert!((0..30).all(|_| !disk.run(1, 2)));
    }

    #[test]
    fn an_idle_disk_reports_nothing() {
        let mut disk = Disk::default();
        assert!(disk.run(10, 150));
        assert!(disk.run(9, 0));
        assert!(!disk.run(1, 0));
        assert_eq!(disk.latency.average_micros(), 0);
    }

    #[test]
    fn a_limit_of_zero_disables_the_check() {
        let mut disk = Disk::default();
        disk.timing.slow_follower = Duration::ZERO;
        assert!(!disk.run(60, 500));
        assert_eq!(disk.latency.average_micros(), 500_000);
    }
}
