//! Views: the part of an index that one read needs, captured under the shard lock.
//!
//! Capturing a view copies a bounded part of the memtable and shares the runs, so it never waits for the disk. The read
//! then proceeds without the lock, and does not see later changes.

use std::sync::Arc;

use stela_runs::{DiskAccess, key_hash};
use stela_storage::log::Log;
use stela_types::code::Refusal;

use crate::expiry::ttl::ExpiryRules;
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::{Key, Memtable};
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, KeyWalk, is_in_run};
use crate::rows::values::{ValueFiles, ValueReader};
use crate::snapshot::{IndexRuns, Snapshot};
use crate::store::Store;

/// The maximum number of keys that are examined for one page. It bounds the work when many keys have only expired rows.
pub(crate) const MAX_KEYS_PER_PAGE: usize = 16_384;
/// The approximate limit on the total length of the keys that are copied for one page.
pub(crate) const MAX_KEY_BYTES_PER_PAGE: usize = 1 << 20;
/// The approximate limit on the row pointers that are copied for one view.
const MAX_COPIED_POINTERS: usize = 65_536;

/// The stored rows of an index, and the rules by which they expire.
#[derive(Clone, Debug)]
pub(crate) struct IndexView {
    pub(crate) runs: IndexRuns,
    /// The full snapshot in which the memtable has values, if any.
    snapshot: Option<Arc<Snapshot>>,
    /// The rules by which the read skips rows: those of the TTL at its time, and `removed`.
    pub(crate) expiry: ExpiryRules,
    /// The rules by which rows count as removed, although they are stored.
    pub(crate) removed: ExpiryRules,
}

impl IndexView {
    /// Pins the files that contain the values of these rows.
    pub(crate) fn pin(&self, log: &Log, pointers: &[RowPointer]) -> RowFiles {
        let positions = || pointers.iter().map(|pointer| pointer.position);
        let needs_runs = !self.runs.is_empty() && positions().any(is_in_run);
        RowFiles {
            values: ValueFiles::new(log, self.snapshot.as_ref(), positions()),
            runs: if needs_runs { self.runs.clone() } else { IndexRuns::default() },
        }
    }
}

/// The view of one key.
#[derive(Debug)]
pub struct KeyView {
    pub(crate) key: Key,
    pub(crate) memtable: Option<List>,
    pub(crate) index: IndexView,
}

impl KeyView {
    pub(crate) fn rows(&self) -> KeyRows<'_> {
        KeyRows::new(&self.key, self.memtable.as_ref(), self.index.runs.layers(), DiskAccess::Wait)
    }
}

/// A copy of consecutive keys of a memtable.
#[derive(Debug)]
pub(crate) struct MemtableExcerpt {
    /// The hash and the key from which the copy was taken.
    start: (u64, Key),
    keys: Vec<(Key, List)>,
    /// The memtable's first key after the excerpt. A walk must stop there, because it lacks the later rows.
    end: Option<(u64, Key)>,
}

impl MemtableExcerpt {
    /// Copies keys from `start` on. For each, `select` returns how many of its newest rows are needed and how much of
    /// `budget` they use. The excerpt ends once the budget is exceeded.
    pub(crate) fn copy(
        memtable: &Memtable,
        start: (u64, &[u8]),
        budget: usize,
        mut select: impl FnMut(&[u8], &List) -> (usize, usize),
    ) -> Self {
        let mut keys = Vec::new();
        let mut end = None;
        let mut total_cost = 0;
        let mut copied_rows = 0;
        let mut key_bytes = 0;

        for (key, list) in memtable.iter_from_hash(start.0, start.1) {
            let has_enough_keys =
                keys.len() == MAX_KEYS_PER_PAGE || key_bytes > MAX_KEY_BYTES_PER_PAGE;
            if total_cost > budget || copied_rows >= MAX_COPIED_POINTERS || has_enough_keys {
                end = Some((key_hash(key), Key::from_slice(key)));
                break;
            }

            let (needed_rows, cost) = select(key, list);
            let (list, rows) = list.copy_newest(needed_rows);
            total_cost += cost;
            copied_rows += rows;
            key_bytes += key.len();
            keys.push((Key::from_slice(key), list));
        }

        Self { start: (start.0, Key::from_slice(start.1)), keys, end }
    }

    /// Starts a walk over the excerpt and the runs.
    pub(crate) fn walk<'a>(
        &'a self,
        runs: &'a IndexRuns,
    ) -> Result<KeyWalk<'a, impl Iterator<Item = (&'a [u8], &'a List)>>, ReadError> {
        let keys = self.keys.iter().map(|(key, list)| (key.as_slice(), list));
        KeyWalk::new(keys, runs.layers(), (self.start.0, &self.start.1), DiskAccess::Wait)
    }

    /// Returns the hash and the key at which the next excerpt starts, if a walk must stop because it has left this one.
    /// `reached` is the walk's current hash and key, or `None` if the walk has no more keys.
    #[inline]
    pub(crate) fn end_before(&self, reached: Option<(u64, &[u8])>) -> Option<(u64, &[u8])> {
        let end = self.end.as_ref().map(|(hash, key)| (*hash, key.as_slice()));
        end.filter(|end| reached.is_none_or(|reached| reached >= *end))
    }

    /// Returns a hash below which all keys are in this excerpt or an earlier one.
    pub(crate) fn hash_limit(&self) -> u64 {
        self.end.as_ref().map_or(u64::MAX, |(hash, _)| *hash)
    }

    /// Returns the copied rows of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&List> {
        self.keys.iter().find(|(other, _)| other.as_slice() == key).map(|(_, list)| list)
    }
}

/// The pinned files from which the values of some rows are read.
#[derive(Debug, Default)]
pub(crate) struct RowFiles {
    pub(crate) values: ValueFiles,
    pub(crate) runs: IndexRuns,
}

impl RowFiles {
    pub(crate) fn reader(&self) -> RowReader<'_> {
        let runs = KeyRows::new(&[], None, self.runs.layers(), DiskAccess::Wait);
        RowReader { values: self.values.reader(), runs }
    }
}

/// Reads values, wherever they are stored.
pub(crate) struct RowReader<'a> {
    pub(crate) values: ValueReader<'a>,
    pub(crate) runs: KeyRows<'a>,
}

impl RowReader<'_> {
    /// Passes the value of the first of `pointers` to the callback. The others should be the rows that are read next.
    #[inline(always)]
    pub(crate) fn with_value<R>(
        &mut self,
        pointers: &[RowPointer],
        read: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, ReadError> {
        if is_in_run(pointers[0].position) {
            self.runs.run_value(pointers).map(read)
        } else {
            Ok(self.values.with_value(pointers[0].position, read)?)
        }
    }
}

impl Store {
    /// Returns the memtable and the view of a readable index.
    pub(crate) fn view_index(
        &self,
        index: u32,
        now: u64,
    ) -> Result<(&Memtable, IndexView), Refusal> {
        self.check_index(index)?;
        let index = index as usize;

        let mut rules = self.ttl_rules(index, now);
        if let Some(unlogged) = self.unlogged_rules().and_then(|rules| rules.by_index.get(index)) {
            rules.extend(unlogged.iter());
        }
        Ok((&self.memtables[index], self.view_with(index, rules)))
    }

    /// Returns the view of an index that skips the rows which `expiry` selects, and those that count as removed.
    pub(crate) fn view_with(&self, index: usize, mut expiry: ExpiryRules) -> IndexView {
        let removed = self.expiry[index].effective();
        expiry.extend(removed.iter());
        IndexView {
            runs: self.runs[index].clone(),
            snapshot: self.snapshot.as_ref().filter(|snapshot| !snapshot.is_manifest()).cloned(),
            expiry,
            removed,
        }
    }

    /// Captures all rows of a key, for a read at the wall-clock time `now` (ms).
    ///
    /// # Errors
    /// Fails if the index does not exist or is being backfilled.
    pub fn view_key(&self, index: u32, key: &[u8], now: u64) -> Result<KeyView, Refusal> {
        let (memtable, index) = self.view_index(index, now)?;
        Ok(KeyView { key: Key::from_slice(key), memtable: memtable.get(key).cloned(), index })
    }
}
