//! Parses numeric times: offsets from 1970 or another epoch in some unit, digit-only dates, and fractional years and
//! days.

use std::borrow::Cow;

use chrono::{DateTime, NaiveDate, NaiveTime, SecondsFormat};
use stela_types::time_unit::decimals;

/// The unit of a numeric time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, clap::ValueEnum)]
pub enum Unit {
    /// Seconds since 1970
    #[value(name = "s")]
    Seconds,
    /// Milliseconds since 1970
    #[default]
    #[value(name = "ms")]
    Millis,
    /// Microseconds since 1970
    #[value(name = "us")]
    Micros,
    /// Nanoseconds since 1970
    #[value(name = "ns")]
    Nanos,
    /// Days since the end of 1899, as spreadsheets count
    #[value(name = "days")]
    Days,
    /// A date in digits: year, month, day, hour, minute, second, as far as given
    #[value(name = "date")]
    Date,
    /// Years with decimals, such as 1990.25
    #[value(name = "years")]
    Years,
    /// Decimal hours after a date, such as 13.25
    #[value(name = "hours")]
    Hours,
}

impl Unit {
    /// Returns the unit in which `number` is a time from 1973 to 2103, or `None` if it is too small for any.
    pub(super) fn from_magnitude(number: u64) -> Option<Self> {
        Some(match number {
            0..100_000_000 => return None,
            100_000_000..4_200_000_000 => Self::Seconds,
            4_200_000_000..100_000_000_000_000 => Self::Millis,
            100_000_000_000_000..100_000_000_000_000_000 => Self::Micros,
            _ => Self::Nanos,
        })
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Seconds => "seconds since 1970",
            Self::Millis => "milliseconds since 1970",
            Self::Micros => "microseconds since 1970",
            Self::Nanos => "nanoseconds since 1970",
            Self::Days => "days since 1900, as spreadsheets count",
            Self::Date => "dates of digits only",
            Self::Years => "years with decimals",
            Self::Hours => "hours with decimals",
        }
    }
}

/// The number of milliseconds in a day.
pub(in crate::import) const DAY_MS: i64 = 86_400_000;
/// The spreadsheet serial number of 1970-01-01.
const SERIAL_1970: i64 = 25_569;

/// The digits of a decimal number, with any exponent already applied.
pub(super) struct Number<'a> {
    pub(super) negative: bool,
    pub(super) integer: Cow<'a, str>,
    pub(super) fraction: Cow<'a, str>,
    /// Whether a spreadsheet wrote it in scientific notation and dropped most of its digits.
    pub(super) rounded: bool,
}

impl<'a> Number<'a> {
    /// Parses `text`, or returns `None` if it is not a number.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (negative, value) = text.strip_prefix('-').map_or((false, text), |value| (true, value));
        if !value.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }

        let (digits, exponent) = value.split_once(['e', 'E']).unwrap_or((value, ""));
        let (integer, fraction) = match digits.split_once('.') {
            Some(parts) => parts,
            // After three digits or fewer, a comma is not taken as a decimal separator.
            None => digits
                .split_once(',')
                .filter(|(integer, _)| integer.len() > 3)
                .unwrap_or((digits, "")),
        };
        let all_digits = |text: &str| text.bytes().all(|c| c.is_ascii_digit());
        if !all_digits(integer) || !all_digits(fraction) {
            return None;
        }
        if digits.len() == value.len() {
            return Some(Self {
                negative,
                integer: integer.into(),
                fraction: fraction.into(),
                rounded: false,
            });
        }

        // The exponent is applied by moving the point within the text, because a float would lose digits.
        let shift: usize = exponent.parse().ok().filter(|shift| *shift < 30)?;
        let mut mantissa = format!("{integer}{fraction}");
        let significant_digits = mantissa.trim_end_matches('0').len();
        let point = integer.len() + shift;

        // A spreadsheet shortens a long number to six digits and a signed exponent, as in `1.70921E+12`. Java's
        // `1.7E12` has no plus, and omits only zeros.
        let rounded =
            exponent.starts_with('+') && significant_digits <= 6 && point > mantissa.len();
        mantissa.extend(std::iter::repeat_n('0', point.saturating_sub(mantissa.len())));
        let fraction = mantissa.split_off(point);
        Some(Self { negative, integer: mantissa.into(), fraction: fraction.into(), rounded })
    }

    /// Whether the number could be a spreadsheet serial date from 1970 to 2100.
    pub(super) fn is_serial(&self) -> bool {
        self.integer.parse::<i64>().is_ok_and(|days| (SERIAL_1970..73_051).contains(&days))
    }

    /// Whether the number could be a year.
    pub(super) fn is_year(&self) -> bool {
        let year = self.integer.parse::<u32>().is_ok_and(|year| (1600..=2200).contains(&year));
        year && !self.negative && self.integer.len() == 4
    }

    /// Returns the month if the decimals can denote one: `01` to `12`, or `1`, which is `10` without its trailing zero.
    pub(super) fn month(&self) -> Option<u32> {
        match &*self.fraction {
            "1" => Some(10),
            digits if digits.len() == 2 => {
                digits.parse().ok().filter(|month| (1..=12).contains(month))
            }
            _ => None,
        }
    }

    /// Converts the number to milliseconds since 1970, counting from `start` if given. Returns `None` if it is too
    /// large or invalid for `unit`.
    pub(super) fn to_millis(&self, unit: Unit, start: Option<i64>) -> Option<i64> {
        if unit == Unit::Date {
            return self.date().filter(|_| !self.negative);
        }

        let value: i64 = self.integer.parse().ok()?;
        let fraction = || format!("0.{}", self.fraction).parse::<f64>().unwrap_or(0.0);
        let from_seconds = |scale: i64| {
            let ms = self.fraction.bytes().chain(*b"000").take(3);
            let ms = ms.fold(0, |ms, digit| ms * 10 + i64::from(digit - b'0'));
            value.checked_mul(scale)?.checked_add(ms * scale / 1000)
        };

        let ms = match unit {
            Unit::Seconds => from_seconds(1000),
            Unit::Hours => {
                value.checked_mul(3_600_000)?.checked_add((fraction() * 3_600_000.0) as i64)
            }
            // Spreadsheets round to about a millisecond.
            Unit::Days => {
                let epoch_day = if start.is_some() { 0 } else { SERIAL_1970 };
                let ms = (fraction() * DAY_MS as f64).round() as i64;
                value.checked_sub(epoch_day)?.checked_mul(DAY_MS)?.checked_add(ms)
            }
            Unit::Years => {
                let first = |year| Some(NaiveDate::from_yo_opt(year, 1)?.and_time(NaiveTime::MIN));
                let year = i32::try_from(value).ok().filter(|_| self.is_year())?;
                let ms = |year| first(year).map(|first| first.and_utc().timestamp_millis());
                let begin = ms(year)?;
                let end = ms(year + 1)?;
                return Some(begin + (fraction() * (end - begin) as f64).round() as i64);
            }
            Unit::Millis | Unit::Date => Some(value),
            Unit::Micros => Some(value / 1000),
            Unit::Nanos => Some(value / 1_000_000),
        }?;

        start.unwrap_or(0).checked_add(if self.negative { -ms } else { ms })
    }

    /// Returns the nanoseconds that a time in `unit` has beyond its millisecond. Fractions of hours, days and years are
    /// not that exact.
    pub(super) fn sub_millisecond_nanos(&self, unit: Unit) -> u32 {
        let last_digits = |count: usize| {
            self.integer[self.integer.len().saturating_sub(count)..].parse::<u32>().unwrap_or(0)
        };
        match unit {
            Unit::Seconds => decimals(&self.fraction, 9) % 1_000_000,
            Unit::Millis => decimals(&self.fraction, 6),
            Unit::Micros => last_digits(3) * 1000 + decimals(&self.fraction, 3),
            Unit::Nanos => last_digits(6),
            Unit::Days | Unit::Date | Unit::Years | Unit::Hours => 0,
        }
    }

    /// Parses a digit-only date: `2024`, `202402`, `20240229`, `2024022913` and so on up to `20240229131415678`, or
    /// `2024.02`.
    pub(super) fn date(&self) -> Option<i64> {
        let text = &*self.integer;

        // The offsets refer to `YYYYMMDDhhmmssSSS`. Omitted parts take their lowest value.
        let part = |offset: usize, default: u32| match text.get(offset..offset + 2) {
            None => Some(default),
            Some(digits) => digits.parse().ok(),
        };

        let month = match (self.fraction.is_empty(), text.len()) {
            (true, 4 | 6 | 8 | 10 | 12 | 14 | 17) => part(4, 1)?,
            (false, 4) => self.month()?,
            _ => return None,
        };

        let year: i32 = text.get(..4)?.parse().ok()?;
        let date = NaiveDate::from_ymd_opt(year, month, part(6, 1)?);
        let ms = text.get(14..17).map_or(Some(0), |ms| ms.parse().ok())?;
        let time = NaiveTime::from_hms_milli_opt(part(8, 0)?, part(10, 0)?, part(12, 0)?, ms)?;
        let plausible = (1900..=2100).contains(&year);
        date.filter(|_| plausible).map(|date| date.and_time(time).and_utc().timestamp_millis())
    }
}

/// Formats a time so that the import reads it back correctly, whatever else is in the column: as milliseconds since
/// 1970, or as a date if that number would be ambiguous.
pub(crate) fn format_exact(ms: i64) -> String {
    let text = ms.to_string();
    let is_clear = match Unit::from_magnitude(ms.unsigned_abs()) {
        Some(Unit::Millis) | None => Number::parse(&text).is_some_and(|number| {
            ms != 0 && number.date().is_none() && !number.is_serial() && !number.is_year()
        }),
        Some(_) => false,
    };

    match DateTime::from_timestamp_millis(ms) {
        _ if is_clear => text,
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => format!("{text}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-02-29 13:14:15 UTC
    const TIMESTAMP: i64 = 1_709_212_455_000;

    fn ms(text: &str, unit: Unit) -> Option<i64> {
        Number::parse(text)?.to_millis(unit, None)
    }

    #[test]
    fn numbers_are_read_in_their_unit() {
        for (text, unit, want) in [
            ("1709212455", Unit::Seconds, TIMESTAMP),
            ("1709212455.5", Unit::Seconds, TIMESTAMP + 500),
            ("1709212455,25", Unit::Seconds, TIMESTAMP + 250),
            ("1709212455000999", Unit::Micros, TIMESTAMP),
            ("1709212455000999999", Unit::Nanos, TIMESTAMP),
            ("20240229131415", Unit::Date, TIMESTAMP),
            ("20240229131415000", Unit::Date, TIMESTAMP),
            ("2024022913", Unit::Date, TIMESTAMP - (14 * 60 + 15) * 1000),
            ("1970", Unit::Date, 0),
            ("1970.02", Unit::Date, 31 * DAY_MS),
            ("1970.1", Unit::Date, 273 * DAY_MS),
            ("45351.5515625", Unit::Days, TIMESTAMP),
            ("25569", Unit::Days, 0),
            ("1970.5", Unit::Years, 365 * DAY_MS / 2),
            ("1972.5", Unit::Years, (730 + 183) * DAY_MS),
            ("13.25", Unit::Hours, 13 * 3_600_000 + 900_000),
        ] {
            assert_eq!(ms(text, unit), Some(want), "{text}");
        }
        for text in ["20230229", "2024022", "-2024", "2024.5", "202413", "2024.13"] {
            assert_eq!(ms(text, Unit::Date), None, "{text}");
        }
        assert_eq!(ms("9223372036854775807", Unit::Seconds), None);
        assert_eq!(
            Number::parse("90.5").unwrap().to_millis(Unit::Seconds, Some(TIMESTAMP)),
            Some(TIMESTAMP + 90_500)
        );
        assert_eq!(Number::parse("2").unwrap().to_millis(Unit::Days, Some(0)), Some(2 * DAY_MS));
    }

    #[test]
    fn an_exponent_moves_the_point() {
        for text in ["1.709212455E12", "1.709212455e+12", "1709212455e3", "17.09212455E11"] {
            assert_eq!(ms(text, Unit::Millis), Some(TIMESTAMP), "{text}");
            assert!(!Number::parse(text).unwrap().rounded, "{text}");
        }
        assert_eq!(ms("1.7092124555E9", Unit::Seconds), Some(TIMESTAMP + 500));
        assert!(Number::parse("1.70921E+12").unwrap().rounded);
        assert!(
            !Number::parse("1.7E12").unwrap().rounded,
            "Java leaves out zeros, and has no plus"
        );
        for text in ["1E999999999", "1E-3", "E5", "1.2.3", "1,2", "", "-", "1e", "٣"] {
            assert!(Number::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn ambiguous_number_is_formatted_as_a_date() {
        assert_eq!(format_exact(TIMESTAMP), "1709212455000");
        assert_eq!(format_exact(5), "5");
        assert_eq!(format_exact(1_709_212_455), "1970-01-20T18:46:52.455Z");
        assert_eq!(format_exact(2024), "1970-01-01T00:00:02.024Z");
        assert_eq!(format_exact(i64::MAX), "9223372036854775807ms");
    }
}
