//! Parses and formats periods and points in time.

use anyhow::{Context as _, Result, bail};
use chrono::{DateTime, NaiveDateTime};
use stela_files::import::time::zones::{ResolvedTime, resolve_in_system_zone};

use crate::print::Cell;

/// Parses a period such as `30m` into seconds.
pub(super) fn parse_period(text: &str) -> Result<u64> {
    let invalid = || anyhow::anyhow!("'{text}' is not a valid period: write it as 30m, 1h or 1d");
    let unit = match text.chars().last() {
        Some('m') => 60,
        Some('h') => 3600,
        Some('d') => 86_400,
        _ => return Err(invalid()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| invalid())?;
    number.checked_mul(unit).filter(|period| *period > 0).ok_or_else(invalid)
}

/// Parses a point in time into milliseconds since the Unix epoch.
pub(super) fn parse_timestamp(text: &str) -> Result<u64> {
    // Milliseconds have had at least 12 digits since 1973. A shorter number, such as a time in seconds, is rejected.
    if text.len() > 11 && text.bytes().all(|b| b.is_ascii_digit()) {
        return Ok(text.parse()?);
    }

    let zoned = || DateTime::parse_from_rfc3339(text).ok().map(|time| time.timestamp_millis());
    let local =
        ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M"]
            .iter()
            .find_map(|format| NaiveDateTime::parse_from_str(text, format).ok());
    let local = match local.map(|local| resolve_in_system_zone(local.and_utc().timestamp_millis()))
    {
        None => None,
        Some(ResolvedTime::Unique(time)) => Some(time),
        Some(ResolvedTime::Repeated(first, second)) => {
            let [first, second] = [first, second]
                .map(|time| stela_query::zones::local_time(time).unwrap_or_default());
            bail!(
                "'{text}' is ambiguous because the clocks were changed: write {} or {}",
                first.to_rfc3339(),
                second.to_rfc3339()
            )
        }
        Some(ResolvedTime::Skipped) => {
            bail!(
                "'{text}' does not exist because the clocks were changed: add a zone, as in 2026-12-19T18:30:00Z"
            )
        }
    };

    let millis = zoned().or(local).and_then(|ms| u64::try_from(ms).ok());
    millis.with_context(|| {
        format!(
            "'{text}' is not a valid time: write it as '2026-12-19 18:30:00', 2026-12-19T18:30:00Z, or in ms since 1970"
        )
    })
}

/// Formats a timestamp in UTC with milliseconds, in a form that `--at` accepts.
pub(super) fn time_cell(ms: u64) -> Cell {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    let text =
        time.map_or_else(String::new, |time| time.format("%Y-%m-%dT%H:%M:%S%.3fZ").to_string());
    Cell { text, json: ms.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps() {
        assert_eq!(parse_timestamp("1766200000123").unwrap(), 1_766_200_000_123);
        assert_eq!(parse_timestamp("2025-12-20T03:06:40Z").unwrap(), 1_766_200_000_000);
        assert_eq!(parse_timestamp("2025-12-20T04:06:40.5+01:00").unwrap(), 1_766_200_000_500);
        use chrono::TimeZone as _;
        let local =
            chrono::Local.with_ymd_and_hms(2025, 12, 20, 3, 6, 0).unwrap().timestamp_millis();
        for text in ["2025-12-20 03:06", "2025-12-20T03:06", "2025-12-20 03:06:00"] {
            assert_eq!(parse_timestamp(text).unwrap().cast_signed(), local, "{text}");
        }
        assert_eq!(time_cell(1_766_200_000_123).text, "2025-12-20T03:06:40.123Z");
        for wrong in ["yesterday", "", "2025-13-01 00:00", "17662"] {
            assert!(
                parse_timestamp(wrong).unwrap_err().to_string().contains("is not a valid time"),
                "{wrong}"
            );
        }
    }

    #[test]
    fn parses_periods() {
        assert_eq!(
            ["30m", "1h", "2d"].map(|text| parse_period(text).unwrap()),
            [1800, 3600, 172_800]
        );
        for wrong in ["", "1", "h", "0h", "1.5h", "\u{e9}", "99999999999999999d"] {
            assert!(parse_period(wrong).is_err(), "{wrong}");
        }
    }
}
