//! The operator of an as-of join. It holds one batch at a time, whatever the sizes of the two sides are.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use async_stream::try_stream;
use async_trait::async_trait;
use datafusion::arrow::array::{ArrayRef, RecordBatch, new_empty_array};
use datafusion::arrow::datatypes::Schema;
use datafusion::catalog::Session;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, Statistics};
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{LogicalPlan, UserDefinedLogicalNode};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::statistics::StatisticsArgs;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, Partitioning, PlanProperties,
};
use datafusion::physical_planner::{DefaultPhysicalPlanner, ExtensionPlanner, PhysicalPlanner};
use futures::TryStreamExt as _;

use super::node::{AsOfJoin, found_fields};
use crate::scan::NewestRows;

/// DataFusion's physical planner, extended with the as-of join.
#[derive(Debug)]
pub struct QueryPlannerWithAsOf;

#[async_trait]
impl QueryPlanner for QueryPlannerWithAsOf {
    async fn create_physical_plan(
        &self,
        plan: &LogicalPlan,
        session: &dyn Session,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let planner = DefaultPhysicalPlanner::with_extension_planners(vec![Arc::new(Self)]);
        planner.create_physical_plan(plan, session).await
    }
}

#[async_trait]
impl ExtensionPlanner for QueryPlannerWithAsOf {
    async fn plan_extension(
        &self,
        planner: &dyn PhysicalPlanner,
        node: &dyn UserDefinedLogicalNode,
        logical_inputs: &[&LogicalPlan],
        physical_inputs: &[Arc<dyn ExecutionPlan>],
        session: &dyn Session,
        context: &PhysicalPlanningContext,
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        let Some(join) = node.as_any().downcast_ref::<AsOfJoin>() else { return Ok(None) };
        let input = physical_inputs[0].clone();

        let mut operands = Vec::new();
        let mut samples = Vec::new();
        for operand in &join.operands {
            let schema = logical_inputs[0].schema();
            let operand = planner.create_physical_expr(operand, schema, session, context)?;
            samples.push(new_empty_array(&operand.data_type(&input.schema())?));
            operands.push(operand);
        }

        join.rows.check_types(&samples)?;
        Ok(Some(Arc::new(AsOfExec::new(input, operands, join.rows.clone()))))
    }
}

#[derive(Debug)]
struct AsOfExec {
    input: Arc<dyn ExecutionPlan>,
    operands: Vec<Arc<dyn PhysicalExpr>>,
    rows: NewestRows,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
}

impl AsOfExec {
    fn new(
        input: Arc<dyn ExecutionPlan>,
        operands: Vec<Arc<dyn PhysicalExpr>>,
        rows: NewestRows,
    ) -> Self {
        let mut fields = input.schema().fields().to_vec();
        fields.extend(found_fields(&rows).into_iter().map(Arc::new));

        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::new(Schema::new(fields))),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        let metrics = ExecutionPlanMetricsSet::new();
        Self { input, operands, rows, properties: Arc::new(properties), metrics }
    }
}

fn evaluate(operands: &[Arc<dyn PhysicalExpr>], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    operands.iter().map(|operand| operand.evaluate(batch)?.into_array(batch.num_rows())).collect()
}

impl DisplayAs for AsOfExec {
    fn fmt_as(&self, _: DisplayFormatType, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {:?}", self.name(), self.rows)
    }
}

impl ExecutionPlan for AsOfExec {
    fn name(&self) -> &str {
        "StelaAsOfJoin"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn required_input_distribution(&self) -> Vec<Distribution> {
        vec![Distribution::SinglePartition]
    }

    fn with_new_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(Self::new(children.swap_remove(0), self.operands.clone(), self.rows.clone())))
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        for operand in &self.operands {
            if visit(operand)? == TreeNodeRecursion::Stop {
                return Ok(TreeNodeRecursion::Stop);
            }
        }
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let memory = MemoryConsumer::new(self.name()).register(context.memory_pool());
        let output_rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let mut input = self.input.execute(partition, context)?;
        let operands = self.operands.clone();
        let rows = self.rows.clone();
        let schema = self.schema();

        let batches = try_stream! {
            let started = Instant::now();
            while let Some(batch) = input.try_next().await? {
                let found = rows.read(&evaluate(&operands, &batch)?, &memory).await?;
                output_rows.add(batch.num_rows());
                yield RecordBatch::try_new(schema.clone(), [batch.columns(), &found].concat())?;
            }
            rows.verify_index(started).await?;
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(
        &self,
        inputs: &[Arc<Statistics>],
        _arguments: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        let unknown = Statistics::new_unknown(&self.schema());
        let rows = inputs.first().map_or(unknown.num_rows, |input| input.num_rows.to_inexact());
        Ok(Arc::new(unknown.with_num_rows(rows)))
    }
}
