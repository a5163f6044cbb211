//! Makes `IN (subquery)` treat nulls as the standard requires.
//!
//! DataFusion's joins for `IN` confuse an unknown result with false, except for a plain, uncorrelated `NOT IN`. Where
//! the difference matters, this rule substitutes `= ANY` or `<> ALL`, which are correct but compare all pairs of rows.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, not_impl_err};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::expr::{InSubquery, SetComparison, SetQuantifier};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, LogicalPlanBuilder, Operator};

/// The rule, which applies to `WHERE`, `HAVING` and `ON`. DataFusion rejects these subqueries elsewhere.
pub(super) fn respect_nulls(plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::Filter(_) | LogicalPlan::Join(_) => {
            node.map_expressions(|predicate| rewrite_predicate(predicate, true))
        }
        _ => Ok(Transformed::no(node)),
    });
    rewritten.data()
}

/// Rewrites a predicate for which unknown and false have the same effect.
fn rewrite_predicate(predicate: Expr, is_conjunct: bool) -> Result<Transformed<Expr>> {
    match &predicate {
        Expr::BinaryExpr(BinaryExpr { op: Operator::And, .. }) => {
            predicate.map_children(|operand| rewrite_predicate(operand, is_conjunct))
        }
        Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
            predicate.map_children(|operand| rewrite_predicate(operand, false))
        }
        Expr::InSubquery(test) if !test.negated || (is_conjunct && has_single_join_key(test)) => {
            Ok(Transformed::no(predicate))
        }
        _ => predicate.transform_up(|expr| to_set_comparison(expr)?.transform_data(rename_member)),
    }
}

fn has_single_join_key(test: &InSubquery) -> bool {
    is_column(&test.expr) && test.subquery.outer_ref_columns.is_empty()
}

/// DataFusion checks whether the columns of a key are nullable, so it misses the nulls of other expressions.
fn is_column(expr: &Expr) -> bool {
    match expr {
        Expr::Cast(cast) => is_column(&cast.expr),
        _ => matches!(expr, Expr::Column(_)),
    }
}

fn to_set_comparison(expr: Expr) -> Result<Transformed<Expr>> {
    let Expr::InSubquery(InSubquery { expr, subquery, negated }) = expr else {
        return Ok(Transformed::no(expr));
    };

    // DataFusion copies the operands of a set comparison, so nested ones would grow exponentially.
    reject_set_comparisons(&expr)?;
    subquery
        .subquery
        .apply_with_subqueries(|node| node.apply_expressions(reject_set_comparisons))?;

    let op = if negated { Operator::NotEq } else { Operator::Eq };
    let quantifier = if negated { SetQuantifier::All } else { SetQuantifier::Any };
    Ok(Transformed::yes(Expr::SetComparison(SetComparison { expr, subquery, op, quantifier })))
}

/// Renames the subquery's column. In `a > ALL (SELECT a FROM t)`, DataFusion would compare that column with itself.
fn rename_member(expr: Expr) -> Result<Transformed<Expr>> {
    let Expr::SetComparison(mut comparison) = expr else { return Ok(Transformed::no(expr)) };

    let members = comparison.subquery.subquery;
    let columns = members
        .schema()
        .columns()
        .into_iter()
        .map(|column| Expr::Column(column).alias("set/member"));
    let renamed = LogicalPlanBuilder::from(members).project(columns)?.build()?;
    comparison.subquery.subquery = Arc::new(renamed);
    Ok(Transformed::yes(Expr::SetComparison(comparison)))
}

fn reject_set_comparisons(expr: &Expr) -> Result<TreeNodeRecursion> {
    expr.apply(|operand| match operand {
        Expr::SetComparison(_) => {
            not_impl_err!("this nesting of IN subqueries is not supported; use EXISTS instead")
        }
        _ => Ok(TreeNodeRecursion::Continue),
    })
}
