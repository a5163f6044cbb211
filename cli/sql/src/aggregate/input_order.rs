//! Keeps a subquery's `ORDER BY` for what observes it, such as `OFFSET`, `array_agg(x)` and `row_number() OVER ()`.
//!
//! DataFusion removes every sort that no operator declares as a requirement.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::output_requirements::OutputRequirements;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};

const ORDER_SENSITIVE_FUNCTIONS: [&str; 5] =
    ["array_agg", "string_agg", "first_value", "last_value", "nth_value"];

type Plan = Arc<dyn ExecutionPlan>;

/// Marks such a sort as DataFusion marks that of the whole query. It must run before DataFusion's rules.
#[derive(Debug)]
pub(super) struct KeepInputOrder;

impl PhysicalOptimizerRule for KeepInputOrder {
    fn name(&self) -> &str {
        "keep_input_order"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(&self, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
        let marker = OutputRequirements::new_add_mode();
        let marked = plan.transform_up(|node| {
            if !observes_order(&node) {
                return Ok(Transformed::no(node));
            }
            node.map_children(|input| marker.optimize(input, config).map(Transformed::yes))
        });
        marked.data()
    }
}

fn observes_order(node: &Plan) -> bool {
    if let Some(limit) = node.downcast_ref::<GlobalLimitExec>() {
        return limit.fetch().is_none();
    }

    let Some(aggregate) = node.downcast_ref::<AggregateExec>() else {
        let is_window = node.is::<WindowAggExec>() || node.is::<BoundedWindowAggExec>();
        return is_window && node.required_input_ordering()[0].is_none();
    };

    let mut unordered = aggregate.aggr_expr().iter().filter(|call| call.order_bys().is_empty());
    *aggregate.mode() == AggregateMode::Partial
        && unordered.any(|call| ORDER_SENSITIVE_FUNCTIONS.contains(&call.fun().name()))
}
