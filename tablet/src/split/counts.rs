//! Tracks the partition counts in the nameserver's updates.

use std::sync::Arc;

use stela_common::logging::RateLimit;
use stela_types::schema::Table;

use crate::node::Node;

/// Corrects a definition that has fewer partitions than the stored one, because the metadata has been rolled back. The
/// parents would otherwise serve keys whose rows are in their children (S1).
pub(crate) fn keep_partition_count(node: &Node, table: &mut Arc<Table>) {
    static MESSAGES: RateLimit = RateLimit::new();

    let control = node.control();
    let Some(stored) = control.tables.get(&table.tid).map(|hosted| &hosted.table) else { return };
    let has_lost_split = stored.split.is_some() && table.partition_num < stored.partition_num;
    if !has_lost_split || stored.created_index != table.created_index {
        return;
    }

    if let Some(suppressed) = MESSAGES.allow() {
        tracing::error!(
            tid = %table.tid,
            partitions = stored.partition_num,
            in_metadata = table.partition_num,
            suppressed,
            "the metadata lacks a split of this table; the moved keys are unavailable until the table is adopted"
        );
    }
    let corrected = Arc::make_mut(table);
    corrected.partition_num = stored.partition_num;
    corrected.split = stored.split;
}

/// Records that the tablet knows all assignments of the splits in its table definitions (S6).
pub(crate) fn on_update_complete(node: &Node) {
    let control = node.control();
    let split_tables = control.tables.iter().filter(|(_, hosted)| hosted.table.split.is_some());
    let counts = split_tables.map(|(tid, hosted)| (*tid, hosted.table.partition_num)).collect();
    drop(control);

    if node.splits.set_known_counts(counts) {
        node.signals.split.notify_one();
    }
}
