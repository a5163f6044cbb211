//! Reads the rows of a Parquet file, using the types in its schema. Nested columns are converted to JSON.

mod limits;
mod nested;

use std::fs::File;
use std::io::{self, Write as _};

use parquet::basic::{ConvertedType as Converted, LogicalType, TimeUnit, Type as Physical};
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::Field;
use parquet::record::reader::RowIter;
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor, Type, TypePtr};

use super::record::{FieldKind, Record};

/// Reads records from a Parquet file.
pub(super) struct Parquet {
    rows: RowIter<'static>,
    columns: Vec<Column>,
    /// The 1-based number of the next row.
    number: u64,
}

/// A column of the file.
struct Column {
    name: String,
    /// The timestamp type, if this is a timestamp column.
    time: Option<TimestampType>,
    /// The name of the column's type, if that type is unsupported.
    unsupported_type: Option<String>,
}

/// The unit and zone of a Parquet timestamp.
#[derive(Clone, Copy)]
struct TimestampType {
    /// The number of units in a millisecond.
    units_per_ms: i64,
    /// Whether the values are UTC rather than local time.
    utc: bool,
}

impl TimestampType {
    fn from_column(column: &Type) -> Option<Self> {
        if !column.is_primitive() {
            return None;
        }

        let info = column.get_basic_info();
        match info.logical_type_ref() {
            Some(LogicalType::Timestamp(time)) => {
                let units_per_ms = match time.unit {
                    TimeUnit::MILLIS => 1,
                    TimeUnit::MICROS => 1000,
                    TimeUnit::NANOS => 1_000_000,
                };
                Some(Self { units_per_ms, utc: time.is_adjusted_to_u_t_c })
            }
            _ => match info.converted_type() {
                Converted::TIMESTAMP_MILLIS => Some(Self { units_per_ms: 1, utc: true }),
                Converted::TIMESTAMP_MICROS => Some(Self { units_per_ms: 1000, utc: true }),
                _ if column.get_physical_type() == Physical::INT96 => {
                    Some(Self { units_per_ms: 1, utc: true })
                }
                _ => None,
            },
        }
    }

    fn kind(self) -> FieldKind {
        if self.utc { FieldKind::Timestamp } else { FieldKind::LocalTimestamp }
    }
}

/// Whether the `parquet` crate can convert the values of a column. It panics on other types.
fn is_readable(column: &ColumnDescriptor) -> bool {
    use Converted as C;
    let converted = column.converted_type();
    match column.physical_type() {
        Physical::BOOLEAN | Physical::FLOAT | Physical::DOUBLE | Physical::INT96 => true,
        Physical::INT32 => {
            use C::{
                DATE, DECIMAL, INT_8, INT_16, INT_32, NONE, TIME_MILLIS, UINT_8, UINT_16, UINT_32,
            };
            let supported_types =
                [INT_8, INT_16, INT_32, NONE, UINT_8, UINT_16, UINT_32, DATE, TIME_MILLIS, DECIMAL];
            supported_types.contains(&converted)
        }
        Physical::INT64 => {
            use C::{
                DECIMAL, INT_64, NONE, TIME_MICROS, TIMESTAMP_MICROS, TIMESTAMP_MILLIS, UINT_64,
            };
            let supported_types =
                [INT_64, NONE, UINT_64, TIME_MICROS, TIMESTAMP_MILLIS, TIMESTAMP_MICROS, DECIMAL];
            supported_types.contains(&converted)
        }
        Physical::BYTE_ARRAY => {
            [C::UTF8, C::ENUM, C::JSON, C::BSON, C::NONE, C::DECIMAL].contains(&converted)
        }
        Physical::FIXED_LEN_BYTE_ARRAY => [C::DECIMAL, C::NONE].contains(&converted),
    }
}

/// Describes the top-level columns of a file.
fn describe_columns(schema: &SchemaDescriptor) -> Vec<Column> {
    let column = |column: &TypePtr| Column {
        name: column.name().to_owned(),
        time: TimestampType::from_column(column),
        unsupported_type: None,
    };
    let mut columns: Vec<Column> = schema.root_schema().get_fields().iter().map(column).collect();

    // One unreadable leaf makes its entire column unsupported.
    for (i, leaf) in schema.columns().iter().enumerate().filter(|(_, leaf)| !is_readable(leaf)) {
        let column = &mut columns[schema.get_column_root_idx(i)];
        column.unsupported_type.get_or_insert_with(|| leaf.converted_type().to_string());
    }
    columns
}

impl Parquet {
    /// Opens a file. `selection` names the columns to read; `None` selects all that are supported.
    pub(super) fn open(file: File, selection: Option<&[String]>) -> io::Result<Self> {
        let file = SerializedFileReader::new(limits::PageGuard(file)).map_err(io::Error::other)?;
        let schema = file.metadata().file_metadata().schema_descr_ptr();
        if schema.num_columns() > limits::MAX_COLUMNS {
            let text = format!(
                "the file has {} columns, and the limit is {}: write a file with only the table's columns",
                schema.num_columns(),
                limits::MAX_COLUMNS
            );
            return Err(io::Error::other(text));
        }

        let columns = describe_columns(&schema);
        let is_read = |column: &Column| match selection {
            Some(selection) => selection.contains(&column.name),
            None => column.unsupported_type.is_none(),
        };
        if let Some(column) =
            columns.iter().find(|column| is_read(column) && column.unsupported_type.is_some())
        {
            let kind = column.unsupported_type.as_deref().unwrap_or_default();
            return Err(io::Error::other(format!(
                "column {} cannot be read: its type is {kind}",
                column.name
            )));
        }

        // Without `selection`, the file is opened only for its column names, so sizes are not checked.
        let is_checked = |leaf: &usize| {
            selection.is_some() && is_read(&columns[schema.get_column_root_idx(*leaf)])
        };
        let leaves: Vec<usize> = (0..schema.num_columns()).filter(is_checked).collect();
        let batch_rows = limits::batch_rows(&file, &leaves).map_err(io::Error::other)?;

        // The projection keeps the reader from decoding the other columns.
        let root = schema.root_schema();
        let fields = root.get_fields().iter().zip(&columns).filter(|(_, column)| is_read(column));
        let fields = fields.map(|(field, _)| field.clone()).collect();
        let projection = Type::group_type_builder(root.name()).with_fields(fields).build();
        let rows = RowIter::from_file_into(Box::new(file))
            .project(Some(projection.map_err(io::Error::other)?));
        Ok(Self {
            rows: rows.map_err(io::Error::other)?.with_batch_size(batch_rows),
            columns,
            number: 1,
        })
    }

    pub(super) fn columns(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Reads the next row and returns its number. Columns that are not selected are null.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<u64>> {
        let Some(row) = self.rows.next().transpose().map_err(io::Error::other)? else {
            return Ok(None);
        };

        record.clear();
        let mut fields = row.get_column_iter().peekable();
        for column in &self.columns {
            match fields.next_if(|(name, _)| **name == column.name) {
                Some((_, field)) => {
                    let kind = write_field(field, column.time, record)?;
                    record.finish_field(kind);
                }
                None => record.finish_field(FieldKind::Null),
            }
        }

        self.number += 1;
        Ok(Some(self.number - 1))
    }
}

/// Appends the text of a field to the record, and returns how that text is to be interpreted.
fn write_field(
    field: &Field,
    time: Option<TimestampType>,
    record: &mut Record,
) -> io::Result<FieldKind> {
    match (field, time) {
        (Field::Null, _) => return Ok(FieldKind::Null),
        (Field::TimestampMillis(ms), Some(time)) => {
            return write!(record, "{ms}").map(|()| time.kind());
        }
        (Field::TimestampMicros(number) | Field::Long(number), Some(time)) => {
            let nanos = number.rem_euclid(time.units_per_ms) * (1_000_000 / time.units_per_ms);
            write!(record, "{}", number.div_euclid(time.units_per_ms))?;
            if nanos > 0 {
                write!(record, "+{nanos}")?;
            }
            return Ok(time.kind());
        }
        (Field::Date(days), _) => return write!(record, "{days}").map(|()| FieldKind::Day),
        (Field::Str(text), _) => record.append(text.as_bytes()),
        (Field::Bytes(bytes), _) => {
            record.append(bytes.data());
            return Ok(FieldKind::Bytes);
        }
        // The `Display` output of `Field` would lose digits.
        (Field::Float(value), _) => return write!(record, "{value}").map(|()| FieldKind::Number),
        (Field::Double(value), _) => return write!(record, "{value}").map(|()| FieldKind::Number),
        (
            other @ (Field::Bool(_)
            | Field::Group(_)
            | Field::ListInternal(_)
            | Field::MapInternal(_)),
            _,
        ) => nested::write_json(other, record)?,
        (other, _) => return write!(record, "{other}").map(|()| FieldKind::Number),
    }
    Ok(FieldKind::Exact)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::data_type::{
        ByteArray, ByteArrayType, DoubleType, FixedLenByteArray, FixedLenByteArrayType, Int64Type,
    };
    use parquet::file::properties::WriterProperties;
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    use super::*;

    #[test]
    fn rows_become_text() {
        let schema = "message rows {
            required binary station (UTF8); required int64 at (TIMESTAMP_MICROS); optional double value;
            required fixed_len_byte_array(12) took (INTERVAL); required int64 wall (TIMESTAMP(NANOS,false));
        }";
        let file = tempfile::tempfile().unwrap();
        let schema = Arc::new(parse_message_type(schema).unwrap());
        let properties = Arc::new(WriterProperties::builder().build());
        let mut writer =
            SerializedFileWriter::new(file.try_clone().unwrap(), schema, properties).unwrap();
        let mut group = writer.next_row_group().unwrap();

        let mut column = group.next_column().unwrap().unwrap();
        let names = ["a", "\u{e9}"].map(ByteArray::from);
        column.typed::<ByteArrayType>().write_batch(&names, None, None).unwrap();
        column.close().unwrap();

        let mut column = group.next_column().unwrap().unwrap();
        let times = [1_709_212_455_000_000, 1_709_212_455_678_000];
        column.typed::<Int64Type>().write_batch(&times, None, None).unwrap();
        column.close().unwrap();

        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<DoubleType>().write_batch(&[21.5], Some(&[1, 0]), None).unwrap();
        column.close().unwrap();

        let mut column = group.next_column().unwrap().unwrap();
        let took = [0, 1].map(|n| FixedLenByteArray::from(vec![n; 12]));
        column.typed::<FixedLenByteArrayType>().write_batch(&took, None, None).unwrap();
        column.close().unwrap();

        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(&[-1, 31_536_000_000_000_000], None, None).unwrap();
        column.close().unwrap();

        group.close().unwrap();
        writer.close().unwrap();

        let mut rows = Parquet::open(file.try_clone().unwrap(), None).unwrap();
        assert_eq!(rows.columns(), ["station", "at", "value", "took", "wall"]);
        let mut record = Record::default();
        let kinds = |record: &Record| record.fields().map(|field| field.kind).collect::<Vec<_>>();
        assert_eq!(rows.next(&mut record).unwrap(), Some(1));
        assert_eq!(record.texts(), ["a", "1709212455000", "21.5", "", "-1+999999"]);
        assert_eq!(
            kinds(&record),
            [
                FieldKind::Exact,
                FieldKind::Timestamp,
                FieldKind::Number,
                FieldKind::Null,
                FieldKind::LocalTimestamp
            ]
        );

        assert_eq!(rows.next(&mut record).unwrap(), Some(2));
        assert_eq!(record.texts(), ["\u{e9}", "1709212455678", "", "", "31536000000"]);
        assert_eq!(kinds(&record)[2], FieldKind::Null);
        assert_eq!(rows.next(&mut record).unwrap(), None);

        // An unsupported column is an error only if it is requested by name.
        let message = Parquet::open(file, Some(&["took".into()])).err().unwrap().to_string();
        assert!(
            message.contains("took cannot be read") && message.contains("INTERVAL"),
            "{message}"
        );

        let mut text = tempfile::tempfile().unwrap();
        text.write_all(b"no such file").unwrap();
        assert!(Parquet::open(text, None).is_err());
    }
}
