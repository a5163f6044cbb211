//! The schema history of an open table. It is append-only, because applications hold references to earlier versions.

use std::sync::OnceLock;

use stela_types::schema::{Signature, Table};

/// A linked list of a table definition and its successors.
pub(crate) struct SchemaHistory {
    table: Table,
    column_signature: Signature,
    next: OnceLock<Box<SchemaHistory>>,
}

impl SchemaHistory {
    pub(crate) fn new(table: Table) -> Self {
        Self {
            column_signature: Signature::of_columns(&table.columns),
            table,
            next: OnceLock::new(),
        }
    }

    /// Returns the definition that the table had when it was opened.
    pub(crate) fn first(&self) -> &Table {
        &self.table
    }

    fn last(&self) -> &Self {
        let mut last = self;
        while let Some(next) = last.next.get() {
            last = next;
        }
        last
    }

    /// Returns the number of definitions.
    pub(crate) fn count(&self) -> usize {
        std::iter::successors(Some(self), |&version| version.next.get().map(|next| &**next)).count()
    }

    pub(crate) fn newest(&self) -> &Table {
        &self.last().table
    }

    /// Returns the signature of the newest definition's columns.
    pub(crate) fn column_signature(&self) -> Signature {
        self.last().column_signature
    }

    /// Appends a definition if its columns, indexes or TTLs differ from the newest one. Returns whether it was
    /// appended. It keeps the first partition count, on which a loop over the partitions relies.
    pub(crate) fn add(&self, table: &Table) -> bool {
        let indexes = |table: &Table| {
            table.live_indexes().map(|(id, index)| (id, index.ttl)).collect::<Vec<_>>()
        };

        // If another thread appends first, compare with its definition.
        loop {
            let last = self.last();
            let is_unchanged = table.columns.len() <= last.table.columns.len()
                && indexes(table) == indexes(&last.table);
            if is_unchanged {
                return false;
            }

            let Table { partition_num, split, .. } = self.table;
            let next = Table { partition_num, split, ..table.clone() };
            if last.next.set(Box::new(Self::new(next))).is_ok() {
                return true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Column, ColumnType};

    use super::*;

    #[test]
    fn references_to_earlier_definitions_stay_valid() {
        let column =
            |name: &str| Column { name: name.into(), kind: ColumnType::Int, not_null: false };
        let mut table = Table { columns: vec![column("a")], ..Table::new("t", 1, 1) };
        let versions = SchemaHistory::new(table.clone());
        let first = versions.newest();
        assert!(!versions.add(&table));

        table.columns.push(column("b"));
        assert!(versions.add(&table) && !versions.add(&table));
        assert_eq!((first.columns.len(), versions.newest().columns.len()), (1, 2));

        table.indexes[0].deleted = true;
        table.partition_num = 2;
        assert!(versions.add(&table));
        assert_eq!(versions.newest().partition_num, 1);
        assert_eq!(versions.first().columns.len(), 1);
        assert_eq!(versions.count(), 3);
    }
}
