//! The unit of an index's time column, and heuristics that detect timestamps in the wrong unit.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ttl::{Ttl, TtlKind};

/// The unit of a `bigint` time column, which counts from the Unix epoch.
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

    /// Converts an instant to this unit, rounding down. Use it for an inclusive end.
    #[must_use]
    pub fn floor(self, since_1970: Duration) -> u64 {
        u64::try_from(since_1970.as_nanos() / self.nanos()).unwrap_or(u64::MAX)
    }

    /// Converts an instant to this unit, rounding up. Use it for an inclusive start or an exclusive end.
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

    /// Returns the range of timestamps in this unit that [`to_millis`](Self::to_millis) maps into `millis`.
    #[must_use]
    pub fn range_of(self, millis: &RangeInclusive<u64>) -> RangeInclusive<u64> {
        self.ceil(Duration::from_millis(*millis.start()))..=self.end_of_millisecond(*millis.end())
    }

    /// Returns the unit that `time` appears to be in, if it differs from this one. A unit is plausible if it places
    /// `time` between the years 2001 and 2286. Sentinel values that mean "unbounded" are valid in every unit.
    #[must_use]
    pub fn mistaken_for(self, time: u64) -> Option<Self> {
        let fits =
            |unit: &Self| (1_000_000_000_000..10_000_000_000_000).contains(&unit.to_millis(time));
        let units = [Self::Seconds, Self::Milliseconds, Self::Microseconds, Self::Nanoseconds];
        units.into_iter().find(fits).filter(|unit| *unit != self && !is_unbounded(time))
    }

    /// Returns the greatest timestamp in this unit that is not after the end of the millisecond `millis`.
    fn end_of_millisecond(self, millis: u64) -> u64 {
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

/// A TTL together with the unit of the timestamps that it applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// The age and row limits.
    pub ttl: Ttl,
    /// The unit of the index's timestamps.
    pub unit: TimeUnit,
}

impl Retention {
    /// Returns the newest timestamp that exceeds the age limit at wall-clock time `now` (ms), or `None` if there is no
    /// age limit.
    #[must_use]
    pub fn cutoff(&self, now: u64) -> Option<u64> {
        let age = self.ttl.abs.saturating_mul(60_000);
        (age != 0).then(|| self.unit.end_of_millisecond(now.saturating_sub(age)))
    }

    /// Like [`Ttl::expired`], for a time in the unit of the index.
    #[must_use]
    pub fn expired(&self, time: u64, position: u64, now: u64) -> bool {
        self.ttl.expired(self.unit.to_millis(time), position, now)
    }

    /// Returns whether rows can expire by age.
    #[must_use]
    pub fn limits_age(&self) -> bool {
        self.ttl.abs != 0 && self.ttl.kind != TtlKind::Latest
    }
}

/// Assumes that the timestamps are in ms.
impl From<Ttl> for Retention {
    fn from(ttl: Ttl) -> Self {
        Self { ttl, unit: TimeUnit::Milliseconds }
    }
}

/// The message for times that have lost digits in their column.
pub const ROUNDED_TIMES: &str = "times were rounded to the unit of their column, so rows that differed only in those digits now have the same time: to keep all digits, use a bigint time column with the unit us or ns";

/// Returns the nanoseconds that a time such as `13:14:15.678901` has beyond its millisecond.
#[must_use]
pub fn sub_millisecond_nanos(text: &str) -> u32 {
    let clock = text.split_once(':').map_or("", |(_, rest)| rest);
    clock.split_once(['.', ',']).map_or(0, |(_, fraction)| decimals(fraction, 9) % 1_000_000)
}

/// Returns the number that the first `count` digits of a fraction form, padded with zeros. `count` must be at most 9.
#[must_use]
pub fn decimals(fraction: &str, count: usize) -> u32 {
    let digits = fraction.bytes().take_while(u8::is_ascii_digit).chain(std::iter::repeat(b'0'));
    digits.take(count).fold(0, |number, digit| number * 10 + u32::from(digit - b'0'))
}

/// The maximum timestamps of common languages. As the end of a range, they mean that the range is unbounded.
const UNBOUNDED_SENTINELS: [RangeInclusive<u64>; 6] = [
    // The end of the year 9999 in any time zone, which is the maximum in Python and other languages.
    253_402_200_000_000..=253_402_387_200_000,
    // Chrono's maximum date, JavaScript's maximum date, and JavaScript's maximum safe integer.
    8_210_266_876_799_999..=8_210_266_876_799_999,
    8_640_000_000_000_000..=8_640_000_000_000_000,
    9_007_199_254_740_991..=9_007_199_254_740_991,
    // The maximum 64-bit integers.
    i64::MAX.cast_unsigned()..=i64::MAX.cast_unsigned(),
    u64::MAX..=u64::MAX,
];

fn is_unbounded(time: u64) -> bool {
    UNBOUNDED_SENTINELS.iter().any(|sentinel| sentinel.contains(&time))
}

/// Returns the name of the unit that a row's timestamp appears to be in, or `None` if it is plausible as ms.
#[must_use]
pub fn of_row(time: u64) -> Option<&'static str> {
    // In seconds, the first range is the years 2001 to 2286. The others start in 1973 in their own units. Read as ms,
    // these values would lie in 1970 or after the year 5000.
    match time {
        1_000_000_000..10_000_000_000 => Some("seconds"),
        100_000_000_000_000..100_000_000_000_000_000 => Some("microseconds"),
        100_000_000_000_000_000.. => Some("nanoseconds"),
        _ => None,
    }
}

/// Like [`of_row`], for the bound of a time range. Sentinel values that mean "unbounded" return `None`.
#[must_use]
pub fn of_bound(time: u64) -> Option<&'static str> {
    of_row(time).filter(|_| !is_unbounded(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_rounded_into_the_range() {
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
