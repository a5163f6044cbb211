//! Parses dates and times of day: ISO 8601 and its variants, dates with month names, and dates that start with the day
//! or the month.

use chrono::{Datelike as _, NaiveDate, Weekday};

use super::interval;
use super::number::DAY_MS;

const HOUR_MS: i64 = 3_600_000;
const MINUTE_MS: i64 = 60_000;
/// The number of 1970-01-01 among the days of the common era.
const UNIX_EPOCH_DAY: i32 = 719_163;
const DATE_SEPARATORS: &[char] = &[' ', '-', '/', '.', ',', '_'];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// The order of day and month in a date such as `01/02/2024`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DateOrder {
    DayFirst,
    MonthFirst,
}

/// The conventions of a column that cannot be determined from a single value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct TimeStyle {
    pub(super) order: Option<DateOrder>,
    /// Whether `13:00-14:00` is an interval rather than a time with an offset.
    pub(super) intervals: bool,
    /// Whether `13.25` after a date is decimal hours (13:15) rather than 13:25.
    pub(super) decimal_hours: bool,
    /// Whether digits after a date are `HHMM`, so that `15` is 00:15 rather than 15:00.
    pub(super) compact_minutes: bool,
}

/// A parsed date and time, before its zone is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CivilTime<'a> {
    /// Milliseconds since 1970, as if the time were UTC.
    pub(super) local: i64,
    /// Whether the text included a time of day.
    pub(super) has_time_of_day: bool,
    pub(super) zone: Zone<'a>,
}

/// The time zone stated in a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Zone<'a> {
    Unspecified,
    /// The offset from UTC in milliseconds, positive east of Greenwich.
    Offset(i64),
    Named(&'a str),
}

/// The reason why a text cannot be parsed as a date.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum CivilError {
    /// The text is not a date, or the day or time of day does not exist.
    Invalid,
    /// The date is valid in both orders. The fields are the day and month if the day comes first.
    AmbiguousOrder(u32, u32),
    /// The text has only a time of day.
    NoDate,
    /// The year has only two digits.
    ShortYear,
    /// The suffix is not a valid time zone.
    InvalidZone(String),
}

/// Parses a date with an optional time of day and time zone. For an interval, returns its start.
pub(super) fn parse(text: &str, style: TimeStyle) -> Result<CivilTime<'_>, CivilError> {
    parse_single(interval::interval_start(text, style).unwrap_or(text), style)
}

/// Parses a date that is not an interval.
pub(super) fn parse_single(text: &str, style: TimeStyle) -> Result<CivilTime<'_>, CivilError> {
    // `date` and C print the year last: `Thu Feb 29 13:14:15 UTC 2024`.
    let year_last = text.rsplit_once(' ').filter(|(rest, year)| {
        rest.contains(':') && year.len() == 4 && year.bytes().all(|c| c.is_ascii_digit())
    });
    if let Some((rest, year)) = year_last {
        let (date, clock) = split(rest)?;
        let (day, _) = parse_date(&format!("{date} {year}"), style.order)?;
        let (ms, zone) = parse_time_of_day(clock, style)?;
        return Ok(CivilTime { local: day + ms, has_time_of_day: true, zone });
    }

    // Two forms have a time of day without a colon: `2024-02-29 1315` and `2024-02-29 13.25`.
    let without_zone = |day: i64, ms| {
        Ok(CivilTime { local: day + ms, has_time_of_day: true, zone: Zone::Unspecified })
    };
    if style.compact_minutes
        && let Some((date, digits)) = split_clock_digits(text)
    {
        let (day, _) = parse_date(date, style.order)?;
        let number: u32 = digits.parse().map_err(|_| CivilError::Invalid)?;
        return without_zone(day, clock_ms(number / 100, number % 100, 0)?);
    }
    if let Some((date, hour, decimals)) = split_decimal_hour(text)
        && (style.decimal_hours || decimals.len() == 1)
        && let Ok((day, _)) = parse_date(date, style.order)
    {
        return without_zone(day, parse_decimal_hour(hour, decimals, style)?);
    }

    // A text that is not a calendar date may still be a quarter, a week or an ordinal date.
    let (date, clock) = split(text)?;
    let (day, has_clock) = match parse_date(date, style.order) {
        Err(CivilError::Invalid) if clock.is_empty() => {
            (parse_period(date).ok_or(CivilError::Invalid)?, false)
        }
        result => result?,
    };
    if clock.is_empty() {
        return Ok(CivilTime { local: day, has_time_of_day: has_clock, zone: Zone::Unspecified });
    }

    let (ms, zone) = parse_time_of_day(clock, style)?;
    Ok(CivilTime { local: day + ms, has_time_of_day: true, zone })
}

/// Converts an hour and the digits after its point to milliseconds since midnight.
fn parse_decimal_hour(hour: &str, decimals: &str, style: TimeStyle) -> Result<i64, CivilError> {
    if !style.decimal_hours {
        // A spreadsheet has dropped the trailing zero of the minutes.
        let number = |text: &str| text.parse::<u32>().map_err(|_| CivilError::Invalid);
        return clock_ms(number(hour)?, number(decimals)? * 10, 0);
    }

    let hour: f64 = format!("{hour}.{decimals}").parse().map_err(|_| CivilError::Invalid)?;
    let ms = (hour * HOUR_MS as f64).round() as i64;
    if ms <= DAY_MS { Ok(ms) } else { Err(CivilError::Invalid) }
}

/// Splits a text such as `2024-02-29 13.25` into the date, the hour, and the digits after the point, which are a
/// fraction or minutes.
pub(super) fn split_decimal_hour(text: &str) -> Option<(&str, &str, &str)> {
    let (date, hour) = text.rsplit_once(' ').filter(|_| !text.contains(':'))?;
    let date = date.trim_end();
    let (hour, decimals) = hour.split_once(['.', ',']).unwrap_or((hour, ""));

    let is_date = date.contains(|c: char| !c.is_ascii_digit()) || date.len() == 8;
    let digits = |text: &str| text.bytes().all(|c| c.is_ascii_digit());
    let fits = is_date && matches!(hour.len(), 1 | 2) && digits(hour) && digits(decimals);
    fits.then_some((date, hour, decimals))
}

/// Splits a text into a complete date and up to four trailing digits, which are `HHMM` or just the hour.
pub(super) fn split_clock_digits(text: &str) -> Option<(&str, &str)> {
    let digits = |text: &str| text.bytes().all(|c| c.is_ascii_digit());
    let (date, clock) = text.rsplit_once([' ', 'T'])?;
    let date = date.trim_end();

    let words = || date.split(DATE_SEPARATORS).filter(|word| !word.is_empty());
    let has_year = || words().any(|word| word.len() == 4 && digits(word));
    let is_compact_date = date.len() == 8 && digits(date);
    let is_date = is_compact_date || (words().count() == 3 && has_year());
    (is_date && matches!(clock.len(), 1..=4) && digits(clock)).then_some((date, clock))
}

/// Parses a quarter, ISO week or ordinal date to its first day: `2024-Q1`, `Q1 2024`, `2024-W09`, `2024-W09-4`,
/// `2024-060`.
fn parse_period(text: &str) -> Option<i64> {
    let compact = text.replace(['-', ' ', '/'], "").to_ascii_uppercase();
    if let Some(rest) = compact.strip_prefix('Q') {
        let (quarter, year) = rest.split_at_checked(1)?;
        if year.len() != 4 {
            return None;
        }
        return parse_quarter(year.parse().ok()?, quarter).map(midnight_ms);
    }

    // All other forms start with the year.
    let (year, rest) = compact.split_at_checked(4)?;
    let year: i32 = year.parse().ok()?;
    let date = if let Some(quarter) = rest.strip_prefix('Q') {
        parse_quarter(year, quarter)
    } else if let Some(week) = rest.strip_prefix('W')
        && matches!(week.len(), 2 | 3)
    {
        parse_week(year, week)
    } else if rest.len() == 3 && text.len() == 8 {
        NaiveDate::from_yo_opt(year, rest.parse().ok()?)
    } else {
        None
    };
    date.map(midnight_ms)
}

/// Parses the number of a quarter to its first day.
fn parse_quarter(year: i32, digits: &str) -> Option<NaiveDate> {
    let Ok(quarter @ 1..=4) = digits.parse::<u32>() else { return None };
    NaiveDate::from_ymd_opt(year, quarter * 3 - 2, 1)
}

/// Parses the two digits of an ISO week, and an optional third one for the day, which defaults to Monday.
fn parse_week(year: i32, digits: &str) -> Option<NaiveDate> {
    let (week, day) = digits.split_at_checked(2)?;
    let day: u8 = if day.is_empty() { 1 } else { day.parse().ok()? };
    let weekday = Weekday::try_from(day.checked_sub(1)?).ok()?;
    NaiveDate::from_isoywd_opt(year, week.parse().ok()?, weekday)
}

/// Returns the start of a day in milliseconds since 1970.
fn midnight_ms(date: NaiveDate) -> i64 {
    i64::from(date.num_days_from_ce() - UNIX_EPOCH_DAY) * DAY_MS
}

/// Splits a text into date and time of day.
fn split(text: &str) -> Result<(&str, &str), CivilError> {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let Some(colon) = text.find(':') else {
        // `20240229 131415` and `20240229T1314Z`.
        let Some((date, rest)) = text.split_at_checked(8).filter(|(date, _)| digits(date) == 8)
        else {
            return Ok((text, ""));
        };
        return Ok((date, rest.trim_start_matches([' ', 'T', 't', '_', '-'])));
    };

    // The time of day begins with the digits before the first colon.
    let hour_digits = text[..colon].bytes().rev().take_while(u8::is_ascii_digit).count();
    let (date, clock) = match hour_digits {
        0 => return Err(CivilError::Invalid),
        1 | 2 => text.split_at(colon - hour_digits),
        // The format of web server logs: `29/Feb/2024:13:14:15`.
        _ => (&text[..colon], &text[colon + 1..]),
    };
    let date = date.trim_end_matches([' ', 'T', 't', ',', '_', '-']);
    if date.is_empty() { Err(CivilError::NoDate) } else { Ok((date, clock)) }
}

/// Returns the 0-based index of the English month or weekday name that `word` spells or abbreviates.
fn find_name(names: &[&str], word: &str) -> Option<u32> {
    let word = word.to_ascii_lowercase();
    let index = names.iter().position(|name| word.len() >= 3 && name.starts_with(&word))?;
    u32::try_from(index).ok()
}

/// Parses a date to milliseconds since 1970. Numbers after the date are the hour, minute and second; the second result
/// is whether there were any.
fn parse_date(text: &str, order: Option<DateOrder>) -> Result<(i64, bool), CivilError> {
    // Each number is kept with its count of digits, and a named month with the count of numbers before it.
    let mut numbers: Vec<(u32, usize)> = Vec::with_capacity(6);
    let mut month = None;
    for word in text.split(DATE_SEPARATORS).filter(|word| !word.is_empty()) {
        if word.bytes().all(|c| c.is_ascii_digit()) {
            numbers.push((word.parse().map_err(|_| CivilError::Invalid)?, word.len()));
        } else if month.is_none()
            && let Some(index) = find_name(&MONTHS, word)
        {
            month = Some((index + 1, numbers.len()));
        } else if !is_utc(word) {
            let is_leading_weekday = numbers.is_empty() && find_name(&WEEKDAYS, word).is_some();
            if !is_leading_weekday {
                return Err(CivilError::Invalid);
            }
        }
    }

    // The lengths of the numbers tell which of them is the year: `(year, 4)` matches a number of four digits.
    let (year, month, day, rest) = match (month, &numbers[..]) {
        (None, &[(digits, 8)]) => (digits / 10_000, digits / 100 % 100, digits % 100, &[][..]),
        (None, &[(year, 4), (month, 1..=2), (day, 1..=2), ref rest @ ..]) => {
            (year, month, day, rest)
        }
        (None, &[(year, 4), (month, 1..=2)] | &[(month, 1..=2), (year, 4)]) => {
            (year, month, 1, &[][..])
        }
        (None, &[(first, 1..=2), (second, 1..=2), (year, 4), ref rest @ ..]) => {
            let (day, month) = day_and_month(text, first, second, order)?;
            (year, month, day, rest)
        }
        (None, &[(_, 1..=2), (_, 1..=2), (_, 2), ..]) => return Err(CivilError::ShortYear),
        (Some((month, _)), &[(year, 4)]) => (year, month, 1, &[][..]),
        (Some((month, _)), &[(year, 4), (day, 1..=2), ref rest @ ..])
        | (Some((month, _)), &[(day, 1..=2), (year, 4), ref rest @ ..]) => (year, month, day, rest),
        // In `29-FEB-24`, one number precedes the month. The year is taken to be from 1970 to 2069.
        (Some((month, 1)), &[(day, 1..=2), (year, 2)]) => {
            (if year < 70 { 2000 + year } else { 1900 + year }, month, day, &[][..])
        }
        _ => return Err(CivilError::Invalid),
    };

    let clock = match *rest {
        [] => 0,
        [(hour, 1..=2)] => clock_ms(hour, 0, 0)?,
        [(hour, 1..=2), (minute, 1..=2)] => clock_ms(hour, minute, 0)?,
        [(hour, 1..=2), (minute, 1..=2), (second, 1..=2)] => clock_ms(hour, minute, second)?,
        _ => return Err(CivilError::Invalid),
    };

    let year = i32::try_from(year).ok().filter(|year| *year > 0);
    let date = year
        .and_then(|year| NaiveDate::from_ymd_opt(year, month, day))
        .ok_or(CivilError::Invalid)?;
    Ok((midnight_ms(date) + clock, !rest.is_empty()))
}

/// Returns the day and month of a date that has two small numbers before the year.
fn day_and_month(
    text: &str,
    first: u32,
    second: u32,
    order: Option<DateOrder>,
) -> Result<(u32, u32), CivilError> {
    // Dates written with dots have the day first.
    let dotted = text.contains('.') && !text.contains(['/', '-']);
    match (first, second) {
        _ if order == Some(DateOrder::DayFirst) => Ok((first, second)),
        _ if order == Some(DateOrder::MonthFirst) => Ok((second, first)),
        (13.., _) => Ok((first, second)),
        (_, 13..) => Ok((second, first)),
        _ if dotted || first == second => Ok((first, second)),
        _ => Err(CivilError::AmbiguousOrder(first, second)),
    }
}

/// Returns the order that a date implies, or `None` if both are possible or the text is not such a date.
pub(super) fn implied_order(text: &str) -> Option<DateOrder> {
    let (date, _) = split(text).ok()?;
    let mut parts = date.split(DATE_SEPARATORS).map(str::parse::<u32>);
    match (parts.next()?.ok()?, parts.next()?.ok()?) {
        (13..=31, 1..=12) => Some(DateOrder::DayFirst),
        (1..=12, 13..=31) => Some(DateOrder::MonthFirst),
        _ => None,
    }
}

/// Validates a time of day, and converts it to milliseconds since midnight.
fn clock_ms(hour: u32, minute: u32, second: u32) -> Result<i64, CivilError> {
    let end_of_day = hour == 24 && minute == 0 && second == 0;
    // 60 is a leap second.
    if (hour < 24 || end_of_day) && minute < 60 && second <= 60 {
        Ok(i64::from(hour) * HOUR_MS + i64::from(minute) * MINUTE_MS + i64::from(second) * 1000)
    } else {
        Err(CivilError::Invalid)
    }
}

/// Parses `13:14[:15[.678]]` or `1314[15]`, with optional `AM` or `PM` and time zone.
fn parse_time_of_day(text: &str, style: TimeStyle) -> Result<(i64, Zone<'_>), CivilError> {
    let end = text.find(|c: char| !(c.is_ascii_digit() || matches!(c, ':' | '.' | ',')));
    let (numbers, rest) = text.split_at(end.unwrap_or(text.len()));
    let (clock, fraction) = numbers.split_once(['.', ',']).unwrap_or((numbers, "0"));

    let number = |text: &str| -> Result<u32, CivilError> {
        match text.len() {
            1 | 2 => text.parse().map_err(|_| CivilError::Invalid),
            _ => Err(CivilError::Invalid),
        }
    };
    let parts: Vec<&str> = if clock.contains(':') {
        clock.split(':').collect()
    } else {
        clock.as_bytes().chunks(2).filter_map(|pair| std::str::from_utf8(pair).ok()).collect()
    };
    let (mut hour, minute, second) = match parts[..] {
        [hour] if fraction == "0" => (number(hour)?, 0, 0),
        [hour, minute] if fraction == "0" && minute.len() == 2 => {
            (number(hour)?, number(minute)?, 0)
        }
        [hour, minute, second] if minute.len() == 2 && second.len() == 2 => {
            (number(hour)?, number(minute)?, number(second)?)
        }
        _ => return Err(CivilError::Invalid),
    };

    // The fraction of a second is padded or truncated to three digits.
    if fraction.is_empty() || !fraction.bytes().all(|c| c.is_ascii_digit()) {
        return Err(CivilError::Invalid);
    }
    let ms = fraction.bytes().chain(*b"00").take(3).fold(0, |ms, c| ms * 10 + i64::from(c - b'0'));

    // On a 12-hour clock, 12 AM is midnight and 12 PM is noon.
    let mut rest = rest.trim();
    for (name, noon) in [("am", 0), ("pm", 12), ("a.m.", 0), ("p.m.", 12)] {
        if rest.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name)) {
            if !(1..=12).contains(&hour) {
                return Err(CivilError::Invalid);
            }
            hour = hour % 12 + noon;
            rest = rest[name.len()..].trim();
            break;
        }
    }

    let is_interval_end = style.intervals && rest.starts_with('-') && rest.contains(':');
    let zone = if is_interval_end { Zone::Unspecified } else { parse_zone(rest)? };
    Ok((clock_ms(hour, minute, second)? + ms, zone))
}

fn is_utc(word: &str) -> bool {
    ["z", "utc", "gmt"].iter().any(|utc| word.eq_ignore_ascii_case(utc))
}

/// Parses `Z`, `UTC`, `+01`, `+0100`, `+01:00`, `UTC+01:00`, or a zone name.
fn parse_zone(text: &str) -> Result<Zone<'_>, CivilError> {
    if text.is_empty() {
        return Ok(Zone::Unspecified);
    }
    if is_utc(text) {
        return Ok(Zone::Offset(0));
    }

    let is_name = |c: char| c.is_ascii_alphabetic() || matches!(c, '/' | '_' | '-');
    if text.len() > 1
        && text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(is_name)
    {
        return Ok(Zone::Named(text));
    }

    let unknown = || CivilError::InvalidZone(text.into());
    // Java adds the name of the zone: `+01:00[Europe/Berlin]`.
    let number = text.split_once('[').map_or(text, |(number, _)| number);
    let number = number.get(3..).filter(|_| is_utc(&number[..3])).unwrap_or(number);
    let (sign, digits) = match number.strip_prefix('-').or_else(|| number.strip_prefix('\u{2212}'))
    {
        Some(digits) => (-1, digits),
        None => (1, number.strip_prefix('+').ok_or_else(unknown)?),
    };

    let digits = digits.replace(':', "");
    if !digits.bytes().all(|c| c.is_ascii_digit()) {
        return Err(unknown());
    }
    let value: i64 = digits.parse().map_err(|_| unknown())?;
    match digits.len() {
        2 if value < 24 => Ok(Zone::Offset(sign * value * HOUR_MS)),
        4 if value < 2400 && value % 100 < 60 => {
            Ok(Zone::Offset(sign * (value / 100 * HOUR_MS + value % 100 * MINUTE_MS)))
        }
        _ => Err(unknown()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-02-29 13:14:15 UTC
    const TIMESTAMP: i64 = 1_709_212_455_000;

    /// Parses a text without a zone name to UTC milliseconds.
    fn parse(text: &str, order: Option<DateOrder>) -> Result<i64, CivilError> {
        let civil = super::parse(text, TimeStyle { order, ..TimeStyle::default() })?;
        match civil.zone {
            Zone::Unspecified => Ok(civil.local),
            Zone::Offset(ms) => Ok(civil.local - ms),
            Zone::Named(name) => Err(CivilError::InvalidZone(name.into())),
        }
    }

    #[test]
    fn all_supported_formats_parse() {
        for text in [
            "2024-02-29 13:14:15",
            "2024-02-29T13:14:15",
            "2024-02-29T13:14:15Z",
            "2024-02-29t13:14:15z",
            "2024-02-29T14:14:15+01:00",
            "2024-02-29T14:14:15+0100",
            "2024-02-29 14:14:15+01",
            "2024-02-29T14:14:15+01:00[Europe/Berlin]",
            "2024-02-29 14:14:15 UTC+01:00",
            "2024-02-29 05:14:15-08:00",
            "2024-02-29T13:14:15.000000000Z",
            "2024-02-29 13:14:15,000",
            "2024-02-29 13:14:15 UTC",
            "2024/02/29 13:14:15",
            "2024.02.29 13:14:15",
            "2024-2-29 13:14:15",
            "20240229 131415",
            "20240229T131415Z",
            "29.02.2024 13:14:15",
            "29/02/2024 13:14:15",
            "02/29/2024 01:14:15 PM",
            "29/Feb/2024:13:14:15 +0000",
            "Thu, 29 Feb 2024 13:14:15 GMT",
            "Thu Feb 29 13:14:15 2024",
            "Thu Feb 29 13:14:15 +0000 2024",
            "February 29, 2024 1:14:15 p.m.",
            "29-FEB-24 13:14:15",
            "2024 2 29 13 14 15",
        ] {
            assert_eq!(parse(text, None), Ok(TIMESTAMP), "{text}");
        }
        let minute = Ok(TIMESTAMP - 15_000);
        for text in ["2024-02-29 13:14", "2024-02-29T13:14Z", "2/29/2024 1:14 PM", "20240229 1314"]
        {
            assert_eq!(parse(text, None), minute, "{text}");
        }
        assert_eq!(parse("2024-02-29T13:14:15.6789Z", None), Ok(TIMESTAMP + 678));
        assert_eq!(parse("2024-02-29T13:14:15.5Z", None), Ok(TIMESTAMP + 500));
    }

    #[test]
    fn days_and_months() {
        let day = 1_709_164_800_000;
        for text in ["2024-02-29", "2024/2/29", "29.2.2024", "29 February 2024", "2024-Feb-29"] {
            assert_eq!(parse(text, None), Ok(day), "{text}");
        }
        assert_eq!(parse("2024-02-28 24:00", None), Ok(day));
        assert_eq!(parse("20240228 24", None), Ok(day));
        assert_eq!(parse("20240229 1", None), Ok(day + HOUR_MS));
        assert_eq!(parse("2024-02-29 00:00 AM", None), Err(CivilError::Invalid));
        assert_eq!(parse("2024-02-29 12:00 AM", None), Ok(day));
        for text in ["2024-02", "02/2024", "Feb 2024", "2024 February"] {
            assert_eq!(parse(text, None), Ok(day - 28 * DAY_MS), "{text}");
        }
        for (text, days) in [
            ("2024-Q1", 59),
            ("2024Q1", 59),
            ("Q1 2024", 59),
            ("2024-W09", 3),
            ("2024W09", 3),
            ("2024-W09-4", 0),
            ("2024-060", 0),
        ] {
            assert_eq!(parse(text, None), Ok(day - days * DAY_MS), "{text}");
        }
        for text in ["2024-Q5", "Q0 2024", "2024-W60", "2024-W09-8", "2024-W09-0", "2024-400"] {
            assert!(parse(text, None).is_err(), "{text}");
        }
    }

    #[test]
    fn day_or_month_first_is_not_guessed() {
        let first_of_may = 1_714_521_600_000;
        let fifth_of_january = 1_704_412_800_000;
        for text in ["01/05/2024", "1-5-2024", "01/05/2024 00:00"] {
            assert_eq!(parse(text, None), Err(CivilError::AmbiguousOrder(1, 5)), "{text}");
            assert_eq!(parse(text, Some(DateOrder::DayFirst)), Ok(first_of_may));
            assert_eq!(parse(text, Some(DateOrder::MonthFirst)), Ok(fifth_of_january));
        }
        assert_eq!(parse("01.05.2024", None), Ok(first_of_may));
        assert_eq!(parse("13/05/2024", Some(DateOrder::MonthFirst)), Err(CivilError::Invalid));
        assert_eq!(implied_order("13/05/2024 10:00"), Some(DateOrder::DayFirst));
        assert_eq!(implied_order("05/13/2024"), Some(DateOrder::MonthFirst));
        assert_eq!(
            (implied_order("05/06/2024"), implied_order("2024-05-13"), implied_order("x")),
            (None, None, None)
        );
    }

    #[test]
    fn invalid_times_are_rejected() {
        for text in [
            "x",
            "2023-02-29",
            "2024-13-01",
            "2024-00-10",
            "0000-01-01",
            "2024-02-29 24:00:01",
            "2024-02-29 13:60",
            "2024-02-29 13:14:15.",
            "2024-02-29 13:4",
            "2024-02-29Tx:00",
            "2024-02-29T13:14:15.x",
            "é024-02-29",
            "2024-02-2é",
            "2024-02-29 13:00 PM",
            "Monday",
            "1 2 3 4 5 6 7",
            "1,5",
            "5 mai 2024 :",
            ":",
            "::",
            "Feb",
            "20240229 13141",
            "(2024-02-29)",
        ] {
            assert!(parse(text, None).is_err(), "{text}");
        }
        assert_eq!(parse("13:14", None), Err(CivilError::NoDate));
        assert_eq!(parse("24/02/29", None), Err(CivilError::ShortYear));
        assert_eq!(parse("2024-02-29 13:14 CET", None), Err(CivilError::InvalidZone("CET".into())));
        assert_eq!(parse("2024-02-29 13:14:15+1", None), Err(CivilError::InvalidZone("+1".into())));
    }
}
