//! Chooses the common type of times before DataFusion's type coercion, and corrects casts and calls after it.

use std::mem;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType::{
    self, Binary, Date32, Duration, Float64, Int32, Int64, Interval, List, Time64, Timestamp,
};
use datafusion::arrow::datatypes::TimeUnit::{Microsecond, Nanosecond};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::config::ConfigOptions;
use datafusion::functions::expr_fn::encode;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Cast, Expr, ExprSchemable as _, LogicalPlan, Operator, Values, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;

use super::functions::{Operation, convert};
use super::{frames, has_offset, patterns};
use crate::kernel::{Kernel, map_elements};
use crate::rules::{self, Context, compared_operands, retype, rewrite_expressions};
use crate::values::intervals::{INTERVAL, is_interval};
use crate::values::times::complete_timestamp;

/// Wraps DataFusion's rule for type coercion.
#[derive(Debug)]
pub(super) struct CoerceTimes(pub(super) Arc<dyn AnalyzerRule + Send + Sync>);

impl AnalyzerRule for CoerceTimes {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        let unified = retype(plan, config, |node, context| match node {
            LogicalPlan::Values(values) => {
                check_values(&values).map(|()| Transformed::no(LogicalPlan::Values(values)))
            }
            _ => rewrite_expressions(node, &|expr| Ok(unify(expr, context))),
        })?;

        let framed = self.0.analyze(unified, config)?.transform_up_with_subqueries(|node| {
            if !matches!(node, LogicalPlan::Window(_)) {
                return Ok(Transformed::no(node));
            }
            let schema = merge_schema(&node.inputs());
            frames::protect(node, &schema).map(Transformed::yes)
        })?;
        rules::correct(framed.data, config, &[correct, patterns::correct])
    }
}

/// Rejects a column with dates and times of a zone. The planner has already cast them to a type without the zone.
fn check_values(list: &Values) -> Result<()> {
    for position in 0..list.schema.fields().len() {
        let casts = list.values.iter().filter_map(|row| match &row[position] {
            Expr::Cast(cast) if matches!(cast.field.data_type(), Timestamp(_, None)) => {
                Some(&cast.expr)
            }
            _ => None,
        });
        let sources: Vec<_> = casts.map(|operand| type_of(operand, &DFSchema::empty())).collect();
        if sources.contains(&Date32)
            && sources.iter().any(|source| matches!(source, Timestamp(_, Some(_))))
        {
            return not_impl_err!(
                "VALUES does not support a date and a timestamptz in one column; cast the date"
            );
        }
    }
    Ok(())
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

/// Casts the operands for which DataFusion would choose no common type, or one without the zone.
fn unify(mut expr: Expr, context: &Context) -> Transformed<Expr> {
    let schema = &context.schema;
    let mut is_changed = unify_operands(compared_operands(&mut expr), schema);
    let operands = match &mut expr {
        Expr::BinaryExpr(binary) if binary.op == Operator::Minus => {
            vec![binary.left.as_mut(), binary.right.as_mut()]
        }
        Expr::AggregateFunction(call) => {
            is_changed |= split_addend(call.func.name(), &mut call.params.args, schema);
            Vec::new()
        }
        Expr::WindowFunction(call) => {
            is_changed |= split_addend(call.fun.name(), &mut call.params.args, schema);
            for key in &mut call.params.order_by {
                is_changed |= replace_frame_key(&mut key.expr, schema);
            }
            Vec::new()
        }
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, result)| result);
            results.chain(&mut case.else_expr).map(Box::as_mut).collect()
        }
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            ("coalesce" | "make_array", arguments) => arguments.iter_mut().collect(),
            ("date_trunc" | "date_bin", [_, date, origin @ ..])
                if type_of(date, schema) == Date32 =>
            {
                for time in [date].into_iter().chain(origin) {
                    *time =
                        cast(mem::take(time), Timestamp(Microsecond, Some(context.zone.into())));
                }
                return Transformed::yes(expr);
            }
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

/// Replaces a key over which DataFusion has no frames with one that has the same order. Returns whether it has.
fn replace_frame_key(key: &mut Expr, schema: &DFSchema) -> bool {
    *key = match type_of(key, schema) {
        Binary => encode(mem::take(key), lit("hex")),
        Duration(_) | Time64(_) => cast(mem::take(key), Int64),
        INTERVAL => {
            cast(Operation::Convert.call(vec![mem::take(key)], Duration(Microsecond)), Int64)
        }
        _ => return false,
    };
    true
}

/// Casts a duration that is summed or averaged, so that its days and hours are added separately.
fn split_addend(function: &str, arguments: &mut [Expr], schema: &DFSchema) -> bool {
    let ("sum" | "avg", [addend]) = (function, arguments) else { return false };
    let is_duration = matches!(type_of(addend, schema), Duration(_));
    if is_duration {
        *addend = cast(mem::take(addend), INTERVAL);
    }
    is_duration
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
fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    match expr {
        Expr::Cast(cast) => correct_cast(cast, &context.schema),
        Expr::ScalarFunction(call) => {
            if let Some(replacement) = correct_call(call, &context.schema)? {
                *expr = replacement;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Converts the operand of a cast. The cast remains and changes at most the unit, which a scan can undo.
fn correct_cast(Cast { expr, field }: &mut Cast, schema: &DFSchema) {
    let target = field.data_type();
    if let (List(source), List(element)) = (type_of(expr, schema), target)
        && element.data_type().is_temporal()
        && source.data_type() != element.data_type()
    {
        let element = element.data_type().clone();
        let kernel = Kernel::unary("convert_times", move |lists| {
            map_elements(lists, &|times| convert(times, &element))
        });
        return kernel.returning(target.clone()).wrap(expr);
    }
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
        (_, Date32 | Timestamp(..)) if source.is_string() && expr.as_literal().is_none() => {
            target.clone()
        }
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
        // A double would round the nanoseconds before they are divided.
        ("date_part", [Expr::Literal(field, _), time])
            if field.to_string().to_ascii_lowercase().contains("epoch")
                && matches!(type_of(time, schema), Timestamp(Nanosecond, _)) =>
        {
            if let Timestamp(_, zone) = type_of(time, schema) {
                *time = cast(mem::take(time), Timestamp(Microsecond, zone));
            }
            None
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
