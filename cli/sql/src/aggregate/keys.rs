//! Sorts, groups and compares floats and intervals by their value.
//!
//! DataFusion uses their bits. That separates -0 from 0 and `1 day` from `24 hours`, and puts a computed NaN before all
//! numbers. A key whose value is not returned is therefore [normalized](normalize), and any other is replaced by a
//! [representative](represent) of all equal values.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::kernels::cmp;
use datafusion::arrow::compute::nullif;
use datafusion::arrow::datatypes::{DataType, Float64Type, IntervalMonthDayNanoType};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{JoinConstraint, Result};
use datafusion::logical_expr::expr::{InSubquery, SetComparison};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan, Projection, SortExpr};
use parking_lot::Mutex;

use super::accumulators::canonical;
use super::intervals;
use crate::kernel::{Kernel, cast};
use crate::rules::{Context, compared_operands};
use crate::values::intervals::{INTERVAL, out_of_range, split_days, total_nanos};

/// Corrects the keys of each plan node.
pub(super) fn correct_nodes(plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|mut node| {
        let context = &Context::new(&node, config);
        match &mut node {
            LogicalPlan::Sort(sort) => normalize(sort_keys(&mut sort.expr), context),
            LogicalPlan::Distinct(Distinct::On(distinct)) => {
                normalize(&mut distinct.on_expr, context);
                normalize(distinct.sort_expr.iter_mut().flat_map(|keys| sort_keys(keys)), context);
            }
            LogicalPlan::Distinct(Distinct::All(input)) => {
                map_intervals(input, |key| represent(key, context))?;
            }
            LogicalPlan::Join(join) => {
                for (left, right) in
                    join.on.iter_mut().filter(|(left, _)| context.type_of(left) == INTERVAL)
                {
                    normalize([left, right], context);
                    // The keys of `USING` would have to remain columns.
                    join.join_constraint = JoinConstraint::On;
                }
            }
            LogicalPlan::Projection(projection) => {
                for output in &mut projection.expr {
                    if may_be_other_nan(output, &projection.input)
                        && context.type_of(output).is_floating()
                    {
                        represent(output, context);
                    }
                }
            }
            LogicalPlan::Aggregate(aggregate) => {
                for key in aggregate.group_expr.iter_mut() {
                    represent_groups(key, &aggregate.input, context);
                }
            }
            _ => return Ok(Transformed::no(node)),
        }
        Ok(Transformed::yes(node))
    });
    rewritten.data()
}

/// Corrects the keys and the compared operands of an expression.
pub(super) fn correct_operands(expr: &mut Expr, context: &Context) -> Result<()> {
    match expr {
        Expr::WindowFunction(call) => {
            normalize(&mut call.params.partition_by, context);
            normalize(sort_keys(&mut call.params.order_by), context);
        }
        Expr::AggregateFunction(call)
            if call.params.distinct && call.params.order_by.is_empty() =>
        {
            for argument in &mut call.params.args {
                if context.type_of(argument) == INTERVAL {
                    represent(argument, context)
                } else {
                    normalize([argument], context)
                }
            }
        }
        // With DISTINCT, the sort keys must equal the arguments.
        Expr::AggregateFunction(call) if !call.params.distinct => {
            normalize(sort_keys(&mut call.params.order_by), context);
        }
        Expr::InSubquery(InSubquery { expr, subquery, .. })
        | Expr::SetComparison(SetComparison { expr, subquery, .. })
            if context.type_of(expr) == INTERVAL =>
        {
            normalize([expr.as_mut()], context);
            map_intervals(&mut subquery.subquery, |member| normal_interval().wrap(member))?;
        }
        Expr::ScalarFunction(call) if call.name() == "nullif" => {
            let value_type = context.type_of(&call.args[0]);
            if value_type == INTERVAL || value_type.is_floating() {
                *expr = Kernel::binary("nullif_equal", nullif_equal)
                    .nullable()
                    .call(mem::take(&mut call.args));
            }
        }
        Expr::Case(_) => normalize(compared_operands(expr), context),
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least") => {
            if context.type_of(&call.args[0]) == INTERVAL {
                call.args.iter_mut().for_each(pack_interval);
                unpack_interval(expr);
            } else if context.type_of(&call.args[0]).is_floating() {
                call.args.iter_mut().for_each(|float| one_nan().wrap(float));
            }
        }
        _ => {
            // Comparisons of columns must stay as they are, so that the tablets can evaluate them.
            let is_affected =
                |operand: &&mut Expr| is_computed(operand) || context.type_of(operand) == INTERVAL;
            normalize(compared_operands(expr).into_iter().filter(is_affected), context);
        }
    }
    Ok(())
}

fn sort_keys(order: &mut [SortExpr]) -> impl Iterator<Item = &mut Expr> {
    order.iter_mut().map(|key| &mut key.expr)
}

fn is_computed(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => is_computed(&alias.expr),
        Expr::Cast(cast) => is_computed(&cast.expr),
        Expr::BinaryExpr(_) | Expr::Negative(_) | Expr::ScalarFunction(_) | Expr::Case(_) => true,
        _ => false,
    }
}

/// Recognizes the values that a plan node computes or takes from an aggregate. All stored NaNs are the same.
fn may_be_other_nan(expr: &Expr, input: &LogicalPlan) -> bool {
    match expr {
        Expr::Alias(alias) => may_be_other_nan(&alias.expr, input),
        Expr::Column(column) => {
            column.relation.is_none()
                && matches!(input, LogicalPlan::Aggregate(_) | LogicalPlan::Window(_))
        }
        _ => is_computed(expr),
    }
}

/// Makes floats [`canonical`], and expresses intervals as days and less than 24 hours.
fn normalize<'a>(keys: impl IntoIterator<Item = &'a mut Expr>, context: &Context) {
    for key in keys {
        match context.type_of(key) {
            INTERVAL => normal_interval().wrap(key),
            other if other.is_floating() => Kernel::float("canonical", canonical).wrap(key),
            _ => {}
        }
    }
}

fn represent_groups(group: &mut Expr, input: &LogicalPlan, context: &Context) {
    use datafusion::logical_expr::GroupingSet::{Cube, GroupingSets, Rollup};
    let keys: Vec<_> = match group {
        Expr::GroupingSet(Rollup(keys) | Cube(keys)) => keys.iter_mut().collect(),
        Expr::GroupingSet(GroupingSets(sets)) => sets.iter_mut().flatten().collect(),
        key => vec![key],
    };

    for key in keys {
        if may_be_other_nan(key, input) || context.type_of(key) == INTERVAL {
            represent(key, context);
        }
    }
}

/// Replaces every NaN with the same one, and an interval with the first one of its length. The name remains.
fn represent(key: &mut Expr, context: &Context) {
    let kernel = match context.type_of(key) {
        INTERVAL => first_interval(),
        other if other.is_floating() => one_nan(),
        _ => return,
    };

    let name = NamePreserver::new_for_projection().save(key);
    *key = name.restore(kernel.call(vec![mem::take(key).unalias()]));
}

/// Changes the intervals among the columns of a plan.
fn map_intervals(plan: &mut Arc<LogicalPlan>, map: impl Fn(&mut Expr)) -> Result<()> {
    let schema = plan.schema();
    if !schema.fields().iter().any(|field| *field.data_type() == INTERVAL) {
        return Ok(());
    }

    let mut columns: Vec<_> = schema.iter().map(Expr::from).collect();
    let typed = columns.iter_mut().zip(schema.fields());
    typed.filter(|(_, field)| *field.data_type() == INTERVAL).for_each(|(column, _)| map(column));
    *plan = Arc::new(LogicalPlan::Projection(Projection::try_new(columns, plan.clone())?));
    Ok(())
}

fn pack_interval(interval: &mut Expr) {
    let kernel = Kernel::unary("pack_interval", |intervals| Ok(intervals::pack_ordered(intervals)));
    kernel.returning(intervals::PACKED).wrap(interval);
}

fn unpack_interval(packed: &mut Expr) {
    Kernel::unary("unpack_interval", intervals::unpack_ordered).returning(INTERVAL).wrap(packed);
}

fn one_nan() -> Kernel {
    Kernel::float("one_nan", |number| if number.is_nan() { f64::NAN } else { number })
}

fn normal_interval() -> Kernel {
    Kernel::unary("normalize_interval", |intervals| Ok(Arc::new(normalize_intervals(intervals)?)))
}

fn normalize_intervals(intervals: &ArrayRef) -> Result<IntervalMonthDayNanoArray> {
    let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
    Ok(intervals
        .try_unary(|interval| split_days(total_nanos(interval)).ok_or_else(out_of_range))?)
}

/// The function holds one entry for each group, so its memory is a part of what the grouping needs.
fn first_interval() -> Kernel {
    let by_length = Mutex::new(HashMap::new());
    Kernel::unary("first_interval", move |intervals| {
        let mut by_length = by_length.lock();
        let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>().iter();
        let firsts = intervals
            .map(|interval| Some(*by_length.entry(total_nanos(interval?)).or_insert(interval?)));
        Ok(Arc::new(firsts.collect::<IntervalMonthDayNanoArray>()))
    })
}

fn nullif_equal(values: &ArrayRef, others: &ArrayRef) -> Result<ArrayRef> {
    let normal = |values: &ArrayRef| -> Result<ArrayRef> {
        if *values.data_type() == INTERVAL {
            return Ok(Arc::new(normalize_intervals(values)?));
        }
        let doubles = cast(values, &DataType::Float64)?;
        Ok(Arc::new(doubles.as_primitive::<Float64Type>().unary::<_, Float64Type>(canonical)))
    };
    Ok(nullif(values, &cmp::eq(&normal(values)?, &normal(others)?)?)?)
}
