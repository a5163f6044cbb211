//! Converts the batches of a columnar scan to Arrow record batches. This module needs the feature `arrow`.
//!
//! ```no_run
//! use futures::TryStreamExt as _;
//!
//! # async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
//! let scan = readings.scan_columns().select(["sensor", "celsius"]).filter("celsius > 20").await?;
//! let mut batches = scan.into_arrow();
//! while let Some(batch) = batches.try_next().await? {
//!     println!("{} rows", batch.num_rows());
//! }
//! # Ok(()) }
//! ```

use std::sync::Arc;

use arrow_array::{ArrayRef, RecordBatchOptions, make_array};
use arrow_buffer::Buffer;
use arrow_data::ArrayData;
use arrow_schema::{ArrowError, DataType, Field, Schema, TimeUnit};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use stela_query::scan::{ColumnBuffers, FieldType};
use stela_types::code::{Code, Refusal};
use stela_types::schema::ColumnType;

use crate::requests::{ColumnScan, ScanBatch, ScanField};

pub use arrow_array::RecordBatch;
pub use arrow_schema::SchemaRef;

impl<'a> ColumnScan<'a> {
    /// Returns the schema of the scan's record batches. All fields are nullable, and timestamps are in ms and UTC.
    #[must_use]
    pub fn arrow_schema(&self) -> SchemaRef {
        schema_of(self.fields())
    }

    /// Converts the scan to a stream of record batches.
    #[must_use]
    pub fn into_arrow(self) -> BoxStream<'a, Result<RecordBatch, Refusal>> {
        let schema = self.arrow_schema();
        self.map(move |batch| batch?.to_arrow(&schema)).boxed()
    }
}

impl ScanBatch {
    /// Converts the batch, given the [schema](ColumnScan::arrow_schema) of its scan.
    ///
    /// # Errors
    /// Fails if the columns do not match the schema or the number of rows.
    pub fn to_arrow(&self, schema: &SchemaRef) -> Result<RecordBatch, Refusal> {
        let arrays = self.columns.iter().map(|column| to_array(column, self.rows));
        let arrays = arrays.collect::<Result<_, _>>().map_err(conversion_error)?;

        // A batch without columns still has rows.
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows));
        RecordBatch::try_new_with_options(schema.clone(), arrays, &options)
            .map_err(conversion_error)
    }
}

fn conversion_error(error: ArrowError) -> Refusal {
    Refusal::new(Code::InvalidParameter, format!("the batch cannot be converted to Arrow: {error}"))
}

fn schema_of(fields: &[ScanField]) -> SchemaRef {
    let is_nullable = true;
    let convert = |field: &ScanField| Field::new(&field.name, data_type(field.kind), is_nullable);
    Arc::new(Schema::new(fields.iter().map(convert).collect::<Vec<_>>()))
}

fn data_type(kind: FieldType) -> DataType {
    let FieldType::Column(kind) = kind else { return DataType::Binary };
    match kind {
        ColumnType::Bool => DataType::Boolean,
        ColumnType::SmallInt => DataType::Int16,
        ColumnType::Int => DataType::Int32,
        ColumnType::BigInt => DataType::Int64,
        ColumnType::Float => DataType::Float32,
        ColumnType::Double => DataType::Float64,
        ColumnType::Varchar => DataType::Utf8,
        ColumnType::Date => DataType::Date32,
        ColumnType::Timestamp => DataType::Timestamp(TimeUnit::Millisecond, Some("UTC".into())),
    }
}

/// The buffers already have Arrow's layout, but not its alignment. Even aligned ones are copied, because each would
/// keep the entire reply in memory.
fn to_array(column: &ColumnBuffers, rows: usize) -> Result<ArrayRef, ArrowError> {
    let copy = |bytes: &[u8]| Buffer::from(bytes);
    let validity = (!column.validity.is_empty()).then(|| copy(&column.validity));

    let data_type = data_type(column.kind);
    let buffers = match data_type {
        DataType::Utf8 | DataType::Binary => vec![copy(&column.offsets), copy(&column.values)],
        _ => vec![copy(&column.values)],
    };
    ArrayData::try_new(data_type, rows, validity, 0, buffers, Vec::new()).map(make_array)
}

#[cfg(test)]
mod tests {
    use arrow_array::{Int16Array, StringArray};
    use bytes::Bytes;

    use super::*;

    /// Returns a column whose buffers start at odd addresses.
    fn column(kind: ColumnType, validity: &[u8], offsets: &[i32], values: &[u8]) -> ColumnBuffers {
        let unaligned = |bytes: &[u8]| Bytes::from([&[0][..], bytes].concat()).slice(1..);
        let offsets: Vec<u8> = offsets.iter().flat_map(|offset| offset.to_le_bytes()).collect();
        ColumnBuffers {
            kind: FieldType::Column(kind),
            validity: unaligned(validity),
            offsets: unaligned(&offsets),
            values: unaligned(values),
        }
    }

    fn convert(rows: usize, columns: Vec<ColumnBuffers>) -> Result<RecordBatch, Refusal> {
        let field = |column: &ColumnBuffers| ScanField { name: "c".into(), kind: column.kind };
        let fields: Vec<ScanField> = columns.iter().map(field).collect();
        ScanBatch { partition: 0, rows, columns }.to_arrow(&schema_of(&fields))
    }

    #[test]
    fn unaligned_buffers_become_arrays() {
        let numbers = column(ColumnType::SmallInt, &[0b101], &[], &[1, 1, 0, 0, 255, 255]);
        let strings = column(ColumnType::Varchar, &[], &[0, 2, 2, 3], b"abc");

        let batch = convert(3, vec![numbers, strings]).unwrap();

        let expected: [ArrayRef; 2] = [
            Arc::new(Int16Array::from(vec![Some(257), None, Some(-1)])),
            Arc::new(StringArray::from(vec!["ab", "", "c"])),
        ];
        assert_eq!(batch.columns(), expected);
    }

    #[test]
    fn a_batch_without_columns_keeps_its_row_count() {
        assert_eq!(convert(7, Vec::new()).unwrap().num_rows(), 7);
    }

    #[test]
    fn invalid_buffers_are_rejected() {
        let invalid = [
            (2, column(ColumnType::Int, &[], &[], &[0; 7])),
            (9, column(ColumnType::Bool, &[0], &[], &[0; 2])),
            (1, column(ColumnType::Varchar, &[], &[0, 2], b"a")),
            (1, column(ColumnType::Varchar, &[], &[0, 1], &[255])),
        ];
        for (rows, column) in invalid {
            assert!(convert(rows, vec![column.clone()]).is_err(), "{column:?}");
        }
    }
}
