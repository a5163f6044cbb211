//! The plan node of a scan, and the pushdown of `ORDER BY time DESC LIMIT n`.
//!
//! A scan of one key declares its order, so DataFusion removes the sort and passes the limit on. A scan of several keys
//! keeps its sort, but [`LimitRowsPerKey`] limits the rows of each key.

use std::fmt;
use std::sync::Arc;

use datafusion::common::stats::Precision;
use datafusion::common::tree_node::{
    Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion,
};
use datafusion::common::{Result, Statistics};
use datafusion::config::ConfigOptions;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr, PhysicalSortExpr};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::coop::cooperative;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType, SchedulingType};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::statistics::StatisticsArgs;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties,
};
use futures::TryStreamExt as _;

use super::read::Read;

/// The guesses from which the size of a selection is estimated. They affect only the order of a join's inputs.
const ASSUMED_KEYS_PER_TABLE: usize = 1000;
const ASSUMED_ROWS_PER_MATCH: usize = 5;

/// Reads a table as a single partition.
#[derive(Clone, Debug)]
pub(super) struct ScanExec {
    read: Read,
    accepts_limit: bool,
    /// The approximate number of rows in the entire table.
    table_rows: Option<usize>,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
}

impl ScanExec {
    pub(super) fn new(read: Read, accepts_limit: bool, table_rows: Option<usize>) -> Self {
        let mut equivalences = EquivalenceProperties::new(read.schema.clone());
        if let Some(position) = read.selection.descending_column().and(read.time_output) {
            let time = Arc::new(Column::new(read.schema.field(position).name(), position));
            equivalences.add_ordering([PhysicalSortExpr::new_default(time).desc().nulls_first()]);
        }

        let partitioning = Partitioning::UnknownPartitioning(1);
        let properties = PlanProperties::new(
            equivalences,
            partitioning,
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        let properties = Arc::new(properties.with_scheduling_type(SchedulingType::Cooperative));
        Self {
            read,
            accepts_limit,
            table_rows,
            properties,
            metrics: ExecutionPlanMetricsSet::new(),
        }
    }

    fn estimate_rows(&self) -> Option<usize> {
        let selection = &self.read.selection;
        let mut rows = self.table_rows?;
        if let Some(keys) = &selection.keys {
            rows = rows.min(rows.div_ceil(ASSUMED_KEYS_PER_TABLE).saturating_mul(keys.len()));
        }
        if selection.start.or(selection.end).is_some() || !selection.filters.is_empty() {
            rows = rows.div_ceil(ASSUMED_ROWS_PER_MATCH);
        }
        Some(rows.min(self.read.limit.unwrap_or(rows)))
    }
}

impl DisplayAs for ScanExec {
    fn fmt_as(
        &self,
        _format: DisplayFormatType,
        formatter: &mut fmt::Formatter<'_>,
    ) -> fmt::Result {
        write!(formatter, "{}: {:?}", self.name(), self.read)
    }
}

impl ExecutionPlan for ScanExec {
    fn name(&self) -> &str {
        "StelaScan"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn with_new_children(
        self: Arc<Self>,
        _children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn apply_expressions(
        &self,
        _visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let output_rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let batches = self
            .read
            .clone()
            .execute(context)
            .inspect_ok(move |batch| output_rows.add(batch.num_rows()));
        Ok(Box::pin(cooperative(RecordBatchStreamAdapter::new(self.schema(), batches))))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    /// Each iteration of a recursive query would otherwise add a counter.
    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(Self { metrics: ExecutionPlanMetricsSet::new(), ..Arc::unwrap_or_clone(self) }))
    }

    fn statistics_from_inputs(
        &self,
        _inputs: &[Arc<Statistics>],
        _arguments: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        let rows = self.estimate_rows().map_or(Precision::Absent, Precision::Inexact);
        Ok(Arc::new(Statistics::new_unknown(&self.read.schema).with_num_rows(rows)))
    }

    fn fetch(&self) -> Option<usize> {
        self.read.limit
    }

    fn with_fetch(&self, limit: Option<usize>) -> Option<Arc<dyn ExecutionPlan>> {
        if !self.accepts_limit {
            return None;
        }

        let mut limited = self.clone();
        limited.read.limit = limit;
        Some(Arc::new(limited))
    }
}

/// Reads only the newest `n` rows of each key for a sort that returns the newest `n` rows of several keys.
#[derive(Debug)]
pub(super) struct LimitRowsPerKey;

impl PhysicalOptimizerRule for LimitRowsPerKey {
    fn name(&self) -> &str {
        "LimitRowsPerKey"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let optimized = plan.transform_down(|node| {
            // A second sort key could prefer a row with the same time that lies beyond the limit.
            if let Some(sort) = node.downcast_ref::<SortExec>()
                && let Some(rows) = sort.fetch()
                && let [order] = &sort.expr()[..]
                && order.options.descending
            {
                return Arc::clone(&node)
                    .map_children(|input| limit_per_key(input, &order.expr, rows));
            }
            Ok(Transformed::no(node))
        });
        optimized.data()
    }
}

/// Limits the scan below any projections, if `sort_key` is the time of its index.
fn limit_per_key(
    plan: Arc<dyn ExecutionPlan>,
    sort_key: &Arc<dyn PhysicalExpr>,
    rows: usize,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(column) = sort_key.downcast_ref::<Column>() else { return Ok(Transformed::no(plan)) };
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        let source = &projection.expr()[column.index()].expr;
        return Arc::clone(&plan).map_children(|input| limit_per_key(input, source, rows));
    }

    if let Some(scan) = plan.downcast_ref::<ScanExec>()
        && scan.read.time_output == Some(column.index())
        && scan.read.selection.keys.is_some()
        && scan.read.limit.is_none()
    {
        let mut limited = scan.clone();
        limited.read.limit_per_key = Some(rows);
        return Ok(Transformed::yes(Arc::new(limited)));
    }
    Ok(Transformed::no(plan))
}
