//! The length of an interval, and the arithmetic that PostgreSQL defines on its months, days and time.

use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, IntervalUnit};
use datafusion::arrow::error::ArrowError;

use crate::error::{SqlError, sqlstate};

/// The Arrow type that has the same fields as PostgreSQL's `interval`.
pub const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);

const NANOS_PER_DAY: i128 = 86_400_000_000_000;
const DAYS_PER_MONTH: i128 = 30;

/// Returns whether clients see a type as `interval`.
pub fn is_interval(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Interval(_) | DataType::Duration(_))
}

/// Returns the length by which intervals are compared.
pub fn total_nanos(interval: IntervalMonthDayNano) -> i128 {
    let days = i128::from(interval.months) * DAYS_PER_MONTH + i128::from(interval.days);
    days * NANOS_PER_DAY + i128::from(interval.nanoseconds)
}

/// Expresses a length as days and less than 24 hours, as the difference of two timestamps is.
pub fn split_days(nanos: i128) -> Option<IntervalMonthDayNano> {
    let days = (nanos / NANOS_PER_DAY).try_into().ok()?;
    Some(IntervalMonthDayNano::new(0, days, (nanos % NANOS_PER_DAY) as i64))
}

/// Creates an interval. Arrow's time field holds 292 years, so a longer time is carried into the days.
pub fn from_fields(months: i128, days: i128, nanos: i128) -> Option<IntervalMonthDayNano> {
    let carried_days = if i64::try_from(nanos).is_ok() { 0 } else { nanos / NANOS_PER_DAY };
    let days = days.checked_add(carried_days)?.try_into().ok()?;
    Some(IntervalMonthDayNano::new(
        months.try_into().ok()?,
        days,
        (nanos - carried_days * NANOS_PER_DAY) as i64,
    ))
}

/// Scales the months, days and nanoseconds, and carries the fraction of each to the next smaller field.
pub fn scale(
    [months, days, nanos]: [f64; 3],
    scale: impl Fn(f64) -> f64,
) -> Option<IntervalMonthDayNano> {
    let months = scale(months);
    let carried_days = (months.fract() * DAYS_PER_MONTH as f64 * 1e6).round() / 1e6;
    let days = scale(days);

    // Two fractions can add up to another day.
    let fraction = days.fract() + carried_days.fract();
    let days = days.trunc() + carried_days.trunc() + fraction.trunc();
    let carried_micros = (fraction.fract() * NANOS_PER_DAY as f64 / 1e3).round();

    let micros = (scale(nanos) / 1e3 + carried_micros).round_ties_even();
    let nanos = (micros as i128).checked_mul(1000).filter(|_| !micros.is_nan())?;
    from_fields(months as i128, days as i128, nanos)
}

/// Returns the error for a result that Arrow's types cannot hold.
pub fn out_of_range() -> ArrowError {
    let message =
        "a timestamp or an interval is out of range; use times between the years 1678 and 2261";
    ArrowError::ExternalError(Box::new(SqlError::new(sqlstate::DATETIME_FIELD_OVERFLOW, message)))
}
