//! Sorts, partitions and compares floats by their value.
//!
//! DataFusion uses their bits, which separates -0 from 0, and puts a computed NaN before all numbers.

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    Between, BinaryExpr, Expr, ExprSchemable as _, LogicalPlan, Operator,
};
use datafusion::optimizer::AnalyzerRule;

use super::float_map::FloatMap;

/// Makes floats [canonical](FloatMap::Canonical) where they are compared. The selected values keep their sign.
#[derive(Debug)]
pub(super) struct OrderFloats;

impl AnalyzerRule for OrderFloats {
    fn name(&self) -> &str {
        "order_floats_in_sorts"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let rewritten = plan.transform_up_with_subqueries(|mut node| {
            match &mut node {
                LogicalPlan::Sort(sort) => {
                    canonicalize(
                        sort.expr.iter_mut().map(|key| &mut key.expr),
                        sort.input.schema(),
                    )?;
                }
                LogicalPlan::Projection(projection) => {
                    unify_nans(&mut projection.expr, &projection.input)?;
                }
                LogicalPlan::Aggregate(aggregate) => {
                    unify_nans(&mut aggregate.group_expr, &aggregate.input)?;
                }
                _ => return Ok(Transformed::no(node)),
            }
            Ok(Transformed::yes(node))
        });
        rewritten.data()
    }
}

impl FunctionRewrite for OrderFloats {
    fn name(&self) -> &str {
        "order_floats_in_expressions"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        match &mut expr {
            Expr::WindowFunction(call) => {
                canonicalize(&mut call.params.partition_by, schema)?;
                canonicalize(call.params.order_by.iter_mut().map(|key| &mut key.expr), schema)?;
            }
            Expr::AggregateFunction(call)
                if call.params.distinct && call.params.order_by.is_empty() =>
            {
                canonicalize(&mut call.params.args, schema)?;
            }
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
                right,
            }) => {
                let operands = [left, right].map(Box::as_mut);
                canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), schema)?;
            }
            Expr::Between(Between { expr, low, high, .. }) => {
                let operands = [expr, low, high].map(Box::as_mut);
                canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), schema)?;
            }
            Expr::InList(list) if is_computed(&list.expr) => {
                unify_nan(&mut list.expr, schema)?;
            }
            Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least") => {
                call.args.iter_mut().try_for_each(|argument| unify_nan(argument, schema))?;
            }
            _ => return Ok(Transformed::no(expr)),
        }
        Ok(Transformed::yes(expr))
    }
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
fn unify_nans(outputs: &mut [Expr], input: &LogicalPlan) -> Result<()> {
    let follows_aggregate = matches!(input, LogicalPlan::Aggregate(_) | LogicalPlan::Window(_));
    for output in outputs {
        let value = match output {
            Expr::Alias(alias) => alias.expr.as_mut(),
            _ => output,
        };
        let is_aggregate =
            follows_aggregate && value.try_as_col().is_some_and(|column| column.relation.is_none());
        if is_aggregate || is_computed(value) {
            unify_nan(value, input.schema())?;
        }
    }
    Ok(())
}

fn unify_nan(value: &mut Expr, schema: &DFSchema) -> Result<()> {
    if value.get_type(schema)?.is_floating() {
        *value = FloatMap::OneNan.call(std::mem::take(value));
    }
    Ok(())
}

fn canonicalize<'a>(
    operands: impl IntoIterator<Item = &'a mut Expr>,
    schema: &DFSchema,
) -> Result<()> {
    for operand in operands {
        if operand.get_type(schema)?.is_floating() {
            *operand = FloatMap::Canonical.call(std::mem::take(operand));
        }
    }
    Ok(())
}
