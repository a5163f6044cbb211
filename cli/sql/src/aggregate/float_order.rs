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
        let rewritten = plan.transform_up_with_subqueries(|node| {
            let LogicalPlan::Sort(mut sort) = node else { return Ok(Transformed::no(node)) };
            canonicalize(sort.expr.iter_mut().map(|key| &mut key.expr), sort.input.schema())?;
            Ok(Transformed::yes(LogicalPlan::Sort(sort)))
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
