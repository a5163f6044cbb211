//! The cluster time: the median of the clocks of this nameserver and all tablets.
//!
//! Rows expire by this time, so a single skewed clock has no effect. With an even number of clocks the slower median is
//! used, because expiring a row late is harmless, while expiring it early loses data.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_types::ids::TabletId;

/// A clock sample older than this is ignored.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);
/// A clock skew above this threshold is logged.
const SKEW_WARNING_THRESHOLD_MS: u64 = 5_000;
/// The interval at which the same skewed clock is logged again.
const SKEW_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The offsets of the tablets' clocks from this nameserver's clock.
#[derive(Debug, Default)]
pub struct Clocks {
    tablets: BTreeMap<TabletId, Clock>,
}

#[derive(Debug)]
struct Clock {
    /// How far the clock is ahead of this nameserver's, in ms.
    ahead: i64,
    sampled_at: Millis,
    /// The earliest time at which a skew is logged again.
    next_warning_at: Millis,
}

impl Clocks {
    /// Records a tablet's wall-clock time. `wall` is the wall-clock time of this nameserver.
    pub fn record_sample(&mut self, tablet: TabletId, tablet_wall: u64, wall: u64, now: Millis) {
        let clock = self.tablets.entry(tablet).or_insert(Clock {
            ahead: 0,
            sampled_at: now,
            next_warning_at: now,
        });
        clock.ahead = tablet_wall.wrapping_sub(wall).cast_signed();
        clock.sampled_at = now;
    }

    /// Returns the cluster time as Unix time in ms.
    #[must_use]
    pub fn time(&self, wall: u64, now: Millis) -> u64 {
        wall.saturating_add_signed(self.median_offset(now))
    }

    /// Returns how far the median clock is ahead of this nameserver's, in ms.
    fn median_offset(&self, now: Millis) -> i64 {
        let recent =
            self.tablets.values().filter(|clock| now.since(clock.sampled_at) <= MAX_SAMPLE_AGE);
        // The extra 0 is this nameserver's own clock, so the list is never empty.
        let mut offsets: Vec<i64> = recent.map(|clock| clock.ahead).chain([0]).collect();
        offsets.sort_unstable();
        offsets[(offsets.len() - 1) / 2]
    }

    /// Returns how far a tablet's clock is ahead of the cluster time in ms, if the skew should be logged now.
    pub fn skew_to_report(&mut self, tablet: TabletId, now: Millis) -> Option<i64> {
        let median = self.median_offset(now);
        let clock = self.tablets.get_mut(&tablet)?;
        let ahead = clock.ahead.saturating_sub(median);

        let should_warn =
            ahead.unsigned_abs() > SKEW_WARNING_THRESHOLD_MS && clock.next_warning_at <= now;
        if should_warn {
            clock.next_warning_at = now.plus(SKEW_WARNING_INTERVAL);
        }
        should_warn.then_some(ahead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: u64 = 1_700_000_000_000;
    const HOURS: i64 = 8 * 3_600_000;

    fn clocks(ahead: &[i64]) -> Clocks {
        let mut clocks = Clocks::default();
        for (tablet, ahead) in (1..).zip(ahead) {
            let reported = WALL.saturating_add_signed(*ahead);
            clocks.record_sample(TabletId(tablet), reported, WALL, Millis(100));
        }
        clocks
    }

    #[test]
    fn single_skewed_clock_does_not_affect_cluster_time() {
        for (ahead, middle) in [
            (&[][..], 0),
            (&[HOURS], 0),
            (&[-HOURS], -HOURS),
            (&[HOURS, 3], 3),
            (&[HOURS, -HOURS], 0),
            (&[HOURS, 0, 2], 0),
            // This nameserver's own clock is skewed.
            (&[-HOURS, -HOURS + 5, -HOURS + 9], -HOURS + 5),
        ] {
            let time = clocks(ahead).time(WALL, Millis(200));
            assert_eq!(time, WALL.saturating_add_signed(middle), "{ahead:?}");
        }
    }

    #[test]
    fn stale_samples_are_ignored() {
        let clocks = clocks(&[-HOURS, -HOURS]);
        assert_eq!(
            clocks.time(WALL, Millis(100).plus(MAX_SAMPLE_AGE)),
            WALL.saturating_add_signed(-HOURS)
        );
        assert_eq!(clocks.time(WALL, Millis(101).plus(MAX_SAMPLE_AGE)), WALL);
    }

    #[test]
    fn skew_is_reported_once_a_minute() {
        let mut clocks = clocks(&[HOURS, 3, 0]);
        assert_eq!(clocks.skew_to_report(TabletId(2), Millis(100)), None);
        assert_eq!(clocks.skew_to_report(TabletId(1), Millis(100)), Some(HOURS));
        assert_eq!(
            clocks.skew_to_report(TabletId(1), Millis(99).plus(SKEW_WARNING_INTERVAL)),
            None
        );
        assert_eq!(
            clocks.skew_to_report(TabletId(1), Millis(100).plus(SKEW_WARNING_INTERVAL)),
            Some(HOURS)
        );
        assert_eq!(clocks.skew_to_report(TabletId(9), Millis(100)), None);
    }
}
