//! Checks the session's budget after every batch of every operator.
//!
//! DataFusion yields only where it reads a table, so a join could run for hours without noticing a cancellation. It
//! also does not charge the rows that a window buffers, or the copies of a value that a cross join makes. The
//! copies in other joins depend on which rows match, so they are left to the watchdog.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{JoinType, Result};
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{ColumnarValue, Volatility, create_udf};
use datafusion::physical_expr::expressions::{Literal, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::joins::{
    CrossJoinExec, HashJoinExec, NestedLoopJoinExec, NestedLoopJoinExecBuilder,
};
use datafusion::physical_plan::metrics::MetricsSet;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::unnest::UnnestExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, replace_children_if_necessary,
};
use futures::TryStreamExt;

use super::budget::Budget;
use super::functions::ValueBytes;
use crate::session::query::guards::{guard, with_guards};

/// The maximum number of rows in a batch, and thus of copies that an operator makes of a value at a time.
pub const BATCH_ROWS: usize = 2048;

/// Batches are shortened until the copies of an operator's long constants take at most this much.
const MAX_CONSTANT_COPIES_BYTES: usize = 8 << 20;
const LONG_CONSTANT_BYTES: usize = 256;

/// The estimated memory of a window function's result for one row.
const WINDOW_RESULT_BYTES: usize = 16;

type Plan = Arc<dyn ExecutionPlan>;

/// The way in which a parent operator consumes the rows of its input.
#[derive(Clone, Debug)]
enum Consumer {
    /// The parent streams the rows, or charges the pool for them.
    Accounted,
    /// The parent is a cross join, which reads this input first.
    Repeated { widest_row: Arc<AtomicUsize> },
    /// The parent is a cross join, which copies a row of its first input for every row of this one.
    Repeating { widest_row: Arc<AtomicUsize> },
    /// The parent copies all columns but the lists that it expands.
    Unnest,
    /// The parent buffers the rows until it produces its next batch.
    Window { buffer: Arc<MemoryReservation>, functions: usize },
}

/// Wraps every operator of an optimized plan.
pub fn install(plan: Plan, budget: &Arc<Budget>) -> Result<Plan> {
    wrap(plan, budget, Consumer::Accounted, BATCH_ROWS)
}

fn wrap(plan: Plan, budget: &Arc<Budget>, consumer: Consumer, max_rows: usize) -> Result<Plan> {
    let buffer = Arc::new(budget.reserve(0)?);
    let max_input_rows =
        (MAX_CONSTANT_COPIES_BYTES / long_constant_bytes(&plan)?.max(1)).clamp(1, BATCH_ROWS);
    let widest_row = Arc::new(AtomicUsize::new(0));

    let mut children = Vec::new();
    for (position, child) in plan.children().into_iter().enumerate() {
        let consumer = if plan.is::<WindowAggExec>() || plan.is::<BoundedWindowAggExec>() {
            let functions = plan.schema().fields().len() - child.schema().fields().len();
            Consumer::Window { buffer: buffer.clone(), functions }
        } else if plan.is::<CrossJoinExec>() && position == 0 {
            Consumer::Repeated { widest_row: widest_row.clone() }
        } else if plan.is::<CrossJoinExec>() {
            Consumer::Repeating { widest_row: widest_row.clone() }
        } else if plan.is::<UnnestExec>() {
            Consumer::Unnest
        } else {
            Consumer::Accounted
        };
        children.push(wrap(child.clone(), budget, consumer, max_input_rows)?);
    }

    let properties = plan.properties().clone();
    let inner = with_children(with_checked_filter(with_guards(plan)?, budget)?, children)?;
    Ok(Arc::new(Checkpoint {
        inner,
        properties,
        budget: budget.clone(),
        consumer,
        max_rows,
        buffer,
    }))
}

fn with_children(plan: Plan, children: Vec<Plan>) -> Result<Plan> {
    if children.is_empty() { Ok(plan) } else { replace_children_if_necessary(plan, children) }
}

fn long_constant_bytes(plan: &Plan) -> Result<usize> {
    let mut bytes = 0;
    plan.apply_expressions(&mut |root| {
        root.apply(|expression| {
            let size = expression.downcast_ref::<Literal>().map(|literal| literal.value().size());
            bytes += size.filter(|size| *size > LONG_CONSTANT_BYTES).unwrap_or(0);
            Ok(TreeNodeRecursion::Continue)
        })
    })?;
    Ok(bytes)
}

/// Checks the budget in a join's filter, because a join produces no batches while its filter rejects all rows.
fn with_checked_filter(plan: Plan, budget: &Arc<Budget>) -> Result<Plan> {
    if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() {
        let filter =
            join.filter().map(|filter| checked_filter(filter, budget.clone())).transpose()?;
        return Ok(Arc::new(NestedLoopJoinExecBuilder::from(join).with_filter(filter).build()?));
    }
    if let Some(join) = plan.downcast_ref::<HashJoinExec>()
        && let Some(filter) = join.filter().cloned().or_else(|| trivial_filter(join)).as_ref()
    {
        return join
            .builder()
            .with_filter(Some(checked_filter(filter, budget.clone())?))
            .build_exec();
    }
    Ok(plan)
}

/// Returns a filter that accepts all rows, for a join that visits every pair of equal keys without producing them.
fn trivial_filter(join: &HashJoinExec) -> Option<JoinFilter> {
    let produces_pairs = *join.join_type() == JoinType::Inner || join.join_type().is_outer();
    (!produces_pairs).then(|| JoinFilter::new(lit(true), Vec::new(), Arc::new(Schema::empty())))
}

fn checked_filter(filter: &JoinFilter, budget: Arc<Budget>) -> Result<JoinFilter> {
    const NAME: &str = "checked";
    let check = move |arguments: &[ColumnarValue]| -> Result<ColumnarValue> {
        budget.release_temporary();
        budget.check()?;
        Ok(arguments[0].clone())
    };
    let function = create_udf(
        NAME,
        vec![DataType::Boolean],
        DataType::Boolean,
        Volatility::Volatile,
        Arc::new(check),
    );

    let arguments = vec![guard(filter.expression(), true)?];
    let result = Arc::new(Field::new(NAME, DataType::Boolean, true));
    let call = ScalarFunctionExpr::new(NAME, Arc::new(function), arguments, result, Arc::default());
    Ok(JoinFilter::new(Arc::new(call), filter.column_indices().to_vec(), filter.schema().clone()))
}

/// Takes the place of an operator. It adds no level to the plan, so `EXPLAIN ANALYZE` does not show it.
#[derive(Clone, Debug)]
struct Checkpoint {
    inner: Plan,
    /// The properties on which the optimizer relied. A guard hides that a filter makes a column constant.
    properties: Arc<PlanProperties>,
    budget: Arc<Budget>,
    consumer: Consumer,
    max_rows: usize,
    /// The input that `inner` has buffered, if it is a window.
    buffer: Arc<MemoryReservation>,
}

impl Checkpoint {
    fn with_inner(&self, inner: Plan) -> Plan {
        Arc::new(Self { inner, ..self.clone() })
    }

    /// Charges what the parent will allocate for a batch.
    fn check(&self, batch: &RecordBatch, copies: &MemoryReservation) -> Result<()> {
        self.budget.release_temporary();
        self.budget.check()?;

        let columns = batch.columns().iter();
        let bytes = match &self.consumer {
            Consumer::Accounted => return Ok(()),
            Consumer::Repeated { widest_row } => {
                let row_bytes = columns.map(|column| ValueBytes::of(column).widest).sum();
                widest_row.fetch_max(row_bytes, Ordering::Relaxed);
                return Ok(());
            }
            Consumer::Repeating { widest_row } => {
                widest_row.load(Ordering::Relaxed) * batch.num_rows()
            }
            Consumer::Unnest => {
                let copied = columns.filter(|column| !column.data_type().is_nested());
                copied.map(|column| ValueBytes::of(column).widest).sum::<usize>() * BATCH_ROWS
            }
            Consumer::Window { buffer, functions } => {
                // A window concatenates its input, and so holds it twice.
                let input_bytes: usize = columns.map(|column| ValueBytes::of(column).total).sum();
                return buffer.try_grow(
                    2 * input_bytes + batch.num_rows() * functions * WINDOW_RESULT_BYTES,
                );
            }
        };
        copies.try_resize(copies.size().max(bytes))
    }
}

impl DisplayAs for Checkpoint {
    fn fmt_as(&self, format: DisplayFormatType, formatter: &mut fmt::Formatter) -> fmt::Result {
        self.inner.fmt_as(format, formatter)
    }
}

impl ExecutionPlan for Checkpoint {
    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let mut input = self.inner.execute(partition, context)?;
        let schema = input.schema();
        let copies = self.budget.reserve(0)?;
        let checkpoint = self.clone();

        let batches = async_stream::try_stream! {
            while let Some(batch) = input.try_next().await? {
                // An empty batch is checked and passed on too.
                for offset in (0..batch.num_rows().max(1)).step_by(checkpoint.max_rows) {
                    let slice = batch.slice(offset, checkpoint.max_rows.min(batch.num_rows() - offset));
                    checkpoint.check(&slice, &copies)?;
                    yield slice;
                }
                checkpoint.buffer.free();
            }
        };
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(schema, batches))))
    }

    fn name(&self) -> &str {
        self.inner.name()
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn metrics(&self) -> Option<MetricsSet> {
        self.inner.metrics()
    }

    fn children(&self) -> Vec<&Plan> {
        self.inner.children()
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.inner.apply_expressions(visit)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Plan>) -> Result<Plan> {
        Ok(self.with_inner(with_children(self.inner.clone(), children)?))
    }

    fn reset_state(self: Arc<Self>) -> Result<Plan> {
        Ok(self.with_inner(self.inner.clone().reset_state()?))
    }

    fn with_new_state(&self, state: Arc<dyn Any + Send + Sync>) -> Option<Plan> {
        self.inner.with_new_state(state).map(|inner| self.with_inner(inner))
    }
}
