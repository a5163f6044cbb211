//! The SQL columns of a table.
//!
//! The table's own columns come first, at their own positions. A key-value table has `key` and `value` instead. If the
//! index takes a row's time from the write request, the column `time` follows, unless that name is taken.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit as ArrowUnit};
use stela_client::ScanColumn;
use stela_types::schema::{Column, ColumnType, Index, Table, TimeUnit};

pub(super) const DEFAULT_ZONE: &str = "UTC";

const KEY: &str = "key";
const VALUE: &str = "value";
const TIME: &str = "time";

/// Returns the SQL columns of a table, with timestamps in UTC.
pub fn table_schema(table: &Table) -> SchemaRef {
    index_schema(table, table.first_index().unwrap_or(0), &DEFAULT_ZONE.into())
}

/// Returns the SQL names of an index's key columns, and of its time column if that is visible.
pub fn index_columns(table: &Table, index: &Index) -> (Vec<String>, Option<String>) {
    let key = if table.has_schema() { index.columns.clone() } else { vec![KEY.to_owned()] };
    let request_time = shows_request_time(table, index).then(|| TIME.to_owned());
    (key, index.ts.clone().or(request_time))
}

/// Returns whether the rows of an index have the additional column `time`.
pub(super) fn shows_request_time(table: &Table, index: &Index) -> bool {
    index.ts.is_none() && table.column(TIME).is_none()
}

/// Returns the SQL columns of the rows in the index with this number.
pub(super) fn index_schema(table: &Table, number: usize, zone: &Arc<str>) -> SchemaRef {
    let index = &table.indexes[number];
    let mut fields = Vec::new();
    for column in &table.columns {
        // An index holds no row without a time.
        let is_nullable = !column.not_null && index.ts.as_ref() != Some(&column.name);
        fields.push(Field::new(&column.name, data_type(table, column, zone), is_nullable));
    }

    if !table.has_schema() {
        fields.extend([KEY, VALUE].map(|name| Field::new(name, DataType::Binary, false)));
    }
    if shows_request_time(table, index) {
        fields.push(Field::new(TIME, timestamp_type(TimeUnit::Milliseconds, zone), false));
    }
    Arc::new(Schema::new(fields))
}

/// Returns the column of a scan that has the values of an SQL column.
pub(super) fn scan_column(table: &Table, name: &str) -> ScanColumn {
    if name == TIME && table.column(TIME).is_none() { ScanColumn::Time } else { name.into() }
}

fn data_type(table: &Table, column: &Column, zone: &Arc<str>) -> DataType {
    match column.kind {
        ColumnType::Bool => DataType::Boolean,
        ColumnType::SmallInt => DataType::Int16,
        ColumnType::Int => DataType::Int32,
        ColumnType::BigInt => {
            declared_unit(table, column).map_or(DataType::Int64, |unit| timestamp_type(unit, zone))
        }
        ColumnType::Float => DataType::Float32,
        ColumnType::Double => DataType::Float64,
        ColumnType::Varchar => DataType::Utf8,
        ColumnType::Date => DataType::Date32,
        ColumnType::Timestamp => timestamp_type(TimeUnit::Milliseconds, zone),
    }
}

/// Returns the unit of a `bigint` time column. Without one, the values could be anything, such as sequence numbers.
fn declared_unit(table: &Table, column: &Column) -> Option<TimeUnit> {
    let mut indexes =
        table.live_indexes().filter(|(_, index)| index.ts.as_ref() == Some(&column.name));
    indexes.find_map(|(_, index)| index.time_unit)
}

fn timestamp_type(unit: TimeUnit, zone: &Arc<str>) -> DataType {
    let unit = match unit {
        TimeUnit::Seconds => ArrowUnit::Second,
        TimeUnit::Milliseconds => ArrowUnit::Millisecond,
        TimeUnit::Microseconds => ArrowUnit::Microsecond,
        TimeUnit::Nanoseconds => ArrowUnit::Nanosecond,
    };
    DataType::Timestamp(unit, Some(zone.clone()))
}
