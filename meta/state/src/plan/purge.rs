//! Purges dropped tables when their retention has expired, when their tablets need the space, or when there are too
//! many of them.

use std::collections::BTreeSet;

use stela_types::ids::{TableId, TabletId};
use stela_types::schema::Hidden;

use super::Pass;
use crate::command::Command;
use crate::state::State;

/// The maximum total number of partitions of retained dropped tables.
const MAX_DROPPED_PARTITIONS: usize = 1_000;
/// A restore that has not finished after this time is abandoned.
const RESTORE_TIMEOUT_MS: u64 = 24 * 3_600_000;

/// Returns the hidden tables to purge. `time` is the current time and `keep` the retention of dropped tables, both in
/// milliseconds. `short` lists the tablets that are low on memory or disk space. Their dropped tables are purged oldest
/// first, each only after the previous one has been deleted.
#[must_use]
pub fn expired(
    state: &State,
    time: u64,
    keep: u64,
    short: &BTreeSet<TabletId>,
) -> BTreeSet<TableId> {
    let mut dropped = Vec::new();
    let mut expired = BTreeSet::new();
    for table in state.tables.values() {
        match table.hidden {
            Some(Hidden::Dropped(at)) if time.saturating_sub(at) < keep => {
                dropped.push((at, table.tid, table.partition_num as usize));
            }
            Some(Hidden::Restoring(since)) if time.saturating_sub(since) < RESTORE_TIMEOUT_MS => {}
            Some(_) => _ = expired.insert(table.tid),
            None => {}
        }
    }
    dropped.sort_unstable();
    let mut left: usize = dropped.iter().map(|(.., partitions)| partitions).sum();
    let deleting = state.tombstones.values().flat_map(|t| &t.waiting);
    let mut short: BTreeSet<TabletId> = short - &deleting.copied().collect();
    for (_, tid, partitions) in dropped {
        let on = state.partitions_of(tid).flat_map(|(_, p)| p.replicas.iter().map(|r| r.tablet));
        let relieved: BTreeSet<TabletId> = on.filter(|t| short.contains(t)).collect();
        if left > MAX_DROPPED_PARTITIONS || !relieved.is_empty() {
            short.retain(|t| !relieved.contains(t));
            left -= partitions;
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
        let restoring =
            |t: &&stela_types::schema::Table| matches!(t.hidden, Some(Hidden::Restoring(_)));
        self.state.tables.values().filter(restoring).map(|t| t.tid).collect()
    }
}
