//! Corrects expressions on times before DataFusion determines their types.

use std::ops::RangeInclusive;

use datafusion::arrow::datatypes::DataType::{self, Date32, Float64, Timestamp};
use datafusion::arrow::datatypes::TimeUnit::Microsecond;
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator::{
    Divide, Eq, Gt, GtEq, Lt, LtEq, Minus, Multiply, NotEq, Plus,
};
use datafusion::sql::sqlparser::ast::{self, FunctionArg, FunctionArgExpr, FunctionArguments};

use super::functions::Operation;
use super::has_offset;
use crate::dialect::syntax::{builtin_name, expand, stop_on_error, take, without_casts};
use crate::values::intervals::{INTERVAL, is_interval};
use crate::values::times::spell_out_clock;

const NANOSECOND_YEARS: RangeInclusive<u16> = 1678..=2261;

/// Rewrites the literals, casts and extractions of times that DataFusion would misread.
pub fn rewrite_syntax(statement: &mut ast::Statement) -> Result<()> {
    let outcome = ast::visit_expressions_mut(statement, |expr| {
        let steps =
            [rewrite_interval, round_to_precision, normalize_field, keep_fraction_of_seconds];
        widen_distant_time(expr);
        stop_on_error(steps.iter().try_for_each(|step| step(expr)))
    });
    outcome.break_value().map_or(Ok(()), Err)
}

/// Rewrites a literal such as `interval '01:30'`, or its negation.
fn rewrite_interval(expr: &mut ast::Expr) -> Result<()> {
    match expr {
        ast::Expr::Interval(ast::Interval { value, leading_field: None, .. }) => {
            if let ast::Expr::Value(literal) = value.as_mut()
                && let ast::Value::SingleQuotedString(text) = &mut literal.value
            {
                *text = spell_out_clock(text);
            }
        }
        // PostgreSQL would drop the fraction.
        ast::Expr::Interval(ast::Interval { value, leading_field: Some(field), .. })
            if *field != ast::DateTimeField::Second && value.to_string().contains('.') =>
        {
            return not_impl_err!(
                "interval {value} {field} is not supported; put the unit in the quotes"
            );
        }
        // Without parentheses, DataFusion negates only the first field of the literal.
        ast::Expr::UnaryOp { expr: operand, .. } if matches!(**operand, ast::Expr::Interval(_)) => {
            **operand = ast::Expr::Nested(Box::new(take(operand)));
        }
        _ => {}
    }
    Ok(())
}

fn keep_fraction_of_seconds(expr: &mut ast::Expr) -> Result<()> {
    let is_numeric = matches!(expr, ast::Expr::Extract { .. });
    let Some((field, time)) = as_extraction(expr) else { return Ok(()) };
    let divisor = match field.to_ascii_lowercase().trim_matches('\'') {
        "second" | "seconds" | "sec" | "secs" | "s" => "1e6",
        "millisecond" | "milliseconds" | "msec" | "ms" => "1e3",
        _ => return Ok(()),
    };

    // Unlike `extract`, `date_part` returns a double.
    let (field, cast) = if is_numeric { ("MICROSECOND", "") } else { ("microsecond", "::float8") };
    *expr = expand(&format!("(date_part('{field}', $1) / {divisor}{cast})"), &mut [time])?;
    Ok(())
}

/// Gives microseconds to a constant such as `'9999-12-31'::timestamp`, which is beyond the range of nanoseconds.
fn widen_distant_time(expr: &mut ast::Expr) {
    let (text, data_type) = match expr {
        ast::Expr::Cast { expr: operand, data_type, .. } => match &**operand {
            ast::Expr::Value(literal) => (&literal.value, data_type),
            _ => return,
        },
        ast::Expr::TypedString(typed) => (&typed.value.value, &mut typed.data_type),
        _ => return,
    };

    if let (ast::Value::SingleQuotedString(text), ast::DataType::Timestamp(precision @ None, _)) =
        (text, data_type)
        && let Some(year) = text.get(..4).and_then(|year| year.parse().ok())
        && !NANOSECOND_YEARS.contains(&year)
    {
        *precision = Some(6);
    }
}

/// Makes the field of `date_part` a bare literal in lowercase. The result's type depends on it.
fn normalize_field(expr: &mut ast::Expr) -> Result<()> {
    let ast::Expr::Function(ast::Function { name, args: FunctionArguments::List(list), .. }) = expr
    else {
        return Ok(());
    };
    let ("date_part", [FunctionArg::Unnamed(FunctionArgExpr::Expr(field)), _]) =
        (builtin_name(name).as_str(), &mut list.args[..])
    else {
        return Ok(());
    };

    let ast::Expr::Value(ast::ValueWithSpan {
        value: ast::Value::SingleQuotedString(text), ..
    }) = without_casts(field)
    else {
        return not_impl_err!(
            "the field of date_part must be a constant; write extract(hour FROM x)"
        );
    };
    *field = ast::Expr::value(ast::Value::SingleQuotedString(text.to_ascii_lowercase()));
    Ok(())
}

/// Rounds a cast to a type such as `timestamp(0)`, which Arrow would truncate.
fn round_to_precision(expr: &mut ast::Expr) -> Result<()> {
    let (ast::Expr::Cast { data_type, .. }
    | ast::Expr::TypedString(ast::TypedString { data_type, .. })) = expr
    else {
        return Ok(());
    };
    let coarse_type = data_type.to_string();
    let ast::DataType::Timestamp(Some(precision @ (0 | 3)), _) = data_type else { return Ok(()) };

    let unit = if *precision == 0 { "second" } else { "millisecond" };
    *precision = 6;
    let template =
        format!("date_bin(interval '1 {unit}', $1 + interval '0.5 {unit}')::{coarse_type}");
    *expr = expand(&template, &mut [expr])?;
    Ok(())
}

/// Returns the field and the operand of `extract` or `date_part`.
fn as_extraction(expr: &mut ast::Expr) -> Option<(String, &mut ast::Expr)> {
    match expr {
        ast::Expr::Extract { field, expr, .. } => Some((field.to_string(), expr)),
        ast::Expr::Function(ast::Function {
            name, args: FunctionArguments::List(list), ..
        }) => {
            let [field, FunctionArg::Unnamed(FunctionArgExpr::Expr(time))] = &mut list.args[..]
            else {
                return None;
            };
            (builtin_name(name) == "date_part").then(|| (field.to_string(), time))
        }
        _ => None,
    }
}

/// Plans the operators that take an interval.
#[derive(Debug)]
pub(super) struct TimeOperators;

impl ExprPlanner for TimeOperators {
    fn plan_binary_op(
        &self,
        expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        if !matches!(expr.op, Plus | Minus | Multiply | Divide | Eq | NotEq | Lt | LtEq | Gt | GtEq)
        {
            return Ok(PlannerResult::Original(expr));
        }
        let (Ok(left_type), Ok(right_type)) =
            (expr.left.get_type(schema), expr.right.get_type(schema))
        else {
            return Ok(PlannerResult::Original(expr));
        };

        let RawBinaryExpr { op, left, right } = expr;
        let is_untyped = |data_type: &DataType| data_type.is_string() || data_type.is_null();
        let is_factor = |data_type: &DataType| data_type.is_numeric() || is_untyped(data_type);
        let planned = match (&left_type, &op, &right_type) {
            (interval, Multiply, factor) if is_interval(interval) && is_factor(factor) => {
                scale(left, Operation::Multiply, right)
            }
            (factor, Multiply, interval) if is_interval(interval) && is_factor(factor) => {
                scale(right, Operation::Multiply, left)
            }
            (interval, Divide, divisor) if is_interval(interval) && is_factor(divisor) => {
                scale(left, Operation::Divide, right)
            }
            (Timestamp(..), Plus, step) if is_untyped(step) => shift(left, &left_type, right),
            (Date32 | Timestamp(..), Plus, step) if is_interval(step) => {
                shift(left, &left_type, right)
            }
            (step, Plus, Date32 | Timestamp(..)) if is_interval(step) => {
                shift(right, &right_type, left)
            }
            (Date32 | Timestamp(..), Minus, step) if is_interval(step) => {
                shift(left, &left_type, -cast(right, INTERVAL))
            }
            (Timestamp(_, zone), Minus, text) if text.is_string() => {
                left - cast(right, Timestamp(Microsecond, zone.clone()))
            }
            (a, _, b)
                if (is_interval(a) && b.is_string())
                    || (a.is_string() && is_interval(b))
                    || (is_interval(a) && is_interval(b) && matches!(op, Plus | Minus)) =>
            {
                let typed =
                    RawBinaryExpr { op, left: cast(left, INTERVAL), right: cast(right, INTERVAL) };
                return Ok(PlannerResult::Original(typed));
            }
            _ => return Ok(PlannerResult::Original(RawBinaryExpr { op, left, right })),
        };
        Ok(PlannerResult::Planned(planned))
    }
}

fn scale(interval: Expr, operation: Operation, number: Expr) -> Expr {
    operation.call(vec![cast(interval, INTERVAL), cast(number, Float64)], INTERVAL)
}

/// Adds an interval to a time, in a unit that is fine enough for the result.
fn shift(time: Expr, time_type: &DataType, step: Expr) -> Expr {
    let result_type = match time_type {
        Timestamp(unit, zone) => Timestamp(Microsecond.max(*unit), zone.clone()),
        _ => Timestamp(Microsecond, None),
    };
    let time = if *time_type == result_type { time } else { cast(time, result_type.clone()) };
    let step = cast(step, INTERVAL);
    if has_offset(&result_type) {
        Operation::Add.call(vec![time, step], result_type)
    } else {
        time + step
    }
}
