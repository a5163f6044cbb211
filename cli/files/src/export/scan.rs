//! Reads the rows of an export with a columnar scan.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures::TryStreamExt as _;
use stela_client::{ColumnBuffers, FieldType, Refusal, ScanBatch, ScanColumn, TableHandle};
use stela_types::row::Value;
use stela_types::schema::{ColumnType, Table};

use super::{Field, RowSink};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

// These are the positions of the scanned columns.
const KEY_COLUMN: usize = 0;
const TIME_COLUMN: usize = 1;
const FIRST_VALUE_COLUMN: usize = 2;

/// Writes the rows of all partitions, one partition after the other.
pub(super) async fn write_all(handle: &TableHandle, sink: &mut RowSink<'_>) -> Result<()> {
    let table = sink.table;
    let mut last_progress = Instant::now();

    // The table may have split since the handle was opened, whose partitions then include their children.
    let partitions = handle.schema().partition_num;
    for pid in 0..partitions {
        let read_error = |error: Refusal| anyhow!("partition {pid} cannot be read: {}", error.text);
        let request = handle.scan_columns().select(scanned_columns(table)).partitions([pid]);
        let mut scan = request.await.map_err(read_error)?;

        let mut duplicates = Duplicates::default();
        while let Some(batch) = scan.try_next().await.map_err(read_error)? {
            duplicates.add_batch(batch, sink)?;

            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                last_progress = Instant::now();
                stela_terminal::eprint_status(&format!(
                    "{} rows, {pid} of {partitions} partitions",
                    sink.written
                ));
            }
        }
        duplicates.flush(sink)?;
    }
    Ok(())
}

fn scanned_columns(table: &Table) -> Vec<ScanColumn> {
    let mut columns = vec![ScanColumn::Key, ScanColumn::Time];
    columns.extend(table.columns.iter().map(|column| ScanColumn::from(column.name.as_str())));
    if !table.has_schema() {
        columns.push("value".into());
    }
    columns
}

/// The latest rows of a scan that have the same key and timestamp. They arrive newest first, possibly in several
/// batches, and are written oldest first, so that an import restores their order.
#[derive(Default)]
struct Duplicates(Vec<BatchRow>);

impl Duplicates {
    /// Writes all rows whose duplicates cannot continue in the next batch, and keeps the others.
    fn add_batch(&mut self, batch: ScanBatch, sink: &mut RowSink<'_>) -> Result<()> {
        let batch = Rc::new(batch);
        for position in 0..batch.rows {
            let row = BatchRow { batch: batch.clone(), position };
            let differs = |last: &BatchRow| last.time() != row.time() || last.key() != row.key();
            if self.0.last().is_some_and(differs) {
                self.flush(sink)?;
            }
            self.0.push(row);
        }
        Ok(())
    }

    fn flush(&mut self, sink: &mut RowSink<'_>) -> Result<()> {
        while let Some(row) = self.0.pop() {
            let columns = &row.batch.columns[FIRST_VALUE_COLUMN..];
            let values = columns.iter().map(|column| field(column, row.position));
            sink.write_values(row.key(), row.time(), values)?;
        }
        Ok(())
    }
}

struct BatchRow {
    batch: Rc<ScanBatch>,
    position: usize,
}

impl BatchRow {
    fn key(&self) -> &[u8] {
        self.batch.columns[KEY_COLUMN].bytes(self.position)
    }

    fn time(&self) -> Value {
        self.batch.columns[TIME_COLUMN].value(self.position)
    }
}

fn field(column: &ColumnBuffers, row: usize) -> Field<'_> {
    match column.kind {
        FieldType::Binary | FieldType::Column(ColumnType::Varchar) if !column.is_null(row) => {
            Field::Bytes(column.bytes(row))
        }
        _ => Field::Value(column.value(row)),
    }
}
