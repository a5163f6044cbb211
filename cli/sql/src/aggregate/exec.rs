//! The table and the plan node that yield partial aggregates.
//!
//! Whether a result fits the cluster's limits is known only after asking for it. If it does not, the node scans the
//! table, and turns each row into the partial aggregate of itself. The plan above it is the same in both cases.
//!
//! **Invariant**: nothing is emitted until the tablets' result is complete, so the fallback counts no row twice.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use async_stream::try_stream;
use async_trait::async_trait;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result, Statistics};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, TableType};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType, reset_plan_states};
use datafusion::physical_plan::metrics::{
    Count, ExecutionPlanMetricsSet, MetricBuilder, MetricsSet,
};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::statistics::StatisticsArgs;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties,
};
use futures::{Stream, TryStreamExt as _};

use super::partials::PartialQuery;

/// This guess makes a join with a large table build its hash table from the groups.
const ASSUMED_GROUPS: usize = 1000;

/// The partial aggregates of a table's matching rows. A group may have any number of them.
#[derive(Debug)]
pub(super) struct PartialTable {
    pub(super) query: Arc<PartialQuery>,
    pub(super) rows: Arc<dyn TableProvider>,
    pub(super) filters: Vec<Expr>,
    /// The value of each column of the partials for a single row.
    pub(super) row_partials: Vec<Expr>,
}

impl PartialTable {
    async fn plan_fallback(&self, state: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let mut columns = BTreeSet::new();
        for column in self.row_partials.iter().flat_map(Expr::column_refs) {
            columns.insert(self.rows.schema().index_of(&column.name)?);
        }
        let scan =
            self.rows.scan(state, Some(&Vec::from_iter(columns)), &self.filters, None).await?;

        let schema = DFSchema::try_from(scan.schema())?;
        let mut outputs = Vec::new();
        for (partial, field) in self.row_partials.iter().zip(self.query.schema.fields()) {
            outputs.push((
                state.create_physical_expr(partial.clone(), &schema)?,
                field.name().clone(),
            ));
        }
        Ok(Arc::new(ProjectionExec::try_new(outputs, scan)?))
    }
}

#[async_trait]
impl TableProvider for PartialTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.query.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Temporary
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        _filters: &[Expr],
        _limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let fallback = self.plan_fallback(state).await?;
        let projection =
            projection.cloned().unwrap_or_else(|| (0..self.row_partials.len()).collect());
        let properties = Arc::new(PlanProperties::new(
            EquivalenceProperties::new(Arc::new(self.query.schema.project(&projection)?)),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Final,
            Boundedness::Bounded,
        ));

        let metrics = ExecutionPlanMetricsSet::new();
        let fallback_rows = MetricBuilder::new(&metrics).global_counter("fallback_rows");
        let query = Arc::clone(&self.query);
        Ok(Arc::new(PartialExec {
            query,
            fallback,
            projection,
            properties,
            metrics,
            fallback_rows,
        }))
    }
}

#[derive(Clone, Debug)]
struct PartialExec {
    query: Arc<PartialQuery>,
    /// The fallback is not a child, so that `EXPLAIN` shows no scan that normally does not run.
    fallback: Arc<dyn ExecutionPlan>,
    projection: Vec<usize>,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
    fallback_rows: Count,
}

impl PartialExec {
    fn into_batches(self, context: Arc<TaskContext>) -> impl Stream<Item = Result<RecordBatch>> {
        try_stream! {
            let memory = MemoryConsumer::new(self.name()).register(context.memory_pool());
            let started = Instant::now();
            if let Some(partials) = self.query.fetch(&memory).await? {
                self.query.selection.verify_index(&self.query.table, started).await?;
                let batch_size = context.session_config().batch_size();
                for offset in (0..partials.num_rows()).step_by(batch_size) {
                    let rows = batch_size.min(partials.num_rows() - offset);
                    yield partials.slice(offset, rows).project(&self.projection)?;
                }
                return;
            }

            // A recursive query runs this node repeatedly, but resets only its children.
            let mut batches = reset_plan_states(Arc::clone(&self.fallback))?.execute(0, context)?;
            while let Some(batch) = batches.try_next().await? {
                self.fallback_rows.add(batch.num_rows());
                let partials = RecordBatch::try_new(Arc::clone(&self.query.schema), batch.columns().to_vec())?;
                yield partials.project(&self.projection)?;
            }
        }
    }
}

impl DisplayAs for PartialExec {
    fn fmt_as(
        &self,
        _format: DisplayFormatType,
        formatter: &mut fmt::Formatter<'_>,
    ) -> fmt::Result {
        write!(formatter, "{}: {:?}", self.name(), self.query)
    }
}

impl ExecutionPlan for PartialExec {
    fn name(&self) -> &str {
        "StelaAggregate"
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
        _partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            self.clone().into_batches(context),
        )))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(
        &self,
        _inputs: &[Arc<Statistics>],
        _arguments: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        Ok(Arc::new(
            Statistics::new_unknown(&self.schema())
                .with_num_rows(Precision::Inexact(ASSUMED_GROUPS)),
        ))
    }
}
