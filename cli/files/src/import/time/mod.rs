//! Parses dates and times in common formats. A time without an offset is in UTC, unless a zone is given.
//!
//! A single value can be ambiguous: `2026072812` is either an hour or a number of seconds, and `01/02/2024` is in
//! January or February. A `TimeColumnStats` therefore observes all values of a column and infers one [`TimeParser`] for
//! them.

mod civil;
mod column;
mod error;
mod interval;
mod number;
mod pattern;
pub mod zones;

use chrono::DateTime;

use stela_types::schema::Table;
use stela_types::time_unit;

pub(crate) use civil::DateOrder;
use civil::{TimeStyle, Zone};
pub(super) use column::TimeColumnStats;
use error::InvalidPattern;
pub(super) use error::TimeError;
pub(super) use number::DAY_MS;
use number::Number;
pub(crate) use number::{Unit, format_exact};
use pattern::Pattern;
pub(super) use zones::{ResolvedTime, Tz};

/// Parses the time values of one column.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TimeParser {
    /// The unit of numeric times.
    unit: Unit,
    /// Whether all numbers must have the magnitude of `unit`.
    check_magnitude: bool,
    style: TimeStyle,
    pattern: Option<Pattern>,
    /// The zone for times without one. `None` means UTC.
    zone: Option<Tz>,
    /// The epoch of numeric times. `None` means the default epoch of the unit.
    start: Option<i64>,
    /// Whether this parser applies to all time columns, not only to the row's timestamp.
    pub(super) is_for_all_columns: bool,
}

impl TimeParser {
    /// Returns the parser that the flags specify, or `None` if the format must be inferred from the column.
    ///
    /// # Errors
    /// Fails if the pattern is invalid.
    pub(super) fn from_flags(
        unit: Option<Unit>,
        format: Option<&str>,
    ) -> Result<Option<Self>, InvalidPattern> {
        let mut parser = Self { unit: unit.unwrap_or_default(), ..Self::default() };
        parser.style.decimal_hours = unit == Some(Unit::Hours);

        match format {
            None if unit.is_none() => return Ok(None),
            None | Some("offset") => {}
            Some("day-first") => parser.style.order = Some(DateOrder::DayFirst),
            Some("month-first") => parser.style.order = Some(DateOrder::MonthFirst),
            Some("interval") => parser.style.intervals = true,
            Some(pattern) => parser.pattern = Some(Pattern::new(pattern)?),
        }
        Ok(Some(parser))
    }

    /// Returns a parser that reads numbers as milliseconds in every time column.
    pub(super) fn raw() -> Self {
        Self { unit: Unit::Millis, is_for_all_columns: true, ..Self::default() }
    }

    /// Sets the zone for times without one.
    pub(super) fn in_zone(self, zone: Option<Tz>) -> Self {
        Self { zone, ..self }
    }

    /// Whether a zone is set for times without one.
    pub(super) fn has_zone(&self) -> bool {
        self.zone.is_some()
    }

    /// Sets the epoch of numeric times.
    pub(super) fn with_epoch(self, start: Option<i64>) -> Self {
        Self { start, ..self }
    }

    /// Describes the format for the user, unless it is obvious.
    pub(super) fn describe(&self) -> Option<String> {
        let order = self.style.order.map(|order| match order {
            DateOrder::DayFirst => "dates with the day first",
            DateOrder::MonthFirst => "dates with the month first",
        });
        let intervals = self.style.intervals.then_some("intervals, whose start is used");
        let hours = self.style.decimal_hours.then_some("hours with decimals");
        let unit = (self.unit != Unit::Millis).then(|| self.unit.name());
        let pattern = self.pattern.as_ref().map(|pattern| pattern.text().to_owned());
        pattern.or_else(|| order.or(intervals).or(hours).or(unit).map(Into::into))
    }

    /// Parses a time to milliseconds since 1970.
    ///
    /// # Errors
    /// Fails if the text is not a valid time, or is a local time that a DST change skips or repeats.
    pub(super) fn parse(&self, text: &str) -> Result<i64, TimeError> {
        match self.parse_local(text)? {
            ResolvedTime::Unique(ms) => Ok(ms),
            time => Err(self.dst_error(text, time)),
        }
    }

    /// Parses a time, which may be a local time that a DST change skips or repeats.
    ///
    /// # Errors
    /// Fails if the text is not a valid time.
    pub(super) fn parse_local(&self, text: &str) -> Result<ResolvedTime, TimeError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TimeError::Empty);
        }

        let (local, zone) = if let Some(pattern) = &self.pattern {
            pattern.parse(text).ok_or_else(|| TimeError::PatternMismatch {
                text: excerpt(text),
                pattern: pattern.text().into(),
            })?
        } else if let Some(number) = Number::parse(text) {
            // Dates in digits and spreadsheet days are local times, unlike the time since an instant.
            let ms = self.parse_number(text, &number)?;
            let is_local =
                self.unit == Unit::Date || (self.unit == Unit::Days && self.start.is_none());
            return Ok(if is_local { self.resolve_local(ms) } else { ResolvedTime::Unique(ms) });
        } else if let Some(ms) = parse_exact(text) {
            return Ok(ResolvedTime::Unique(ms));
        } else {
            let civil =
                civil::parse(text, self.style).map_err(|error| to_time_error(text, error))?;
            (civil.local, civil.zone)
        };

        // A zone that the text states takes precedence over the parser's.
        match zone {
            Zone::Unspecified => Ok(self.resolve_local(local)),
            Zone::Offset(offset) => Ok(ResolvedTime::Unique(local - offset)),
            Zone::Named(name) => zones::resolve_named(name, local, self.zone)
                .ok_or_else(|| to_time_error(text, civil::CivilError::InvalidZone(name.into()))),
        }
    }

    /// Returns the nanoseconds by which a time exceeds the millisecond that it is parsed to.
    pub(super) fn sub_millisecond_nanos(&self, text: &str) -> u32 {
        let text = text.trim();
        if let Some(pattern) = &self.pattern {
            return pattern.sub_millisecond_nanos(text);
        }
        match Number::parse(text) {
            // A negative number is rounded up.
            Some(number) if number.negative => 0,
            Some(number) => number.sub_millisecond_nanos(self.unit),
            None => time_unit::sub_millisecond_nanos(text),
        }
    }

    /// Resolves a local time, given as milliseconds since 1970 as if it were UTC, in the parser's zone.
    pub(super) fn resolve_local(&self, local: i64) -> ResolvedTime {
        self.zone.map_or(ResolvedTime::Unique(local), |zone| zones::resolve_in_zone(zone, local))
    }

    /// Returns the error for a local time that does not exist or occurs twice.
    pub(super) fn dst_error(&self, text: &str, time: ResolvedTime) -> TimeError {
        let text = excerpt(text.trim());
        let zone = self.zone.map_or("its zone", Tz::name);
        if time == ResolvedTime::Skipped {
            TimeError::SkippedLocalTime { text, zone }
        } else {
            TimeError::RepeatedLocalTime { text, zone }
        }
    }

    fn parse_number(&self, text: &str, number: &Number<'_>) -> Result<i64, TimeError> {
        if number.rounded {
            return Err(TimeError::Rounded { text: excerpt(text) });
        }
        let value = number.integer.parse::<u64>().ok();
        if self.check_magnitude && value.and_then(Unit::from_magnitude) != Some(self.unit) {
            return Err(TimeError::UnitMismatch { text: excerpt(text), expected: self.unit });
        }

        number.to_millis(self.unit, self.start).ok_or_else(|| match self.unit {
            Unit::Date => TimeError::InvalidCompactDate { text: excerpt(text) },
            Unit::Years => TimeError::InvalidYear { text: excerpt(text) },
            Unit::Seconds
            | Unit::Millis
            | Unit::Micros
            | Unit::Nanos
            | Unit::Days
            | Unit::Hours => TimeError::TooLarge { text: excerpt(text) },
        })
    }
}

/// Whether `text` is a time, or could be one with the right flag. `flag_parser` is the parser that the flags specify.
pub(super) fn could_be_time(text: &str, flag_parser: Option<&TimeParser>) -> bool {
    use civil::CivilError::{AmbiguousOrder, ShortYear};
    let parses = |parser: &TimeParser| parser.parse_local(text).is_ok();
    let is_ambiguous = || {
        matches!(
            civil::parse(text.trim(), TimeStyle::default()),
            Err(AmbiguousOrder(..) | ShortYear)
        )
    };
    flag_parser.is_some_and(parses) || parses(&TimeParser::default()) || is_ambiguous()
}

/// Returns the name that `stela export` gives to the extra timestamp column. `timed` means that the table has its own
/// time columns, which are null in some rows.
pub fn column_name(table: &Table, timed: bool) -> String {
    let is_free =
        |name: &String| !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    let first = (!timed).then(|| "time".to_owned());
    let numbered_names = (2..).map(|number| format!("row_time_{number}"));
    let mut names = first.into_iter().chain(["row_time".to_owned()]).chain(numbered_names);
    names.find(is_free).unwrap_or_default()
}

/// Parses the unambiguous form that `stela export` uses where plain digits could be misread; see [`format_exact`].
fn parse_exact(text: &str) -> Option<i64> {
    if let Some(ms) = text.strip_suffix("ms") {
        return ms.parse().ok();
    }

    // RFC 3339 times with a signed year or year 0.
    let is_far = text.starts_with(['+', '-']) || text.starts_with("0000-");
    if !is_far {
        return None;
    }
    let time = DateTime::parse_from_rfc3339(text).ok().map(|time| time.to_utc());
    let time = time.or_else(|| text.parse::<DateTime<chrono::Utc>>().ok());
    time.map(|time| time.timestamp_millis())
}

fn to_time_error(text: &str, error: civil::CivilError) -> TimeError {
    let text = excerpt(text);
    match error {
        civil::CivilError::Invalid => TimeError::Invalid { text },
        civil::CivilError::AmbiguousOrder(day, month) => {
            TimeError::AmbiguousOrder { text, day, month }
        }
        civil::CivilError::NoDate => TimeError::MissingDate { text },
        civil::CivilError::ShortYear => TimeError::TwoDigitYear { text },
        civil::CivilError::InvalidZone(zone) => {
            TimeError::UnknownZone { text, zone: excerpt(&zone) }
        }
    }
}

/// Shortens a value for a message and escapes its control characters.
fn excerpt(text: &str) -> String {
    stela_terminal::print::quoted(text, 40)
}

/// Formats a timestamp in UTC, as in `2024-02-29 13:14:15.678`.
#[must_use]
pub fn format(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| ms.to_string(), |time| time.format("%Y-%m-%d %H:%M:%S%.3f").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-02-29 13:14:15 UTC
    const TIMESTAMP: i64 = 1_709_212_455_000;

    fn with(unit: Unit) -> TimeParser {
        TimeParser { unit, ..TimeParser::default() }
    }

    #[test]
    fn numbers_are_read_in_their_unit() {
        assert_eq!(TimeParser::default().parse(" 1709212455000 "), Ok(TIMESTAMP));
        assert_eq!(with(Unit::Seconds).parse("1709212455"), Ok(TIMESTAMP));
        assert!(
            TimeParser::default()
                .parse("99999999999999999999")
                .unwrap_err()
                .to_string()
                .contains("too large")
        );
        let logger = with(Unit::Seconds).with_epoch(Some(TIMESTAMP));
        assert_eq!(logger.parse("0.5"), Ok(TIMESTAMP + 500));
    }

    #[test]
    fn exact_format_round_trips() {
        for ms in [
            0,
            5,
            -5,
            2024,
            45_351,
            1_709_212_455,
            TIMESTAMP,
            -TIMESTAMP,
            1 << 50,
            i64::MAX,
            i64::MIN,
        ] {
            assert_eq!(
                TimeParser::default().parse(&format_exact(ms)),
                Ok(ms),
                "{}",
                format_exact(ms)
            );
        }
    }

    #[test]
    fn zones() {
        let vienna = TimeParser::default().in_zone(zones::parse("Europe/Vienna").ok());
        assert_eq!(vienna.parse("2024-02-29 14:14:15"), Ok(TIMESTAMP));
        assert_eq!(vienna.parse("2024-02-29 13:14:15 UTC"), Ok(TIMESTAMP));
        assert_eq!(vienna.parse("1709212455000"), Ok(TIMESTAMP));
        assert!(
            vienna.parse("2024-03-31 02:30").unwrap_err().to_string().contains("does not exist")
        );
        assert!(vienna.parse("2024-10-27 02:30").unwrap_err().to_string().contains("twice"));
        assert_eq!(TimeParser::default().parse("2024-02-29 14:14:15 CET"), Ok(TIMESTAMP));
        assert_eq!(TimeParser::default().parse("2024-02-29 14:14:15 Europe/Vienna"), Ok(TIMESTAMP));
    }

    #[test]
    fn number_of_another_magnitude_is_rejected() {
        let reading = TimeParser { check_magnitude: true, ..TimeParser::default() };
        assert_eq!(reading.parse("1709212455000"), Ok(TIMESTAMP));
        assert!(reading.parse("1709212455").unwrap_err().to_string().contains("--time-unit"));
        assert_eq!(TimeParser::default().parse("1709212455"), Ok(1_709_212_455));
    }

    #[test]
    fn flags_select_the_format() {
        let parser = |unit, format| TimeParser::from_flags(unit, format).unwrap();
        assert_eq!(parser(None, None), None);

        let day_first = parser(None, Some("day-first")).unwrap();
        assert_eq!(day_first.parse("01/02/1970"), Ok(31 * 86_400_000));
        assert_eq!(parser(None, Some("month-first")).unwrap().parse("01/02/1970"), Ok(86_400_000));

        let pattern = parser(None, Some("%d.%m.%y %H Uhr")).unwrap();
        assert_eq!(pattern.parse("02.01.70 01 Uhr"), Ok(90_000_000));
        assert!(pattern.parse("1970-01-02").unwrap_err().to_string().contains("%d.%m.%y"));
        assert_eq!(parser(None, Some("%d/%m/%y")).unwrap().parse("02/01/70"), Ok(86_400_000));

        let interval = parser(None, Some("interval")).unwrap();
        assert_eq!(interval.parse("1970-01-01 01:00-02:00"), Ok(3_600_000));
        assert_eq!(
            parser(None, Some("offset")).unwrap().parse("1970-01-01 01:00-02:00"),
            Ok(10_800_000)
        );

        for bad in ["%Q", "dd.mm.yyyy", ""] {
            assert!(TimeParser::from_flags(None, Some(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_time_errors_state_the_remedy() {
        let error_of = |text: &str| TimeParser::default().parse(text).unwrap_err().to_string();
        assert!(error_of("").contains("empty"));
        assert!(error_of("soon").contains("'soon' is not a valid time"));
        assert!(error_of("1.70921E+12").contains("spreadsheet"));
        assert!(error_of("13:14").contains("--time Date,Time"));
        assert!(error_of("01/02/2024").contains("--time-format day-first"));
        assert!(error_of("01/02/24").contains("%d/%m/%y"));
        assert!(error_of("2024-02-29 13:14 XYZ").contains("--time-zone"));
        assert!(!error_of("\u{1b}[2J").contains('\u{1b}'));
        assert!(error_of(&"x".repeat(9000)).len() < 200);
    }

    #[test]
    fn formatted_time_round_trips() {
        for ms in [0, 1, 951_782_400_000, 1_709_212_455_678, 253_402_300_799_999] {
            assert_eq!(TimeParser::default().parse(&format(ms)), Ok(ms as i64), "{}", format(ms));
        }
        assert_eq!(format(1_709_212_455_678), "2024-02-29 13:14:15.678");
        assert_eq!(format(u64::MAX), u64::MAX.to_string());
    }
}
