//! Applies deletions.
//!
//! A deletion selects rows by one index, and may also remove them from the other indexes. For that, each row is decoded
//! to compute its other keys. Under these keys it is identified by its value position, or by its value hash if one of
//! the two indexes was backfilled.
//!
//! **Invariants**
//! * A deletion only matches rows that had not expired according to the time and TTL in its log entry, and it removes
//!   expired rows first. Replicas therefore end up with the same rows whether or not they have swept before, and a row
//!   beyond the row limit does not reappear when newer rows are deleted.
//! * A row that is missing from an index is not an error: it has expired there, or is stored in another partition.
//! * A large deletion is applied in steps. It is idempotent: restarting it on a partly processed replica gives the same
//!   result.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use stela_common::log::Log;
use stela_types::row;
use stela_types::time_unit::Retention;

use super::entry::{self, Delete, Deletes, RowSelector};
use super::index::Index;
use super::list::{List, RowPointer};
use super::ttl;
use super::values::{CorruptValue, ValueFiles};
use super::{EntryProgress, Store};

/// The number of rows that are looked up in the other indexes in one step.
const LOOKUPS_PER_STEP: usize = 256;
/// The number of keys that are processed in one step.
const KEYS_PER_STEP: usize = 256;

/// Identifies a row in another index.
struct RowIdentity {
    position: u64,
    /// The row's timestamp in that index, if known.
    ts: Option<u64>,
    /// The hash of the row's value.
    hash: u64,
}

/// Returns the range of list positions that a deletion selects.
fn positions(list: &List, which: &RowSelector<'_>) -> std::ops::Range<usize> {
    match which {
        RowSelector::Key(_) => 0..list.len(),
        RowSelector::Times { newest, oldest, .. } => {
            let from = if *newest == u64::MAX { 0 } else { list.newer_than(*newest) };
            from..oldest.map_or(list.len(), |oldest| list.newer_than(oldest))
        }
        RowSelector::Row { ts: Some(ts), .. } => {
            let older = ts.checked_sub(1).map_or(list.len(), |ts| list.newer_than(ts));
            list.newer_than(*ts)..older
        }
        RowSelector::Row { ts: None, .. } => 0..list.len(),
        RowSelector::Nothing => 0..0,
    }
}

/// An index, a key and a timestamp, where `None` matches any timestamp.
type RowTarget<'a> = (usize, &'a [u8], Option<u64>);

/// Returns the target and the value hash of a deletion that selects a single row.
fn single_row_target<'a>(delete: &Delete<'a>) -> Option<(RowTarget<'a>, u64)> {
    match delete.which {
        RowSelector::Row { key, ts, hash } => Some(((delete.index, key, ts), hash)),
        _ => None,
    }
}

impl Store {
    /// Applies the next step of a deletion. Returns whether the deletion is complete.
    ///
    /// # Errors
    /// Fails if a value that it depends on cannot be read.
    pub(super) fn delete_rows(
        &mut self,
        log: &Log,
        deletes: Deletes<'_>,
    ) -> Result<bool, CorruptValue> {
        let (now, everywhere) = (deletes.now, deletes.everywhere);
        // Entries of the first release do not record the TTLs of other indexes, so default to this replica's TTLs.
        let mut other_ttls: Vec<Retention> =
            self.table.indexes.iter().map(|index| index.retention()).collect();
        for delete in deletes.filter(|d| d.which == RowSelector::Nothing) {
            other_ttls[delete.index] = delete.ttl;
        }
        let other_ttls = everywhere.then_some(&other_ttls[..]);
        let mut progress = std::mem::take(&mut self.progress);
        let first = progress.items;
        let mut remaining =
            deletes.filter(|d| d.which != RowSelector::Nothing).skip(first).peekable();
        while let Some(delete) = remaining.next() {
            if let Some((position, hash)) =
                single_row_target(&delete).filter(|_| progress.items - first < KEYS_PER_STEP)
            {
                // A key may have many rows with the same timestamp. Read them only once for consecutive deletions with
                // the same target.
                let mut hashes = HashSet::from([hash]);
                let has_same_target = |next: &Delete<'_>| {
                    single_row_target(next).is_some_and(|(at, _)| at == position)
                };
                while let Some(next) = remaining.next_if(has_same_target) {
                    hashes.extend(single_row_target(&next).map(|(_, hash)| hash));
                    progress.items += 1;
                }
                self.delete_by_value_hash(log, &delete, position.1, now, &hashes)?;
                progress.items += 1;
                continue;
            }
            let done = match delete.which.key() {
                _ if progress.items - first >= KEYS_PER_STEP => false,
                Some(key) => {
                    self.delete_key(log, &delete, key, now, other_ttls, &mut progress.rows)?
                }
                None if delete.which == RowSelector::ALL && !everywhere => {
                    self.indexes[delete.index] = Index::default();
                    true
                }
                None => self.delete_keys(log, &delete, now, other_ttls, &mut progress)?,
            };
            if !done {
                self.progress = progress;
                return Ok(false);
            }
            progress = EntryProgress { items: progress.items + 1, ..EntryProgress::default() };
        }
        Ok(true)
    }

    /// Deletes rows from the next batch of keys. Returns whether all keys are done.
    fn delete_keys(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        now: u64,
        other_ttls: Option<&[Retention]>,
        progress: &mut EntryProgress,
    ) -> Result<bool, CorruptValue> {
        let last = progress.key.as_deref();
        let left = self.indexes[delete.index].iter_from(last.unwrap_or_default());
        let left = left.map(|(key, _)| key).filter(|key| Some(*key) != last);
        let keys: Vec<Vec<u8>> = left.take(KEYS_PER_STEP).map(<[u8]>::to_vec).collect();
        let none_left = keys.len() < KEYS_PER_STEP;
        for key in keys {
            if !self.delete_key(log, delete, &key, now, other_ttls, &mut progress.rows)? {
                return Ok(false);
            }
            (progress.key, progress.rows) = (Some(key), 0);
        }
        Ok(none_left)
    }

    /// Deletes the selected rows of a key. Returns `false` if another step is needed, in which case `done` counts the
    /// rows already removed from the other indexes.
    fn delete_key(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        key: &[u8],
        now: u64,
        other_ttls: Option<&[Retention]>,
        done: &mut usize,
    ) -> Result<bool, CorruptValue> {
        if !self.expire_key(delete.index, key, &delete.ttl, now) {
            return Ok(true);
        }
        let Some(list) = self.indexes[delete.index].get(key) else { return Ok(true) };
        let range = positions(list, &delete.which);
        if let Some(ttls) = other_ttls.filter(|_| self.table.has_schema() && self.indexes.len() > 1)
        {
            let left = range.len().saturating_sub(*done);
            let points = list.iter_from(range.start + *done).take(left.min(LOOKUPS_PER_STEP));
            let points: Vec<RowPointer> = points.collect();
            self.delete_from_other_indexes(log, delete.index, &points, ttls, now)?;
            if points.len() < left {
                *done += points.len();
                return Ok(false);
            }
        }
        *done = 0;
        self.indexes[delete.index].change(key, |list| list.remove(range));
        Ok(true)
    }

    /// Deletes the rows of a key and timestamp whose values have one of these hashes.
    fn delete_by_value_hash(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        key: &[u8],
        now: u64,
        hashes: &HashSet<u64>,
    ) -> Result<(), CorruptValue> {
        if !self.expire_key(delete.index, key, &delete.ttl, now) {
            return Ok(());
        }
        let Some(list) = self.indexes[delete.index].get(key) else { return Ok(()) };
        let range = positions(list, &delete.which);
        let points: Vec<RowPointer> = list.iter_from(range.start).take(range.len()).collect();
        let mut gone = Vec::new();
        for point in points {
            if hashes.contains(&self.with_value(log, point, entry::hash)?) {
                gone.push(point);
            }
        }
        gone.into_iter().for_each(|point| remove_row(&mut self.indexes[delete.index], key, point));
        Ok(())
    }

    /// Removes the rows of a key that have expired at the wall-clock time `now`. Returns whether any rows remain.
    pub(super) fn expire_key(
        &mut self,
        index: usize,
        key: &[u8],
        ttl: &Retention,
        now: u64,
    ) -> bool {
        let Some(list) = self.indexes[index].get(key) else { return false };
        let live = ttl::count_live_rows(list, ttl, now);
        if live < list.len() {
            self.indexes[index].change(key, |list| live > 0 && list.keep(live) > 0);
        }
        live > 0
    }

    /// Removes rows from all indexes except `source_index`, including deleted indexes that still have rows.
    pub(super) fn delete_from_other_indexes(
        &mut self,
        log: &Log,
        source_index: usize,
        points: &[RowPointer],
        ttls: &[Retention],
        now: u64,
    ) -> Result<(), CorruptValue> {
        let table = self.table.clone();
        let others = (0..self.indexes.len()).filter(|at| *at != source_index);
        let others: Vec<usize> = others.filter(|at| self.indexes[*at].rows() > 0).collect();
        let mut identities: BTreeMap<(usize, Bytes), Vec<RowIdentity>> = BTreeMap::new();
        let decode =
            |value: &[u8]| Some((row::decode(&table.columns, value).ok()?, entry::hash(value)));
        for point in points {
            // A value that is not a row is in no other index.
            let Some((values, hash)) = self.with_value(log, *point, decode)? else { continue };
            for at in &others {
                let index = &table.indexes[*at];
                let ts =
                    table.time_beside(index, &values, (&table.indexes[source_index], point.ts));
                let twin = RowIdentity { position: point.position, ts, hash };
                identities.entry((*at, table.key(index, &values))).or_default().push(twin);
            }
        }
        for ((at, key), identities) in identities {
            let index = &table.indexes[at];
            if self.expire_key(at, &key, &ttls[at], now) {
                let added = index.added.version.max(table.indexes[source_index].added.version) > 0;
                let may_be_copied = added || !table.options.replace.is_nothing();
                self.remove_identified_rows(log, at, &key, &identities, may_be_copied)?;
            }
        }
        Ok(())
    }

    /// Removes the identified rows from a key. With `may_be_copied`, rows are also matched by value hash, because a row
    /// that was backfilled or that arrived in a later entry has its own copy of the value.
    fn remove_identified_rows(
        &mut self,
        log: &Log,
        at: usize,
        key: &[u8],
        identities: &[RowIdentity],
        may_be_copied: bool,
    ) -> Result<(), CorruptValue> {
        let Some(list) = self.indexes[at].get(key) else { return Ok(()) };
        let times: Option<BTreeSet<u64>> = identities.iter().map(|twin| twin.ts).collect();
        let candidates: Vec<RowPointer> = match times {
            Some(times) => {
                let of = |ts| list.iter_from(list.newer_than(ts)).take_while(move |p| p.ts == ts);
                times.into_iter().flat_map(of).collect()
            }
            None => list.iter_from(0).collect(),
        };
        let positions: HashSet<u64> = identities.iter().map(|twin| twin.position).collect();
        let (mut gone, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|point| positions.contains(&point.position));
        if may_be_copied && gone.len() < identities.len() {
            let found: HashSet<u64> = gone.iter().map(|point| point.position).collect();
            let missing = identities.iter().filter(|twin| !found.contains(&twin.position));
            let alike: HashSet<(Option<u64>, u64)> = missing.map(|t| (t.ts, t.hash)).collect();
            for point in others {
                let hash = self.with_value(log, point, entry::hash)?;
                if alike.contains(&(Some(point.ts), hash)) || alike.contains(&(None, hash)) {
                    gone.push(point);
                }
            }
        }
        gone.into_iter().for_each(|point| remove_row(&mut self.indexes[at], key, point));
        Ok(())
    }

    pub(super) fn with_value<R>(
        &self,
        log: &Log,
        point: RowPointer,
        see: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, CorruptValue> {
        let values = ValueFiles::new(log, self.snapshot.as_ref(), std::iter::once(point.position));
        values.with_value(point.position, see)
    }
}

/// Removes one row from an index.
pub(super) fn remove_row(index: &mut Index, key: &[u8], point: RowPointer) {
    let newer = index.get(key).map(|list| list.newer_than(point.ts));
    let Some(newer) = newer else { return };
    index.change(key, |list| {
        let at = list.iter_from(newer).take_while(|p| p.ts == point.ts).position(|p| p == point);
        at.is_none_or(|at| list.remove(newer + at..newer + at + 1))
    });
}
