//! Tracks the children that are assigned to a tablet, so that their parents keep their rows until they are seeded (S6).
//!
//! A parent and its child can be in different shards, so this state has its own lock. That lock may be taken under a
//! shard's, and no other is taken under it.
//!
//! **Invariant**: a child is added and removed only under the lock of its shard, so it is never both unseeded and
//! running.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use stela_engine::entry::SplitEntry;
use stela_engine::store::Store;
use stela_shard::split::{may_apply_split, may_replace};
use stela_types::ids::{PartitionKey, TableId};
use stela_types::schema::{Hidden, Table};
use stela_types::split::{KeySpace, Partitioning};
use stela_types::wire::View;
use tokio::sync::Notify;

/// A replica of a child that is assigned to this tablet, but does not exist yet (S5).
#[derive(Clone)]
pub(crate) struct UnseededChild {
    pub(crate) table: Arc<Table>,
    /// The latest view, which is applied when the replica is created.
    pub(crate) view: View,
    /// Whether its seed is being written.
    is_seeding: bool,
    /// Whether an attempt to seed it has failed.
    has_failed: bool,
}

impl UnseededChild {
    /// Returns the partition that has split into this one.
    pub(crate) fn parent(&self) -> Option<PartitionKey> {
        let pid = self.table.partitioning().parent_of(self.view.key.pid)?;
        Some(PartitionKey { pid, ..self.view.key })
    }
}

/// The assignments of a tablet that result from splits.
#[derive(Default)]
pub(crate) struct SplitAssignments {
    state: Mutex<State>,
    /// Wakes the reads that wait for an unseeded child.
    pub(crate) parked: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The partition count of each split table at the end of the last complete update from the nameserver.
    known_counts: BTreeMap<TableId, u32>,
    unseeded: BTreeMap<PartitionKey, UnseededChild>,
}

impl State {
    /// Returns the latest partitioning of a table for which all assignments are known.
    fn known(&self, table: &Table) -> Partitioning {
        table.partitioning().with_count(self.known_counts.get(&table.tid).copied().unwrap_or(0))
    }
}

impl SplitAssignments {
    /// Records the partition counts for which all assignments are known. Returns whether they have changed.
    pub(crate) fn set_known_counts(&self, counts: BTreeMap<TableId, u32>) -> bool {
        let mut state = self.state.lock();
        let has_changed = state.known_counts != counts;
        state.known_counts = counts;
        has_changed
    }

    /// Returns the tables that are known to have split.
    pub(crate) fn split_tables(&self) -> Vec<TableId> {
        self.state.lock().known_counts.keys().copied().collect()
    }

    /// Keeps the view of a child until its replica is seeded.
    pub(crate) fn hold_view(&self, table: Arc<Table>, view: View) {
        let mut state = self.state.lock();
        let Some(child) = state.unseeded.get_mut(&view.key) else {
            state.unseeded.insert(
                view.key,
                UnseededChild { table, view, is_seeding: false, has_failed: false },
            );
            return;
        };

        child.table = table;
        if view.version >= child.view.version {
            child.view = view;
        }
    }

    /// Updates the definition with which a table's unseeded children will be created.
    pub(crate) fn set_table(&self, table: &Arc<Table>) {
        let mut state = self.state.lock();
        for (_, child) in state.unseeded.range_mut(PartitionKey::all_of(table.tid)) {
            if child.table.created_index == table.created_index {
                child.table = table.clone();
            }
        }
    }

    /// Forgets a child whose replica is being created or dropped.
    pub(crate) fn remove(&self, key: PartitionKey) -> Option<UnseededChild> {
        let child = self.state.lock().unseeded.remove(&key)?;
        self.parked.notify_waiters();
        Some(child)
    }

    pub(crate) fn awaits_seed(&self, key: PartitionKey) -> bool {
        self.state.lock().unseeded.contains_key(&key)
    }

    pub(crate) fn unseeded_keys(&self) -> Vec<PartitionKey> {
        self.state.lock().unseeded.keys().copied().collect()
    }

    /// Returns an unseeded child, once the tablet also knows whether it is assigned the parent.
    pub(crate) fn seedable_child(&self, key: PartitionKey) -> Option<UnseededChild> {
        let state = self.state.lock();
        let child = state.unseeded.get(&key)?;
        (key.pid.0 < state.known(&child.table).count()).then(|| child.clone())
    }

    /// Records that the seed of a child is being written.
    pub(crate) fn begin_seeding(&self, key: PartitionKey) {
        if let Some(child) = self.state.lock().unseeded.get_mut(&key) {
            child.is_seeding = true;
        }
    }

    /// Records that the seed of a child could not be written.
    pub(crate) fn record_failure(&self, key: PartitionKey) {
        if let Some(child) = self.state.lock().unseeded.get_mut(&key) {
            child.is_seeding = false;
            child.has_failed = true;
        }
    }

    /// Counts the unseeded children whose seed has, or has not, failed.
    pub(crate) fn count_unseeded(&self, has_failed: bool) -> u64 {
        self.state.lock().unseeded.values().filter(|child| child.has_failed == has_failed).count()
            as u64
    }

    /// Returns whether a seed that is being written is still wanted. It is not after the replica has been dropped, even
    /// if that has been assigned again.
    pub(crate) fn is_seeding(&self, key: PartitionKey) -> bool {
        self.state.lock().unseeded.get(&key).is_some_and(|child| child.is_seeding)
    }

    /// Returns whether a seed is being written that links the runs of `parent`.
    pub(crate) fn is_seeding_from(&self, parent: PartitionKey) -> bool {
        let state = self.state.lock();
        let mut children = state.unseeded.range(PartitionKey::all_of(parent.tid));
        children.any(|(_, child)| child.is_seeding && child.parent() == Some(parent))
    }

    /// Returns whether a replica may apply a split entry.
    pub(super) fn may_apply(&self, key: PartitionKey, table: &Table, entry: &SplitEntry) -> bool {
        let state = self.state.lock();
        let awaits_seed = |pid| state.unseeded.contains_key(&PartitionKey { pid, ..key });
        is_restoring(table) || may_apply_split(entry.parent, state.known(table), awaits_seed)
    }

    /// Returns whether a replica's store may be replaced by a snapshot that has applied `splits`.
    pub(crate) fn may_replace(
        &self,
        key: PartitionKey,
        store: &Store,
        splits: &[SplitEntry],
    ) -> bool {
        let table = store.table();
        let defined = table.partitioning().key_space(key.pid);
        let replacement =
            splits.iter().map(|entry| entry.parent.kept_half()).fold(defined, KeySpace::max);
        let stored = store.key_space(key.pid);

        let state = self.state.lock();
        let awaits_seed = |pid| state.unseeded.contains_key(&PartitionKey { pid, ..key });
        is_restoring(table) || may_replace(stored, replacement, state.known(table), awaits_seed)
    }
}

/// Returns whether a table is being restored, in which case each partition gets its rows from the backup.
fn is_restoring(table: &Table) -> bool {
    matches!(table.hidden, Some(Hidden::Restoring(_)))
}
