//! Corrects the comparisons with constants in which DataFusion differs from the tablets and from PostgreSQL.
//!
//! * It truncates a time, so that `at >= '12:00:00.5'` would match 12:00:00 in a column of seconds.
//! * It rejects times after the year 2262.
//! * It distinguishes 0 from -0 in a list.
//!
//! A comparison of a timestamp's date also becomes a range of the timestamp, and one of an integer with a whole
//! `numeric` loses its cast, so that the tablets can apply them.

use std::sync::Arc;

use chrono::{DateTime, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchemaRef, Result, ScalarValue};
use datafusion::logical_expr::expr::InList;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Between, BinaryExpr, Expr, ExprSchemable as _, LogicalPlan, Operator, binary_expr, lit,
};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};

use super::timestamps::{Zone, nanos_per, round_comparison, to_exact_unit, to_nanos};
use crate::rules::rewrite_expressions;
use crate::values::numeric;

const SECONDS_PER_DAY: i64 = 86_400;

/// The optimizer rule, which must precede DataFusion's simplifier.
#[derive(Debug)]
pub(super) struct CorrectComparisons;

impl OptimizerRule for CorrectComparisons {
    fn name(&self) -> &str {
        "correct_comparisons"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let search = plan.apply_expressions(|expr| {
            let is_affected = expr.exists(|part| {
                Ok(matches!(part, Expr::InList(_))
                    || as_timestamp_cast(part).is_some()
                    || as_date_cast(part).is_some()
                    || as_numeric_cast(part).is_some())
            })?;
            Ok(if is_affected { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        })?;
        if search != TreeNodeRecursion::Stop {
            return Ok(Transformed::no(plan));
        }

        let schema = Arc::new(merge_schema(&plan.inputs()));
        let context = SimplifyContext::builder()
            .with_config_options(config.options())
            .with_query_execution_start_time(config.query_execution_start_time());
        let corrector = Corrector { schema, simplifier: ExprSimplifier::new(context.build()) };

        rewrite_expressions(plan, &|part| {
            Ok(corrector.correct(&part).map_or(Transformed::no(part), Transformed::yes))
        })
    }
}

/// An expression that has, or is cast to, a timestamp type.
struct Timestamp<'a> {
    expr: &'a Expr,
    unit: TimeUnit,
    zone: Zone,
}

impl Timestamp<'_> {
    fn literal(&self, time: Option<i64>) -> Option<Expr> {
        ScalarValue::Int64(time)
            .cast_to(&DataType::Timestamp(self.unit, self.zone.clone()))
            .ok()
            .map(lit)
    }
}

fn as_timestamp_cast(expr: &Expr) -> Option<Timestamp<'_>> {
    let Expr::Cast(cast) = expr else { return None };
    let DataType::Timestamp(unit, zone) = cast.field.data_type() else { return None };
    Some(Timestamp { expr: &cast.expr, unit: *unit, zone: zone.clone() })
}

/// Returns the operand of a cast to `date`.
fn as_date_cast(expr: &Expr) -> Option<&Expr> {
    let Expr::Cast(cast) = expr else { return None };
    (*cast.field.data_type() == DataType::Date32).then_some(&cast.expr)
}

/// Returns the column in a cast to a `numeric` without a precision, which DataFusion's simplifier never removes.
fn as_numeric_cast(expr: &Expr) -> Option<&Expr> {
    let Expr::Cast(cast) = expr else { return None };
    (*cast.field.data_type() == numeric::UNCONSTRAINED && cast.expr.try_as_col().is_some())
        .then_some(&cast.expr)
}

/// Rewrites the comparisons of one plan node. Its methods return `None` for an expression that stays unchanged.
struct Corrector {
    schema: DFSchemaRef,
    simplifier: ExprSimplifier,
}

impl Corrector {
    fn correct(&self, expr: &Expr) -> Option<Expr> {
        match expr {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
                self.compare(left, *op, right).or_else(|| self.compare(right, op.swap()?, left))
            }
            Expr::Between(Between { expr, negated, low, high })
                if as_timestamp_cast(expr).is_some()
                    || as_date_cast(expr).is_some()
                    || self.operand(expr).is_some() =>
            {
                let compare = |operator, bound: &Expr| {
                    let plain = binary_expr(expr.as_ref().clone(), operator, bound.clone());
                    self.correct(&plain).unwrap_or(plain)
                };
                let range = compare(Operator::GtEq, low).and(compare(Operator::LtEq, high));
                Some(if *negated { !range } else { range })
            }
            Expr::InList(list) => self.round_list(list).or_else(|| with_both_zeros(list)),
            _ => None,
        }
    }

    fn compare(&self, widened: &Expr, operator: Operator, constant: &Expr) -> Option<Expr> {
        if let Some(time) = as_date_cast(widened) {
            return self.compare_date(time, operator, constant);
        }

        if let Some(column) = as_numeric_cast(widened) {
            return self.compare_integer(column, operator, constant);
        }

        let operand = self.operand(widened)?;
        if matches!(operator, Operator::IsDistinctFrom | Operator::IsNotDistinctFrom) {
            let equality = self.compare(widened, Operator::Eq, constant)?;
            return Some(binary_expr(equality, operator, lit(true)));
        }

        let (operator, time) = round_comparison(operator, self.nanos(constant)?, operand.unit)?;
        Some(binary_expr(operand.expr.clone(), operator, operand.literal(Some(time))?))
    }

    /// Compares an integer column with a constant in its own type, if that type holds the constant exactly.
    fn compare_integer(&self, column: &Expr, operator: Operator, constant: &Expr) -> Option<Expr> {
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        let column_type =
            column.get_type(self.schema.as_ref()).ok().filter(DataType::is_integer)?;
        let number = self
            .evaluate(constant)
            .filter(|_| matches!(operator, Eq | NotEq | Lt | LtEq | Gt | GtEq))?;
        let integer = number.cast_to(&column_type).ok()?;

        let is_exact = integer.cast_to(&number.data_type()).ok()? == number;
        is_exact.then(|| binary_expr(column.clone(), operator, lit(integer)))
    }

    /// Compares a `timestamptz` column with the midnights around a date, unless the clocks skip or repeat one of them.
    fn compare_date(&self, time: &Expr, operator: Operator, date: &Expr) -> Option<Expr> {
        time.try_as_col()?;
        let DataType::Timestamp(unit, Some(zone)) = time.get_type(self.schema.as_ref()).ok()?
        else {
            return None;
        };
        let ScalarValue::Date32(Some(days)) = self.evaluate(date)? else { return None };

        let column = Timestamp { expr: time, unit, zone: Some(zone.clone()) };
        let midnight = |days: i64| {
            let local = DateTime::from_timestamp(days * SECONDS_PER_DAY, 0)?.naive_utc();
            let seconds =
                zone.parse::<Tz>().ok()?.from_local_datetime(&local).single()?.timestamp();
            let nanos = i128::from(seconds) * nanos_per(TimeUnit::Second);
            column.literal(Some(to_exact_unit(nanos, unit)?))
        };
        let start = midnight(days.into())?;
        let end = midnight(i64::from(days) + 1)?;

        let time = time.clone();
        Some(match operator {
            Operator::Eq => time.clone().gt_eq(start).and(time.lt(end)),
            Operator::Lt => time.lt(start),
            Operator::LtEq => time.lt(end),
            Operator::Gt => time.gt_eq(end),
            Operator::GtEq => time.gt_eq(start),
            _ => return None,
        })
    }

    /// Removes the constants that the timestamp cannot equal.
    fn round_list(&self, InList { expr, list, negated }: &InList) -> Option<Expr> {
        let operand = self.operand(expr)?;
        let mut possible = Vec::new();
        for constant in list {
            if self.evaluate(constant).is_some_and(|value| value.is_null()) {
                possible.push(operand.literal(None)?);
            } else if let Some(time) = to_exact_unit(self.nanos(constant)?, operand.unit) {
                possible.push(operand.literal(Some(time))?);
            }
        }

        if possible.is_empty() {
            return self.compare(
                expr,
                if *negated { Operator::NotEq } else { Operator::Eq },
                list.first()?,
            );
        }
        Some(operand.expr.clone().in_list(possible, *negated))
    }

    /// Returns the timestamp inside a cast that preserves its point in time. A column of nanoseconds has no cast.
    fn operand<'a>(&self, widened: &'a Expr) -> Option<Timestamp<'a>> {
        if matches!(widened, Expr::Column(_))
            && let Ok(DataType::Timestamp(unit @ TimeUnit::Nanosecond, zone)) =
                widened.get_type(self.schema.as_ref())
        {
            return Some(Timestamp { expr: widened, unit, zone });
        }

        let cast = as_timestamp_cast(widened)?;
        let DataType::Timestamp(unit, zone) = cast.expr.get_type(self.schema.as_ref()).ok()? else {
            return None;
        };
        let is_lossless =
            nanos_per(unit) >= nanos_per(cast.unit) && (zone.is_some() || cast.zone.is_none());
        is_lossless.then_some(Timestamp { expr: cast.expr, unit, zone })
    }

    /// Evaluates a constant, if possible without its cast to nanoseconds, which may overflow.
    fn nanos(&self, constant: &Expr) -> Option<i128> {
        let cast = as_timestamp_cast(constant).filter(|cast| cast.unit == TimeUnit::Nanosecond);
        let uncast = cast.and_then(|cast| to_nanos(&self.evaluate(cast.expr)?, &cast.zone));
        uncast.or_else(|| to_nanos(&self.evaluate(constant)?, &None))
    }

    fn evaluate(&self, constant: &Expr) -> Option<ScalarValue> {
        if constant.any_column_refs() {
            return None;
        }
        self.simplifier.simplify(constant.clone()).ok()?.as_literal().cloned()
    }
}

/// Adds the other floating-point zero to a list that has only one.
fn with_both_zeros(InList { expr, list, negated }: &InList) -> Option<Expr> {
    let mut values = list.iter().filter_map(Expr::as_literal);
    let other_zero = values.find_map(|value| match *value {
        ScalarValue::Float32(Some(number)) if number == 0.0 => Some(lit(-number)),
        ScalarValue::Float64(Some(number)) if number == 0.0 => Some(lit(-number)),
        _ => None,
    })?;
    if list.contains(&other_zero) {
        return None;
    }

    let extended = list.iter().cloned().chain([other_zero]).collect();
    Some(expr.as_ref().clone().in_list(extended, *negated))
}
