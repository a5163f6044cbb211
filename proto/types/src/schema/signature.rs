//! Tells a table's columns and indexes from those that have taken their positions after a rollback (R37).
//!
//! Rows and requests name columns and indexes by position, and a definition only grows. A client's definition is
//! therefore valid if it agrees with the tablet's as far as both go.

use super::{Column, Index, Table};
use crate::code::{Code, Refusal};
use crate::route::murmur64;

// From the highest bit down, a signature has the number of columns, the number of indexes, and their hash.
const COLUMNS_SHIFT: u32 = 44;
const INDEXES_SHIFT: u32 = 36;
const HASH_MASK: u64 = (1 << INDEXES_SHIFT) - 1;

/// A summary of some leading columns and indexes. The default stands for none, and so matches every table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Signature(pub u64);

impl Signature {
    /// Returns the signature of all columns and indexes of a table.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        Self::of_columns(&table.columns).with(Self::of_indexes(&table.indexes))
    }

    /// Returns the signature of columns, which covers their names and types.
    #[must_use]
    pub fn of_columns(columns: &[Column]) -> Self {
        let hash = columns
            .iter()
            .fold(0, |hash, column| murmur64(column.name.as_bytes(), hash ^ column.kind as u64));
        Self((columns.len() as u64) << COLUMNS_SHIFT | hash & HASH_MASK)
    }

    /// Returns the signature of indexes, which covers their key and time columns.
    #[must_use]
    pub fn of_indexes(indexes: &[Index]) -> Self {
        let hash = indexes.iter().fold(0, |hash, index| {
            let time = murmur64(index.ts.as_deref().unwrap_or_default().as_bytes(), !hash);
            index.columns.iter().fold(time, |hash, name| murmur64(name.as_bytes(), hash))
        });
        Self((indexes.len() as u64) << INDEXES_SHIFT | hash & HASH_MASK)
    }

    /// Combines the signature of columns with that of indexes.
    #[inline]
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self(self.0 ^ other.0)
    }

    /// Returns whether the table has other columns or indexes in the positions that the signature covers. A table that
    /// lacks some of these positions may only be outdated, and does not contradict it.
    #[must_use]
    pub fn is_contradicted_by(self, table: &Table) -> bool {
        let columns = table.columns.get(..(self.0 >> COLUMNS_SHIFT) as usize);
        let indexes = table.indexes.get(..usize::from((self.0 >> INDEXES_SHIFT) as u8));
        columns.zip(indexes).is_some_and(|(columns, indexes)| {
            Self::of_columns(columns).with(Self::of_indexes(indexes)) != self
        })
    }
}

impl Table {
    /// Returns the error for a client whose definition this table contradicts.
    #[cold]
    #[must_use]
    pub fn replaced_definition_error(&self) -> Refusal {
        let text = format!(
            "table {} has other columns or indexes than when it was opened, as after a rollback: open it again",
            self.name
        );
        Refusal::new(Code::InvalidParameter, text)
    }
}

#[cfg(test)]
mod tests {
    use super::super::ColumnType;
    use super::*;

    fn table(columns: &[&str], keys: &[&str]) -> Table {
        let column =
            |name: &&str| Column { name: (*name).into(), kind: ColumnType::Int, not_null: false };
        Table {
            columns: columns.iter().map(column).collect(),
            indexes: keys.iter().map(|key| Index::new(key, &[*key])).collect(),
            ..Table::new("t", 1, 1)
        }
    }

    #[test]
    fn only_a_different_column_or_index_contradicts_a_signature() {
        let known = Signature::of(&table(&["a", "b"], &["a", "b"]));
        assert!(!known.is_contradicted_by(&table(&["a", "b"], &["a", "b"])));
        assert!(!known.is_contradicted_by(&table(&["a", "b", "c"], &["a", "b", "c"])));
        assert!(!known.is_contradicted_by(&table(&["a"], &["a"])));
        assert!(known.is_contradicted_by(&table(&["a", "c", "b"], &["a", "b"])));
        assert!(known.is_contradicted_by(&table(&["a", "b", "c"], &["a", "c"])));
        assert!(!Signature::default().is_contradicted_by(&table(&["a"], &["a"])));
    }
}
