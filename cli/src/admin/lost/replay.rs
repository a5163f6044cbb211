//! Determines what became of some saved rows, by replaying the saved log over them.
//!
//! A later entry may have deleted or replaced a row, or may have stored another copy of it. Only the index entries of
//! the buffer's own rows are tracked, so the memory does not depend on the length of the log.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;
use stela_engine::entry::hash;
use stela_proto::tablet::{LostDelete, LostDimension, LostEntry, LostRow};
use stela_types::point::Layout;
use stela_types::row;
use stela_types::schema::Table;
use stela_types::split::KeySpace;

/// The memory of one index entry in a buffer, besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// Identifies a row in one index. Identical rows have the same entry.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct IndexEntry {
    pub index: u32,
    pub key: Bytes,
    pub ts: u64,
    pub value_hash: u64,
}

impl IndexEntry {
    pub(super) fn new(dimension: &LostDimension, value_hash: u64) -> Self {
        Self { index: dimension.index, key: dimension.key.clone(), ts: dimension.ts, value_hash }
    }

    /// Returns the entry that stands for all versions of the point to which this entry's value belongs.
    fn to_point(&self, layout: Option<&[u8]>, value: &[u8]) -> Option<Self> {
        Some(Self { value_hash: identity_hash(layout, value)?, ..self.clone() })
    }
}

/// Hashes the identity of a point. Returns `None` if its table has no [`Layout`].
pub(super) fn identity_hash(layout: Option<&[u8]>, value: &[u8]) -> Option<u64> {
    Some(hash(&Layout(layout?).identity(value)?.concat()))
}

/// A row's key in one index of the saved table.
pub(super) struct RowKey {
    pub entry: IndexEntry,
    /// Whether the file has this key. The others are derived from the row's values.
    pub is_saved: bool,
    /// Whether the row was deleted from this index.
    pub is_deleted: bool,
    /// Whether the key has moved to a child, whose saved snapshot has the row too.
    pub is_in_child_snapshot: bool,
    /// The number of identical rows that the index must have in order to include this one.
    pub copies: u64,
}

/// A row of a file.
pub(super) struct SavedRow {
    /// The saved keys, followed by the derived ones.
    pub keys: Vec<RowKey>,
    pub value: Bytes,
    /// Whether the row is from a compare-and-put that may have failed.
    pub is_uncertain: bool,
    /// Whether the row is from a put that may have been skipped because an identical row existed.
    pub is_if_absent: bool,
    /// Whether the row is from a put of points.
    pub is_point: bool,
    /// Whether a file is missing that may have deleted or replaced the row.
    pub lacks_later_file: bool,
    /// Whether the replica stored the row at all. A put-if-absent of an existing row leaves this false.
    is_stored: bool,
}

impl SavedRow {
    /// Returns the keys under which the replica still had the row at the end of its log.
    pub(super) fn surviving_keys(&self) -> impl Iterator<Item = &RowKey> {
        self.keys.iter().filter(|key| self.is_stored && key.is_saved && !key.is_deleted)
    }
}

/// The rows that currently have one index entry.
#[derive(Default)]
struct Copies {
    /// The number of rows, including those outside the buffer.
    count: u64,
    /// The positions of the rows in the buffer.
    rows: Vec<usize>,
}

/// Consecutive rows of a file, and their state during a replay.
pub(super) struct ReplayBuffer<'a> {
    table: &'a Table,
    rows: Vec<SavedRow>,
    /// For each index entry of the buffer, the position of a row that has it.
    tracked: HashMap<IndexEntry, usize>,
    /// The tracked entries that exist at this point of the replay, sorted so that a delete can select a range.
    stored: BTreeMap<IndexEntry, Copies>,
    /// The stored row of each point. The hash in the key is that of the identity.
    points: HashMap<IndexEntry, IndexEntry>,
    /// The bytes of the table's [`Layout`], if it can have points.
    layout: Option<Vec<u8>>,
    /// The keys of the partition whose log is being replayed, at this point of that log. `None` stands for all keys.
    pub key_space: Option<KeySpace>,
    /// An estimate of the memory in use.
    pub bytes: usize,
}

impl<'a> ReplayBuffer<'a> {
    pub(super) fn new(table: &'a Table) -> Self {
        Self {
            table,
            rows: Vec::new(),
            tracked: HashMap::new(),
            stored: BTreeMap::new(),
            points: HashMap::new(),
            layout: stela_types::point::layout_of(table),
            key_space: None,
            bytes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the range of the rows' times in all indexes.
    pub(super) fn times(&self) -> RangeInclusive<u64> {
        let times = || self.tracked.keys().map(|entry| entry.ts);
        times().min().unwrap_or(0)..=times().max().unwrap_or(0)
    }

    /// Appends a row, which does not count as stored until it is replayed.
    pub(super) fn push(&mut self, row: &LostRow) {
        let value_hash = hash(&row.value);
        let derived = derive_dimensions(self.table, row);
        let key = |(position, dimension)| RowKey {
            entry: IndexEntry::new(dimension, value_hash),
            is_saved: position < row.dimensions.len(),
            is_deleted: false,
            is_in_child_snapshot: false,
            copies: 1,
        };
        let keys: Vec<_> = row.dimensions.iter().chain(&derived).enumerate().map(key).collect();

        for key in &keys {
            self.bytes += key.entry.key.len() + ENTRY_OVERHEAD_BYTES;
            self.tracked.insert(key.entry.clone(), self.rows.len());
        }
        self.bytes += row.value.len();
        self.rows.push(SavedRow {
            keys,
            value: row.value.clone(),
            is_uncertain: false,
            is_if_absent: false,
            is_point: false,
            lacks_later_file: false,
            is_stored: false,
        });
    }

    /// Marks a row of the buffer as stored.
    pub(super) fn store(&mut self, position: usize) {
        let row = &mut self.rows[position];
        row.is_stored = true;
        for key in &row.keys {
            let copies = self.stored.entry(key.entry.clone()).or_default();
            copies.count += u64::from(key.is_saved && !row.is_uncertain);
            copies.rows.push(position);
            if key.is_saved
                && let Some(point) = key.entry.to_point(self.layout.as_deref(), &row.value)
            {
                self.points.insert(point, key.entry.clone());
            }
        }
    }

    /// Replays an entry. `next_position` is called for each row, and returns its position in the buffer, if any.
    pub(super) fn replay(
        &mut self,
        entry: &LostEntry,
        mut next_position: impl FnMut() -> Option<usize>,
    ) {
        for row in &entry.rows {
            self.put(entry, row, next_position());
        }

        // A tablet of version 0.4 does not describe its deletions precisely enough.
        if let Some(everywhere) = entry.everywhere {
            for delete in &entry.deletes {
                self.delete(delete, everywhere);
            }
        }
    }

    /// Returns the stored entries that belong to the current [key space](Self::key_space).
    pub(super) fn owned_entries(&self) -> impl Iterator<Item = &IndexEntry> {
        self.stored.keys().filter(|entry| self.owns(entry))
    }

    fn owns(&self, entry: &IndexEntry) -> bool {
        self.key_space.is_none_or(|keys| keys.contains(&entry.key))
    }

    /// Records that the rest of the current partition's log is unknown.
    pub(super) fn mark_log_missing(&mut self) {
        let owned: Vec<IndexEntry> = self.owned_entries().cloned().collect();
        for entry in owned {
            for position in &self.stored[&entry].rows {
                let row = &mut self.rows[*position];
                row.lacks_later_file |=
                    row.keys.iter().any(|key| key.is_saved && key.entry == entry);
            }
        }
    }

    /// Replaces the entries that a child's snapshot has absorbed with their outcome, which is the number of `copies`
    /// that it has.
    pub(super) fn apply_snapshot(&mut self, copies: HashMap<IndexEntry, u64>) {
        for (entry, count) in copies {
            let Some(stored) = self.stored.get_mut(&entry) else { continue };
            stored.count = stored.count.min(count);
            for position in &stored.rows {
                for key in self.rows[*position].keys.iter_mut().filter(|key| key.entry == entry) {
                    key.is_deleted |= count == 0;
                    key.is_in_child_snapshot = true;
                }
            }
            if count == 0 {
                self.stored.remove(&entry);
            }
        }
    }

    /// Replays one row of a put. `position` is its position in the buffer, if it has one.
    fn put(&mut self, put: &LostEntry, row: &LostRow, position: Option<usize>) {
        let value_hash = hash(&row.value);
        let entries =
            || row.dimensions.iter().map(|dimension| IndexEntry::new(dimension, value_hash));
        let existing = entries().next().and_then(|first| self.stored.get(&first));
        if put.if_absent && existing.is_some_and(|copies| copies.count > 0) {
            return;
        }

        // A put that may have failed must not displace a row that was certainly stored.
        let is_certain = !(put.if_newest || (put.merges && put.if_absent));
        if put.merges && is_certain {
            for entry in entries() {
                self.delete_old_version(&entry, &row.value);
            }
        }
        let replaces = !self.table.options.replace.is_nothing() && is_certain;
        if replaces
            && let Some(IndexEntry { key, ts, .. }) = entries().find(|entry| entry.index == 0)
        {
            let same_time = LostDelete {
                key,
                newest: Some(ts),
                oldest: ts.checked_sub(1),
                ..Default::default()
            };
            let everywhere = true;
            self.delete(&same_time, everywhere);
        }

        // A row outside the buffer matters only as a further copy of a tracked entry.
        if let Some(position) = position {
            self.rows[position].is_uncertain = put.if_newest;
            self.rows[position].is_if_absent = put.if_absent || put.merges;
            self.rows[position].is_point = put.merges;
            self.store(position);
        } else if !put.if_newest {
            for entry in entries().filter(|entry| self.tracked.contains_key(entry)) {
                self.stored.entry(entry).or_default().count += 1;
            }
        }
    }

    /// Marks the stored version of a point as deleted, because `new` supersedes it.
    fn delete_old_version(&mut self, new: &IndexEntry, value: &[u8]) {
        let Some(point) = new.to_point(self.layout.as_deref(), value) else { return };
        let Some(old) = self.points.remove(&point) else { return };
        let Some(copies) = self.stored.remove(&old) else { return };

        for position in copies.rows {
            for key in &mut self.rows[position].keys {
                key.is_deleted = true;
            }
        }
    }

    /// Replays a delete. With `everywhere`, its rows leave all indexes.
    fn delete(&mut self, delete: &LostDelete, everywhere: bool) {
        for entry in self.selected_by(delete) {
            let positions = self.stored.remove(&entry).unwrap_or_default().rows;
            for position in &positions {
                for key in &mut self.rows[*position].keys {
                    key.is_deleted |= everywhere || key.entry == entry;
                }
            }
            if !everywhere {
                continue;
            }

            // The copies outside the buffer leave the other indexes too.
            let removed = positions.iter().chain(self.tracked.get(&entry));
            for key in removed.flat_map(|position| &self.rows[*position].keys) {
                if let Some(copies) = self.stored.get_mut(&key.entry) {
                    copies.count = 0;
                }
            }
        }
    }

    /// Returns the stored entries that a delete selects. An empty key selects all keys of the partition.
    fn selected_by(&self, delete: &LostDelete) -> Vec<IndexEntry> {
        let LostDelete { index, key, value_hash, .. } = delete;
        let oldest = delete.oldest.map_or(0, |excluded| excluded.saturating_add(1));
        let newest = delete.newest.unwrap_or(u64::MAX);

        let start = IndexEntry { index: *index, key: key.clone(), ts: oldest, value_hash: 0 };
        let candidates = self.stored.range(start..).map(|(entry, _)| entry).take_while(|entry| {
            entry.index == *index && (key.is_empty() || (entry.key == key && entry.ts <= newest))
        });
        let is_selected = |entry: &&IndexEntry| {
            (oldest..=newest).contains(&entry.ts)
                && value_hash.is_none_or(|hash| hash == entry.value_hash)
                && (!key.is_empty() || self.owns(entry))
        };
        candidates.filter(is_selected).cloned().collect()
    }

    /// Numbers the identical rows, and returns all rows. The last of them gets the count of the entire log, so that no
    /// copy is lost if the operator removes this file before inserting the next.
    pub(super) fn finish(mut self) -> Vec<SavedRow> {
        for row in self.rows.iter_mut().rev().filter(|row| row.is_stored && !row.is_uncertain) {
            for key in row.keys.iter_mut().filter(|key| key.is_saved && !key.is_deleted) {
                let Some(copies) = self.stored.get_mut(&key.entry) else { continue };
                key.copies = copies.count.max(1);
                copies.count = key.copies - 1;
            }
        }
        self.rows
    }
}

/// Returns a row's keys in the indexes for which the file has none, as far as its time in them can be derived.
fn derive_dimensions(table: &Table, row: &LostRow) -> Vec<LostDimension> {
    if !table.has_schema() || row.dimensions.len() == table.indexes.len() {
        return Vec::new();
    }
    let Ok(values) = row::decode(&table.columns, &row.value) else { return Vec::new() };

    let missing = (0..).zip(&table.indexes).filter(|(number, index)| {
        !index.deleted && row.dimensions.iter().all(|saved| saved.index != *number)
    });
    let derived = missing.filter_map(|(number, index)| {
        let ts = row.dimensions.iter().find_map(|saved| {
            table.time_beside(index, &values, (table.indexes.get(saved.index as usize)?, saved.ts))
        })?;
        Some(LostDimension { index: number, ts, key: table.key(index, &values) })
    });
    derived.collect()
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Column, ColumnType, Replace};

    use super::*;

    fn put(ts: u64, value: &'static str) -> LostEntry {
        let dimensions = vec![LostDimension { index: 0, ts, key: "k".into() }];
        LostEntry { rows: vec![LostRow { dimensions, value: value.into() }], ..Default::default() }
    }

    fn delete(delete: LostDelete) -> LostEntry {
        LostEntry { deletes: vec![delete], everywhere: Some(true), ..Default::default() }
    }

    /// Replays the buffer's entries and then the later ones. Returns each row's copy number, or 0 if it is gone.
    fn copies(replace: Replace, own: &[LostEntry], later: &[LostEntry]) -> Vec<u64> {
        let mut table = Table::new("t", 1, 1);
        table.options.replace = replace;
        let mut buffer = ReplayBuffer::new(&table);
        own.iter().flat_map(|entry| &entry.rows).for_each(|row| buffer.push(row));

        let mut positions = 0..buffer.len();
        own.iter().chain(later).for_each(|entry| buffer.replay(entry, || positions.next()));
        buffer.finish().iter().map(|row| row.surviving_keys().map(|key| key.copies).sum()).collect()
    }

    #[test]
    fn identical_rows_are_counted_across_files() {
        let own =
            [put(1, "a"), put(1, "b"), put(1, "a"), LostEntry { if_absent: true, ..put(1, "b") }];
        assert_eq!(copies(Replace::Nothing, &own, &[]), [1, 1, 2, 0]);
        assert_eq!(copies(Replace::Nothing, &own, &[put(1, "a")]), [2, 1, 3, 0]);
    }

    #[test]
    fn only_a_certain_put_replaces_a_row() {
        let own = [put(0, "a"), put(0, "a"), put(1, "b"), put(2, "c")];
        let later = [put(1, "d"), LostEntry { if_newest: true, ..put(2, "e") }];
        assert_eq!(copies(Replace::Time, &own, &later), [0, 1, 0, 1]);
    }

    #[test]
    fn a_new_version_replaces_only_its_own_point() {
        let column =
            |name: &str| Column { name: name.into(), kind: ColumnType::Int, not_null: false };
        let table = Table {
            columns: ["_series", "_nanos", "v"].map(column).into(),
            ..Table::new("t", 1, 1)
        };
        let entries = [[1, 1, 7], [1, 2, 7], [1, 1, 8]].map(|numbers| {
            let mut entry = LostEntry { merges: true, ..put(1, "") };
            entry.rows[0].value =
                row::encode(&table.columns, &numbers.map(row::Value::Int)).unwrap().into();
            entry
        });

        let mut buffer = ReplayBuffer::new(&table);
        entries.iter().for_each(|entry| buffer.push(&entry.rows[0]));
        entries
            .iter()
            .zip(0..)
            .for_each(|(entry, position)| buffer.replay(entry, || Some(position)));
        let keys: Vec<_> = buffer.finish().iter().map(|row| row.surviving_keys().count()).collect();
        assert_eq!(keys, [0, 1, 1]);
    }

    #[test]
    fn a_deletion_removes_the_earlier_rows_that_it_selects() {
        let of_key = LostDelete { key: "k".into(), ..Default::default() };
        for (selector, expected) in [
            (of_key.clone(), [0, 0, 0, 1]),
            (LostDelete { key: "j".into(), ..Default::default() }, [1, 1, 1, 2]),
            (LostDelete { newest: Some(2), oldest: Some(1), ..Default::default() }, [1, 0, 1, 2]),
            (LostDelete { value_hash: Some(hash(b"c")), ..of_key }, [1, 1, 0, 2]),
        ] {
            let own = [put(1, "a"), put(2, "b"), put(3, "c"), delete(selector), put(1, "a")];
            assert_eq!(copies(Replace::Nothing, &own, &[]), expected);
        }
    }
}
