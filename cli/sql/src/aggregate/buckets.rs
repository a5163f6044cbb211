//! Chooses the time buckets in which the tablets aggregate.
//!
//! `date_bin(..)`, `at::date` and `floor(extract(epoch from at) / 60)` are all monotonic step functions of the time.
//! Instead of interpreting their strides, origins and zones, the planner evaluates them to find a few steps, and takes
//! the greatest common divisor of those times as the length of a bucket. The length is only a guess, for example
//! because a zone had another offset in earlier years, so every bucket that the tablets return is verified.
//!
//! **Invariant**: the start of a bucket stands for its rows only if each function has the same value at both ends of
//! the bucket. Being monotonic, it is then constant in between.

use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::{ArrayRef, Int64Array, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit as ArrowUnit};
use datafusion::common::DFSchema;
use datafusion::common::config::ConfigOptions;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use stela_types::schema::TimeUnit;

/// Steps are searched after 2025-01-15 and 2025-07-15, to find both offsets of a zone with daylight saving time.
const SAMPLE_TIMES_MS: [u64; 2] = [1_736_899_200_000, 1_752_537_600_000];
/// The greatest distance between two steps, which is about two years.
const MAX_STEP_MS: u64 = 1 << 36;

/// Returns whether an expression is a monotonic function of the column `time`, and depends on nothing else.
pub(super) fn is_monotonic(expr: &Expr, time: &str) -> bool {
    let is_literal = |expr: &Expr| expr.as_literal().is_some();
    match expr {
        Expr::Column(column) => column.name == time,
        Expr::Cast(cast) => {
            let target = cast.field.data_type();
            let keeps_order =
                target.is_numeric() || matches!(target, DataType::Timestamp(..) | DataType::Date32);
            keeps_order && is_monotonic(&cast.expr, time)
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Divide, right }) => {
            is_literal(right) && is_monotonic(left, time)
        }
        Expr::ScalarFunction(call) => match (call.name(), call.args.as_slice()) {
            ("float_divide" | "decimal_divide", [dividend, divisor]) => {
                is_literal(divisor) && is_monotonic(dividend, time)
            }
            ("floor" | "to_unixtime", [argument]) => is_monotonic(argument, time),
            ("date_bin" | "date_trunc" | "time_bucket", [stride, argument, options @ ..]) => {
                is_literal(stride) && options.iter().all(is_literal) && is_monotonic(argument, time)
            }
            ("date_part", [Expr::Literal(part, _), argument]) => {
                let part = part.to_string().to_ascii_lowercase();
                matches!(part.as_str(), "epoch" | "year") && is_monotonic(argument, time)
            }
            _ => false,
        },
        _ => false,
    }
}

/// Buckets of a fixed length that are aligned to 1970, and the functions that must be constant within each.
#[derive(Debug)]
pub(super) struct Buckets {
    length_ms: u64,
    functions: Vec<Arc<dyn PhysicalExpr>>,
    /// The input of the functions, which is only the time column.
    schema: SchemaRef,
    unit: TimeUnit,
}

impl Buckets {
    /// Chooses buckets for [monotonic](is_monotonic) functions of the time, unless their steps are too irregular.
    pub(super) fn choose(
        functions: &[&Expr],
        time: &Field,
        options: Arc<ConfigOptions>,
    ) -> Option<Self> {
        let schema = Arc::new(Schema::new(vec![time.clone()]));
        let logical_schema = DFSchema::try_from(Arc::clone(&schema)).ok()?;
        let mut properties = ExecutionProps::new();
        properties.config_options = Some(options);

        let context = PhysicalPlanningContext::default();
        let compile = |function: &&Expr| {
            create_physical_expr(function, &logical_schema, &properties, &context).ok()
        };
        let functions = functions.iter().map(compile).collect::<Option<_>>()?;
        let unit = match time.data_type() {
            DataType::Timestamp(ArrowUnit::Second, _) => TimeUnit::Seconds,
            DataType::Timestamp(ArrowUnit::Microsecond, _) => TimeUnit::Microseconds,
            DataType::Timestamp(ArrowUnit::Nanosecond, _) => TimeUnit::Nanoseconds,
            _ => TimeUnit::Milliseconds,
        };

        let mut buckets = Self { length_ms: 0, functions, schema, unit };
        let mut steps = Vec::new();
        for function in &buckets.functions {
            for sample in SAMPLE_TIMES_MS {
                let step = buckets.next_step(function, sample)?;
                steps.extend([step, buckets.next_step(function, step)?]);
            }
        }
        buckets.length_ms = steps.iter().copied().fold(0, greatest_common_divisor);

        // Buckets as short as the resolution of the times would save nothing.
        let is_useful = buckets.length_ms > unit.to_millis(1).max(1);
        (is_useful && buckets.verified_starts(&steps).is_some()).then_some(buckets)
    }

    /// Returns the length in the syntax of an aggregate query.
    pub(super) fn length(&self) -> String {
        let units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")];
        let largest_unit =
            units.into_iter().find(|(unit_ms, _)| self.length_ms.is_multiple_of(*unit_ms));
        let (unit_ms, suffix) = largest_unit.unwrap_or((1, "ms"));
        format!("{}{suffix}", self.length_ms / unit_ms)
    }

    /// Converts the starts of buckets to values of the time column, if every function is constant in each bucket.
    pub(super) fn verified_starts(&self, starts_ms: &[u64]) -> Option<ArrayRef> {
        let range =
            |start: &u64| self.unit.range_of(&(*start..=start.saturating_add(self.length_ms - 1)));
        let first_times = self.batch_of(starts_ms.iter().map(|start| *range(start).start()))?;
        let last_times = self.batch_of(starts_ms.iter().map(|start| *range(start).end()))?;

        for function in &self.functions {
            if *evaluate(function, &first_times)? != *evaluate(function, &last_times)? {
                return None;
            }
        }
        Some(Arc::clone(first_times.column(0)))
    }

    /// Finds the first time after `start_ms` at which a function changes, by bisection.
    fn next_step(&self, function: &Arc<dyn PhysicalExpr>, start_ms: u64) -> Option<u64> {
        let value_at = |time_ms| {
            let time = self.unit.floor(Duration::from_millis(time_ms));
            evaluate(function, &self.batch_of([time])?)
        };
        let start_value = value_at(start_ms)?;

        let mut unchanged = start_ms;
        let mut changed = start_ms + MAX_STEP_MS;
        while changed - unchanged > 1 {
            let middle = unchanged.midpoint(changed);
            if *value_at(middle)? == *start_value {
                unchanged = middle;
            } else {
                changed = middle;
            }
        }
        (changed < start_ms + MAX_STEP_MS).then_some(changed)
    }

    fn batch_of(&self, times: impl IntoIterator<Item = u64>) -> Option<RecordBatch> {
        let times: Vec<i64> =
            times.into_iter().map(|time| i64::try_from(time).ok()).collect::<Option<_>>()?;
        let column = cast(&Int64Array::from(times), self.schema.field(0).data_type()).ok()?;
        RecordBatch::try_new(Arc::clone(&self.schema), vec![column]).ok()
    }
}

/// An error only prevents the pushdown. If it concerns the time of a row, the scan reports it.
fn evaluate(function: &Arc<dyn PhysicalExpr>, times: &RecordBatch) -> Option<ArrayRef> {
    function.evaluate(times).ok()?.into_array(times.num_rows()).ok()
}

fn greatest_common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
