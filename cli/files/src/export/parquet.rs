//! Writes zstd-compressed Parquet.

use std::fs::File;
use std::io;
use std::sync::Arc;

use parquet::basic::{Compression, ConvertedType, Repetition, Type as Physical, ZstdLevel};
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FloatType, Int32Type, Int64Type,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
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
    kinds: Vec<ColumnKind>,
    rows: Vec<Vec<Field>>,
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
        let kinds = columns.iter().map(|column| column.kind).collect();
        Ok(Self { writer, kinds, rows: Vec::new(), bytes: 0 })
    }

    fn flush_row_group(&mut self) -> io::Result<()> {
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        if rows.is_empty() {
            return Ok(());
        }

        let mut group = self.writer.next_row_group().map_err(io::Error::other)?;
        for (i, kind) in self.kinds.iter().enumerate() {
            let fields = rows.iter().map(|row| row.get(i));
            write_column(&mut group, *kind, fields).map_err(io::Error::other)?;
        }
        group.close().map(drop).map_err(io::Error::other)
    }
}

impl RowWriter for Parquet {
    fn write_row(&mut self, row: Vec<Field>) -> io::Result<()> {
        self.bytes += row
            .iter()
            .map(|field| match field {
                Field::Bytes(bytes) => bytes.len(),
                Field::Value(Value::Varchar(text)) => text.len(),
                Field::Value(_) => 8,
            })
            .sum::<usize>();
        self.rows.push(row);

        if self.rows.len() >= MAX_GROUP_ROWS || self.bytes >= MAX_GROUP_BYTES {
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

/// Writes one column of a row group. A field whose type differs from its column's is written as null.
fn write_column<'a>(
    group: &mut SerializedRowGroupWriter<'_, File>,
    kind: ColumnKind,
    fields: impl Iterator<Item = Option<&'a Field>>,
) -> WriteResult {
    // The macro writes the column as `$type`, converting the fields that match one of the patterns.
    macro_rules! typed {
        ($type:ty, $($pattern:pat => $value:expr),+) => {
            write::<$type>(group, fields.map(|field| match field {
                $(Some($pattern) => Some($value),)+
                _ => None,
            }))
        };
    }

    use Field::Value as V;
    match parquet_type(kind).0 {
        Physical::BOOLEAN => typed!(BoolType, V(Value::Bool(value)) => *value),
        Physical::INT32 => typed!(
            Int32Type,
            V(Value::SmallInt(value)) => i32::from(*value),
            V(Value::Int(value) | Value::Date(value)) => *value
        ),
        Physical::INT64 => {
            typed!(Int64Type, V(Value::BigInt(value) | Value::Timestamp(value)) => *value)
        }
        Physical::FLOAT => typed!(FloatType, V(Value::Float(value)) => *value),
        Physical::DOUBLE => typed!(DoubleType, V(Value::Double(value)) => *value),
        _ => typed!(
            ByteArrayType,
            V(Value::Varchar(value)) => ByteArray::from(value.as_str()),
            Field::Bytes(value) => ByteArray::from(value.clone())
        ),
    }
}

/// Writes the next column of a row group, with `None` for null.
fn write<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, File>,
    fields: impl Iterator<Item = Option<T::T>>,
) -> WriteResult {
    // Parquet stores only the values that are present. The definition levels mark the nulls.
    let fields: Vec<Option<T::T>> = fields.collect();
    let definition_levels: Vec<i16> =
        fields.iter().map(|field| i16::from(field.is_some())).collect();
    let values: Vec<T::T> = fields.into_iter().flatten().collect();

    if let Some(mut column) = group.next_column()? {
        column.typed::<T>().write_batch(&values, Some(&definition_levels), None)?;
        column.close()?;
    }
    Ok(())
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
        writer.write_row(values.iter().map(|v| Field::Value(v.1.clone())).collect()).unwrap();
        writer.write_row(values.iter().map(|_| Field::Value(Value::Null)).collect()).unwrap();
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
