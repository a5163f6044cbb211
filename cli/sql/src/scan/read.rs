//! Streams the selected rows of a table as Arrow batches.
//!
//! The client retries each page across failovers and splits, and requests pages only while the stream is polled. Any
//! page that it cannot read fails the stream, so a partial result never appears to be complete.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use async_stream::try_stream;
use datafusion::arrow::array::{
    ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions, make_array,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float32Type, Float64Type, SchemaRef};
use datafusion::common::Result;
use datafusion::common::scalar::copy_array_data;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use stela_client::{GivenKey, ScanColumn, ScanColumns, TableHandle};

use super::selection::Selection;
use crate::error::SqlError;

/// The number of pages that one scan requests concurrently, and then holds in memory.
const CONCURRENT_PAGES: usize = 4;

/// A read that can be executed any number of times.
#[derive(Clone)]
pub(super) struct Read {
    pub(super) handle: Arc<TableHandle>,
    pub(super) selection: Arc<Selection>,
    pub(super) columns: Vec<ScanColumn>,
    /// The name and the type of each column in the batches.
    pub(super) schema: SchemaRef,
    /// The position of the index's time in the batches.
    pub(super) time_output: Option<usize>,
    pub(super) limit: Option<usize>,
    /// The number of newest rows that each listed key contributes. It is never combined with `limit`.
    pub(super) limit_per_key: Option<usize>,
}

impl Read {
    pub(super) fn execute(self, context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let schema = self.schema.clone();
        let keys = self.selection.keys.clone();
        let verification = self.verification();
        let batches = match (keys, self.limit_per_key) {
            (Some(keys), Some(rows)) => {
                let limited = Self { limit: Some(rows), ..self };
                let scans = stream::iter(keys)
                    .map(move |key| limited.clone().scan(Some(vec![key]), context.clone()));
                scans.flatten_unordered(CONCURRENT_PAGES).boxed()
            }
            (keys, _) => self.scan(keys, context),
        };
        Box::pin(RecordBatchStreamAdapter::new(schema, batches.chain(verification)))
    }

    /// Returns a stream without batches, which fails if the rows that are read from now on turn out to be incomplete.
    fn verification(&self) -> BoxStream<'static, Result<RecordBatch>> {
        let handle = self.handle.clone();
        let selection = self.selection.clone();
        let started = Instant::now();

        let outcome = stream::once(async move { selection.verify_index(&handle, started).await });
        outcome.filter_map(async |outcome| Some(Err(outcome.err()?.into()))).boxed()
    }

    fn scan(
        self,
        keys: Option<Vec<GivenKey>>,
        context: Arc<TaskContext>,
    ) -> BoxStream<'static, Result<RecordBatch>> {
        let reservation = MemoryConsumer::new("StelaScan").register(context.memory_pool());
        let batch_rows = context.session_config().batch_size();
        let partitions = self.handle.schema().partition_num as usize;
        let concurrency = keys.as_ref().map_or(partitions, Vec::len).min(CONCURRENT_PAGES);

        Box::pin(try_stream! {
            let scan = self.request(keys).concurrency(concurrency).await.map_err(SqlError::from)?;
            let mut pages = scan.into_arrow();
            while let Some(page) = pages.try_next().await.map_err(SqlError::from)? {
                let batch = to_sql_batch(page, &self.schema)?;

                // The other pages of the round, which wait in the client, are assumed to be as large as this one.
                reservation.try_resize(batch.get_array_memory_size() * concurrency)?;
                for start in (0..batch.num_rows()).step_by(batch_rows) {
                    yield copy_rows(&batch, start, batch_rows)?;
                }
            }
        })
    }

    fn request(&self, keys: Option<Vec<GivenKey>>) -> ScanColumns<'_> {
        let mut request =
            self.handle.scan_columns().index(&self.selection.index).select(self.columns.clone());
        if let Some(keys) = keys {
            request = request.keys(keys);
        }
        if let Some(start) = self.selection.start {
            request = request.start(start);
        }
        if let Some(end) = self.selection.end {
            request = request.end(end);
        }
        if let Some(limit) = self.limit {
            request = request.limit(limit);
        }
        self.selection.filters.iter().fold(request, ScanColumns::filter)
    }
}

impl fmt::Debug for Read {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> =
            self.schema.fields().iter().map(|field| field.name().as_str()).collect();
        write!(
            formatter,
            "table={}, {}, columns=[{}]",
            self.handle.name(),
            self.selection,
            names.join(", ")
        )?;
        if let Some(rows) = self.limit {
            write!(formatter, ", limit={rows}")?;
        }
        if let Some(rows) = self.limit_per_key {
            write!(formatter, ", limit_per_key={rows}")?;
        }
        Ok(())
    }
}

fn to_sql_batch(page: RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let typed = page.columns().iter().zip(schema.fields());
    let arrays = typed.map(|(array, field)| to_sql_array(array, field.data_type()));
    new_batch(schema, arrays.collect::<Result<_>>()?, page.num_rows())
}

/// Gives times their unit and zone, and replaces every NaN with the same one.
pub(super) fn to_sql_array(array: &ArrayRef, data_type: &DataType) -> Result<ArrayRef> {
    // The tablets and PostgreSQL have one NaN, above all numbers. Arrow sorts a NaN with a sign bit below them.
    Ok(match data_type {
        DataType::Float32 => {
            let normalize = |number: f32| if number.is_nan() { f32::NAN } else { number };
            Arc::new(array.as_primitive::<Float32Type>().unary::<_, Float32Type>(normalize))
        }
        DataType::Float64 => {
            let normalize = |number: f64| if number.is_nan() { f64::NAN } else { number };
            Arc::new(array.as_primitive::<Float64Type>().unary::<_, Float64Type>(normalize))
        }
        DataType::Timestamp(..) => cast(array, data_type)?,
        _ => array.clone(),
    })
}

/// Returns up to `max_rows` rows in buffers of their own. Operators would charge a slice the size of the entire batch.
fn copy_rows(batch: &RecordBatch, start: usize, max_rows: usize) -> Result<RecordBatch> {
    let rows = max_rows.min(batch.num_rows() - start);
    if rows == batch.num_rows() {
        return Ok(batch.clone());
    }

    let copy = |array: &ArrayRef| make_array(copy_array_data(&array.to_data().slice(start, rows)));
    new_batch(batch.schema_ref(), batch.columns().iter().map(copy).collect(), rows)
}

/// Creates a batch, which has rows even if it has no columns.
fn new_batch(schema: &SchemaRef, arrays: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    Ok(RecordBatch::try_new_with_options(schema.clone(), arrays, &options)?)
}
