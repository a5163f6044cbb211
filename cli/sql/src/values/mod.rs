//! Converts Arrow values to PostgreSQL's [`text`] and [`binary`] formats, and [`parameters`] back from them.
//!
//! Only the mapping of types comes from `arrow-pg`. Its encoder sends a null interval as zero and an out-of-range time
//! as null, spells infinity as `inf`, and parses the time zone again for every value.

mod binary;
mod bytea;
pub mod copy;
pub mod intervals;
pub mod numeric;
pub mod parameters;
mod text;
pub mod times;

use bytes::BytesMut;
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray as _, BinaryViewArray, BooleanArray, Date32Array, Float32Array,
    Float64Array, Int64Array, IntervalMonthDayNanoArray, RecordBatch, StringArray, StringViewArray,
    Time64MicrosecondArray, TimestampMicrosecondArray,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{
    DataType, DurationMicrosecondType, IntervalMonthDayNano, IntervalUnit, TimeUnit,
};
use postgres_types::Type;

use crate::error::{SqlError, sqlstate};

/// A row can repeat a large value many times, and is encoded outside the memory pool.
const MAX_ROW_BYTES: usize = 32 << 20;
const MICROS_PER_DAY: i64 = 86_400_000_000;
/// PostgreSQL's binary format counts from 2000-01-01, which is this long after 1970-01-01.
const EPOCH_DAYS: i32 = 10_957;
const EPOCH_MICROS: i64 = EPOCH_DAYS as i64 * MICROS_PER_DAY;

/// The encoding of a value, numbered as in the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Text = 0,
    Binary = 1,
}

/// Returns the type as which clients receive a value. Types that PostgreSQL lacks are sent as text.
pub fn postgres_type(data_type: &DataType) -> Type {
    match data_type {
        // This is the type of `row_number()` and `rank()`, which are `bigint` in PostgreSQL.
        DataType::UInt64 => Type::INT8,
        DataType::Decimal32(..) | DataType::Decimal64(..) | DataType::Decimal256(..) => {
            Type::NUMERIC
        }
        DataType::Null | DataType::Struct(_) => Type::TEXT,
        DataType::Dictionary(_, values) => postgres_type(values),
        _ => match element_type(data_type) {
            Some(DataType::UInt64) => Type::INT8_ARRAY,
            // Only catalog queries return this type.
            Some(DataType::UInt16) => Type::INT2_VECTOR,
            Some(element) if element.is_nested() => Type::TEXT,
            _ => arrow_pg::datatypes::into_pg_type(data_type).unwrap_or(Type::TEXT),
        },
    }
}

fn element_type(data_type: &DataType) -> Option<&DataType> {
    match data_type {
        DataType::List(element)
        | DataType::LargeList(element)
        | DataType::FixedSizeList(element, _)
        | DataType::ListView(element)
        | DataType::LargeListView(element) => Some(element.data_type()),
        _ => None,
    }
}

/// A column of a batch, ready to be encoded row by row.
pub struct Column {
    value_type: Type,
    nulls: Option<NullBuffer>,
    values: Values,
}

/// One representation for all Arrow types that have the same encoding.
enum Values {
    Bool(BooleanArray),
    Integer(Int64Array),
    Float(Float32Array),
    Double(Float64Array),
    Text(StringViewArray),
    Bytes(BinaryViewArray),
    Date(Date32Array),
    Time(Time64MicrosecondArray),
    Timestamp(TimestampMicrosecondArray, Option<Tz>),
    Interval(IntervalMonthDayNanoArray),
    List(OffsetBuffer<i32>, Box<Column>),
    Row(Vec<Column>),
    Numeric(StringArray),
    /// Values that are sent as Arrow displays them.
    Other(ArrayRef),
}

impl Column {
    /// Prepares the columns of a batch. Timestamps with a time zone are shown in `zone`.
    pub fn of_batch(batch: &RecordBatch, zone: &str) -> Result<Vec<Self>, SqlError> {
        let zone = zone.parse()?;
        batch.columns().iter().map(|array| Self::new(array, zone)).collect()
    }

    fn new(array: &ArrayRef, zone: Tz) -> Result<Self, SqlError> {
        let options = CastOptions { safe: false, ..CastOptions::default() };
        let cast = |target: DataType| cast_with_options(array, &target, &options);
        let value_type = postgres_type(array.data_type());

        let values = match (&value_type, array.data_type()) {
            (&Type::TEXT, source) if !source.is_nested() => {
                Values::Text(cast(DataType::Utf8View)?.as_string_view().clone())
            }
            (&Type::BYTEA, _) => {
                Values::Bytes(cast(DataType::BinaryView)?.as_binary_view().clone())
            }
            (_, DataType::Dictionary(_, values)) => {
                return Self::new(&cast(*values.clone())?, zone);
            }
            (&Type::BOOL, _) => Values::Bool(array.as_boolean().clone()),
            (&Type::INT2 | &Type::INT4 | &Type::INT8, _) => {
                Values::Integer(cast(DataType::Int64)?.as_primitive().clone())
            }
            (&Type::FLOAT4, _) => Values::Float(cast(DataType::Float32)?.as_primitive().clone()),
            (&Type::FLOAT8, _) => Values::Double(array.as_primitive().clone()),
            (&Type::NUMERIC, _) => {
                Values::Numeric(numeric::convert(array, &DataType::Utf8)?.as_string().clone())
            }
            (&Type::DATE, _) => Values::Date(cast(DataType::Date32)?.as_primitive().clone()),
            (&Type::TIME, _) => {
                Values::Time(cast(DataType::Time64(TimeUnit::Microsecond))?.as_primitive().clone())
            }
            (_, DataType::Timestamp(_, own_zone)) => {
                let micros = cast(DataType::Timestamp(TimeUnit::Microsecond, own_zone.clone()));
                let micros = micros.map_err(|_| time_out_of_range())?;
                Values::Timestamp(micros.as_primitive().clone(), own_zone.as_ref().map(|_| zone))
            }
            (_, DataType::Duration(_)) => {
                let micros = cast(DataType::Duration(TimeUnit::Microsecond))?;
                Values::Interval(micros.as_primitive::<DurationMicrosecondType>().unary(split_days))
            }
            (_, DataType::Interval(_)) => Values::Interval(
                cast(DataType::Interval(IntervalUnit::MonthDayNano))?.as_primitive().clone(),
            ),
            (_, DataType::Struct(_)) => {
                let fields = array.as_struct().columns().iter().map(|field| Self::new(field, zone));
                Values::Row(fields.collect::<Result<_, _>>()?)
            }
            (_, source) => match element_type(source) {
                Some(element) => {
                    let lists = cast(DataType::new_list(element.clone(), true))?;
                    let lists = lists.as_list::<i32>();
                    Values::List(
                        lists.offsets().clone(),
                        Box::new(Self::new(lists.values(), zone)?),
                    )
                }
                None => Values::Other(array.clone()),
            },
        };
        Ok(Self { value_type, nulls: array.logical_nulls(), values })
    }

    /// Returns whether the value in `row` is null.
    pub fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Appends a value and its length, as in a `DataRow` message or a binary array.
    pub fn write_field(
        &self,
        row: usize,
        format: Format,
        out: &mut BytesMut,
    ) -> Result<(), SqlError> {
        out.extend_from_slice(&(-1_i32).to_be_bytes());
        if self.is_null(row) {
            return Ok(());
        }

        let start = out.len();
        match format {
            Format::Text => self.write_text(row, out)?,
            Format::Binary => self.write_binary(row, out)?,
        }
        let length = (out.len() - start) as i32;
        out[start - 4..start].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

/// Converts the difference of two timestamps to days and a remainder, as PostgreSQL does.
fn split_days(micros: i64) -> IntervalMonthDayNano {
    IntervalMonthDayNano::new(0, (micros / MICROS_PER_DAY) as i32, micros % MICROS_PER_DAY * 1000)
}

/// Appends data of any length to a row, unless the row would become too large.
fn append(data: &[u8], out: &mut BytesMut) -> Result<(), SqlError> {
    check_row_size(out.len() + data.len())?;
    out.extend_from_slice(data);
    Ok(())
}

fn check_row_size(bytes: usize) -> Result<(), SqlError> {
    if bytes <= MAX_ROW_BYTES {
        return Ok(());
    }
    let message =
        format!("a result row exceeds {} MiB; select fewer or shorter values", MAX_ROW_BYTES >> 20);
    Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message))
}

fn time_out_of_range() -> SqlError {
    let message = "a date or timestamp is out of range; cast it to bigint to see its value";
    SqlError::new(sqlstate::DATETIME_FIELD_OVERFLOW, message)
}
