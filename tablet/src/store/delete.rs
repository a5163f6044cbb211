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

use super::entry::{self, Delete, Deletes, Which};
use super::index::Index;
use super::list::{List, Point};
use super::ttl;
use super::values::{Damaged, Values};
use super::{EntryProgress, Store};

/// The number of rows that are looked up in the other indexes in one step.
const AT_ONCE: usize = 256;
/// The number of keys that are processed in one step.
const KEYS: usize = 256;

/// Identifies a row in another index.
struct Twin {
    place: u64,
    /// The row's timestamp in that index, if known.
    ts: Option<u64>,
    /// The hash of the row's value.
    hash: u64,
}

/// Returns the range of list positions that a deletion selects.
fn positions(list: &List, which: &Which<'_>) -> std::ops::Range<usize> {
    match which {
        Which::Key(_) => 0..list.len(),
        Which::Times { newest, oldest, .. } => {
            let from = if *newest == u64::MAX { 0 } else { list.newer_than(*newest) };
            from..oldest.map_or(list.len(), |oldest| list.newer_than(oldest))
        }
        Which::Row { ts: Some(ts), .. } => {
            let older = ts.checked_sub(1).map_or(list.len(), |ts| list.newer_than(ts));
            list.newer_than(*ts)..older
        }
        Which::Row { ts: None, .. } => 0..list.len(),
        Which::Nothing => 0..0,
    }
}

/// An index, a key and a timestamp, where `None` matches any timestamp.
type Named<'a> = (usize, &'a [u8], Option<u64>);

/// Returns the target and the value hash of a deletion that selects a single row.
fn named<'a>(delete: &Delete<'a>) -> Option<(Named<'a>, u64)> {
    match delete.which {
        Which::Row { key, ts, hash } => Some(((delete.index, key, ts), hash)),
        _ => None,
    }
}

impl Store {
    /// Applies the next step of a deletion. Returns whether the deletion is complete.
    ///
    /// # Errors
    /// Fails if a value that it depends on cannot be read.
    pub(super) fn delete_rows(&mut self, log: &Log, deletes: Deletes<'_>) -> Result<bool, Damaged> {
        let (now, everywhere) = (deletes.now, deletes.everywhere);
        // Entries of the first release do not record the TTLs of other indexes, so default to this replica's TTLs.
        let mut other_ttls: Vec<Retention> =
            self.table.indexes.iter().map(|index| index.retention()).collect();
        for delete in deletes.filter(|d| d.which == Which::Nothing) {
            other_ttls[delete.index] = delete.ttl;
        }
        let other_ttls = everywhere.then_some(&other_ttls[..]);
        let mut progress = std::mem::take(&mut self.progress);
        let first = progress.parts;
        let mut remaining = deletes.filter(|d| d.which != Which::Nothing).skip(first).peekable();
        while let Some(delete) = remaining.next() {
            if let Some((place, hash)) = named(&delete).filter(|_| progress.parts - first < KEYS) {
                // A key may have many rows with the same timestamp. Read them only once for consecutive deletions with
                // the same target.
                let mut hashes = HashSet::from([hash]);
                let has_same_target =
                    |next: &Delete<'_>| named(next).is_some_and(|(at, _)| at == place);
                while let Some(next) = remaining.next_if(has_same_target) {
                    hashes.extend(named(&next).map(|(_, hash)| hash));
                    progress.parts += 1;
                }
                self.delete_named(log, &delete, place.1, now, &hashes)?;
                progress.parts += 1;
                continue;
            }
            let done = match delete.which.key() {
                _ if progress.parts - first >= KEYS => false,
                Some(key) => {
                    self.delete_key(log, &delete, key, now, other_ttls, &mut progress.rows)?
                }
                None if delete.which == Which::ALL && !everywhere => {
                    self.indexes[delete.index] = Index::default();
                    true
                }
                None => self.delete_keys(log, &delete, now, other_ttls, &mut progress)?,
            };
            if !done {
                self.progress = progress;
                return Ok(false);
            }
            progress = EntryProgress { parts: progress.parts + 1, ..EntryProgress::default() };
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
    ) -> Result<bool, Damaged> {
        let last = progress.key.as_deref();
        let left = self.indexes[delete.index].from(last.unwrap_or_default());
        let left = left.map(|(key, _)| key).filter(|key| Some(*key) != last);
        let keys: Vec<Vec<u8>> = left.take(KEYS).map(<[u8]>::to_vec).collect();
        let none_left = keys.len() < KEYS;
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
    ) -> Result<bool, Damaged> {
        if !self.settle(delete.index, key, &delete.ttl, now) {
            return Ok(true);
        }
        let Some(list) = self.indexes[delete.index].get(key) else { return Ok(true) };
        let range = positions(list, &delete.which);
        if let Some(ttls) = other_ttls.filter(|_| self.table.has_schema() && self.indexes.len() > 1)
        {
            let left = range.len().saturating_sub(*done);
            let points = list.from(range.start + *done).take(left.min(AT_ONCE));
            let points: Vec<Point> = points.collect();
            self.delete_elsewhere(log, delete.index, &points, ttls, now)?;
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
    fn delete_named(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        key: &[u8],
        now: u64,
        hashes: &HashSet<u64>,
    ) -> Result<(), Damaged> {
        if !self.settle(delete.index, key, &delete.ttl, now) {
            return Ok(());
        }
        let Some(list) = self.indexes[delete.index].get(key) else { return Ok(()) };
        let range = positions(list, &delete.which);
        let points: Vec<Point> = list.from(range.start).take(range.len()).collect();
        let mut gone = Vec::new();
        for point in points {
            if hashes.contains(&self.see(log, point, entry::hash)?) {
                gone.push(point);
            }
        }
        gone.into_iter().for_each(|point| take(&mut self.indexes[delete.index], key, point));
        Ok(())
    }

    /// Removes the rows of a key that have expired at the wall-clock time `now`. Returns whether any rows remain.
    pub(super) fn settle(&mut self, index: usize, key: &[u8], ttl: &Retention, now: u64) -> bool {
        let Some(list) = self.indexes[index].get(key) else { return false };
        let live = ttl::live(list, ttl, now);
        if live < list.len() {
            self.indexes[index].change(key, |list| live > 0 && list.keep(live) > 0);
        }
        live > 0
    }

    /// Removes rows from all indexes except `source_index`, including deleted indexes that still have rows.
    pub(super) fn delete_elsewhere(
        &mut self,
        log: &Log,
        source_index: usize,
        points: &[Point],
        ttls: &[Retention],
        now: u64,
    ) -> Result<(), Damaged> {
        let table = self.table.clone();
        let others = (0..self.indexes.len()).filter(|at| *at != source_index);
        let others: Vec<usize> = others.filter(|at| self.indexes[*at].rows() > 0).collect();
        let mut identities: BTreeMap<(usize, Bytes), Vec<Twin>> = BTreeMap::new();
        let decode =
            |value: &[u8]| Some((row::decode(&table.columns, value).ok()?, entry::hash(value)));
        for point in points {
            // A value that is not a row is in no other index.
            let Some((values, hash)) = self.see(log, *point, decode)? else { continue };
            for at in &others {
                let index = &table.indexes[*at];
                let ts =
                    table.time_beside(index, &values, (&table.indexes[source_index], point.ts));
                let twin = Twin { place: point.place, ts, hash };
                identities.entry((*at, table.key(index, &values))).or_default().push(twin);
            }
        }
        for ((at, key), identities) in identities {
            let index = &table.indexes[at];
            if self.settle(at, &key, &ttls[at], now) {
                let added = index.added.version.max(table.indexes[source_index].added.version) > 0;
                let may_be_copied = added || !table.options.replace.is_nothing();
                self.take_twins(log, at, &key, &identities, may_be_copied)?;
            }
        }
        Ok(())
    }

    /// Removes the identified rows from a key. With `may_be_copied`, rows are also matched by value hash, because a row
    /// that was backfilled or that arrived in a later entry has its own copy of the value.
    fn take_twins(
        &mut self,
        log: &Log,
        at: usize,
        key: &[u8],
        identities: &[Twin],
        may_be_copied: bool,
    ) -> Result<(), Damaged> {
        let Some(list) = self.indexes[at].get(key) else { return Ok(()) };
        let times: Option<BTreeSet<u64>> = identities.iter().map(|twin| twin.ts).collect();
        let candidates: Vec<Point> = match times {
            Some(times) => {
                let of = |ts| list.from(list.newer_than(ts)).take_while(move |p| p.ts == ts);
                times.into_iter().flat_map(of).collect()
            }
            None => list.from(0).collect(),
        };
        let places: HashSet<u64> = identities.iter().map(|twin| twin.place).collect();
        let (mut gone, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|point| places.contains(&point.place));
        if may_be_copied && gone.len() < identities.len() {
            let found: HashSet<u64> = gone.iter().map(|point| point.place).collect();
            let missing = identities.iter().filter(|twin| !found.contains(&twin.place));
            let alike: HashSet<(Option<u64>, u64)> = missing.map(|t| (t.ts, t.hash)).collect();
            for point in others {
                let hash = self.see(log, point, entry::hash)?;
                if alike.contains(&(Some(point.ts), hash)) || alike.contains(&(None, hash)) {
                    gone.push(point);
                }
            }
        }
        gone.into_iter().for_each(|point| take(&mut self.indexes[at], key, point));
        Ok(())
    }

    pub(super) fn see<R>(
        &self,
        log: &Log,
        point: Point,
        see: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, Damaged> {
        let values = Values::new(log, self.snapshot.as_ref(), std::iter::once(point.place));
        values.see(point.place, see)
    }
}

/// Removes one row from an index.
pub(super) fn take(index: &mut Index, key: &[u8], point: Point) {
    let newer = index.get(key).map(|list| list.newer_than(point.ts));
    let Some(newer) = newer else { return };
    index.change(key, |list| {
        let at = list.from(newer).take_while(|p| p.ts == point.ts).position(|p| p == point);
        at.is_none_or(|at| list.remove(newer + at..newer + at + 1))
    });
}
