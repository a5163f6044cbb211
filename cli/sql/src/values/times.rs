//! Reads times and intervals as PostgreSQL does, where Arrow rejects them or understands them differently.

use chrono::{NaiveDateTime, Offset as _, TimeDelta, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::compute::kernels::cast_utils::{
    IntervalParseConfig, IntervalUnit, parse_interval_month_day_nano_config, string_to_datetime,
};
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano};
use datafusion::common::{Result, ScalarValue};

use super::{bytea, numeric};

/// Casts a constant. Parameters and key lookups use this function, so that they agree with the analyzer.
pub fn cast_constant(value: &ScalarValue, target: &DataType) -> Result<ScalarValue> {
    if numeric::needs_conversion(&value.data_type(), target) {
        return ScalarValue::try_from_array(&numeric::convert(&value.to_array()?, target)?, 0);
    }

    let corrected = match (value.try_as_str().flatten(), target) {
        (Some(text), DataType::Interval(_)) => {
            Some(ScalarValue::IntervalMonthDayNano(Some(parse_interval(text)?)))
        }
        (Some(text), _) if target.is_binary() => {
            Some(ScalarValue::Binary(Some(bytea::parse(text)?)))
        }
        (Some(text), _) => complete_timestamp(text, target).map(ScalarValue::from),
        _ => None,
    };
    corrected.as_ref().unwrap_or(value).cast_to(target)
}

/// Converts a local time to UTC. If the clocks skip or repeat that time, the result is the later candidate.
pub fn local_to_utc(local: NaiveDateTime, zone: Tz) -> Option<NaiveDateTime> {
    let offset = match zone.offset_from_local_datetime(&local).latest() {
        Some(offset) => offset,
        None => zone.offset_from_utc_datetime(&local.checked_sub_signed(TimeDelta::days(1))?),
    };
    local.checked_sub_offset(offset.fix())
}

/// Adds the seconds and the offset that a timestamp omits. A type without a zone ignores any offset.
pub fn complete_timestamp(text: &str, target: &DataType) -> Option<String> {
    let zone = match target {
        DataType::Timestamp(_, zone) => zone.as_deref(),
        DataType::Date32 => None,
        _ => return None,
    };

    let (date, rest) = text.trim().split_at_checked("2000-01-01".len())?;
    let rest = if rest.is_empty() { "00:00" } else { rest.strip_prefix([' ', 'T'])? };
    let offset = rest.trim_start_matches(|character| matches!(character, '0'..='9' | ':' | '.'));
    let (hours, minutes) = rest.strip_suffix(offset)?.split_once(':')?;
    let seconds = if minutes.len() == 2 { ":00" } else { "" };
    let local = format!("{date}T{hours:0>2}:{minutes}{seconds}");

    let written_zone = match offset.trim_start() {
        "" => zone.unwrap_or("UTC"),
        "Z" | "z" => "UTC",
        other => other,
    };
    let written_zone = written_zone.parse().ok()?;
    if zone.is_none() {
        return Some(local);
    }

    let utc =
        local_to_utc(string_to_datetime(&chrono::Utc, &local).ok()?.naive_utc(), written_zone)?;
    // Arrow parses only years of four digits, which the conversion to UTC may exceed.
    Some(format!("{utc}Z")).filter(|completed| !completed.starts_with(['+', '-']))
}

/// Parses an interval, in which a number without a unit counts seconds.
pub fn parse_interval(text: &str) -> Result<IntervalMonthDayNano> {
    let config = IntervalParseConfig::new(IntervalUnit::Second);
    Ok(parse_interval_month_day_nano_config(&spell_out_clock(text), config)?)
}

/// Adds units to the end of an interval such as `1 day -02:30:00`, which Arrow cannot parse otherwise.
pub fn spell_out_clock(interval: &str) -> String {
    let interval = interval.trim().replace('+', "");
    let (days, clock) = interval.rsplit_once(' ').unwrap_or(("", &interval));
    let units: &[_] = match clock.matches(':').count() {
        1 if clock.contains('.') => &["minutes", "seconds"],
        1 | 2 => &["hours", "minutes", "seconds"],
        _ => return interval,
    };

    let sign = if clock.starts_with('-') { "-" } else { "" };
    let counts = clock.trim_start_matches('-').split(':');
    let fields: Vec<_> =
        counts.zip(units).map(|(count, unit)| format!("{sign}{count} {unit}")).collect();
    let days_unit = if days.parse::<i32>().is_ok() { " days" } else { "" };
    format!("{days}{days_unit} {}", fields.join(" ")).trim_start().to_owned()
}
