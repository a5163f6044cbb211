//! Purges dropped tables when their retention has expired, when their tablets need the space, or when there are too
//! many of them. The table of a drill is not retained at all.

use std::collections::BTreeSet;

use stela_types::drill::is_temporary_table;
use stela_types::ids::{TableId, TabletId};
use stela_types::schema::Hidden;

use super::Pass;
use crate::command::Command;
use crate::state::State;

/// The maximum total number of partitions of retained dropped tables.
pub const MAX_DROPPED_PARTITIONS: usize = 1_000;
/// A restore that has not finished after this time is abandoned.
const RESTORE_TIMEOUT_MS: u64 = 24 * 3_600_000;

/// Returns the hidden tables to purge. `now` and the `retention` of dropped tables are in milliseconds. `low_on_space`
/// lists the tablets that are low on memory or disk space. Their dropped tables are purged oldest first, each only
/// after the previous one has been deleted.
#[must_use]
pub fn expired(
    state: &State,
    now: u64,
    retention: u64,
    low_on_space: &BTreeSet<TabletId>,
) -> BTreeSet<TableId> {
    let mut dropped = Vec::new();
    let mut expired = BTreeSet::new();
    for table in state.tables.values() {
        let retention = if is_temporary_table(&table.db, &table.name) { 0 } else { retention };
        match table.hidden {
            Some(Hidden::Dropped(dropped_at)) if now.saturating_sub(dropped_at) < retention => {
                dropped.push((dropped_at, table.tid, table.partition_num as usize));
            }
            Some(Hidden::Restoring(since)) if now.saturating_sub(since) < RESTORE_TIMEOUT_MS => {}
            Some(_) => _ = expired.insert(table.tid),
            None => {}
        }
    }

    // The other dropped tables are purged early if there are too many, or if that relieves a tablet.
    dropped.sort_unstable();
    let mut retained_partitions: usize = dropped.iter().map(|(.., partitions)| partitions).sum();

    // A tablet that is still deleting a table is about to gain space, so nothing more is purged for its sake.
    let deleting = state.tombstones.values().flat_map(|tombstone| &tombstone.waiting);
    let mut low_on_space: BTreeSet<TabletId> = low_on_space - &deleting.copied().collect();
    for (_, tid, partitions) in dropped {
        let tablets = state
            .partitions_of(tid)
            .flat_map(|(_, partition)| partition.replicas.iter().map(|replica| replica.tablet));
        let relieved: BTreeSet<TabletId> =
            tablets.filter(|tablet| low_on_space.contains(tablet)).collect();
        if retained_partitions > MAX_DROPPED_PARTITIONS || !relieved.is_empty() {
            low_on_space.retain(|tablet| !relieved.contains(tablet));
            retained_partitions -= partitions;
            expired.insert(tid);
        }
    }
    expired
}

impl Pass<'_> {
    pub(super) fn purge_expired(&mut self) {
        let hidden =
            |tid: &&TableId| self.state.tables.get(tid).is_some_and(|table| table.hidden.is_some());
        let expired = self.observed.expired.iter().filter(hidden);
        self.commands.extend(expired.map(|tid| Command::Purge { tid: *tid }));
    }

    /// Returns the tables that are being restored. Their partitions have no leaders until the restore finishes.
    pub(super) fn restoring(&self) -> BTreeSet<TableId> {
        let is_restoring = |table: &&stela_types::schema::Table| {
            matches!(table.hidden, Some(Hidden::Restoring(_)))
        };
        self.state.tables.values().filter(is_restoring).map(|table| table.tid).collect()
    }
}
