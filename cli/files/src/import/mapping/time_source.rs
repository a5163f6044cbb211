//! Reads a time from the fields of a record, and converts it to the unit of its column.

use std::borrow::Cow;

use stela_types::schema::TimeUnit;
use stela_types::time_unit;

use super::super::record::{FieldKind, Record};
use super::super::time::{self, ResolvedTime, TimeParser};
use super::error::InvalidRow;
use super::text;
use super::value::{self, NumberFormat};

/// One or more fields that together form a time, and how to parse them.
#[derive(Clone, Debug, Default)]
pub(super) struct TimeSource {
    /// The fields, or none for the current time.
    pub(super) fields: Vec<usize>,
    /// Whether the target is a date column, to which no time zone applies.
    pub(super) is_day: bool,
    /// Whether the target is a `bigint` column.
    pub(super) is_number: bool,
    /// The time unit that an index declares for that column.
    pub(super) unit: TimeUnit,
    /// Whether the format was given by flags rather than inferred.
    pub(super) is_given: bool,
    /// Whether some value appears to name its own time zone.
    pub(super) has_zone_in_values: bool,
    /// The statistics gathered by the survey, from which the format is inferred.
    pub(super) stats: time::TimeColumnStats,
    pub(super) parser: TimeParser,
    /// The parser to try on a value that the primary parser rejects.
    pub(super) fallback: Option<TimeParser>,
}

impl TimeSource {
    pub(super) fn is_current_time(&self) -> bool {
        self.fields.is_empty()
    }

    /// Converts a time that was parsed from `text` to the unit of its column. An integer that is already in that unit
    /// keeps all its digits.
    pub(super) fn in_unit(&self, ms: i64, text: &str, record: &Record) -> i64 {
        /// The unit of smaller integers cannot be inferred.
        const MIN_INFERABLE: i64 = 1_000_000_000;

        // Parsing has truncated the time to milliseconds. An integer that was already in the column's unit therefore
        // differs from the converted time by less than `tolerance`.
        let (converted, tolerance) = match self.unit {
            TimeUnit::Milliseconds => return ms,
            TimeUnit::Seconds => (ms.div_euclid(1000), 1_u64),
            TimeUnit::Microseconds => (ms.saturating_mul(1000), 1000),
            TimeUnit::Nanoseconds => (ms.saturating_mul(1_000_000), 1_000_000),
        };
        let is_in_unit = |number: &i64| {
            number.abs_diff(converted) < tolerance
                || (!self.is_given && *number == ms && *number < MIN_INFERABLE)
        };

        // As many digits beyond the millisecond as the unit holds are restored.
        let sub_millis =
            u64::from(self.sub_millisecond_nanos(text, record)) * tolerance / 1_000_000;
        let exact = converted.saturating_add_unsigned(sub_millis);
        text.trim().parse().ok().filter(is_in_unit).unwrap_or(exact)
    }

    /// Returns whether the record's time has digits that the unit of its column lacks.
    pub(super) fn is_rounded(&self, record: &Record, numbers: &NumberFormat) -> bool {
        if self.is_current_time() || self.is_day {
            return false;
        }
        let Ok(text) = self.text(record) else { return false };
        let nanos = self.sub_millisecond_nanos(&text, record);
        if nanos == 0 && self.unit != TimeUnit::Seconds {
            return false;
        }

        let Ok(Some(ResolvedTime::Unique(ms) | ResolvedTime::Repeated(ms, _))) =
            self.read(record, numbers)
        else {
            return false;
        };
        let has_finer_digits = match self.unit {
            TimeUnit::Seconds => nanos > 0 || ms % 1000 != 0,
            TimeUnit::Milliseconds => true,
            TimeUnit::Microseconds => !nanos.is_multiple_of(1000),
            TimeUnit::Nanoseconds => false,
        };
        has_finer_digits && text.trim().parse() != Ok(self.in_unit(ms, &text, record))
    }

    /// Returns the nanoseconds that the record's time, which is `text`, has beyond its millisecond.
    fn sub_millisecond_nanos(&self, text: &str, record: &Record) -> u32 {
        if self.typed(record).is_some() {
            time_unit::sub_millisecond_nanos(text)
        } else {
            self.parser.sub_millisecond_nanos(text)
        }
    }

    /// Returns the text of the time, with its fields joined by spaces.
    pub(super) fn text<'a>(&self, record: &'a Record) -> Result<Cow<'a, str>, InvalidRow> {
        if let [position] = self.fields[..] {
            return Ok(match text(record.field(position), position)? {
                Cow::Borrowed(text) => value::to_halfwidth(text),
                owned => owned,
            });
        }

        // A time in several fields must have all of its parts, or none if it is null.
        let part =
            |position: &usize| Ok(text(record.field(*position), *position)?.trim().to_owned());
        let parts = self.fields.iter().map(part).collect::<Result<Vec<String>, InvalidRow>>()?;
        let empty_parts = parts.iter().filter(|part| part.is_empty()).count();
        let text = parts.join(" ").trim().to_owned();
        if empty_parts > 0 && empty_parts < parts.len() {
            return Err(InvalidRow::IncompleteTime { text });
        }
        Ok(text.into())
    }

    /// Returns the time if the field is a typed date or timestamp rather than text.
    fn typed(&self, record: &Record) -> Option<ResolvedTime> {
        let [position] = self.fields[..] else { return None };
        let field = record.field(position);
        match field.kind {
            FieldKind::Timestamp => field.number().map(ResolvedTime::Unique),
            FieldKind::LocalTimestamp => field.number().map(|ms| self.parser.resolve_local(ms)),
            FieldKind::Day => field.number()?.checked_mul(time::DAY_MS).map(ResolvedTime::Unique),
            FieldKind::Plain
            | FieldKind::Exact
            | FieldKind::Bytes
            | FieldKind::Null
            | FieldKind::Number => None,
        }
    }

    /// Parses the time of a record. Returns `None` if it is null.
    pub(super) fn read(
        &self,
        record: &Record,
        numbers: &NumberFormat,
    ) -> Result<Option<ResolvedTime>, InvalidRow> {
        if let Some(time) = self.typed(record) {
            return Ok(Some(time));
        }

        let text = self.text(record)?;
        let field = record.field(self.fields.first().copied().unwrap_or(usize::MAX));
        if numbers.is_null(field, text.trim()) {
            return Ok(None);
        }

        let result = self.parser.parse_local(&text);
        if result.is_err()
            && let Some(fallback) = &self.fallback
            && let Ok(time) = fallback.parse_local(&text)
        {
            return Ok(Some(time));
        }
        Ok(Some(result?))
    }

    /// Learns from a record how the column formats its times.
    pub(super) fn observe(&mut self, record: &Record) {
        if self.typed(record).is_none()
            && let Ok(text) = self.text(record)
            && !text.trim().is_empty()
        {
            self.stats.observe(&text);
            self.has_zone_in_values |= time::zones::may_name_zone(&text);
        }
    }

    /// Returns the zone of times without an offset: that of `--time-zone`, or else one that the column's name states.
    pub(super) fn choose_zone(
        &self,
        name: &str,
        flag_zone: Option<time::Tz>,
        notes: &mut Vec<String>,
    ) -> Option<time::Tz> {
        if self.is_day {
            return None;
        }
        if flag_zone.is_some() {
            return flag_zone;
        }

        let header_zone = time::zones::in_header(name);
        if let Some(zone) = header_zone {
            notes.push(format!(
                "times of column {name} without an offset are in {}, as its header says; --time-zone overrides that",
                zone.name()
            ));
        } else if let Some(mention) = time::zones::abbreviation_in_header(name) {
            notes.push(format!(
                "column {name} mentions {mention}, but times without an offset are read as UTC: give --time-zone"
            ));
        }
        header_zone
    }
}
