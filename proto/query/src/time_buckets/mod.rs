//! Divides time into buckets. [`wall_clock`] keeps their boundaries in place across clock changes.

pub(crate) mod wall_clock;

use std::ops::RangeInclusive;
use std::sync::Arc;

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime};
use stela_types::code::Refusal;

use self::wall_clock::WallClock;
use super::invalid_parameter;
use super::zone_rules::ZoneRules;

pub(crate) const DAY_MS: u64 = 86_400_000;
/// The start of the year 10000. Calendar buckets put all later times into one bucket.
pub(crate) const CALENDAR_END_MS: u64 = 253_402_300_800_000;
/// The number of 1970-01-01, if 0001-01-01 is day 1.
const UNIX_EPOCH_DAY: i64 = 719_163;

/// A division of time into buckets. Buckets of days, weeks, months and years follow the calendar of a time zone,
/// including daylight saving time, and so do shorter buckets whose length divides a day. All others are aligned
/// to 1970.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TimeBuckets {
    pub(crate) length: BucketLength,
    /// The time zone, or `None` for UTC.
    pub(crate) zone: Option<Arc<ZoneRules>>,
    /// The position of the boundaries, if they are fixed on the wall clock instead.
    pub(crate) wall_clock: Option<WallClock>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BucketLength {
    /// A single bucket for all times.
    Unbounded,
    Millis(u64),
    Days(u32),
    Months(u32),
}

impl BucketLength {
    /// Returns the length without clock changes, and with months of average length.
    pub(crate) fn nominal_ms(self) -> u64 {
        const AVERAGE_MONTH_MS: u64 = 2_629_746_000;
        match self {
            Self::Unbounded => u64::MAX,
            Self::Millis(length) => length,
            Self::Days(days) => u64::from(days) * DAY_MS,
            Self::Months(months) => u64::from(months) * AVERAGE_MONTH_MS,
        }
    }
}

impl Default for TimeBuckets {
    fn default() -> Self {
        Self { length: BucketLength::Unbounded, zone: None, wall_clock: None }
    }
}

impl TimeBuckets {
    /// Parses a bucket length such as `15m`.
    ///
    /// # Errors
    /// The text is not a valid length.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let length = parse_length(text).ok_or_else(|| {
            invalid_parameter(format!(
                "'{text}' is not a length of time such as 500ms, 30s, 15m, 1h, 1d, 1w, 1mo or 1y"
            ))
        })?;
        Ok(Self { length, ..Self::default() })
    }

    /// Sets the time zone, which is a name such as `Europe/Lisbon` or a fixed offset such as `-04:00`.
    ///
    /// # Errors
    /// There is no such time zone.
    pub fn zone(self, name: &str) -> Result<Self, Refusal> {
        let rules = ZoneRules::find(name).ok_or_else(|| {
            invalid_parameter(format!("'{name}' is not a time zone such as Europe/Lisbon or UTC"))
        })?;
        let zone = (rules.name != "UTC").then(|| Arc::new(rules));
        Ok(Self { zone, ..self })
    }

    /// Fixes the boundaries on the wall clock of the zone, which must be set first. A bucket starts at `origin`, such
    /// as `2026-01-01` or `2026-01-01T06:00:00Z`, and `offset`, such as `-6h`, moves all boundaries.
    ///
    /// # Errors
    /// The origin or the offset is invalid, or there is only one bucket.
    pub fn on_wall_clock(
        self,
        origin: Option<&str>,
        offset: Option<&str>,
    ) -> Result<Self, Refusal> {
        if self.length == BucketLength::Unbounded {
            return Err(invalid_parameter(
                "origin, offset and wall_clock need 'every', such as every=1h",
            ));
        }

        let wall_clock = Some(WallClock::parse(self.length, self.zone.as_deref(), origin, offset)?);
        Ok(Self { wall_clock, ..self })
    }

    /// Returns the time range of the bucket that contains `time`, in ms since 1970.
    #[must_use]
    pub fn bucket_containing(&self, time: u64) -> RangeInclusive<u64> {
        if let Some(wall_clock) = self.wall_clock {
            return wall_clock.bucket_containing(self.length, self.zone.as_deref(), time);
        }

        let fixed = |length: u64| {
            let start = time - time % length;
            start..=start.saturating_add(length - 1)
        };
        match self.length {
            BucketLength::Unbounded => 0..=u64::MAX,
            BucketLength::Millis(length)
                if self.zone.is_none() || !DAY_MS.is_multiple_of(length) =>
            {
                fixed(length)
            }
            _ if time >= CALENDAR_END_MS => CALENDAR_END_MS..=u64::MAX,
            BucketLength::Millis(length) => {
                let date = self.local_date(time);
                let midnight = self.start_of_day(date);
                let next_midnight = self.start_of_day(add_days(date, 1));

                // The last bucket ends with the day, whose length a clock change may have altered.
                let start = midnight + time.saturating_sub(midnight) / length * length;
                start..=(start + length).min(next_midnight.max(start + 1)) - 1
            }
            BucketLength::Days(days) => {
                let days = i64::from(days);
                let day = i64::from(self.local_date(time).num_days_from_ce());

                // Weeks start on Monday, like day 1 of the calendar. Other lengths are aligned to 1970-01-01.
                let origin = if days % 7 == 0 { 1 } else { UNIX_EPOCH_DAY };
                let first = origin + (day - origin).div_euclid(days) * days;
                self.date_range(from_ce(first), from_ce(first + days))
            }
            BucketLength::Months(months) => {
                let month = month_number(self.local_date(time));
                let first = month - month % i64::from(months);
                self.date_range(
                    first_day_of_month(first),
                    first_day_of_month(first + i64::from(months)),
                )
            }
        }
    }

    /// Returns the start of the bucket that is `buckets` before the one at `start`, or 0 if that is before 1970.
    pub(crate) fn earlier_bucket_start(&self, start: u64, buckets: u64) -> u64 {
        let distance =
            |length: u32| i64::try_from(buckets.saturating_mul(length.into())).unwrap_or(i64::MAX);

        match self.length {
            BucketLength::Unbounded => 0,
            BucketLength::Days(days) if self.wall_clock.is_none() => {
                let day = i64::from(self.local_date(start).num_days_from_ce()) - distance(days);
                self.start_of_day(from_ce(day))
            }
            BucketLength::Months(months) if self.wall_clock.is_none() => {
                let month = month_number(self.local_date(start)) - distance(months);
                self.start_of_day(first_day_of_month(month.max(0)))
            }
            // Buckets differ in length around a clock change, so use the boundary that is nearest to the nominal
            // length.
            length => {
                let end = self.bucket_containing(start).end().saturating_add(1);
                let exact = end.saturating_sub((buckets + 1).saturating_mul(length.nominal_ms()));
                let (first, last) = self.bucket_containing(exact).into_inner();
                let boundary =
                    if exact - first <= last - exact { first } else { last.saturating_add(1) };
                start.min(boundary)
            }
        }
    }

    fn date_range(&self, first: NaiveDate, next: NaiveDate) -> RangeInclusive<u64> {
        let start = self.start_of_day(first);
        start..=self.start_of_day(next).max(start + 1) - 1
    }

    /// Returns the local date of a time. Once a day has started, it continues even if clocks are set back across
    /// midnight.
    fn local_date(&self, time: u64) -> NaiveDate {
        let seconds = (time.min(CALENDAR_END_MS) / 1000).cast_signed();
        let local = seconds + self.zone.as_ref().map_or(0, |zone| zone.offset(seconds));
        let date = DateTime::from_timestamp(local, 0).unwrap_or_default().date_naive();

        let next_date = add_days(date, 1);
        if self.start_of_day(next_date) <= time { next_date } else { date }
    }

    /// Returns the start of a day, or 0 if that is before 1970. It is later than midnight if clocks skip midnight.
    fn start_of_day(&self, date: NaiveDate) -> u64 {
        let midnight = date.and_time(NaiveTime::MIN).and_utc().timestamp();
        let first = match &self.zone {
            // The day starts with its first quarter of an hour that exists.
            Some(zone) => {
                (0..=24 * 4).find_map(|quarter| zone.earliest(midnight + quarter * 15 * 60))
            }
            None => Some(midnight),
        };
        first.and_then(|seconds| u64::try_from(seconds * 1000).ok()).unwrap_or(0)
    }
}

pub(crate) fn parse_length(text: &str) -> Option<BucketLength> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let number: u32 = number.parse().ok().filter(|number| *number > 0)?;

    let millis = |unit: u64| BucketLength::Millis(u64::from(number) * unit);
    Some(match unit {
        "ms" => millis(1),
        "s" => millis(1000),
        "m" | "min" => millis(60_000),
        "h" => millis(3_600_000),
        "d" => BucketLength::Days(number),
        "w" => BucketLength::Days(number.checked_mul(7)?),
        "mo" => BucketLength::Months(number),
        "y" => BucketLength::Months(number.checked_mul(12)?),
        _ => return None,
    })
}

fn add_days(date: NaiveDate, days: i64) -> NaiveDate {
    from_ce(i64::from(date.num_days_from_ce()) + days)
}

/// Converts a day number to a date. Day 1 is 0001-01-01, a Monday.
fn from_ce(day: i64) -> NaiveDate {
    let day = i32::try_from(day.max(1)).ok().and_then(NaiveDate::from_num_days_from_ce_opt);
    day.unwrap_or(NaiveDate::MAX)
}

/// Returns the month of a date, counted from the year 0.
pub(crate) fn month_number(date: NaiveDate) -> i64 {
    i64::from(date.year()) * 12 + i64::from(date.month0())
}

/// Returns the first day of a month, counted from the year 0.
pub(crate) fn first_day_of_month(month: i64) -> NaiveDate {
    let year = i32::try_from(month / 12).ok();
    let number = u32::try_from(month % 12 + 1).unwrap_or(1);
    year.and_then(|year| NaiveDate::from_ymd_opt(year, number, 1)).unwrap_or(NaiveDate::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(text: &str) -> u64 {
        DateTime::parse_from_rfc3339(text).unwrap().timestamp_millis().try_into().unwrap()
    }

    #[test]
    fn buckets_follow_the_calendar_and_its_clock_changes() {
        for (every, zone, time, first, next) in [
            ("15m", "UTC", "2026-03-29T10:20:00Z", "2026-03-29T10:15:00Z", "2026-03-29T10:30:00Z"),
            ("7h", "UTC", "1970-01-01T15:00:00Z", "1970-01-01T14:00:00Z", "1970-01-01T21:00:00Z"),
            // 23 hours long.
            (
                "1d",
                "Europe/Berlin",
                "2026-03-29T10:20:00Z",
                "2026-03-28T23:00:00Z",
                "2026-03-29T22:00:00Z",
            ),
            ("1w", "UTC", "2026-12-22T00:00:00Z", "2026-12-21T00:00:00Z", "2026-12-28T00:00:00Z"),
            (
                "1mo",
                "Europe/Berlin",
                "2026-03-29T10:20:00Z",
                "2026-02-28T23:00:00Z",
                "2026-03-31T22:00:00Z",
            ),
            ("3mo", "UTC", "2026-05-29T00:00:00Z", "2026-04-01T00:00:00Z", "2026-07-01T00:00:00Z"),
            ("1y", "UTC", "2026-05-29T00:00:00Z", "2026-01-01T00:00:00Z", "2027-01-01T00:00:00Z"),
            (
                "1h",
                "Asia/Kolkata",
                "2026-05-29T10:40:00Z",
                "2026-05-29T10:30:00Z",
                "2026-05-29T11:30:00Z",
            ),
            // The last bucket of a day with 25 hours.
            (
                "6h",
                "Europe/Berlin",
                "2026-10-25T22:30:00Z",
                "2026-10-25T22:00:00Z",
                "2026-10-25T23:00:00Z",
            ),
            // Clocks were put back from 00:01 to 23:01.
            (
                "1d",
                "America/St_Johns",
                "2006-10-29T03:00:00Z",
                "2006-10-29T02:30:00Z",
                "2006-10-30T03:30:00Z",
            ),
            // Clocks were put forward at midnight.
            (
                "1d",
                "America/Sao_Paulo",
                "2018-11-04T12:00:00Z",
                "2018-11-04T03:00:00Z",
                "2018-11-05T02:00:00Z",
            ),
        ] {
            let bucket =
                TimeBuckets::parse(every).unwrap().zone(zone).unwrap().bucket_containing(ms(time));
            assert_eq!(bucket, ms(first)..=ms(next) - 1, "{every} in {zone}");
        }
        assert_eq!(TimeBuckets::default().bucket_containing(7), 0..=u64::MAX);
    }

    #[test]
    fn invalid_length_or_zone_is_rejected() {
        for text in
            ["", "1", "h", "0s", "-1h", "1.5h", "1 h", "1month", "99999999999s", "4294967295w"]
        {
            let refusal = TimeBuckets::parse(text).unwrap_err();
            assert!(refusal.text.contains("is not a length of time such as"), "{text}");
        }
        assert!(
            TimeBuckets::default().zone("Berlin").unwrap_err().text.contains("is not a time zone")
        );
    }

    proptest! {
        #[test]
        fn every_time_is_in_its_bucket_and_buckets_follow_each_other(
            time in prop_oneof![4 => 0..5_000_000_000_000u64, 1 => any::<u64>()], number in 1u32..100,
            unit in prop::sample::select(vec!["ms", "s", "m", "h", "d", "w", "mo", "y"]),
            zone in prop::sample::select(vec!["UTC", "Europe/Berlin", "America/New_York", "Asia/Kathmandu", "Australia/Lord_Howe"]),
        ) {
            let every = TimeBuckets::parse(&format!("{number}{unit}")).unwrap().zone(zone).unwrap();
            let bucket = every.bucket_containing(time);
            prop_assert!(bucket.contains(&time), "{bucket:?}");
            prop_assert_eq!(every.bucket_containing(*bucket.start()), bucket.clone());
            if let Some(next) = bucket.end().checked_add(1) {
                prop_assert_eq!(*every.bucket_containing(next).start(), next);
            }
        }
    }
}
