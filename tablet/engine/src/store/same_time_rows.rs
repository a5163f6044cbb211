//! An index by value hash for each group of many rows with the same key and timestamp. It lasts until the next flush.
//!
//! **Invariants**
//! * A complete group lists every stored row with its key and timestamp, because the store reports every insertion. It
//!   may also list removed rows, which a lookup detects. The result thus equals that of comparing the values.
//! * The groups refer to runs by number, so the store discards them whenever it replaces a run.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};

use stela_types::point::Layout;
use stela_types::row::{self, Content};

use crate::entry::{self, Dimension, Rows};
use crate::memtable::list::RowPointer;
use crate::rows::key_rows::KeyRows;

/// The number of stored values after which a step ends, before it reads more.
pub(crate) const VALUES_PER_STEP: usize = 4096;
/// Above this number of indexed rows, the groups that are not in use are evicted.
pub(crate) const MAX_INDEXED_ROWS: usize = 1 << 20;
/// The approximate heap usage of an indexed row.
const INDEXED_ROW_BYTES: usize = 48;

/// The values that a lookup selects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ValueMatch<'a> {
    /// The values that are equal to this one.
    Equal(&'a [u8]),
    /// The values that are equal to this one, or differ only in the nulls of added columns.
    SameContent(&'a [u8]),
    /// The values with this [hash](entry::hash).
    Hash(u64),
    /// The values that have the same identity as this one.
    SamePoint(Layout<'a>, &'a [u8]),
}

impl<'a> ValueMatch<'a> {
    /// Selects the values for which a put-if-absent skips its row with this value.
    pub(crate) fn duplicate_of(put: Rows<'_>, value: &'a [u8]) -> Self {
        if put.compares_content() { Self::SameContent(value) } else { Self::Equal(value) }
    }

    pub(crate) fn matches(self, value: &[u8]) -> bool {
        match self {
            Self::Equal(target) => value == target,
            Self::SameContent(target) if row::columns_of(value) == row::columns_of(target) => {
                value == target
            }
            Self::SameContent(target) => Content::of(value) == Content::of(target),
            Self::Hash(target) => entry::hash(value) == target,
            Self::SamePoint(layout, target) => layout.identity(value) == layout.identity(target),
        }
    }

    pub(crate) fn hash_kind(self) -> HashKind {
        match self {
            Self::Equal(_) => HashKind::Keyed,
            Self::SameContent(_) => HashKind::Content,
            Self::Hash(_) => HashKind::Logged,
            Self::SamePoint(..) => HashKind::Identity,
        }
    }
}

/// The hash function by which a group indexes its values.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum HashKind {
    /// The function by which log entries identify a value.
    Logged,
    /// A function with a secret random key, so that no input can provoke collisions.
    Keyed,
    /// The keyed function, applied to the [`Content`] of a row.
    Content,
    /// The keyed function, applied to the identity of a point.
    Identity,
}

/// A keyed 128-bit hash of an index, a key and a timestamp, and the function that hashes the values.
type GroupId = ([u64; 2], HashKind);

/// The rows with one key and timestamp.
#[derive(Debug, Default)]
struct Group {
    /// The position of each value, by its hash and the rank of its row. Ranks ascend from the newest row to the oldest.
    rows: BTreeMap<(u64, i64), u64>,
    /// The number of rows that have been read, whose ranks start at 0.
    rows_read: usize,
    /// The rank of the last inserted row. Inserted rows have negative ranks.
    newest_rank: i64,
    is_complete: bool,
    /// The value of [`SameTimeRows::operations`] at the last lookup.
    last_use: u64,
}

/// The groups that entries have read since the last flush.
#[derive(Debug, Default)]
pub(crate) struct SameTimeRows {
    hashers: [RandomState; 2],
    groups: HashMap<GroupId, Group>,
    /// The layout by which the groups of [`HashKind::Identity`] were built.
    layout: Vec<u8>,
    /// The number of rows in all groups.
    indexed_rows: usize,
    /// The number of finished operations, each of which may need several groups at once.
    operations: u64,
}

impl SameTimeRows {
    /// Returns the approximate heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.indexed_rows * INDEXED_ROW_BYTES
    }

    /// Returns the keyed hash of an index, a key and a timestamp, which is the first part of a [`GroupId`].
    pub(crate) fn locate(&self, dimension: &Dimension<'_>) -> [u64; 2] {
        let location = (dimension.index, dimension.key, dimension.ts);
        self.hashers.each_ref().map(|hasher| hasher.hash_one(location))
    }

    pub(crate) fn hash(&self, kind: HashKind, value: &[u8]) -> u64 {
        match kind {
            HashKind::Logged => entry::hash(value),
            HashKind::Keyed => self.hashers[0].hash_one(value),
            HashKind::Content => self.hashers[0].hash_one(Content::of(value)),
            HashKind::Identity => self.hashers[0].hash_one(Layout(&self.layout).identity(value)),
        }
    }

    /// Discards all groups if a lookup identifies points in another way than the previous one.
    pub(crate) fn adopt_layout(&mut self, target: ValueMatch<'_>) {
        if let ValueMatch::SamePoint(layout, _) = target
            && layout.0 != self.layout
        {
            *self = Self { layout: layout.0.to_vec(), ..Self::default() };
        }
    }

    /// Records that a row has been stored, whose value is at `position`.
    pub(crate) fn on_insert(&mut self, dimension: &Dimension<'_>, value: &[u8], position: u64) {
        let location = self.locate(dimension);
        for kind in [HashKind::Logged, HashKind::Keyed, HashKind::Content, HashKind::Identity] {
            let id = (location, kind);
            if !self.groups.contains_key(&id) {
                continue;
            }

            let hash = self.hash(kind, value);
            let group = self.groups.entry(id).or_default();
            group.newest_rank -= 1;
            group.rows.insert((hash, group.newest_rank), position);
            self.indexed_rows += 1;
        }
    }

    /// Returns how many rows of a group have been read, or `None` if it is complete.
    pub(crate) fn rows_read(&self, dimension: &Dimension<'_>, kind: HashKind) -> Option<usize> {
        match self.groups.get(&(self.locate(dimension), kind)) {
            Some(group) => (!group.is_complete).then_some(group.rows_read),
            None => Some(0),
        }
    }

    /// Adds the next rows of a group, each as the hash and the position of its value.
    pub(crate) fn extend(&mut self, id: GroupId, rows: Vec<(u64, u64)>) {
        let group = self.groups.entry(id).or_default();
        debug_assert!(!group.is_complete, "a complete group must not be read again");
        // The caller reads `VALUES_PER_STEP` rows at a time, so a shorter batch is the last one.
        group.is_complete = rows.len() < VALUES_PER_STEP;
        self.indexed_rows += rows.len();

        for (hash, position) in rows {
            let rank = i64::try_from(group.rows_read).unwrap_or(i64::MAX);
            group.rows.insert((hash, rank), position);
            group.rows_read += 1;
        }
    }

    /// Returns up to `limit` of the newest stored rows whose values have the hash of `target`, or `None` if their group
    /// is incomplete.
    pub(crate) fn candidates(
        &mut self,
        rows: &KeyRows<'_>,
        dimension: &Dimension<'_>,
        target: ValueMatch<'_>,
        limit: usize,
    ) -> Option<Vec<RowPointer>> {
        let id = (self.locate(dimension), target.hash_kind());
        let hash = match target {
            ValueMatch::Equal(value)
            | ValueMatch::SameContent(value)
            | ValueMatch::SamePoint(_, value) => self.hash(target.hash_kind(), value),
            ValueMatch::Hash(hash) => hash,
        };
        let group = self.groups.get_mut(&id).filter(|group| group.is_complete)?;
        group.last_use = self.operations;

        let mut stored = Vec::new();
        let mut removed = Vec::new();
        for (&listed, &position) in group.rows.range((hash, i64::MIN)..=(hash, i64::MAX)) {
            if stored.len() == limit {
                break;
            }
            let pointer = RowPointer { ts: dimension.ts, position };
            if rows.contains(pointer) {
                stored.push(pointer);
            } else {
                removed.push(listed);
            }
        }

        // Later lookups need not pass the removed rows again.
        self.indexed_rows -= removed.len();
        for listed in removed {
            group.rows.remove(&listed);
        }
        Some(stored)
    }

    /// Ends an operation. If too many rows are indexed, evicts random groups that the operation has not used.
    pub(crate) fn finish_operation(&mut self) {
        if self.indexed_rows > MAX_INDEXED_ROWS {
            self.groups.retain(|_, group| {
                let is_below_target = self.indexed_rows <= MAX_INDEXED_ROWS / 4 * 3;
                let is_kept = is_below_target || group.last_use == self.operations;
                if !is_kept {
                    self.indexed_rows -= group.rows.len();
                }
                is_kept
            });
        }
        self.operations += 1;
    }
}
