//! Converts constants to the unit of a timestamp, without changing the result of a comparison.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;

use crate::values::times::cast_constant;

pub(super) type Zone = Option<Arc<str>>;

/// Returns the length of a unit in nanoseconds.
pub fn nanos_per(unit: TimeUnit) -> i128 {
    match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    }
}

/// Converts a timestamp, a date or a string to nanoseconds since 1970. A value without a zone is in `zone`.
pub(super) fn to_nanos(value: &ScalarValue, zone: &Zone) -> Option<i128> {
    let in_unit = |unit| {
        let timestamp = cast_constant(value, &DataType::Timestamp(unit, zone.clone())).ok()?;
        let time = i64::try_from(timestamp.cast_to(&DataType::Int64).ok()?).ok()?;
        Some(i128::from(time) * nanos_per(unit))
    };

    match value.data_type() {
        DataType::Timestamp(unit, _) => in_unit(unit),
        DataType::Date32 => in_unit(TimeUnit::Second),
        other if other.is_string() => {
            in_unit(TimeUnit::Nanosecond).or_else(|| in_unit(TimeUnit::Microsecond))
        }
        _ => None,
    }
}

/// Returns the comparison with an integer in `unit` that is equivalent to the comparison with `nanos`.
pub(super) fn round_comparison(
    operator: Operator,
    nanos: i128,
    unit: TimeUnit,
) -> Option<(Operator, i64)> {
    // Unlike the constants false and true, these comparisons are null for a null.
    const NEVER: (Operator, i64) = (Operator::Lt, i64::MIN);
    const ALWAYS: (Operator, i64) = (Operator::GtEq, i64::MIN);

    let floor = i64::try_from(nanos.div_euclid(nanos_per(unit))).ok();
    let rounded = match (operator, floor) {
        (Operator::Eq, _) => NEVER,
        (Operator::NotEq, _) => ALWAYS,
        (Operator::Gt | Operator::GtEq, Some(floor)) => (Operator::Gt, floor),
        (Operator::Lt | Operator::LtEq, Some(floor)) => (Operator::LtEq, floor),
        (Operator::Gt | Operator::GtEq, None) if nanos < 0 => ALWAYS,
        (Operator::Lt | Operator::LtEq, None) if nanos > 0 => ALWAYS,
        (Operator::Gt | Operator::GtEq | Operator::Lt | Operator::LtEq, None) => NEVER,
        _ => return None,
    };
    Some(to_exact_unit(nanos, unit).map_or(rounded, |time| (operator, time)))
}

/// Converts nanoseconds to `unit`, if no rounding is needed.
pub(super) fn to_exact_unit(nanos: i128, unit: TimeUnit) -> Option<i64> {
    i64::try_from(nanos / nanos_per(unit)).ok().filter(|_| nanos % nanos_per(unit) == 0)
}
