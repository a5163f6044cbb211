//! The rules by which rows merge into points, as line protocol requires.
//!
//! A point is the row with a given key, timestamp and *identity*. The identity consists of the series and the part of
//! the time that the timestamp cannot hold. A *patch* is a row whose non-null columns overwrite those of the point.

use crate::level::Level;
use crate::route::murmur64;
use crate::row::{self, Field, RowError, Value};
use crate::schema::{Column, ColumnType, Table};

/// The first format level at which rows merge.
pub const MERGE_LEVEL: Level = Level(5);
/// The `string` column that holds the measurement and the tags.
pub const SERIES_COLUMN: &str = "_series";
/// The `int` or `bigint` column that holds the nanoseconds since the row's timestamp. It is null instead of 0.
pub const NANOS_COLUMN: &str = "_nanos";

/// The flag of a [`Layout`] byte whose column belongs to the identity.
const IN_IDENTITY: u8 = 0x80;

/// The encoded values that distinguish the points of one key and timestamp. A null value is empty.
pub type Identity<'a> = [&'a [u8]; 2];

/// Locates the identity in a row without the schema, which a follower may not know yet. It has one byte for each column
/// up to the last one of the identity: the size of a value, or 0 for a string, plus 0x80 if it belongs to the identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout<'a>(pub &'a [u8]);

impl Layout<'_> {
    /// Returns the identity of a row, or `None` if the row is malformed or in the legacy format.
    #[must_use]
    pub fn identity(self, row: &[u8]) -> Option<Identity<'_>> {
        let (count, nulls, mut rest) = row::split(row)?;
        let mut identity = Identity::default();
        let mut parts = identity.iter_mut();

        for (position, byte) in self.0.iter().enumerate().take(count) {
            let size = match byte & !IN_IDENTITY {
                _ if row::is_null(nulls, position) => 0,
                0 => size_of::<u32>() + u32::from_le_bytes(*rest.first_chunk()?) as usize,
                size => usize::from(size),
            };
            let value = rest.split_off(..size)?;
            if byte & IN_IDENTITY != 0 {
                *parts.next()? = value;
            }
        }
        Some(identity)
    }
}

/// Returns the bytes of a table's [`Layout`], or `None` if its rows cannot be identified as points.
#[must_use]
pub fn layout_of(table: &Table) -> Option<Vec<u8>> {
    // With `replace=time`, a key and a timestamp already identify a single row, so the layout is empty.
    if !table.options.replace.is_nothing() {
        return table.has_schema().then(Vec::new);
    }

    let series = table.column(SERIES_COLUMN)?;
    let nanos = table.column(NANOS_COLUMN);
    // A column with that name but another type cannot be part of the identity.
    if nanos != nanos_column(table) {
        return None;
    }

    let byte = |(position, column): (usize, &Column)| {
        let flag = if position == series || Some(position) == nanos { IN_IDENTITY } else { 0 };
        flag | row::fixed_size(column.kind).unwrap_or(0)
    };
    let last = series.max(nanos.unwrap_or(0));
    Some(table.columns[..=last].iter().enumerate().map(byte).collect())
}

/// Returns the position of [`NANOS_COLUMN`]. A column with that name and another type holds an ordinary tag or field.
#[must_use]
pub fn nanos_column(table: &Table) -> Option<usize> {
    table.column(NANOS_COLUMN).filter(|position| {
        matches!(table.columns[*position].kind, ColumnType::Int | ColumnType::BigInt)
    })
}

/// Returns the number by which a write names the row that it expects. It is never 0, which stands for no row.
#[must_use]
pub fn version(row: &[u8]) -> u64 {
    murmur64(row, 0x0070_6f69).max(1)
}

/// Returns whether a patch has a value for every non-null column of a row. The patch is then the result of their merge.
#[must_use]
pub fn covers(patch: &[u8], stored: &[u8]) -> bool {
    let Some((patch_count, patch_nulls, _)) = row::split(patch) else { return false };
    let Some((count, nulls, _)) = row::split(stored) else { return false };
    let mut filled = (0..count).filter(|position| !row::is_null(nulls, *position));
    filled.all(|position| position < patch_count && !row::is_null(patch_nulls, position))
}

/// Applies patches to a row, in order.
///
/// # Errors
/// Fails if a row is malformed or has more columns than are given.
pub fn merge(
    columns: &[Column],
    stored: &[u8],
    patches: &[impl AsRef<[u8]>],
) -> Result<Vec<u8>, RowError> {
    let rows = || std::iter::once(stored).chain(patches.iter().map(AsRef::as_ref));
    let width = rows().filter_map(row::columns_of).max().ok_or(RowError::Bytes)?;
    let columns =
        columns.get(..width).ok_or(RowError::Count { got: width, want: columns.len() })?;

    // The last non-null value of each column wins.
    let mut fields = vec![Field::Null; width];
    for row in rows() {
        let mut unvisited = fields.iter_mut();
        row::decode_with(columns, row, |_, new| {
            if let Some(field) = unvisited.next()
                && new != Field::Null
            {
                *field = new;
            }
            Ok(())
        })?;
    }

    let values = fields.into_iter().zip(columns).map(|(field, column)| field.value(column.kind));
    row::encode(columns, &values.collect::<Option<Vec<Value>>>().ok_or(RowError::Bytes)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table() -> Table {
        use ColumnType::{Bool, Double, Int, Varchar};
        let columns = [
            ("up", Bool),
            (SERIES_COLUMN, Varchar),
            ("note", Varchar),
            (NANOS_COLUMN, Int),
            ("v", Double),
        ];
        let columns =
            columns.map(|(name, kind)| Column { name: name.into(), kind, not_null: false });
        Table { columns: columns.into(), ..Table::new("t", 1, 1) }
    }

    /// Generates rows that were written when the table had any number of its columns.
    fn rows() -> impl Strategy<Value = Vec<u8>> {
        (proptest::array::uniform5(proptest::option::of(0..2_u8)), 2..=5_usize).prop_map(
            |(numbers, width)| {
                let columns = &table().columns[..width];
                let value = |(column, number): (&Column, Option<u8>)| {
                    number.map_or(Value::Null, |number| {
                        Value::parse(&number.to_string(), column).unwrap()
                    })
                };
                let values: Vec<_> = columns.iter().zip(numbers).map(value).collect();
                row::encode(columns, &values).unwrap()
            },
        )
    }

    fn decode(row: &[u8]) -> Vec<Value> {
        row::decode(&table().columns, row).unwrap()
    }

    proptest! {
        #[test]
        fn identity_is_the_series_and_the_nanoseconds(first in rows(), second in rows()) {
            let bytes = layout_of(&table()).unwrap();
            let is_same = Layout(&bytes).identity(&first).unwrap() == Layout(&bytes).identity(&second).unwrap();
            prop_assert_eq!(is_same, [1, 3].into_iter().all(|at| decode(&first)[at] == decode(&second)[at]));
        }

        #[test]
        fn patch_covers_exactly_the_rows_that_leave_no_trace(stored in rows(), patch in rows()) {
            let merged = merge(&table().columns, &stored, &[&patch]).unwrap();
            prop_assert_eq!(covers(&patch, &stored), decode(&merged) == decode(&patch));
            prop_assert_eq!(merge(&table().columns, &merged, &[&patch]).unwrap(), merged);
        }

        #[test]
        fn any_layout_yields_parts_of_the_row(layout in any::<Vec<u8>>(), row in rows()) {
            let identity = Layout(&layout).identity(&row).unwrap_or_default();
            prop_assert!(identity.concat().len() < row.len());
        }
    }
}
