//! The functions that replace Arrow's operations on times. Statements cannot call them by name.

use std::sync::Arc;

use chrono::{DateTime, Months, NaiveDateTime, Offset as _, TimeDelta, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{
    ArrayRef, AsArray as _, Int64Array, IntervalMonthDayNanoArray, StringArray,
};
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::compute::try_binary;
use datafusion::arrow::datatypes::DataType::{
    self, Date32, Duration, Float64, Int64, Interval, Timestamp,
};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, Float64Type, Int32Type, Int64Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType as IntervalType, TimeUnit,
};
use datafusion::arrow::error::ArrowError;
use datafusion::common::cast::{as_float64_array, as_int64_array, as_interval_mdn_array};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::Expr;

use crate::error::{SqlError, sqlstate};
use crate::kernel::{Kernel, cast};
use crate::scan::nanos_per;
use crate::values::intervals::{self, out_of_range, split_days, total_nanos};
use crate::values::times::{complete_timestamp, local_to_utc, parse_interval};

const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The seconds by which a year of 365.25 days exceeds twelve months of 30 days.
const EXTRA_SECONDS_PER_YEAR: f64 = 5.25 * 86_400.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Operation {
    /// Casts a value with [`convert`].
    Convert,
    /// Adds an interval to a `timestamptz`.
    Add,
    /// Returns a `timestamptz` or a `bigint` unchanged, but fails if Arrow cannot add an offset to it.
    CheckBound,
    /// Multiplies an interval by a double.
    Multiply,
    /// Divides an interval by a double.
    Divide,
    /// Returns the length of an interval in seconds.
    Epoch,
    /// Returns the microseconds after an interval's last full minute.
    Microseconds,
}

impl Operation {
    pub(super) fn call(self, arguments: Vec<Expr>, result_type: DataType) -> Expr {
        let target = result_type.clone();
        let kernel = match self {
            Self::Convert => Kernel::unary("convert_time", move |times| convert(times, &target)),
            Self::Add => Kernel::binary("add_interval", move |times, steps| {
                add_intervals(&convert(times, &target)?, steps)
            }),
            Self::CheckBound => Kernel::binary("check_frame_bound", check_bounds),
            Self::Multiply => Kernel::binary("multiply_interval", move |intervals, factors| {
                scale_intervals(intervals, self, factors)
            }),
            Self::Divide => Kernel::binary("divide_interval", move |intervals, divisors| {
                scale_intervals(intervals, self, divisors)
            }),
            Self::Epoch => Kernel::unary("interval_epoch", |intervals| {
                map::<IntervalType, Float64Type>(intervals, |interval| {
                    let seconds = (total_nanos(interval) / 1000) as f64 / 1e6;
                    Some(seconds + f64::from(interval.months / 12) * EXTRA_SECONDS_PER_YEAR)
                })
            }),
            Self::Microseconds => Kernel::unary("interval_microseconds", |intervals| {
                map::<IntervalType, Int32Type>(intervals, |interval| {
                    (interval.nanoseconds / 1000 % 60_000_000).try_into().ok()
                })
            }),
        };
        kernel.returning(result_type).call(arguments)
    }
}

/// Casts times or intervals as PostgreSQL does. A double counts the seconds since 1970.
pub fn convert(values: &ArrayRef, target: &DataType) -> Result<ArrayRef> {
    let converted = match (values.data_type(), target) {
        (Date32 | Timestamp(_, None), Timestamp(unit, Some(zone))) => {
            let zone = zone.parse()?;
            map_times(&cast(values, &Timestamp(*unit, None))?, *unit, |time| {
                local_to_utc(time, zone)
            })?
        }
        (Timestamp(_, Some(zone)), Timestamp(unit, None)) => {
            let zone = zone.parse()?;
            map_times(&cast(values, target)?, *unit, |time| utc_to_local(time, zone))?
        }
        (Float64, Timestamp(TimeUnit::Nanosecond, _)) => {
            map::<Float64Type, Int64Type>(values, |seconds| micros_to_nanos(seconds * 1e6))?
        }
        (Duration(unit), Interval(_)) => map::<Int64Type, IntervalType>(values, |count| {
            split_days(i128::from(count) * nanos_per(*unit))
        })?,
        (Interval(_), Duration(unit)) => map::<IntervalType, Int64Type>(values, |interval| {
            (total_nanos(interval) / nanos_per(*unit)).try_into().ok()
        })?,
        (source, Interval(_)) if source.is_string() => {
            let strings = cast(values, &DataType::Utf8View)?;
            let intervals =
                strings.as_string_view().iter().map(|text| text.map(parse_interval).transpose());
            Arc::new(intervals.collect::<Result<IntervalMonthDayNanoArray>>()?)
        }
        (source, Date32 | Timestamp(..)) if source.is_string() => {
            let strings = cast(values, &DataType::Utf8View)?;
            let complete =
                |text: &str| complete_timestamp(text, target).unwrap_or_else(|| text.to_owned());
            Arc::new(
                strings
                    .as_string_view()
                    .iter()
                    .map(|text| text.map(complete))
                    .collect::<StringArray>(),
            )
        }
        _ => values.clone(),
    };
    cast(&converted, target)
}

fn check_bounds(times: &ArrayRef, offsets: &ArrayRef) -> Result<ArrayRef> {
    let (code, message) = match numeric::add(times, offsets) {
        Ok(_) => return Ok(times.clone()),
        Err(_) if *times.data_type() == Int64 => (
            sqlstate::NUMERIC_VALUE_OUT_OF_RANGE,
            "a RANGE frame ends beyond the range of bigint; write UNBOUNDED, or shorten it",
        ),
        Err(_) => (
            sqlstate::DATETIME_FIELD_OVERFLOW,
            "a RANGE frame ends at a local time that the clocks skip or repeat; write its length in hours, or SET \
             timezone = 'UTC'",
        ),
    };
    Err(SqlError::new(code, message).into())
}

fn add_intervals(times: &ArrayRef, steps: &ArrayRef) -> Result<ArrayRef> {
    let Timestamp(unit, Some(zone)) = times.data_type() else {
        return internal_err!("the times have no zone");
    };
    let zone = zone.parse()?;
    let counts = cast(times, &Int64)?;
    let sums: Int64Array =
        try_binary(as_int64_array(&counts)?, as_interval_mdn_array(steps)?, |count, step| {
            change_time(count, *unit, |time| add_interval(time, step, zone))
                .ok_or_else(out_of_range)
        })?;
    cast(&(Arc::new(sums) as ArrayRef), times.data_type())
}

/// Adds the months and days in the local calendar, and the rest as elapsed time.
pub(super) fn add_interval(
    mut time: NaiveDateTime,
    step: IntervalMonthDayNano,
    zone: Tz,
) -> Option<NaiveDateTime> {
    if step.months != 0 {
        let local = utc_to_local(time, zone)?;
        let months = Months::new(step.months.unsigned_abs());
        let moved = if step.months < 0 {
            local.checked_sub_months(months)
        } else {
            local.checked_add_months(months)
        };
        time = local_to_utc(moved?, zone)?;
    }
    if step.days != 0 {
        let moved = utc_to_local(time, zone)?.checked_add_signed(TimeDelta::days(step.days.into()));
        time = local_to_utc(moved?, zone)?;
    }
    time.checked_add_signed(TimeDelta::nanoseconds(step.nanoseconds))
}

fn scale_intervals(
    intervals: &ArrayRef,
    operation: Operation,
    numbers: &ArrayRef,
) -> Result<ArrayRef> {
    let scale = |interval: IntervalMonthDayNano, number: f64| {
        let fields = [interval.months.into(), interval.days.into(), interval.nanoseconds as f64];
        let scaled = match operation {
            Operation::Divide if number == 0.0 => return Err(ArrowError::DivideByZero),
            Operation::Divide => intervals::scale(fields, |field| field / number),
            _ => intervals::scale(fields, |field| field * number),
        };
        scaled.ok_or_else(out_of_range)
    };
    let scaled: IntervalMonthDayNanoArray =
        try_binary(as_interval_mdn_array(intervals)?, as_float64_array(numbers)?, scale)?;
    Ok(Arc::new(scaled))
}

fn micros_to_nanos(micros: f64) -> Option<i64> {
    (micros.round_ties_even() as i64).checked_mul(1000).filter(|_| !micros.is_nan())
}

fn utc_to_local(time: NaiveDateTime, zone: Tz) -> Option<NaiveDateTime> {
    time.checked_add_offset(zone.offset_from_utc_datetime(&time).fix())
}

/// Applies a calendar function to a count of units since 1970.
fn change_time(
    count: i64,
    unit: TimeUnit,
    change: impl Fn(NaiveDateTime) -> Option<NaiveDateTime>,
) -> Option<i64> {
    let nanos = i128::from(count) * nanos_per(unit);
    let seconds = nanos.div_euclid(NANOS_PER_SECOND) as i64;
    let time = DateTime::from_timestamp(seconds, nanos.rem_euclid(NANOS_PER_SECOND) as u32)?;

    let changed = change(time.naive_utc())?.and_utc();
    let nanos = i128::from(changed.timestamp()) * NANOS_PER_SECOND
        + i128::from(changed.timestamp_subsec_nanos());
    nanos.div_euclid(nanos_per(unit)).try_into().ok()
}

fn map_times(
    times: &ArrayRef,
    unit: TimeUnit,
    change: impl Fn(NaiveDateTime) -> Option<NaiveDateTime>,
) -> Result<ArrayRef> {
    map::<Int64Type, Int64Type>(times, |count| change_time(count, unit, &change))
}

/// Applies a function that returns `None` for a result that is out of range.
fn map<I: ArrowPrimitiveType, O: ArrowPrimitiveType>(
    values: &ArrayRef,
    function: impl Fn(I::Native) -> Option<O::Native>,
) -> Result<ArrayRef> {
    let inputs = cast(values, &I::DATA_TYPE)?;
    let checked = |value| function(value).ok_or_else(out_of_range);
    Ok(Arc::new(inputs.as_primitive::<I>().try_unary::<_, O, _>(checked)?))
}
