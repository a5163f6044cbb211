//! Generates the rows of the tables in `system.sql`. A row has a value for each column without a default.

use std::iter;

use datafusion::arrow::datatypes::{DataType, FieldRef, TimeUnit};
use datafusion::common::ScalarValue;

use super::builtins::quote_identifier;
use super::snapshot::{ColumnType, FIRST_USER_OID, IndexDetails, Relation, SCHEMAS, Snapshot};

const HEAP_OID: i32 = 2;
const BTREE_OID: i32 = 403;
/// The flags in `pg_index.indoption`.
const ASCENDING: &str = "0";
const DESCENDING: &str = "3";

/// The values of a row, before they are cast to the types of their columns.
pub type Row = Vec<ScalarValue>;
/// A function that returns the rows of a table.
pub type Generator = fn(&Snapshot) -> Box<dyn Iterator<Item = Row> + '_>;

macro_rules! row {
    ($($value:expr),* $(,)?) => { vec![$(ScalarValue::from($value)),*] };
}

/// Returns the generator of a table, unless the table is always empty.
pub fn generator(table: &str) -> Option<Generator> {
    let generator: Generator = match table {
        "pg_catalog.pg_database" => |snapshot| {
            Box::new(
                snapshot
                    .databases
                    .iter()
                    .zip(FIRST_USER_OID..)
                    .map(|(name, oid)| row![oid, name.as_str()]),
            )
        },
        "pg_catalog.pg_namespace" => {
            |_| Box::new(SCHEMAS.into_iter().map(|(oid, name)| row![oid, name]))
        }
        "pg_catalog.pg_class" => |snapshot| Box::new(snapshot.relations.values().map(class_row)),
        "pg_catalog.pg_attribute" => {
            |snapshot| Box::new(snapshot.relations.values().flat_map(attribute_rows))
        }
        "pg_catalog.pg_index" => |snapshot| {
            Box::new(snapshot.indexes().map(|(index, details)| index_row(index, details)))
        },
        "pg_catalog.pg_tables" => |snapshot| {
            Box::new(
                snapshot
                    .tables()
                    .map(move |table| row![table.name.as_str(), snapshot.user.as_str()]),
            )
        },
        "pg_catalog.pg_indexes" => |snapshot| {
            Box::new(snapshot.indexes().map(|(index, details)| {
                row![
                    details.table_name.as_str(),
                    index.name.as_str(),
                    index_definition(index, details)
                ]
            }))
        },
        "pg_catalog.pg_roles" => |snapshot| Box::new(iter::once(row![snapshot.user.as_str()])),
        "pg_catalog.pg_settings" => |snapshot| {
            Box::new(
                snapshot.settings.iter().map(|(name, value)| row![name.as_str(), value.as_str()]),
            )
        },
        "information_schema.schemata" => |snapshot| {
            Box::new(SCHEMAS.into_iter().map(move |(_, name)| {
                row![snapshot.database.as_str(), name, snapshot.user.as_str()]
            }))
        },
        "information_schema.tables" => |snapshot| {
            Box::new(
                snapshot
                    .tables()
                    .map(move |table| row![snapshot.database.as_str(), table.name.as_str()]),
            )
        },
        "information_schema.columns" => |snapshot| {
            Box::new(
                snapshot.tables().flat_map(move |table| column_rows(&snapshot.database, table)),
            )
        },
        _ => return None,
    };
    Some(generator)
}

/// Returns the statement that would create the closest equivalent of an index in PostgreSQL.
pub fn index_definition(index: &Relation, details: &IndexDetails) -> String {
    let name = quote_identifier(&index.name);
    let table = quote_identifier(&details.table_name);
    let columns: Vec<_> =
        index.columns.iter().map(|column| quote_identifier(column.name())).collect();
    let time_order = if columns.len() > details.key_columns { " DESC" } else { "" };
    format!(
        "CREATE INDEX {name} ON public.{table} USING btree ({}{time_order})",
        columns.join(", ")
    )
}

fn class_row(relation: &Relation) -> Row {
    let is_table = relation.index.is_none();
    let kind = if is_table { "r" } else { "i" };
    let access_method = if is_table { HEAP_OID } else { BTREE_OID };
    let column_count = relation.columns.len() as u64;
    row![
        relation.oid,
        relation.name.as_str(),
        kind,
        access_method,
        is_table,
        column_count,
        relation.row_estimate
    ]
}

fn attribute_rows(relation: &Relation) -> impl Iterator<Item = Row> {
    relation.columns.iter().zip(1_i32..).map(move |(column, number)| {
        let column_type = ColumnType::of(column);
        row![
            relation.oid,
            column.name().as_str(),
            number,
            column_type.oid,
            column_type.bytes,
            !column.is_nullable()
        ]
    })
}

fn index_row(index: &Relation, details: &IndexDetails) -> Row {
    let column_count = index.columns.len();
    let mut orders = vec![ASCENDING; details.key_columns];
    orders.resize(column_count, DESCENDING);

    vec![
        index.oid.into(),
        details.table_oid.into(),
        (column_count as u64).into(),
        (column_count as u64).into(),
        details.is_backfilled.into(),
        list(details.column_numbers.iter().copied()),
        list(1..=column_count),
        list(iter::repeat_n(0, column_count)),
        orders.join(" ").into(),
    ]
}

fn column_rows(database: &str, table: &Relation) -> impl Iterator<Item = Row> {
    table.columns.iter().zip(1_i32..).map(move |(column, number)| {
        let column_type = ColumnType::of(column);
        let radix = column_type.bits.and(Some(2_i32));
        let scale = column.data_type().is_integer().then_some(0_i32);
        row![
            database,
            table.name.as_str(),
            column.name().as_str(),
            number,
            if column.is_nullable() { "YES" } else { "NO" },
            column_type.sql_name,
            column_type.bits,
            radix,
            scale,
            fractional_digits(column),
            column_type.internal_name,
        ]
    })
}

fn fractional_digits(column: &FieldRef) -> Option<i32> {
    match column.data_type() {
        DataType::Date32 | DataType::Timestamp(TimeUnit::Second, _) => Some(0),
        DataType::Timestamp(TimeUnit::Millisecond, _) => Some(3),
        DataType::Timestamp(..) => Some(6),
        _ => None,
    }
}

fn list(numbers: impl Iterator<Item = usize>) -> ScalarValue {
    let elements: Vec<_> = numbers.map(|number| ScalarValue::from(number as u64)).collect();
    ScalarValue::List(ScalarValue::new_list_nullable(&elements, &DataType::UInt64))
}
