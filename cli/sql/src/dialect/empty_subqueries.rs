//! Declares that a scalar subquery can be null, which it is if it has no row.
//!
//! DataFusion takes the nullability from the subquery's column, and would then remove an `IS NULL` or a `coalesce`.

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::{Expr, LogicalPlan};

use crate::kernel::Kernel;
use crate::rules::{retype, rewrite_expressions};

pub(super) fn allow_nulls(plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
    retype(plan, config, |node, _| rewrite_expressions(node, &make_nullable))
}

fn make_nullable(mut expr: Expr) -> Result<Transformed<Expr>> {
    let is_subquery = matches!(expr, Expr::ScalarSubquery(_));
    if is_subquery {
        Kernel::unary("nullable", |values| Ok(values.clone())).nullable().wrap(&mut expr);
    }
    Ok(Transformed::new_transformed(expr, is_subquery))
}
