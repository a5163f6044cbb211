//! Sorts, partitions and compares floats by their value.
//!
//! DataFusion uses their bits, which separates -0 from 0, and puts a computed NaN before all numbers.

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Between, BinaryExpr, Expr, LogicalPlan, Operator};

use super::accumulators::canonical;
use crate::kernel::Kernel;
use crate::rules::Context;

/// Makes floats [`canonical`] where a plan node compares them. The selected values keep their sign.
pub(super) fn order_nodes(plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|mut node| {
        let context = Context::new(&node, config);
        match &mut node {
            LogicalPlan::Sort(sort) => {
                canonicalize(sort.expr.iter_mut().map(|key| &mut key.expr), &context);
            }
            LogicalPlan::Projection(projection) => {
                unify_nans(&mut projection.expr, &projection.input, &context);
            }
            LogicalPlan::Aggregate(aggregate) => {
                unify_nans(&mut aggregate.group_expr, &aggregate.input, &context);
            }
            _ => return Ok(Transformed::no(node)),
        }
        Ok(Transformed::yes(node))
    });
    rewritten.data()
}

/// Makes floats [`canonical`] where an expression compares them.
pub(super) fn order_operands(expr: &mut Expr, context: &Context) -> Result<()> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match expr {
        Expr::WindowFunction(call) => {
            canonicalize(&mut call.params.partition_by, context);
            canonicalize(call.params.order_by.iter_mut().map(|key| &mut key.expr), context);
        }
        Expr::AggregateFunction(call)
            if call.params.distinct && call.params.order_by.is_empty() =>
        {
            canonicalize(&mut call.params.args, context);
        }
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
            right,
        }) => {
            let operands = [left, right].map(Box::as_mut);
            canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), context);
        }
        Expr::Between(Between { expr, low, high, .. }) => {
            let operands = [expr, low, high].map(Box::as_mut);
            canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), context);
        }
        Expr::InList(list) if is_computed(&list.expr) => unify_nan(&mut list.expr, context),
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least") => {
            call.args.iter_mut().for_each(|argument| unify_nan(argument, context));
        }
        _ => {}
    }
    Ok(())
}

/// Comparisons of columns must stay as they are, so that the tablets can evaluate them.
fn is_computed(expr: &Expr) -> bool {
    match expr {
        Expr::Cast(cast) => is_computed(&cast.expr),
        Expr::BinaryExpr(_) | Expr::Negative(_) | Expr::ScalarFunction(_) | Expr::Case(_) => true,
        _ => false,
    }
}

/// Gives the floats that a plan node computes, or takes from an aggregate, the NaN that stored floats have.
fn unify_nans(outputs: &mut [Expr], input: &LogicalPlan, context: &Context) {
    let follows_aggregate = matches!(input, LogicalPlan::Aggregate(_) | LogicalPlan::Window(_));
    for output in outputs {
        let name = NamePreserver::new_for_projection().save(output);
        let value = match &mut *output {
            Expr::Alias(alias) => alias.expr.as_mut(),
            other => other,
        };

        let is_aggregate =
            follows_aggregate && value.try_as_col().is_some_and(|column| column.relation.is_none());
        if is_aggregate || is_computed(value) {
            unify_nan(value, context);
            *output = name.restore(std::mem::take(output));
        }
    }
}

fn unify_nan(value: &mut Expr, context: &Context) {
    if context.type_of(value).is_floating() {
        Kernel::float("one_nan", |number| if number.is_nan() { f64::NAN } else { number })
            .wrap(value);
    }
}

fn canonicalize<'a>(operands: impl IntoIterator<Item = &'a mut Expr>, context: &Context) {
    for operand in operands {
        if context.type_of(operand).is_floating() {
            Kernel::float("canonical", canonical).wrap(operand);
        }
    }
}
