//! Chooses the common type of times before DataFusion's type coercion, and corrects casts and comparisons after it.

use std::mem;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType::{
    self, Date32, Duration, Float64, Int32, Interval, Timestamp,
};
use datafusion::arrow::datatypes::TimeUnit::{Microsecond, Nanosecond};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::expr::{InSubquery, ScalarFunction, SetComparison};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Cast, Expr, ExprSchemable as _, LogicalPlan, Operator, Projection, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;

use super::functions::Operation;
use super::{INTERVAL, frames, has_offset, is_interval};
use crate::rules::{retype, rewrite_expressions};
use crate::values::times::complete_timestamp;

/// Wraps DataFusion's rule for type coercion.
#[derive(Debug)]
pub(super) struct CoerceTimes(pub(super) Arc<dyn AnalyzerRule + Send + Sync>);

impl AnalyzerRule for CoerceTimes {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        let unified = retype(plan, config, |node, context| {
            rewrite_expressions(node, &|expr| Ok(unify(expr, &context.schema)))
        })?;

        let corrected =
            self.0.analyze(unified, config)?.transform_up_with_subqueries(|mut node| {
                let schema = merge_schema(&node.inputs());
                if let LogicalPlan::Sort(sort) = &mut node {
                    normalize_intervals(sort.expr.iter_mut().map(|key| &mut key.expr), &schema);
                } else if matches!(node, LogicalPlan::Window(_)) {
                    node = frames::protect(node, &schema)?;
                }
                Ok(Transformed::yes(
                    rewrite_expressions(node, &|expr| correct(expr, &schema))?.data,
                ))
            })?;
        Ok(corrected.data)
    }
}

/// Casts the arguments of a series of times to the only types that DataFusion accepts.
pub fn type_series_arguments(arguments: &mut [Expr], config: &ConfigOptions) {
    let [start, end, step] = arguments else { return };
    let types = [&start, &end].map(|bound| type_of(bound, &DFSchema::empty()));
    let zone = match types {
        [Timestamp(_, Some(zone)), _] | [_, Timestamp(_, Some(zone))] => Some(zone),
        [Timestamp(..), _] | [_, Timestamp(..)] => None,
        [Date32, _] | [_, Date32] => config.execution.time_zone.as_deref().map(Arc::from),
        _ => return,
    };

    for bound in [start, end] {
        *bound = cast(mem::take(bound), Timestamp(Nanosecond, zone.clone()));
    }
    *step = cast(mem::take(step), INTERVAL);
}

/// Returns the type of an expression, and leaves any error for DataFusion to report.
fn type_of(expr: &Expr, schema: &DFSchema) -> DataType {
    expr.get_type(schema).unwrap_or(DataType::Null)
}

/// Returns the operands that an expression compares with each other.
fn compared_operands(expr: &mut Expr) -> Vec<&mut Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match expr {
        Expr::BinaryExpr(binary)
            if matches!(
                binary.op,
                Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom
            ) =>
        {
            vec![&mut binary.left, &mut binary.right]
        }
        Expr::Between(range) => vec![&mut range.expr, &mut range.low, &mut range.high],
        Expr::InList(list) => [list.expr.as_mut()].into_iter().chain(&mut list.list).collect(),
        Expr::Case(case) if case.expr.is_some() => {
            let values = case.when_then_expr.iter_mut().map(|(value, _)| value);
            values.chain(&mut case.expr).map(Box::as_mut).collect()
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least" | "nullif") => {
            call.args.iter_mut().collect()
        }
        _ => Vec::new(),
    }
}

/// Casts the operands for which DataFusion would choose no common type, or one without the zone.
fn unify(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let mut is_changed = unify_operands(compared_operands(&mut expr), schema);
    let operands = match &mut expr {
        Expr::BinaryExpr(binary) if binary.op == Operator::Minus => {
            vec![binary.left.as_mut(), binary.right.as_mut()]
        }
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, result)| result);
            results.chain(&mut case.else_expr).map(Box::as_mut).collect()
        }
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            ("coalesce" | "make_array", arguments) => arguments.iter_mut().collect(),
            ("date_bin", [_, time, origin]) => {
                if let Timestamp(_, zone @ Some(_)) = type_of(time, schema) {
                    *origin = cast(mem::take(origin), Timestamp(Nanosecond, zone));
                    is_changed = true;
                }
                vec![time, origin]
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    };

    is_changed |= unify_operands(operands, schema);
    Transformed::new_transformed(expr, is_changed)
}

/// Casts local times next to a `timestamptz`, and strings next to an interval. Returns whether there were any.
fn unify_operands(operands: Vec<&mut Expr>, schema: &DFSchema) -> bool {
    let types: Vec<_> = operands.iter().map(|operand| type_of(operand, schema)).collect();
    let zoned_type = types.iter().find(|data_type| matches!(data_type, Timestamp(_, Some(_))));
    let has_interval = types.iter().any(is_interval);

    let mut is_changed = false;
    for (operand, source) in operands.into_iter().zip(&types) {
        let target = match (source, zoned_type) {
            (Date32, Some(Timestamp(_, zone))) => Timestamp(Microsecond, zone.clone()),
            (Timestamp(unit, None), Some(Timestamp(_, zone))) => Timestamp(*unit, zone.clone()),
            _ if has_interval && source.is_string() => INTERVAL,
            _ => continue,
        };
        *operand = cast(mem::take(operand), target);
        is_changed = true;
    }
    is_changed
}

/// Corrects a coerced expression, without changing its type.
fn correct(mut expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    normalize_intervals(compared_operands(&mut expr), schema);
    match &mut expr {
        Expr::Cast(cast) => correct_cast(cast, schema),
        Expr::ScalarFunction(call) => expr = correct_call(call, schema)?.unwrap_or(expr),
        Expr::AggregateFunction(call) => {
            normalize_intervals(call.params.order_by.iter_mut().map(|key| &mut key.expr), schema);
            if matches!(call.func.name(), "min" | "max") {
                normalize_intervals(&mut call.params.args, schema);
            }
        }
        Expr::WindowFunction(call) => {
            normalize_intervals(call.params.order_by.iter_mut().map(|key| &mut key.expr), schema);
            if matches!(call.fun.name(), "min" | "max") {
                normalize_intervals(&mut call.params.args, schema);
            }
        }
        Expr::InSubquery(InSubquery { expr, subquery, .. })
        | Expr::SetComparison(SetComparison { expr, subquery, .. })
            if type_of(expr, schema) == INTERVAL =>
        {
            let input = subquery.subquery.clone();
            let mut outputs: Vec<_> = input.schema().iter().map(Expr::from).collect();
            normalize_intervals(&mut outputs, input.schema());
            normalize_intervals([expr.as_mut()], schema);
            subquery.subquery =
                Arc::new(LogicalPlan::Projection(Projection::try_new(outputs, input)?));
        }
        _ => {}
    }
    Ok(Transformed::yes(expr))
}

fn normalize_intervals<'a>(operands: impl IntoIterator<Item = &'a mut Expr>, schema: &DFSchema) {
    for operand in operands {
        if type_of(operand, schema) == INTERVAL {
            *operand = Operation::Normalize.call(vec![mem::take(operand)], INTERVAL);
        }
    }
}

/// Converts the operand of a cast. The cast remains and changes at most the unit, which a scan can undo.
fn correct_cast(Cast { expr, field }: &mut Cast, schema: &DFSchema) {
    let target = field.data_type();
    if !target.is_temporal() {
        return;
    }
    if let Some(text) = expr.as_literal().and_then(|value| value.try_as_str()?)
        && let Some(completed) = complete_timestamp(text, target)
    {
        **expr = lit(completed);
    }

    let source = type_of(expr, schema);
    let converted_type = match (&source, target) {
        (Date32, Timestamp(_, zone)) if has_offset(target) => Timestamp(Microsecond, zone.clone()),
        (Timestamp(unit, None), Timestamp(_, zone)) if has_offset(target) => {
            Timestamp(*unit, zone.clone())
        }
        (Timestamp(unit, _), Timestamp(_, None)) if has_offset(&source) => Timestamp(*unit, None),
        (_, Interval(_)) if source.is_string() || matches!(source, Duration(_)) => INTERVAL,
        _ => return,
    };
    **expr = Operation::Convert.call(vec![mem::take(expr.as_mut())], converted_type);
}

/// Changes a call in place, or returns its replacement.
fn correct_call(call: &mut ScalarFunction, schema: &DFSchema) -> Result<Option<Expr>> {
    Ok(match (call.func.name(), &mut call.args[..]) {
        ("to_timestamp", [seconds]) if type_of(seconds, schema).is_numeric() => {
            let result_type = call.func.return_type(&[Float64])?;
            Some(Operation::Convert.call(vec![cast(mem::take(seconds), Float64)], result_type))
        }
        ("date_part", [Expr::Literal(field, _), operand])
            if is_interval(&type_of(operand, schema)) =>
        {
            let interval = Operation::Convert.call(vec![mem::take(operand)], INTERVAL);
            match field.to_string().to_ascii_lowercase().trim_matches('\'') {
                "epoch" => Some(Operation::Epoch.call(vec![interval], Float64)),
                "microsecond" | "microseconds" => {
                    Some(Operation::Microseconds.call(vec![interval], Int32))
                }
                _ => {
                    *operand = interval;
                    None
                }
            }
        }
        _ => None,
    })
}
