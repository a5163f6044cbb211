//! Hides from joins and grouping sets that their input is constant or sorted.
//!
//! DataFusion would assume the same of their output, and skip a sort. But outer joins and grouping sets add nulls, and
//! a join does not order the matches of rows that tie.

use std::fmt;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{
    Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion,
};
use datafusion::common::{Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::joins::{HashJoinExec, NestedLoopJoinExec};
use datafusion::physical_plan::statistics::{ChildStats, StatisticsArgs};
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties};

type Plan = Arc<dyn ExecutionPlan>;

/// The rule must run before DataFusion's rules.
#[derive(Debug)]
pub(super) struct HideProperties;

impl PhysicalOptimizerRule for HideProperties {
    fn name(&self) -> &str {
        "hide_properties"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(&self, plan: Plan, _: &ConfigOptions) -> Result<Plan> {
        let rewritten = plan.transform_up(|node| {
            if !misuses_properties(&node) {
                return Ok(Transformed::no(node));
            }

            node.map_children(|input| {
                if input.exists(|operator| Ok(has_properties(operator)))? {
                    return Ok(Transformed::yes(OpaqueExec::wrap(input)));
                }
                Ok(Transformed::no(input))
            })
        });
        rewritten.data()
    }
}

fn misuses_properties(node: &Plan) -> bool {
    match node.downcast_ref::<AggregateExec>() {
        Some(aggregate) => aggregate.group_expr().has_grouping_set(),
        None => node.is::<HashJoinExec>() || node.is::<NestedLoopJoinExec>(),
    }
}

/// Returns whether an operator's rows have a constant column or an order, or will be sorted by a later rule.
fn has_properties(node: &Plan) -> bool {
    let properties = node.properties();
    !properties.eq_properties.constants().is_empty()
        || properties.output_ordering().is_some()
        || node.required_input_ordering().iter().any(Option::is_some)
}

/// Passes rows on, and tells only their number.
#[derive(Debug)]
struct OpaqueExec {
    input: Plan,
    properties: Arc<PlanProperties>,
}

impl OpaqueExec {
    fn wrap(input: Plan) -> Plan {
        let unknown = EquivalenceProperties::new(input.schema());
        let properties = PlanProperties::clone(input.properties()).with_eq_properties(unknown);
        Arc::new(Self { input, properties: Arc::new(properties) })
    }
}

impl DisplayAs for OpaqueExec {
    fn fmt_as(&self, _: DisplayFormatType, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl ExecutionPlan for OpaqueExec {
    fn name(&self) -> &str {
        "OpaqueExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Plan> {
        vec![&self.input]
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(
        &self,
        inputs: &[Arc<Statistics>],
        _: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        let column_statistics = Statistics::unknown_column(&self.schema());
        Ok(Arc::new(Statistics { column_statistics, ..*inputs[0] }))
    }

    fn with_new_children(self: Arc<Self>, mut children: Vec<Plan>) -> Result<Plan> {
        Ok(Self::wrap(children.swap_remove(0)))
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        self.input.execute(partition, context)
    }
}
