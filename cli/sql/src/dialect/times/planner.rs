//! Corrects expressions on times before DataFusion determines their types.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::DataType::{self, Date32, Duration, Float64, Timestamp};
use datafusion::arrow::datatypes::TimeUnit::Microsecond;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator::{
    Divide, Eq, Gt, GtEq, Lt, LtEq, Minus, Multiply, NotEq, Plus,
};
use datafusion::sql::sqlparser::ast::{self, FunctionArg, FunctionArgExpr, FunctionArguments};

use super::functions::Operation;
use super::{INTERVAL, has_offset, is_interval};
use crate::dialect::syntax::{builtin_name, expand, stop_on_error, take};
use crate::values::times::spell_out_clock;

/// Rewrites literals such as `interval '01:30'`, and keeps the fraction of extracted seconds.
pub fn rewrite_syntax(statement: &mut ast::Statement) -> Result<()> {
    ast::visit_expressions_mut(statement, |expr| {
        if let ast::Expr::Interval(ast::Interval { value, leading_field: None, .. }) = expr
            && let ast::Expr::Value(literal) = value.as_mut()
            && let ast::Value::SingleQuotedString(text) = &mut literal.value
        {
            *text = spell_out_clock(text);
        } else if let ast::Expr::UnaryOp { expr: operand, .. } = expr
            && matches!(**operand, ast::Expr::Interval(_))
        {
            // Without parentheses, DataFusion negates only the first field of the literal.
            **operand = ast::Expr::Nested(Box::new(take(operand)));
        } else if let is_numeric = matches!(expr, ast::Expr::Extract { .. })
            && let Some((field, time)) = as_extraction(expr)
        {
            let divisor = match field.to_ascii_lowercase().trim_matches('\'') {
                "second" | "seconds" | "sec" | "secs" | "s" => "1e6",
                "millisecond" | "milliseconds" | "msec" | "ms" => "1e3",
                _ => return ControlFlow::Continue(()),
            };

            // Unlike `extract`, `date_part` returns a double.
            let cast = if is_numeric { "" } else { "::float8" };
            let template = &format!("(date_part('microsecond', $1) / {divisor}{cast})");
            *expr = stop_on_error(expand(template, &mut [time]))?;
        }
        ControlFlow::Continue(())
    })
    .break_value()
    .map_or(Ok(()), Err)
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
                scale(left, interval, Operation::Multiply, right)
            }
            (factor, Multiply, interval) if is_interval(interval) && is_factor(factor) => {
                scale(right, interval, Operation::Multiply, left)
            }
            (interval, Divide, divisor) if is_interval(interval) && is_factor(divisor) => {
                scale(left, interval, Operation::Divide, right)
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
            (a, _, b) if (is_interval(a) && b.is_string()) || (a.is_string() && is_interval(b)) => {
                let typed =
                    RawBinaryExpr { op, left: cast(left, INTERVAL), right: cast(right, INTERVAL) };
                return Ok(PlannerResult::Original(typed));
            }
            _ => return Ok(PlannerResult::Original(RawBinaryExpr { op, left, right })),
        };
        Ok(PlannerResult::Planned(planned))
    }
}

fn scale(interval: Expr, interval_type: &DataType, operation: Operation, number: Expr) -> Expr {
    let scaled = operation.call(vec![cast(interval, INTERVAL), cast(number, Float64)], INTERVAL);
    match interval_type {
        Duration(_) => Operation::Convert.call(vec![scaled], Duration(Microsecond)),
        _ => scaled,
    }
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
