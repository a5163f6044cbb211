//! Opens all tables in the nameserver's HTTP gateway before a request needs them.
//!
//! Opening a table needs a quorum. When the quorum is lost, a load balancer moves clients to a surviving nameserver,
//! which could otherwise serve only the tables that it happens to have used.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_meta_state::state::State;
use stela_rest::Gateway;
use stela_types::ids::{Epoch, TableId};
use stela_types::schema::Table;

use crate::group::Group;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PRELOADED_TABLES: usize = 5_000;

/// The metadata on which a table's handle depends.
struct Revision {
    table: Table,
    epochs: Vec<Epoch>,
}

/// Keeps the gateway's tables current, and never returns.
pub(super) async fn run(group: &Group, gateway: &Gateway) {
    let mut loaded = BTreeMap::new();
    let mut was_full = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        for table in group.store().read(|state| take_dropped(state, &mut loaded)) {
            gateway.forget_table(&table.db, &table.name, table.tid.0);
        }

        let is_cached = |table: &Table| gateway.has_table(&table.db, &table.name);
        let revisions = group.store().read(|state| outdated(state, &loaded, is_cached));
        for revision in revisions {
            let table = &revision.table;
            if let Err(error) = gateway.preload_table(&table.db, &table.name).await {
                tracing::debug!("cannot preload table {}: {error}", table.full_name());
                continue;
            }
            loaded.insert(table.tid, revision);
        }

        let is_full = loaded.len() >= MAX_PRELOADED_TABLES;
        if is_full && !was_full {
            tracing::warn!(
                "{MAX_PRELOADED_TABLES} tables are preloaded; without a quorum, further tables are served only if they have been used"
            );
        }
        was_full = is_full;
    }
}

/// Removes the tables that have been dropped from `loaded`, and returns them.
fn take_dropped(state: &State, loaded: &mut BTreeMap<TableId, Revision>) -> Vec<Table> {
    let is_dropped =
        |tid: &TableId| state.tables.get(tid).is_none_or(|table| table.hidden.is_some());
    let dropped: Vec<TableId> = loaded.keys().copied().filter(is_dropped).collect();
    dropped.iter().filter_map(|tid| loaded.remove(tid)).map(|revision| revision.table).collect()
}

/// Returns the tables that are new, have left the cache, or have another definition or leader than when last loaded.
fn outdated(
    state: &State,
    loaded: &BTreeMap<TableId, Revision>,
    is_cached: impl Fn(&Table) -> bool,
) -> Vec<Revision> {
    let epochs = |tid: TableId| state.partitions_of(tid).map(|(_, partition)| partition.epoch);
    let is_current = |table: &Table, last: &Revision| {
        last.table == *table
            && epochs(table.tid).eq(last.epochs.iter().copied())
            && is_cached(table)
    };

    let visible = || state.tables.values().filter(|table| table.hidden.is_none());
    let changed = visible()
        .filter(|table| loaded.get(&table.tid).is_some_and(|last| !is_current(table, last)));
    let added = visible().filter(|table| !loaded.contains_key(&table.tid));

    changed
        .chain(added.take(MAX_PRELOADED_TABLES - loaded.len()))
        .map(|table| Revision { table: table.clone(), epochs: epochs(table.tid).collect() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_table_makes_room_for_another() {
        let mut state = State::default();
        for tid in (1..).map(TableId).take(MAX_PRELOADED_TABLES + 1) {
            state.tables.insert(tid, Table { tid, ..Table::new("t", 1, 1) });
        }
        let revisions = outdated(&state, &BTreeMap::new(), |_| true);
        let mut loaded =
            revisions.into_iter().map(|revision| (revision.table.tid, revision)).collect();
        assert!(outdated(&state, &loaded, |_| true).is_empty());

        state.tables.remove(&TableId(1));
        assert_eq!(take_dropped(&state, &mut loaded).len(), 1);
        assert_eq!(outdated(&state, &loaded, |_| true).len(), 1);
    }
}
