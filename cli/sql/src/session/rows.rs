//! The result of a statement, which is computed as the client reads it.

use std::sync::Arc;

use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::record_batch::{RecordBatch, RecordBatchOptions};
use datafusion::common::Result;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::limits::budget::Budget;
use crate::error::{SqlError, sqlstate};

pub type Batches = BoxStream<'static, Result<RecordBatch>>;

struct Source {
    batches: Batches,
    /// The rest of a batch that was larger than the client wanted.
    unread: Option<RecordBatch>,
}

/// A stream of rows. Dropping it stops the query, unless a cursor holds that.
pub struct Rows {
    schema: SchemaRef,
    command: &'static str,
    /// A cursor shares this with each `FETCH`. A read puts it back only if it succeeds, so that a stream that has
    /// failed can never appear to be complete.
    source: Arc<Mutex<Option<Source>>>,
    rows_left: usize,
    budget: Arc<Budget>,
}

impl Rows {
    pub(super) fn new(
        command: &'static str,
        schema: SchemaRef,
        batches: Batches,
        budget: Arc<Budget>,
    ) -> Self {
        let source = Arc::new(Mutex::new(Some(Source { batches, unread: None })));
        Self { schema, command, source, rows_left: usize::MAX, budget }
    }

    /// Returns a stream that takes up to `rows` rows from this one.
    pub(super) fn fetch(&self, rows: usize) -> Self {
        let schema = self.schema.clone();
        Self {
            schema,
            command: "FETCH",
            source: self.source.clone(),
            rows_left: rows,
            budget: self.budget.clone(),
        }
    }

    /// Returns the names and types of the columns.
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns the command tag that follows this number of rows.
    pub fn tag(&self, rows: usize) -> String {
        match self.command {
            "SELECT" | "FETCH" => format!("{} {rows}", self.command),
            command => command.to_owned(),
        }
    }

    /// Returns between 1 and `max_rows` rows, or `None` at the end.
    pub async fn next(&mut self, max_rows: usize) -> Result<Option<RecordBatch>, SqlError> {
        if self.rows_left == 0 {
            return Ok(None);
        }
        let mut source = self.source.lock().take().ok_or_else(|| {
            SqlError::new(
                sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE,
                "the cursor's query has failed; run it again",
            )
        })?;

        let batch = self.budget.run(source.read(max_rows.clamp(1, self.rows_left))).await?;
        let batch = batch.map(|batch| self.conform(&batch)).transpose()?;
        self.rows_left -= batch.as_ref().map_or(0, RecordBatch::num_rows);

        *self.source.lock() = Some(source);
        Ok(batch)
    }

    /// Gives a batch the names and types that were described to the client before the plan was optimized.
    fn conform(&self, batch: &RecordBatch) -> Result<RecordBatch> {
        let strict = CastOptions { safe: false, ..CastOptions::default() };
        let mut columns = batch.columns().to_vec();
        for (column, field) in columns.iter_mut().zip(self.schema.fields()) {
            if column.data_type() != field.data_type() {
                *column = cast_with_options(column.as_ref(), field.data_type(), &strict)?;
            }
        }

        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?)
    }
}

impl Source {
    async fn read(&mut self, max_rows: usize) -> Result<Option<RecordBatch>> {
        loop {
            match self.unread.take() {
                Some(batch) if batch.num_rows() > max_rows => {
                    self.unread = Some(batch.slice(max_rows, batch.num_rows() - max_rows));
                    return Ok(Some(batch.slice(0, max_rows)));
                }
                Some(batch) if batch.num_rows() > 0 => return Ok(Some(batch)),
                _ => self.unread = self.batches.try_next().await?,
            }

            // A finished query releases its memory even if its cursor stays open.
            if self.unread.is_none() {
                self.batches = stream::empty().boxed();
                return Ok(None);
            }
        }
    }
}
