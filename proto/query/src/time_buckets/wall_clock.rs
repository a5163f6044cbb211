//! Time buckets whose boundaries are fixed on the wall clock, optionally shifted by an origin or an offset.
//!
//! A boundary that a clock change skips moves to the change. A boundary that it repeats counts twice for buckets of up
//! to an hour, which therefore keep their length, and only the first time for longer ones.

use std::ops::RangeInclusive;

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveTime};
use stela_types::code::Refusal;

use super::{
    BucketLength, CALENDAR_END_MS, DAY_MS, first_day_of_month, month_number, parse_length,
};
use crate::invalid_parameter;
use crate::zone_rules::ZoneRules;

const DAY: i64 = DAY_MS.cast_signed();
const HOUR_MS: u64 = 3_600_000;
/// Weeks start on Monday, like 0001-01-01, which is this many days before 1970.
const DAYS_FROM_YEAR_ONE: i64 = 719_162;
/// The limit for shifts and lengths, which keeps all arithmetic within 64 bits.
const MAX_SPAN_MS: i64 = 4 * CALENDAR_END_MS.cast_signed();

/// The position of the boundaries, relative to those that start at midnight, on Monday or in January.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WallClock {
    pub(crate) shift_ms: i64,
    /// Only buckets of months have this shift.
    pub(crate) shift_months: i32,
}

/// A time zone, or UTC. A *local* time is what its clocks show, in ms since 1970-01-01 00:00.
#[derive(Clone, Copy)]
struct Zone<'a>(Option<&'a ZoneRules>);

impl Zone<'_> {
    fn offset(self, time: i64) -> i64 {
        self.0.map_or(0, |rules| rules.offset(time.div_euclid(1000)) * 1000)
    }

    /// Returns the first and the last time at which clocks show `local`. If they skip it, both are the clock change.
    fn times_of(self, local: i64) -> [i64; 2] {
        let [by_earlier, by_later] = [-DAY, DAY].map(|shift| local - self.offset(local + shift));
        let is_valid = |time: &i64| time + self.offset(*time) == local;
        let valid = || [by_earlier, by_later].into_iter().filter(is_valid);

        match valid().min().zip(valid().max()) {
            Some(times) => times.into(),
            None => [self.clock_change(by_later, by_earlier); 2],
        }
    }

    /// Returns the first time after `before` that has the same offset as `after`.
    fn clock_change(self, mut before: i64, mut after: i64) -> i64 {
        while before + 1 < after {
            let middle = before.midpoint(after);
            if self.offset(middle) == self.offset(after) {
                after = middle;
            } else {
                before = middle;
            }
        }
        after
    }
}

impl WallClock {
    /// Creates the position at which a bucket starts at `origin`, and is then moved by `offset`.
    pub(crate) fn parse(
        length: BucketLength,
        zone: Option<&ZoneRules>,
        origin: Option<&str>,
        offset: Option<&str>,
    ) -> Result<Self, Refusal> {
        let mut position = Self::default();
        if let Some(text) = origin {
            let local = parse_origin(text, Zone(zone)).ok_or_else(|| {
                invalid_parameter(format!(
                    "origin={text} is not a time such as 2026-01-01 or 2026-01-01T06:00:00Z"
                ))
            })?;
            position.shift_ms = local - Self::default().boundary(length, 0);

            // Months differ in length, so their origin is a month and a shift that fits into every month.
            if let BucketLength::Months(_) = length {
                let date = date_of(local);
                if date.day() > 28 {
                    return Err(invalid_parameter(format!(
                        "origin={text} must be on day 1 to 28 for buckets of months"
                    )));
                }
                position.shift_months = i32::try_from(month_number(date)).unwrap_or(0);
                position.shift_ms = local - start_of_month(month_number(date));
            }
        }

        if let Some(text) = offset {
            position.shift_ms += parse_offset(text).ok_or_else(|| {
                invalid_parameter(format!(
                    "offset={text} is not a length of time such as 15m, -6h or 1d"
                ))
            })?;
        }
        Ok(position)
    }

    /// Returns the local time of the boundary with this number.
    ///
    /// Boundaries are numbered consecutively. Without a shift, number 0 is January of the year 0 for months, 0001-01-01
    /// for whole weeks, and 1970-01-01 otherwise.
    fn boundary(self, length: BucketLength, number: i64) -> i64 {
        let unshifted = match length {
            BucketLength::Months(months) => {
                start_of_month(number * i64::from(months) + i64::from(self.shift_months))
            }
            BucketLength::Days(days) if days % 7 == 0 => {
                number * span(length) - DAYS_FROM_YEAR_ONE * DAY
            }
            _ => number * span(length),
        };
        unshifted + self.shift_ms.clamp(-MAX_SPAN_MS, MAX_SPAN_MS)
    }

    /// Returns the number of the last boundary at or before a local time.
    fn last_boundary(self, length: BucketLength, local: i64) -> i64 {
        let BucketLength::Months(months) = length else {
            return (local - self.boundary(length, 0)).div_euclid(span(length));
        };
        let month = month_number(date_of(local - self.shift_ms.clamp(-MAX_SPAN_MS, MAX_SPAN_MS)));
        (month - i64::from(self.shift_months)).div_euclid(months.into())
    }

    /// Returns the time range of the bucket that contains `time`, in ms since 1970.
    pub(crate) fn bucket_containing(
        self,
        length: BucketLength,
        zone: Option<&ZoneRules>,
        time: u64,
    ) -> RangeInclusive<u64> {
        if time >= CALENDAR_END_MS {
            return CALENDAR_END_MS..=u64::MAX;
        }

        let zone = Zone(zone);
        let time = time.cast_signed();

        // A boundary that a clock change repeats counts twice only for short buckets.
        let occurrences = if matches!(length, BucketLength::Millis(..=HOUR_MS)) { 2 } else { 1 };

        // The bucket is narrowed down to the nearest boundary on each side of `time`.
        let mut start = 0;
        let mut end = CALENDAR_END_MS.cast_signed();
        let mut previous_offset = None;

        // Near a clock change, the neighboring boundaries may have the offset from before or after it.
        for offset in [-DAY, 0, DAY].map(|shift| zone.offset(time + shift)) {
            if previous_offset == Some(offset) {
                continue;
            }
            previous_offset = Some(offset);

            let last = self.last_boundary(length, time + offset);
            let boundaries =
                (last - 1..=last + 2).map(|number| zone.times_of(self.boundary(length, number)));
            for boundary in boundaries.flat_map(|times| times.into_iter().take(occurrences)) {
                if boundary <= time { start = start.max(boundary) } else { end = end.min(boundary) }
            }
        }

        start.cast_unsigned()..=end.cast_unsigned() - 1
    }
}

/// Returns the length of a bucket that is not measured in months, in ms.
fn span(length: BucketLength) -> i64 {
    i64::try_from(length.nominal_ms()).unwrap_or(i64::MAX).clamp(1, MAX_SPAN_MS)
}

fn date_of(local: i64) -> NaiveDate {
    DateTime::from_timestamp_millis(local).unwrap_or_default().date_naive()
}

fn midnight(date: NaiveDate) -> i64 {
    date.and_time(NaiveTime::MIN).and_utc().timestamp_millis()
}

/// Returns the local time at which a month starts, counted from the year 0.
fn start_of_month(month: i64) -> i64 {
    midnight(first_day_of_month(month.max(0)))
}

/// Parses a date, which is local, or an RFC 3339 time, whose `+` a URL may have turned into a space. Returns its local
/// time.
fn parse_origin(text: &str, zone: Zone<'_>) -> Option<i64> {
    let with_plus = || text.rsplit_once(' ').map(|(time, offset)| format!("{time}+{offset}"));
    let parse = |text: &str| DateTime::parse_from_rfc3339(text).ok();
    if let Some(time) = parse(text).or_else(|| parse(&with_plus()?)) {
        let time = time.timestamp_millis();
        return Some(time + zone.offset(time));
    }

    // chrono would take the `26` of `26-02-03` for the year 26.
    let has_full_year = text.find('-') > Some(2);
    let date = text.parse::<NaiveDate>().ok().filter(|date| (0..10_000).contains(&date.year()));
    date.filter(|_| has_full_year).map(midnight)
}

/// Parses a signed, fixed length of time into ms. Unlike the length of a bucket, it may be 0.
fn parse_offset(text: &str) -> Option<i64> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    if matches!(text.strip_prefix('0'), Some("" | "ms" | "s" | "m" | "h" | "d" | "w")) {
        return Some(0);
    }
    let length = parse_length(text).filter(|length| !matches!(length, BucketLength::Months(_)))?;
    Some(sign * span(length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::TimeBuckets;

    fn ms(text: &str) -> u64 {
        DateTime::parse_from_rfc3339(text).unwrap().timestamp_millis().try_into().unwrap()
    }

    fn buckets(every: &str, zone: &str, origin: Option<&str>, offset: Option<&str>) -> TimeBuckets {
        TimeBuckets::parse(every)
            .unwrap()
            .zone(zone)
            .unwrap()
            .on_wall_clock(origin, offset)
            .unwrap()
    }

    #[test]
    fn boundaries_stay_on_the_wall_clock() {
        let berlin = |every, offset| buckets(every, "Europe/Berlin", None, offset);
        let from = |every, origin| buckets(every, "UTC", Some(origin), None);
        for (buckets, first, next) in [
            (berlin("6h", None), "2026-03-29T00:00:00+01:00", "2026-03-29T06:00:00+02:00"),
            (berlin("6h", None), "2026-03-29T06:00:00+02:00", "2026-03-29T12:00:00+02:00"),
            (berlin("6h", None), "2026-10-25T00:00:00+02:00", "2026-10-25T06:00:00+01:00"),
            (berlin("2h", None), "2026-10-25T02:00:00+02:00", "2026-10-25T04:00:00+01:00"),
            (berlin("15m", None), "2026-10-25T02:45:00+02:00", "2026-10-25T02:00:00+01:00"),
            (berlin("1h", None), "2026-10-25T02:00:00+01:00", "2026-10-25T03:00:00+01:00"),
            (berlin("1d", Some("150m")), "2026-03-28T02:30:00+01:00", "2026-03-29T03:00:00+02:00"),
            (berlin("1w", Some("-1d")), "2026-12-20T00:00:00+01:00", "2026-12-27T00:00:00+01:00"),
            (from("1w", "2026-12-02"), "2026-12-23T00:00:00Z", "2026-12-30T00:00:00Z"),
            (from("7m", "2026-12-02T10:01:00Z"), "2026-12-02T09:54:00Z", "2026-12-02T10:01:00Z"),
            (from("1y", "2020-04-06"), "2025-04-06T00:00:00Z", "2026-04-06T00:00:00Z"),
        ] {
            for time in [ms(first), ms(next) - 1] {
                assert_eq!(buckets.bucket_containing(time), ms(first)..=ms(next) - 1, "{first}");
            }
        }
    }

    proptest! {
        #[test]
        fn buckets_contain_their_times_and_follow_each_other(
            change in prop::sample::select(vec!["2026-03-29T01:00:00Z", "2026-10-25T01:00:00Z", "2026-04-04T15:00:00Z"]),
            distance in prop_oneof![4 => -7_200_000..7_200_000i64, 1 => any::<i64>()],
            number in prop_oneof![4 => 1u32..100, 1 => 1..300_000_000u32],
            unit in prop::sample::select(vec!["ms", "s", "m", "h", "d", "w", "mo", "y"]),
            zone in prop::sample::select(vec!["UTC", "Europe/Berlin", "Australia/Lord_Howe"]),
            offset in prop::option::of(1..100_000u32),
        ) {
            let offset = offset.map(|minutes| format!("-{minutes}m"));
            let every = buckets(&format!("{number}{unit}"), zone, None, offset.as_deref());
            let time = ms(change).wrapping_add_signed(distance);
            let bucket = every.bucket_containing(time);
            prop_assert!(bucket.contains(&time), "{bucket:?}");
            prop_assert_eq!(every.bucket_containing(*bucket.start()), bucket.clone());
            prop_assert_eq!(every.bucket_containing(*bucket.end()), bucket.clone());
            if let Some(next) = bucket.end().checked_add(1) {
                prop_assert_eq!(*every.bucket_containing(next).start(), next);
            }
        }
    }
}
