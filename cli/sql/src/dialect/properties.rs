//! Hides the constants and the order of a plan's rows wherever DataFusion would use them to skip or move a needed sort.
//!
//! DataFusion assumes that joins and grouping sets keep these properties. But outer joins and grouping sets add nulls,
//! and a join does not order the matches of rows that tie. DataFusion also moves a sort below `OFFSET`, and takes a
//! running `min` or `max` for sorted although it starts with nulls.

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
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::statistics::{ChildStats, StatisticsArgs};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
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
            let misuses_properties = misuses_properties(&node);
            let needs_order = needs_order(&node);
            let must_hide = |operator: &Plan| {
                Ok((misuses_properties && has_properties(operator))
                    || (needs_order && misleads_sort(operator)))
            };

            node.map_children(|input| {
                if input.exists(must_hide)? {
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
        || needs_order(node)
}

fn needs_order(node: &Plan) -> bool {
    node.is::<SortExec>() || node.required_input_ordering().iter().any(Option::is_some)
}

/// Returns whether an operator is an `OFFSET` without a limit, or computes `min` or `max` over a window.
fn misleads_sort(node: &Plan) -> bool {
    if let Some(limit) = node.downcast_ref::<GlobalLimitExec>() {
        return limit.fetch().is_none();
    }

    let bounded =
        node.downcast_ref::<BoundedWindowAggExec>().map(BoundedWindowAggExec::window_expr);
    let unbounded = node.downcast_ref::<WindowAggExec>().map(WindowAggExec::window_expr);
    let mut calls = bounded.or(unbounded).into_iter().flatten();
    calls.any(|call| call.name().contains("min(") || call.name().contains("max("))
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
