//! Removes the repeated sort keys of `DISTINCT ON` and of ordered aggregates, on which DataFusion can panic.

use std::collections::HashSet;

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};

use crate::rules::rewrite_expressions;

/// An optimizer rule, because `DISTINCT ON` becomes an ordered aggregate only there.
#[derive(Debug)]
pub(super) struct RemoveRepeatedSortKeys;

impl OptimizerRule for RemoveRepeatedSortKeys {
    fn name(&self) -> &str {
        "remove_repeated_sort_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if !matches!(plan, LogicalPlan::Aggregate(_)) {
            return Ok(Transformed::no(plan));
        }

        rewrite_expressions(plan, &|mut expr| {
            let Expr::AggregateFunction(call) = &mut expr else { return Ok(Transformed::no(expr)) };
            let count = call.params.order_by.len();
            let mut seen = HashSet::new();
            call.params.order_by.retain(|key| seen.insert(key.expr.clone()));
            Ok(Transformed::new_transformed(expr, seen.len() < count))
        })
    }
}
