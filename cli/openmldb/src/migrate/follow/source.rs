//! The current definition of a followed table in OpenMLDB.

use std::sync::Arc;

use crate::changes::Changes;
use crate::push::tables::TableInfo;
use crate::survey::Table;

/// The current OpenMLDB definition of a table, and the decoder for its entries.
pub(super) struct Source {
    pub(super) table: Arc<Table>,
    pub(super) changes: Changes,
    /// Whether the table has a separate partition key, so that a row's partition cannot be derived from its key.
    pub(super) own_partitions: bool,
}

impl Source {
    pub(super) fn new(info: &TableInfo) -> Arc<Self> {
        let table = info.table();
        let (changes, own_partitions) = (Changes::new(&table), !info.partition_key.is_empty());
        Arc::new(Self { table: Arc::new(table), changes, own_partitions })
    }
}
