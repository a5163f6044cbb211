//! Runs DataFusion's simplifier without letting it merge `IN` lists.
//!
//! It treats two lists as sets of distinct constants, and ignores nulls. `x NOT IN (1, 2) OR x NOT IN (3, 4)` would
//! become true even if `x` is null, and `x IN (a, b) AND x IN (c, d)` would become false. No option disables this, so
//! each list is wrapped in an alias while the simplifier runs.

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::logical_expr::{Expr, LogicalPlan, Operator};
use datafusion::optimizer::simplify_expressions::SimplifyExpressions;
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};

use crate::rules::rewrite_expressions;

/// The protocol cannot carry a zero byte in a statement, so users' aliases differ from this one.
const WRAPPER_NAME: &str = "\0list";

/// The replacement for DataFusion's rule of the same name.
#[derive(Debug, Default)]
pub(super) struct Simplifier(SimplifyExpressions);

impl OptimizerRule for Simplifier {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let wrapped = rewrite_expressions(plan, &wrap_lists)?;
        if !wrapped.transformed {
            return self.0.rewrite(wrapped.data, config);
        }

        let simplified = wrapped.transform_data(|plan| self.0.rewrite(plan, config))?;
        simplified.transform_data(|plan| rewrite_expressions(plan, &unwrap_list))
    }
}

/// Wraps those operands of a logical operator that are lists, or that the simplifier may turn into lists.
fn wrap_lists(parent: Expr) -> Result<Transformed<Expr>> {
    let is_or = has_operator(&parent, Operator::Or);
    let is_not = matches!(parent, Expr::Not(_));
    if !is_or && !has_operator(&parent, Operator::And) && !is_not {
        return Ok(Transformed::no(parent));
    }

    parent.map_children(|operand| {
        let is_list = match &operand {
            Expr::InList(_) => true,
            Expr::ScalarFunction(call) => call.name() == "array_has",
            Expr::BinaryExpr(binary) if binary.op == Operator::Or => !is_or,
            // The negation of `x <> 1 AND x <> 2` is a list too.
            Expr::BinaryExpr(binary) if binary.op == Operator::And => is_not,
            _ => false,
        };
        Ok(if is_list {
            Transformed::yes(operand.alias(WRAPPER_NAME))
        } else {
            Transformed::no(operand)
        })
    })
}

fn unwrap_list(expr: Expr) -> Result<Transformed<Expr>> {
    Ok(match expr {
        Expr::Alias(alias) if alias.name == WRAPPER_NAME => Transformed::yes(*alias.expr),
        other => Transformed::no(other),
    })
}

fn has_operator(expr: &Expr, operator: Operator) -> bool {
    matches!(expr, Expr::BinaryExpr(binary) if binary.op == operator)
}
