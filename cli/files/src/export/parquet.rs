//! Writes zstd-compressed Parquet.

use std::fs::File;
use std::io;
use std::mem::take;
use std::sync::Arc;

use parquet::basic::{Compression, ConvertedType, Repetition, Type as Physical, ZstdLevel};
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FloatType, Int32Type, Int64Type,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::Type;
use stela_types::row::Value;
use stela_types::schema::ColumnType;

use super::{Column, ColumnKind, Field, RowWriter};

/// The maximum number of rows in a row group.
const MAX_GROUP_ROWS: usize = 50_000;
/// The amount of buffered data at which a row group is written.
const MAX_GROUP_BYTES: usize = 64 << 20;

pub(super) struct Parquet {
    writer: SerializedFileWriter<File>,
    /// The columns of the next row group.
    chunks: Vec<ColumnChunk>,
    rows: usize,
    bytes: usize,
}

fn parquet_type(kind: ColumnKind) -> (Physical, ConvertedType) {
    use ColumnType as C;
    match kind {
        ColumnKind::Bytes => (Physical::BYTE_ARRAY, ConvertedType::NONE),
        ColumnKind::Value(C::Bool) => (Physical::BOOLEAN, ConvertedType::NONE),
        ColumnKind::Value(C::SmallInt) => (Physical::INT32, ConvertedType::INT_16),
        ColumnKind::Value(C::Int) => (Physical::INT32, ConvertedType::NONE),
        ColumnKind::Value(C::BigInt) => (Physical::INT64, ConvertedType::NONE),
        ColumnKind::Value(C::Float) => (Physical::FLOAT, ConvertedType::NONE),
        ColumnKind::Value(C::Double) => (Physical::DOUBLE, ConvertedType::NONE),
        ColumnKind::Value(C::Varchar) => (Physical::BYTE_ARRAY, ConvertedType::UTF8),
        ColumnKind::Value(C::Date) => (Physical::INT32, ConvertedType::DATE),
        ColumnKind::Value(C::Timestamp) => (Physical::INT64, ConvertedType::TIMESTAMP_MILLIS),
    }
}

impl Parquet {
    pub(super) fn new(file: File, columns: &[Column]) -> io::Result<Self> {
        let column = |column: &Column| {
            let (physical, converted) = parquet_type(column.kind);
            let builder = Type::primitive_type_builder(&column.name, physical);
            let builder =
                builder.with_repetition(Repetition::OPTIONAL).with_converted_type(converted);
            builder.build().map(Arc::new)
        };
        let fields =
            columns.iter().map(column).collect::<Result<_, _>>().map_err(io::Error::other)?;
        let schema = Type::group_type_builder("rows").with_fields(fields).build();
        let schema = Arc::new(schema.map_err(io::Error::other)?);

        let compression = Compression::ZSTD(ZstdLevel::default());
        let properties = Arc::new(WriterProperties::builder().set_compression(compression).build());
        let writer =
            SerializedFileWriter::new(file, schema, properties).map_err(io::Error::other)?;
        let chunks = columns.iter().map(|column| ColumnChunk::new(column.kind)).collect();
        Ok(Self { writer, chunks, rows: 0, bytes: 0 })
    }

    fn flush_row_group(&mut self) -> io::Result<()> {
        if self.rows == 0 {
            return Ok(());
        }
        self.rows = 0;
        self.bytes = 0;

        let mut group = self.writer.next_row_group().map_err(io::Error::other)?;
        for chunk in &mut self.chunks {
            if let Some(column) = group.next_column().map_err(io::Error::other)? {
                chunk.flush(column).map_err(io::Error::other)?;
            }
        }
        group.close().map(drop).map_err(io::Error::other)
    }
}

impl RowWriter for Parquet {
    fn write_row(&mut self, row: &[Field<'_>]) -> io::Result<()> {
        self.bytes += row
            .iter()
            .map(|field| match field {
                Field::Bytes(bytes) => bytes.len(),
                Field::Value(Value::Varchar(text)) => text.len(),
                Field::Value(_) => 8,
            })
            .sum::<usize>();
        self.rows += 1;
        for (chunk, field) in self.chunks.iter_mut().zip(row) {
            chunk.push(field);
        }

        if self.rows >= MAX_GROUP_ROWS || self.bytes >= MAX_GROUP_BYTES {
            self.flush_row_group()
        } else {
            Ok(())
        }
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.flush_row_group()?;
        self.writer.close().map(drop).map_err(io::Error::other)
    }
}

type WriteResult = parquet::errors::Result<()>;

/// One column of a row group. Parquet stores only the values that are present, and marks the nulls with level 0.
struct ColumnChunk {
    values: Values,
    definition_levels: Vec<i16>,
}

/// The values of a column in their physical type.
enum Values {
    Bool(Vec<bool>),
    Int32(Vec<i32>),
    Int64(Vec<i64>),
    Float(Vec<f32>),
    Double(Vec<f64>),
    Strings(Vec<ByteArray>),
}

impl ColumnChunk {
    fn new(kind: ColumnKind) -> Self {
        let values = match parquet_type(kind).0 {
            Physical::BOOLEAN => Values::Bool(Vec::new()),
            Physical::INT32 => Values::Int32(Vec::new()),
            Physical::INT64 => Values::Int64(Vec::new()),
            Physical::FLOAT => Values::Float(Vec::new()),
            Physical::DOUBLE => Values::Double(Vec::new()),
            _ => Values::Strings(Vec::new()),
        };
        Self { values, definition_levels: Vec::new() }
    }

    /// Appends a field. A field whose type differs from the column's becomes null.
    fn push(&mut self, field: &Field<'_>) {
        use Field::Value as V;
        let mut is_present = true;
        match (&mut self.values, field) {
            (Values::Bool(values), V(Value::Bool(value))) => values.push(*value),
            (Values::Int32(values), V(Value::SmallInt(value))) => values.push(i32::from(*value)),
            (Values::Int32(values), V(Value::Int(value) | Value::Date(value))) => {
                values.push(*value)
            }
            (Values::Int64(values), V(Value::BigInt(value) | Value::Timestamp(value))) => {
                values.push(*value)
            }
            (Values::Float(values), V(Value::Float(value))) => values.push(*value),
            (Values::Double(values), V(Value::Double(value))) => values.push(*value),
            (Values::Strings(values), V(Value::Varchar(text))) => {
                push_string(values, text.as_bytes())
            }
            (Values::Strings(values), Field::Bytes(bytes)) => push_string(values, bytes),
            _ => is_present = false,
        }
        self.definition_levels.push(i16::from(is_present));
    }

    /// Writes the chunk, and empties it.
    fn flush(&mut self, column: SerializedColumnWriter<'_>) -> WriteResult {
        let levels = take(&mut self.definition_levels);
        match &mut self.values {
            Values::Bool(values) => write::<BoolType>(column, &take(values), &levels),
            Values::Int32(values) => write::<Int32Type>(column, &take(values), &levels),
            Values::Int64(values) => write::<Int64Type>(column, &take(values), &levels),
            Values::Float(values) => write::<FloatType>(column, &take(values), &levels),
            Values::Double(values) => write::<DoubleType>(column, &take(values), &levels),
            Values::Strings(values) => write::<ByteArrayType>(column, &take(values), &levels),
        }
    }
}

/// Appends a string. The rows of a key are adjacent, so a string can often share the memory of the previous one.
fn push_string(values: &mut Vec<ByteArray>, string: &[u8]) {
    let repeated = values.last().filter(|last| last.data() == string).cloned();
    values.push(repeated.unwrap_or_else(|| string.to_vec().into()));
}

fn write<T: DataType>(
    mut column: SerializedColumnWriter<'_>,
    values: &[T::T],
    definition_levels: &[i16],
) -> WriteResult {
    column.typed::<T>().write_batch(values, Some(definition_levels), None)?;
    column.close()
}

#[cfg(test)]
mod tests {
    use parquet::file::reader::{FileReader as _, SerializedFileReader};

    use super::*;

    #[test]
    fn every_type_round_trips() {
        use ColumnType as C;
        let values = [
            (C::Bool, Value::Bool(true), "true"),
            (C::SmallInt, Value::SmallInt(-3), "-3"),
            (C::Int, Value::Int(7), "7"),
            (C::BigInt, Value::BigInt(1 << 40), "1099511627776"),
            (C::Float, Value::Float(0.5), "0.5"),
            (C::Double, Value::Double(1.25), "1.25"),
            (C::Varchar, Value::Varchar("\u{e9}".into()), "\"\u{e9}\""),
            (C::Date, Value::Date(19_782), "2024-02-29"),
            (C::Timestamp, Value::Timestamp(1_709_212_455_678), "2024-02-29 13:14:15.678 +00:00"),
        ];
        let column = |(at, kind)| Column { name: format!("c{at}"), kind: ColumnKind::Value(kind) };
        let columns: Vec<Column> = values.iter().map(|v| v.0).enumerate().map(column).collect();

        let file = tempfile::tempfile().unwrap();
        let mut writer = Box::new(Parquet::new(file.try_clone().unwrap(), &columns).unwrap());
        writer.write_row(&values.each_ref().map(|v| Field::Value(v.1.clone()))).unwrap();
        writer.write_row(&values.each_ref().map(|_| Field::Value(Value::Null))).unwrap();
        writer.finish().unwrap();

        let reader = SerializedFileReader::new(file).unwrap();
        let rows: Vec<Vec<String>> = reader
            .get_row_iter(None)
            .unwrap()
            .map(|row| row.unwrap().get_column_iter().map(|(_, f)| f.to_string()).collect())
            .collect();
        assert_eq!(rows[0], values.each_ref().map(|v| v.2));
        assert!(rows[1].iter().all(|field| field == "null"));
    }
}
