//! Converts between stored rows and application types: structs or maps whose fields match the table's columns by name.
//!
//! A schemaless table has the fields `key` and `value`. If an index has no time column, the row's time is the field
//! `time`, in ms since 1970. Conversions are never silently lossy: a number that does not fit its column is an error.

use std::fmt;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Serialize, de, ser};
use stela_types::code::{Code, Refusal};
use stela_types::row::{self, Value};
use stela_types::schema::{Column, ColumnType, Index, Table};
use stela_types::time_unit;

mod deserializer;
mod serializer;

#[cfg(test)]
mod tests;

use self::deserializer::{Cell, Content, RowDeserializer};
use self::serializer::{FieldSerializer, RowFields, RowSerializer};

/// The field that holds a row's time, unless a column has this name.
pub(super) const TIME: &str = "time";
const EXPECTED_MILLIS: &str = "a time in ms since 1970";
/// The fields of a schemaless table.
pub(super) const KEY: &str = "key";
pub(super) const VALUE: &str = "value";
const SCHEMALESS_FIELDS: [&str; 2] = [KEY, VALUE];

/// An error converting between an application value and a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ConversionError(String);

impl fmt::Display for ConversionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConversionError {}

impl ser::Error for ConversionError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self(text.to_string())
    }
}

impl de::Error for ConversionError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self(text.to_string())
    }
}

impl From<ConversionError> for Refusal {
    fn from(e: ConversionError) -> Self {
        Self::new(Code::InvalidParameter, e.0)
    }
}

/// An application row, converted to the column types of a table.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Fields {
    /// One value for each column.
    Columns(Vec<Value>),
    /// A row of a schemaless table.
    Plain { key: Bytes, value: Bytes },
}

/// Converts an application row. Also returns its time, if it has a time field.
pub(super) fn serialize_row<T: Serialize + ?Sized>(
    table: &Table,
    row: &T,
) -> Result<(Fields, Option<u64>), ConversionError> {
    let names = table.columns.iter().map(|column| column.name.as_str());
    let mut fields = match row.serialize(RowSerializer)? {
        RowFields::Named(fields) => fields,
        RowFields::Listed(values) => {
            let names: Vec<&str> =
                if table.has_schema() { names.collect() } else { SCHEMALESS_FIELDS.into() };
            if values.len() != names.len() {
                let names = names.join(", ");
                return Err(ConversionError(format!(
                    "{} values for the columns {names}",
                    values.len()
                )));
            }
            names.into_iter().map(str::to_owned).zip(values).collect()
        }
    };

    // The time field is not a column, so it is removed before the others are matched.
    let mut time = None;
    if has_time_field(table)
        && let Some(position) = fields.iter().position(|(name, _)| name == TIME)
    {
        time = match fields.swap_remove(position).1 {
            Field::Null => None,
            Field::Int(ms) => Some(ms.try_into().map_err(|_| type_error(TIME, EXPECTED_MILLIS))?),
            _ => return Err(type_error(TIME, EXPECTED_MILLIS)),
        };
    }

    let fields = if table.has_schema() { columns(table, fields) } else { plain(table, fields) };
    Ok((fields?, time))
}

/// Converts an application value to the type of a column.
pub(super) fn serialize_value(
    column: &Column,
    value: &impl Serialize,
) -> Result<Value, ConversionError> {
    value.serialize(FieldSerializer)?.into_column_value(column)
}

/// Converts a row that is about to be written. If an index has no time column and the table has a `timestamp` column
/// named `time`, that column supplies the row's time. Tables created by earlier releases keep using the arrival time
/// for such rows.
pub(super) fn serialize_new_row<T: Serialize + ?Sized>(
    table: &Table,
    row: &T,
) -> Result<(Fields, Option<u64>), ConversionError> {
    let (fields, mut time) = serialize_row(table, row)?;

    let uses_time_column =
        table.created > 0 && table.live_indexes().any(|(_, index)| index.ts.is_none());
    if uses_time_column
        && let Fields::Columns(values) = &fields
        && let Some(position) = table.column(TIME)
        && let Value::Timestamp(ms) = values[position]
    {
        time = Some(u64::try_from(ms).map_err(|_| negative_time_error(TIME))?);
    }

    if let Some(time) = time {
        check_time(time)?;
    }
    Ok((fields, time))
}

fn negative_time_error(column: &str) -> ConversionError {
    ConversionError(format!("column {column}: the time of a row must not be before 1970"))
}

/// Converts the rows of a request. If there are several, the error names the invalid row.
pub(super) fn serialize_rows<'r, T: Serialize + ?Sized + 'r>(
    table: &Table,
    rows: impl IntoIterator<Item = &'r T>,
) -> Result<Vec<(Fields, Option<u64>)>, ConversionError> {
    let mut rows = rows.into_iter().peekable();
    let mut converted = Vec::new();
    while let Some(row) = rows.next() {
        match serialize_new_row(table, row) {
            Ok(fields) => converted.push(fields),
            Err(e) if converted.is_empty() && rows.peek().is_none() => return Err(e),
            Err(e) => return Err(ConversionError(format!("row {}: {e}", converted.len() + 1))),
        }
    }
    Ok(converted)
}

/// Returns whether rows have a separate `time` field, which is the case if an index has no time column and no column
/// has that name.
fn has_time_field(table: &Table) -> bool {
    let mut indexes = table.live_indexes();
    table.column(TIME).is_none() && indexes.any(|(_, index)| index.ts.is_none())
}

/// Converts named fields to one value for each column.
fn columns(table: &Table, fields: Vec<(String, Field)>) -> Result<Fields, ConversionError> {
    let mut values: Vec<Option<Value>> = vec![None; table.columns.len()];
    for (name, field) in fields {
        let position = table.column(&name).ok_or_else(|| unknown_column_error(table, &name))?;
        values[position] = Some(field.into_column_value(&table.columns[position])?);
    }

    // A column without a field is null, if it may be.
    let value_or_null = |(value, column): (Option<Value>, _)| {
        value.map_or_else(|| Field::Null.into_column_value(column), Ok)
    };
    let values: Vec<Value> =
        values.into_iter().zip(&table.columns).map(value_or_null).collect::<Result<_, _>>()?;
    check_index_times(table, &values)?;
    Ok(Fields::Columns(values))
}

/// Checks a row's time in every index. A tablet would reject an invalid one too, but the row's entries on other tablets
/// would still be stored.
pub(super) fn check_index_times(table: &Table, values: &[Value]) -> Result<(), ConversionError> {
    for index in table.live_indexes().map(|(_, index)| index) {
        let Some(position) = index.ts.as_ref().and_then(|ts| table.column(ts)) else { continue };
        let name = &table.columns[position].name;
        let invalid =
            |reason: &dyn fmt::Display| ConversionError(format!("column {name}: {reason}"));
        let Some(&(Value::Timestamp(time) | Value::BigInt(time))) = values.get(position) else {
            return Err(invalid(&"it has the time of the row, and may not be null"));
        };

        let time = u64::try_from(time).map_err(|_| negative_time_error(name))?;
        if is_in_ms(table, index) {
            check_time(time).map_err(|e| invalid(&e))?;
        }
    }
    table.check_time_units(values).map_err(|e| ConversionError(e.text))
}

/// Converts named fields to a row of a schemaless table.
fn plain(table: &Table, mut fields: Vec<(String, Field)>) -> Result<Fields, ConversionError> {
    let key = take_bytes(table, &mut fields, KEY)?;
    let value = take_bytes(table, &mut fields, VALUE)?;

    match fields.first() {
        None => Ok(Fields::Plain { key, value }),
        Some((name, _)) => Err(unknown_column_error(table, name)),
    }
}

/// Removes the key or the value from the fields of a schemaless row, and returns it.
fn take_bytes(
    table: &Table,
    fields: &mut Vec<(String, Field)>,
    field_name: &str,
) -> Result<Bytes, ConversionError> {
    let Some(position) = fields.iter().position(|(name, _)| name == field_name) else {
        return Err(ConversionError(format!(
            "the row has no field '{field_name}': a row of table {} has the fields key and value, and may have time",
            table.name
        )));
    };

    let (_, field) = fields.swap_remove(position);
    match field {
        Field::Text(text) => Ok(Bytes::from(text)),
        Field::Bytes(bytes) => Ok(Bytes::from(bytes)),
        _ => Err(type_error(field_name, "text or bytes")),
    }
}

/// Rejects a row time that appears to be in another unit. The current time in seconds would be a day in 1970, and in
/// microseconds it would be thousands of years in the future.
pub(super) fn check_time(time: u64) -> Result<(), ConversionError> {
    let Some(unit) = time_unit::of_row(time) else { return Ok(()) };
    Err(ConversionError(format!(
        "{time} seems to be in {unit}: the time of a row is in ms since 1970"
    )))
}

/// Rejects a range bound that is in another unit than the index, using the same rule as for rows. Otherwise, deleting
/// "the last hour" in seconds would delete everything since 1970.
pub(super) fn check_bound(table: &Table, index: &Index, time: u64) -> Result<(), ConversionError> {
    index.check_unit(time).map_err(|e| ConversionError(e.text))?;
    if time_unit::of_bound(time).is_none() || !is_in_ms(table, index) {
        Ok(())
    } else {
        check_time(time)
    }
}

/// Returns whether the times of an index are known to be in ms. An integer column may have any unit.
fn is_in_ms(table: &Table, index: &Index) -> bool {
    let column = index.ts.as_ref().and_then(|ts| table.column(ts));
    column.is_none_or(|position| table.columns[position].kind == ColumnType::Timestamp)
}

pub(super) fn unknown_column_error(table: &Table, name: &str) -> ConversionError {
    let columns: Vec<&str> = if table.has_schema() {
        table.columns.iter().map(|column| column.name.as_str()).collect()
    } else {
        vec![KEY, VALUE, TIME]
    };
    ConversionError(format!(
        "table {} has no column '{name}': it has {}",
        table.name,
        columns.join(", ")
    ))
}

fn type_error(column: &str, expected: &str) -> ConversionError {
    ConversionError(format!("column {column} takes {expected}"))
}

/// Returns the field names of a stored row, in order.
pub(super) fn names(table: &Table) -> Vec<&str> {
    let columns = table.columns.iter().map(|column| column.name.as_str());
    let plain = SCHEMALESS_FIELDS.into_iter().filter(|_| !table.has_schema());
    columns.chain(plain).chain(has_time_field(table).then_some(TIME)).collect()
}

/// Converts a stored row to an application value.
pub(super) fn deserialize_row<T: DeserializeOwned>(
    table: &Table,
    key: &[u8],
    time: u64,
    value: &Bytes,
) -> Result<T, ConversionError> {
    if table.has_schema() {
        let values =
            row::decode(&table.columns, value).map_err(|e| ConversionError(e.to_string()))?;
        return deserialize_values(table, time, values);
    }

    let cell = |name, bytes| Cell { name, content: Content::Bytes(bytes) };
    let cells = [cell(KEY, Bytes::copy_from_slice(key)), cell(VALUE, value.clone())];
    T::deserialize(RowDeserializer(cells.into_iter().chain(time_cell(table, time)).collect()))
}

/// Converts the values of a row's columns to an application value.
pub(super) fn deserialize_values<T: DeserializeOwned>(
    table: &Table,
    time: u64,
    values: Vec<Value>,
) -> Result<T, ConversionError> {
    let named = table.columns.iter().zip(values);
    let cells =
        named.map(|(column, value)| Cell { name: &column.name, content: Content::Value(value) });
    T::deserialize(RowDeserializer(cells.chain(time_cell(table, time)).collect()))
}

fn time_cell(table: &Table, time: u64) -> Option<Cell<'static>> {
    has_time_field(table).then_some(Cell { name: TIME, content: Content::Time(time) })
}

/// A field of an application row.
#[derive(Clone, PartialEq, Debug)]
enum Field {
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
}

impl Field {
    /// Converts the field to the type of `column`.
    fn into_column_value(self, column: &Column) -> Result<Value, ConversionError> {
        let mismatch = |expected: &str| Err(type_error(&column.name, expected));

        // This macro narrows an integer field to the type of the `Value` variant `$kind`.
        macro_rules! integer {
            ($kind:ident, $expected:expr) => {
                match self {
                    Self::Int(number) => number.try_into().map(Value::$kind).map_err(|_| {
                        ConversionError(format!(
                            "{number} does not fit column {}: {}",
                            column.name, $expected
                        ))
                    }),
                    _ => mismatch($expected),
                }
            };
        }

        if self == Self::Null {
            if column.not_null {
                return Err(ConversionError(format!("column {} may not be null", column.name)));
            }
            return Ok(Value::Null);
        }

        match column.kind {
            ColumnType::Bool => match self {
                Self::Bool(flag) => Ok(Value::Bool(flag)),
                _ => mismatch("true or false"),
            },
            ColumnType::SmallInt => integer!(SmallInt, "an integer of 16 bits"),
            ColumnType::Int => integer!(Int, "an integer of 32 bits"),
            ColumnType::BigInt => integer!(BigInt, "an integer of 64 bits"),
            ColumnType::Timestamp => integer!(Timestamp, EXPECTED_MILLIS),
            ColumnType::Float | ColumnType::Double => {
                let number = match self {
                    Self::Float(number) => number,
                    Self::Int(number) if Value::double_keeps(number) => number as f64,
                    Self::Int(_) => {
                        return mismatch("a number of at most 15 digits; a bigint keeps more");
                    }
                    _ => return mismatch("a number"),
                };
                if column.kind == ColumnType::Double {
                    return Ok(Value::Double(number));
                }

                let narrowed = number as f32;
                let has_overflowed = number.is_finite() && !narrowed.is_finite();
                if has_overflowed {
                    return mismatch("a number of 32 bits");
                }
                Ok(Value::Float(narrowed))
            }
            ColumnType::Varchar => match self {
                Self::Text(text) => Ok(Value::Varchar(text)),
                _ => mismatch("text"),
            },
            ColumnType::Date => match &self {
                Self::Text(text) => {
                    Value::parse(text, column).map_err(|e| ConversionError(e.to_string()))
                }
                _ => mismatch("a day as text: 2026-12-31"),
            },
        }
    }
}
