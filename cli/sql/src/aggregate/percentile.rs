//! Computes `percentile_cont` from an array of the values. DataFusion's function rounds the position between two values
//! down to millionths, and keeps the type `real`.
//!
//! The same planner sorts the distinct values of `array_agg` and `string_agg`, as PostgreSQL does to find them.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Float64Array};
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, not_impl_err};
use datafusion::functions_aggregate::array_agg::array_agg_udaf;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawAggregateExpr};
use datafusion::logical_expr::{Expr, cast};

use super::accumulators::canonical;
use crate::error::{SqlError, sqlstate};
use crate::kernel::{Kernel, map_elements};
use crate::values::numeric;

#[derive(Debug)]
pub(super) struct OrderedAggregates;

impl ExprPlanner for OrderedAggregates {
    fn plan_aggregate(
        &self,
        mut call: RawAggregateExpr,
    ) -> Result<PlannerResult<RawAggregateExpr>> {
        match (call.func.name(), &call.args[..], &call.order_by[..]) {
            ("array_agg" | "string_agg", [value, ..], []) if call.distinct => {
                call.order_by = vec![value.clone().sort(true, false)];
            }
            ("percentile_cont", [value, fraction], order) if !fraction.any_column_refs() => {
                let is_ascending = order.first().is_none_or(|key| key.asc);
                let name = if is_ascending { "percentile" } else { "descending_percentile" };
                let kernel = Kernel::binary(name, move |lists, fractions| {
                    percentiles(lists, fractions, is_ascending)
                });

                let value = vec![value.clone()];
                let values = AggregateFunction::new_udf(
                    array_agg_udaf(),
                    value,
                    call.distinct,
                    call.filter,
                    Vec::new(),
                    None,
                );
                let arguments = vec![
                    Expr::AggregateFunction(values),
                    cast(fraction.clone(), DataType::Float64),
                ];
                return Ok(PlannerResult::Planned(
                    kernel.returning(DataType::Float64).nullable().call(arguments),
                ));
            }
            _ => {}
        }
        Ok(PlannerResult::Original(call))
    }
}

fn percentiles(lists: &ArrayRef, fractions: &ArrayRef, is_ascending: bool) -> Result<ArrayRef> {
    let fractions = fractions.as_primitive::<Float64Type>();
    if let Some(fraction) =
        fractions.iter().flatten().find(|fraction| !(0.0..=1.0).contains(fraction))
    {
        let message = format!("percentile value {fraction} is not between 0 and 1");
        return Err(SqlError::new(sqlstate::NUMERIC_VALUE_OUT_OF_RANGE, message).into());
    }

    let lists = map_elements(lists, &|values| match values.data_type() {
        other if !other.is_numeric() && !other.is_null() => {
            not_impl_err!(
                "percentile_cont supports only numbers; for an interval, use extract(epoch FROM x)"
            )
        }
        _ => numeric::to_doubles(values),
    })?;
    let results = lists.as_list::<i32>().iter().zip(fractions).map(|(list, fraction)| {
        let mut values: Vec<_> =
            list?.as_primitive::<Float64Type>().iter().flatten().map(canonical).collect();
        values.sort_unstable_by(|a, b| if is_ascending { a.total_cmp(b) } else { b.total_cmp(a) });

        let position = fraction? * values.len().checked_sub(1)? as f64;
        let below = values[position.floor() as usize];
        let above = values[position.ceil() as usize];
        Some(if position.fract() == 0.0 {
            below
        } else {
            below + position.fract() * (above - below)
        })
    });
    Ok(Arc::new(results.collect::<Float64Array>()))
}
