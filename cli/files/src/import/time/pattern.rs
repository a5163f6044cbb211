//! Parses times with a user-supplied `strftime` pattern.

use chrono::NaiveTime;
use chrono::format::{self, Fixed, Item, Numeric, Parsed, StrftimeItems};
use stela_types::time_unit::decimals;

use super::civil::Zone;
use super::error::InvalidPattern;

/// A validated `strftime` pattern.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Pattern {
    text: String,
    items: Vec<Item<'static>>,
}

impl Pattern {
    pub(super) fn new(text: &str) -> Result<Self, InvalidPattern> {
        match StrftimeItems::new(text).parse_to_owned() {
            Ok(items) if text.contains('%') => Ok(Self { text: text.to_owned(), items }),
            _ => Err(InvalidPattern { pattern: text.into() }),
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the fields of a time, and its zone's name. Returns `None` if `text` does not match.
    fn parse_fields<'a>(&self, text: &'a str) -> Option<(Parsed, Option<&'a str>)> {
        let mut parts = Parsed::new();
        let mut rest = text;
        let mut name = None;

        for item in &self.items {
            match item {
                // `chrono` discards zone names.
                Item::Fixed(Fixed::TimezoneName) => {
                    let end = rest.find(|c: char| !(c.is_alphabetic() || "/_".contains(c)));
                    let (zone, after) = rest.split_at(end.unwrap_or(rest.len()));
                    name = Some(zone);
                    rest = after;
                }
                // `%f` is a fraction, as in Python. `chrono` would read `125` as nanoseconds instead of milliseconds.
                Item::Numeric(Numeric::Nanosecond, _) => {
                    let length = rest.bytes().take(9).take_while(u8::is_ascii_digit).count();
                    let fraction = Some(&rest[..length]).filter(|digits| !digits.is_empty())?;
                    parts.set_nanosecond(decimals(fraction, 9).into()).ok()?;
                    rest = &rest[length..];
                }
                item => {
                    rest = format::parse_and_remainder(&mut parts, rest, [item].into_iter()).ok()?
                }
            }
        }
        rest.is_empty().then_some((parts, name))
    }

    /// Returns the nanoseconds that a time has beyond its millisecond.
    pub(super) fn sub_millisecond_nanos(&self, text: &str) -> u32 {
        let has_fraction = self.text.contains('f') || self.text.contains("%+");
        let fields = has_fraction.then(|| self.parse_fields(text)).flatten();
        fields.and_then(|(parts, _)| parts.nanosecond()).unwrap_or(0) % 1_000_000
    }

    /// Returns the time as milliseconds since 1970, as if it were UTC, together with its zone. Returns `None` if `text`
    /// does not match.
    pub(super) fn parse<'a>(&self, text: &'a str) -> Option<(i64, Zone<'a>)> {
        let (mut parts, name) = self.parse_fields(text)?;

        // A Unix timestamp (`%s`) needs neither a date nor a zone.
        if let Some(seconds) = parts.timestamp() {
            let ms = i64::from(parts.nanosecond().unwrap_or(0) / 1_000_000);
            return Some((seconds.checked_mul(1000)?.checked_add(ms)?, Zone::Offset(0)));
        }

        // Omitted fields default to their first value: day 1 of the month, minute 0 of the hour.
        if parts.day().is_none() && parts.month().is_some() {
            parts.set_day(1).ok()?;
        }
        let time = if parts.hour_mod_12().is_some() {
            if parts.minute().is_none() {
                parts.set_minute(0).ok()?;
            }
            parts.to_naive_time().ok()?
        } else {
            NaiveTime::MIN
        };
        let local = parts.to_naive_date().ok()?.and_time(time).and_utc().timestamp_millis();

        let zone = match (parts.offset(), name) {
            (Some(offset), _) => Zone::Offset(i64::from(offset) * 1000),
            (None, Some(utc)) if ["UTC", "GMT", "Z"].contains(&utc) => Zone::Offset(0),
            (None, Some(name)) => Zone::Named(name),
            (None, None) => Zone::Unspecified,
        };
        Some((local, zone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_and_fractional_seconds_are_parsed() {
        let read = |pattern, text| Pattern::new(pattern).unwrap().parse(text);
        let hour = 3_600_000;
        assert_eq!(read("%s%.f", "1.678"), Some((1678, Zone::Offset(0))));
        assert_eq!(
            read("%Y-%m-%d %H:%M %Z", "1970-01-01 01:00 CET"),
            Some((hour, Zone::Named("CET")))
        );
        for (text, nanos) in [("1.125", 0), ("1.125017", 17_000), ("1.125000001", 1)] {
            assert_eq!(read("%s.%f", text), Some((1125, Zone::Offset(0))), "{text}");
            assert_eq!(Pattern::new("%s.%f").unwrap().sub_millisecond_nanos(text), nanos);
        }
        assert_eq!(read("%Z %Y-%m-%d", "UTC 1970-01-01"), Some((0, Zone::Offset(0))));
        assert_eq!(
            read("%d/%m/%Y %H:%M %z", "01/01/1970 01:00 +0100"),
            Some((hour, Zone::Offset(hour)))
        );
        assert_eq!(read("%Y-%m", "1970-01"), Some((0, Zone::Unspecified)));
        assert_eq!(read("%Y-%m-%d", "1970-01-01 10:00"), None);
    }
}
