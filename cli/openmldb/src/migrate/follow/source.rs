//! The current definition of a followed table in OpenMLDB.

use std::sync::Arc;

use crate::changes::ChangeDecoder;
use crate::push::tables::TableInfo;
use crate::survey::Table;

/// The current OpenMLDB definition of a table, and the decoder for its entries.
pub(super) struct SourceTable {
    pub(super) table: Arc<Table>,
    pub(super) changes: ChangeDecoder,
    /// Whether the table has a separate partition key, so that a row's partition cannot be derived from its key.
    pub(super) has_partition_key: bool,
}

impl SourceTable {
    pub(super) fn new(info: &TableInfo) -> Arc<Self> {
        let table = info.table();
        let changes = ChangeDecoder::new(&table);
        let has_partition_key = !info.partition_key.is_empty();
        Arc::new(Self { table: Arc::new(table), changes, has_partition_key })
    }
}
