//! Converts an OpenMLDB table definition to Stela's.

use crate::survey::{self, DataType, TtlKind};
use anyhow::{Context as _, Error, Result};
use stela_types::schema::{self, Column, ColumnType, Index};

/// Returns the table's name with its database, for messages.
pub(super) fn name(table: &survey::Table) -> String {
    if table.db.is_empty() { table.name.clone() } else { format!("{}/{}", table.db, table.name) }
}

/// Converts the table definition, omitting dropped indexes.
///
/// # Errors
/// Fails if Stela does not support the definition.
pub(super) fn define(table: &survey::Table, name: &str, replicas: u32) -> Result<schema::Table> {
    let mut defined = schema::Table {
        db: table.db.clone(),
        ..schema::Table::new(name, table.partitions, replicas)
    };
    let live = || table.indexes.iter().filter(|index| !index.dropped);

    // A table without a schema keeps the default index, and takes over only the TTL.
    if table.columns.is_empty() {
        defined.indexes[0].ttl =
            live().next().map(|index| convert_ttl(&index.ttl)).unwrap_or_default();
        return defined.check().map(|()| defined).map_err(Error::msg);
    }

    let column = |column: &survey::Column| {
        let kind = convert_type(&column.kind).with_context(|| {
            format!("column {} has a type that is not supported: {:?}", column.name, column.kind)
        })?;
        anyhow::Ok(Column { name: column.name.clone(), kind, not_null: column.not_null })
    };
    defined.columns = table.columns.iter().map(column).collect::<Result<_>>()?;

    let index = |index: &survey::Index| Index {
        columns: index.columns.clone(),
        ts: index.time.clone(),
        ttl: convert_ttl(&index.ttl),
        ..Index::new(&index.name, &[])
    };
    defined.indexes = live().map(index).collect();

    defined.check().map(|()| defined).map_err(Error::msg)
}

fn convert_type(kind: &DataType) -> Option<ColumnType> {
    Some(match kind {
        DataType::Bool => ColumnType::Bool,
        DataType::SmallInt => ColumnType::SmallInt,
        DataType::Int => ColumnType::Int,
        DataType::BigInt => ColumnType::BigInt,
        DataType::Float => ColumnType::Float,
        DataType::Double => ColumnType::Double,
        DataType::Date => ColumnType::Date,
        DataType::Timestamp => ColumnType::Timestamp,
        DataType::Text => ColumnType::Varchar,
        DataType::Other(_) => return None,
    })
}

fn convert_ttl(ttl: &survey::Ttl) -> schema::Ttl {
    let kind = match ttl.kind {
        TtlKind::Absolute => schema::TtlKind::Absolute,
        TtlKind::Latest => schema::TtlKind::Latest,
        TtlKind::AbsAndLat => schema::TtlKind::AbsAndLat,
        TtlKind::AbsOrLat => schema::TtlKind::AbsOrLat,
    };
    schema::Ttl { kind, abs: ttl.minutes, lat: ttl.rows }
}
