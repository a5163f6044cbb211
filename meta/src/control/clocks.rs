//! The time that the cluster agrees on: that of the middle one of all clocks, this nameserver's and the tablets'.
//!
//! Rows expire by this time, so a single wrong clock decides nothing. Of two clocks the slower one counts: a row that
//! expires late does no harm, while one that expires early is lost.
//!
//! The time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_types::ids::TabletId;

/// A clock that was not heard for this long does not count.
const OLD: Duration = Duration::from_secs(10);
/// A clock that differs by more than this is reported, ms.
const WRONG: u64 = 5_000;
/// It is reported again after this.
const AGAIN: Duration = Duration::from_secs(60);

/// The clocks of the tablets, compared with that of this nameserver.
#[derive(Debug, Default)]
pub struct Clocks {
    tablets: BTreeMap<TabletId, Clock>,
}

#[derive(Debug)]
struct Clock {
    /// How far it is ahead of this nameserver's, ms.
    ahead: i64,
    heard: Millis,
    /// When it is reported next, if it is wrong.
    says: Millis,
}

impl Clocks {
    /// A tablet sent its wall time. `wall` is that of this nameserver.
    pub fn heard(&mut self, tablet: TabletId, said: u64, wall: u64, now: Millis) {
        let clock = self.tablets.entry(tablet).or_insert(Clock { ahead: 0, heard: now, says: now });
        clock.ahead = said.wrapping_sub(wall).cast_signed();
        clock.heard = now;
    }

    /// The time of the cluster, in ms since 1970.
    #[must_use]
    pub fn time(&self, wall: u64, now: Millis) -> u64 {
        wall.saturating_add_signed(self.middle(now))
    }

    /// How far the middle clock is ahead of this nameserver's.
    fn middle(&self, now: Millis) -> i64 {
        let present = self.tablets.values().filter(|c| now.since(c.heard) <= OLD);
        let mut ahead: Vec<i64> = present.map(|c| c.ahead).chain([0]).collect();
        ahead.sort_unstable();
        ahead[(ahead.len() - 1) / 2]
    }

    /// How far the clock of a tablet is ahead of the time of the cluster, in ms, if that is to be reported now.
    pub fn wrong(&mut self, tablet: TabletId, now: Millis) -> Option<i64> {
        let middle = self.middle(now);
        let clock = self.tablets.get_mut(&tablet)?;
        let ahead = clock.ahead.saturating_sub(middle);
        let due = ahead.unsigned_abs() > WRONG && clock.says <= now;
        if due {
            clock.says = now.plus(AGAIN);
        }
        due.then_some(ahead)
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
            let said = WALL.saturating_add_signed(*ahead);
            clocks.heard(TabletId(tablet), said, WALL, Millis(100));
        }
        clocks
    }

    #[test]
    fn a_wrong_clock_decides_nothing() {
        for (ahead, middle) in [
            (&[][..], 0),
            (&[HOURS], 0),
            (&[-HOURS], -HOURS),
            (&[HOURS, 3], 3),
            (&[HOURS, -HOURS], 0),
            (&[HOURS, 0, 2], 0),
            // It is this nameserver that is wrong.
            (&[-HOURS, -HOURS + 5, -HOURS + 9], -HOURS + 5),
        ] {
            let time = clocks(ahead).time(WALL, Millis(200));
            assert_eq!(time, WALL.saturating_add_signed(middle), "{ahead:?}");
        }
    }

    #[test]
    fn a_clock_that_is_not_heard_any_more_does_not_count() {
        let clocks = clocks(&[-HOURS, -HOURS]);
        assert_eq!(clocks.time(WALL, Millis(100).plus(OLD)), WALL.saturating_add_signed(-HOURS));
        assert_eq!(clocks.time(WALL, Millis(101).plus(OLD)), WALL);
    }

    #[test]
    fn a_clock_that_differs_is_reported_once_a_minute() {
        let mut clocks = clocks(&[HOURS, 3, 0]);
        assert_eq!(clocks.wrong(TabletId(2), Millis(100)), None);
        assert_eq!(clocks.wrong(TabletId(1), Millis(100)), Some(HOURS));
        assert_eq!(clocks.wrong(TabletId(1), Millis(99).plus(AGAIN)), None);
        assert_eq!(clocks.wrong(TabletId(1), Millis(100).plus(AGAIN)), Some(HOURS));
        assert_eq!(clocks.wrong(TabletId(9), Millis(100)), None);
    }
}
