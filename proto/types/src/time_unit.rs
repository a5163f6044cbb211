//! The unit of an index's time column, and the recognition of times that were meant in another unit than ms.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ttl::{Ttl, TtlKind};

/// The unit in which a `bigint` time column counts from 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum TimeUnit {
    /// `s`
    Seconds,
    /// `ms`
    #[default]
    Milliseconds,
    /// `us`
    Microseconds,
    /// `ns`
    Nanoseconds,
}

impl TimeUnit {
    fn nanos(self) -> u128 {
        match self {
            Self::Seconds => 1_000_000_000,
            Self::Milliseconds => 1_000_000,
            Self::Microseconds => 1_000,
            Self::Nanoseconds => 1,
        }
    }

    /// The greatest time in this unit that is not after the instant. Use it for an inclusive end.
    #[must_use]
    pub fn floor(self, since_1970: Duration) -> u64 {
        u64::try_from(since_1970.as_nanos() / self.nanos()).unwrap_or(u64::MAX)
    }

    /// The least time in this unit that is not before the instant. Use it for an inclusive start or an exclusive end.
    #[must_use]
    pub fn ceil(self, since_1970: Duration) -> u64 {
        u64::try_from(since_1970.as_nanos().div_ceil(self.nanos())).unwrap_or(u64::MAX)
    }

    /// Converts a time in this unit to ms, rounding down.
    #[must_use]
    pub fn to_millis(self, time: u64) -> u64 {
        match self {
            Self::Seconds => time.saturating_mul(1000),
            Self::Milliseconds => time,
            Self::Microseconds => time / 1000,
            Self::Nanoseconds => time / 1_000_000,
        }
    }

    /// The times in this unit that [`to_millis`](Self::to_millis) maps into a range of ms.
    #[must_use]
    pub fn range_of(self, millis: &RangeInclusive<u64>) -> RangeInclusive<u64> {
        self.ceil(Duration::from_millis(*millis.start()))..=self.last_of(*millis.end())
    }

    /// The other unit that a time seems to be in: one in which it lies between the years 2001 and 2286, while it does not in
    /// this unit. The values that mean "no end" fit every unit.
    #[must_use]
    pub fn mistaken_for(self, time: u64) -> Option<Self> {
        let fits =
            |unit: &Self| (1_000_000_000_000..10_000_000_000_000).contains(&unit.to_millis(time));
        let units = [Self::Seconds, Self::Milliseconds, Self::Microseconds, Self::Nanoseconds];
        units
            .into_iter()
            .find(fits)
            .filter(|unit| *unit != self && !LAST.iter().any(|last| last.contains(&time)))
    }

    /// The greatest time in this unit that is not later than the end of a millisecond.
    fn last_of(self, millis: u64) -> u64 {
        match (self, millis) {
            (Self::Milliseconds, _) | (_, u64::MAX) => millis,
            _ => self.floor(Duration::from_millis(millis) + Duration::from_nanos(999_999)),
        }
    }
}

impl fmt::Display for TimeUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Seconds => "s",
            Self::Milliseconds => "ms",
            Self::Microseconds => "us",
            Self::Nanoseconds => "ns",
        })
    }
}

/// A string that is not the name of a [`TimeUnit`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid time unit '{0}': it must be s, ms, us or ns")]
pub struct InvalidTimeUnit(pub String);

impl FromStr for TimeUnit {
    type Err = InvalidTimeUnit;

    fn from_str(text: &str) -> Result<Self, InvalidTimeUnit> {
        match text {
            "s" => Ok(Self::Seconds),
            "ms" => Ok(Self::Milliseconds),
            "us" => Ok(Self::Microseconds),
            "ns" => Ok(Self::Nanoseconds),
            _ => Err(InvalidTimeUnit(text.into())),
        }
    }
}

/// A ttl together with the unit of the times that it applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// The limits.
    pub ttl: Ttl,
    /// The unit of the index's times.
    pub unit: TimeUnit,
}

impl Retention {
    /// The newest time that is too old at wall time `now` (ms), or `None` if there is no age limit.
    #[must_use]
    pub fn cutoff(&self, now: u64) -> Option<u64> {
        let age = self.ttl.abs.saturating_mul(60_000);
        (age != 0).then(|| self.unit.last_of(now.saturating_sub(age)))
    }

    /// Like [`Ttl::expired`], for a time in the unit of the index.
    #[must_use]
    pub fn expired(&self, time: u64, position: u64, now: u64) -> bool {
        self.ttl.expired(self.unit.to_millis(time), position, now)
    }

    /// Whether the age of a row can make it expire.
    #[must_use]
    pub fn limits_age(&self) -> bool {
        self.ttl.abs != 0 && self.ttl.kind != TtlKind::Latest
    }
}

/// The ttl of an index whose times are in ms.
impl From<Ttl> for Retention {
    fn from(ttl: Ttl) -> Self {
        Self { ttl, unit: TimeUnit::Milliseconds }
    }
}

/// The last moments that languages have. As the end of a range they mean that it has none.
const LAST: [RangeInclusive<u64>; 6] = [
    // The year 9999 ends, in any time zone: Python and others.
    253_402_200_000_000..=253_402_387_200_000,
    // Chrono's last date, JavaScript's, and its greatest safe integer.
    8_210_266_876_799_999..=8_210_266_876_799_999,
    8_640_000_000_000_000..=8_640_000_000_000_000,
    9_007_199_254_740_991..=9_007_199_254_740_991,
    // The greatest integers of 64 bits.
    i64::MAX.cast_unsigned()..=i64::MAX.cast_unsigned(),
    u64::MAX..=u64::MAX,
];

/// The unit in which the time of a row seems to be; `None`: it is in ms.
#[must_use]
pub fn of_row(time: u64) -> Option<&'static str> {
    match time {
        1_000_000_000..10_000_000_000 => Some("seconds"),
        100_000_000_000_000..100_000_000_000_000_000 => Some("microseconds"),
        100_000_000_000_000_000.. => Some("nanoseconds"),
        _ => None,
    }
}

/// The same for a time that others are compared with.
#[must_use]
pub fn of_bound(time: u64) -> Option<&'static str> {
    of_row(time).filter(|_| !LAST.iter().any(|last| last.contains(&time)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_between_two_times_rounds_towards_the_range() {
        let instant = Duration::from_micros(1_700_000_000_000_500);
        assert_eq!(
            (TimeUnit::Seconds.floor(instant), TimeUnit::Seconds.ceil(instant)),
            (1_700_000_000, 1_700_000_001)
        );
        assert_eq!(TimeUnit::Nanoseconds.ceil(instant), 1_700_000_000_000_500_000);
        assert_eq!(TimeUnit::Seconds.range_of(&(60_000..=119_999)), 60..=119);
        assert_eq!(TimeUnit::Microseconds.range_of(&(2..=3)), 2000..=3999);
    }

    #[test]
    fn the_cutoff_is_the_last_expired_time_in_every_unit() {
        for unit in ["s", "ms", "us", "ns"] {
            let retention = Retention { ttl: Ttl::either(5, 0), unit: unit.parse().unwrap() };
            let now = 1_700_000_000_123;
            let cutoff = retention.cutoff(now).unwrap();
            assert!(
                retention.expired(cutoff, 0, now) && !retention.expired(cutoff + 1, 0, now),
                "{unit}"
            );
        }
    }
}
