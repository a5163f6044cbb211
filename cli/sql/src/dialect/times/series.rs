//! Generates a series of local days or months. DataFusion's series ends at a time that the clocks skip or repeat.

use std::iter::successors;
use std::sync::Arc;

use chrono::DateTime;
use datafusion::arrow::array::{ArrayRef, RecordBatch, TimestampNanosecondArray};
use datafusion::catalog::MemTable;
use datafusion::common::ScalarValue::{IntervalMonthDayNano, TimestampNanosecond};
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::Expr;

use super::functions::add_interval;
use crate::values::intervals::total_nanos;

/// The whole range of timestamps has fewer days.
const MAX_ROWS: usize = 250_000;

/// Returns the rows of `generate_series` or `range`, if its step depends on the calendar of a zone.
pub fn calendar_series(function: &str, arguments: &[Expr]) -> Result<Option<MemTable>> {
    let [
        Expr::Literal(TimestampNanosecond(Some(start), Some(zone_name)), _),
        Expr::Literal(TimestampNanosecond(Some(end), _), _),
        Expr::Literal(IntervalMonthDayNano(Some(step)), _),
    ] = arguments
    else {
        return Ok(None);
    };
    if step.months == 0 && step.days == 0 {
        return Ok(None);
    }

    let zone = zone_name.parse()?;
    let next = |time: &i64| {
        let time = DateTime::from_timestamp_nanos(*time).naive_utc();
        add_interval(time, *step, zone)?.and_utc().timestamp_nanos_opt()
    };
    let direction = total_nanos(*step).cmp(&0);
    let is_included =
        |time: &i64| end.cmp(time) == direction || (time == end && function != "range");

    let times: Vec<_> =
        successors(Some(*start), next).take_while(is_included).take(MAX_ROWS).collect();
    if times.len() == MAX_ROWS || direction.is_eq() {
        return not_impl_err!(
            "the parts of this series' step cancel each other; write it in hours"
        );
    }

    let column: ArrayRef =
        Arc::new(TimestampNanosecondArray::from(times).with_timezone(zone_name.clone()));
    let batch = RecordBatch::try_from_iter([("value", column)])?;
    MemTable::try_new(batch.schema(), vec![vec![batch]]).map(Some)
}
