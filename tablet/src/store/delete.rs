//! Applies deletions.
//!
//! A deletion names rows by one index. If it says so, these rows are also removed from the other indexes: each row is
//! decoded to get its keys there, and found under them by its place, or by its bytes if one of the two indexes was
//! added and filled.
//!
//! **Invariants**
//! * A deletion finds only rows that had not expired by the time, and the time to live, that the leader wrote down.
//!   Expired rows are removed first. So a replica that has removed expired rows before and one that has not end with
//!   the same rows, and a row beyond a limit does not come back when rows before it are deleted.
//! * A row that is missing in an index is no error: it has expired there, or is stored in another partition.
//! * A deletion of many rows is applied in steps. If it is begun again, also on a copy of which a part is deleted
//!   already, it ends with the same rows.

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

/// How many rows are looked up in the other indexes in one step.
const AT_ONCE: usize = 256;
/// How many keys are handled in one step.
const KEYS: usize = 256;

/// How a row is recognized in another index.
struct Twin {
    place: u64,
    /// Its time there; `None`: unknown.
    ts: Option<u64>,
    /// The hash of its value.
    hash: u64,
}

/// The positions in a list of the rows that a deletion names.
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

/// An index, a key there, and a time; `None`: any time.
type Named<'a> = (usize, &'a [u8], Option<u64>);

/// If a deletion names a single row: where it is, and the hash of its value.
fn named<'a>(delete: &Delete<'a>) -> Option<(Named<'a>, u64)> {
    match delete.which {
        Which::Row { key, ts, hash } => Some(((delete.index, key, ts), hash)),
        _ => None,
    }
}

impl Store {
    /// Applies the next step of a deletion. Returns whether it was the last one.
    ///
    /// # Errors
    /// A value that it depends on cannot be read.
    pub(super) fn delete_rows(&mut self, log: &Log, deletes: Deletes<'_>) -> Result<bool, Damaged> {
        let (now, everywhere) = (deletes.now, deletes.everywhere);
        // Entries of the first release name no times to live of other indexes: there, those that this replica knows count.
        let mut beside: Vec<Retention> =
            self.table.indexes.iter().map(|index| index.retention()).collect();
        for delete in deletes.filter(|d| d.which == Which::Nothing) {
            beside[delete.index] = delete.ttl;
        }
        let beside = everywhere.then_some(&beside[..]);
        let mut progress = std::mem::take(&mut self.progress);
        let first = progress.parts;
        let mut left = deletes.filter(|d| d.which != Which::Nothing).skip(first).peekable();
        while let Some(delete) = left.next() {
            if let Some((place, hash)) = named(&delete).filter(|_| progress.parts - first < KEYS) {
                // A key may have many rows with one time. They are read once for all that are named together.
                let mut hashes = HashSet::from([hash]);
                let is_beside = |next: &Delete<'_>| named(next).is_some_and(|(at, _)| at == place);
                while let Some(next) = left.next_if(is_beside) {
                    hashes.extend(named(&next).map(|(_, hash)| hash));
                    progress.parts += 1;
                }
                self.delete_named(log, &delete, place.1, now, &hashes)?;
                progress.parts += 1;
                continue;
            }
            let done = match delete.which.key() {
                _ if progress.parts - first >= KEYS => false,
                Some(key) => self.delete_key(log, &delete, key, now, beside, &mut progress.rows)?,
                None if delete.which == Which::ALL && !everywhere => {
                    self.indexes[delete.index] = Index::default();
                    true
                }
                None => self.delete_keys(log, &delete, now, beside, &mut progress)?,
            };
            if !done {
                self.progress = progress;
                return Ok(false);
            }
            progress = EntryProgress { parts: progress.parts + 1, ..EntryProgress::default() };
        }
        Ok(true)
    }

    /// Deletes rows of some of the keys. Returns whether no key is left.
    fn delete_keys(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        now: u64,
        beside: Option<&[Retention]>,
        progress: &mut EntryProgress,
    ) -> Result<bool, Damaged> {
        let last = progress.key.as_deref();
        let left = self.indexes[delete.index].from(last.unwrap_or_default());
        let left = left.map(|(key, _)| key).filter(|key| Some(*key) != last);
        let keys: Vec<Vec<u8>> = left.take(KEYS).map(<[u8]>::to_vec).collect();
        let none_left = keys.len() < KEYS;
        for key in keys {
            if !self.delete_key(log, delete, &key, now, beside, &mut progress.rows)? {
                return Ok(false);
            }
            (progress.key, progress.rows) = (Some(key), 0);
        }
        Ok(none_left)
    }

    /// Deletes rows of a key. Returns `false` if some are left, and adds to `done` how many were looked up in the other
    /// indexes.
    fn delete_key(
        &mut self,
        log: &Log,
        delete: &Delete<'_>,
        key: &[u8],
        now: u64,
        beside: Option<&[Retention]>,
        done: &mut usize,
    ) -> Result<bool, Damaged> {
        if !self.settle(delete.index, key, &delete.ttl, now) {
            return Ok(true);
        }
        let Some(list) = self.indexes[delete.index].get(key) else { return Ok(true) };
        let range = positions(list, &delete.which);
        if let Some(ttls) = beside.filter(|_| self.table.has_schema() && self.indexes.len() > 1) {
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

    /// Deletes the rows of a key and time whose values have these hashes.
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

    /// Removes the rows of a key that have expired at wall time `now`. Returns whether some are left.
    pub(super) fn settle(&mut self, index: usize, key: &[u8], ttl: &Retention, now: u64) -> bool {
        let Some(list) = self.indexes[index].get(key) else { return false };
        let live = ttl::live(list, ttl, now);
        if live < list.len() {
            self.indexes[index].change(key, |list| live > 0 && list.keep(live) > 0);
        }
        live > 0
    }

    /// Removes rows from the other indexes, also from deleted ones that still have some.
    pub(super) fn delete_elsewhere(
        &mut self,
        log: &Log,
        not: usize,
        points: &[Point],
        ttls: &[Retention],
        now: u64,
    ) -> Result<(), Damaged> {
        let table = self.table.clone();
        let others = (0..self.indexes.len()).filter(|at| *at != not);
        let others: Vec<usize> = others.filter(|at| self.indexes[*at].rows() > 0).collect();
        let mut twins: BTreeMap<(usize, Bytes), Vec<Twin>> = BTreeMap::new();
        let seen =
            |value: &[u8]| Some((row::decode(&table.columns, value).ok()?, entry::hash(value)));
        for point in points {
            // A value that is not a row is in no other index.
            let Some((values, hash)) = self.see(log, *point, seen)? else { continue };
            for at in &others {
                let index = &table.indexes[*at];
                let ts = table.time_beside(index, &values, (&table.indexes[not], point.ts));
                let twin = Twin { place: point.place, ts, hash };
                twins.entry((*at, table.key(index, &values))).or_default().push(twin);
            }
        }
        for ((at, key), twins) in twins {
            let index = &table.indexes[at];
            if self.settle(at, &key, &ttls[at], now) {
                let added = index.added.version.max(table.indexes[not].added.version) > 0;
                let brought = added || !table.options.replace.is_nothing();
                self.take_twins(log, at, &key, &twins, brought)?;
            }
        }
        Ok(())
    }

    /// Removes rows of a key. `brought` rows, which were filled into an added index or came after their first entry, are
    /// stored at a place of their own.
    fn take_twins(
        &mut self,
        log: &Log,
        at: usize,
        key: &[u8],
        twins: &[Twin],
        brought: bool,
    ) -> Result<(), Damaged> {
        let Some(list) = self.indexes[at].get(key) else { return Ok(()) };
        let times: Option<BTreeSet<u64>> = twins.iter().map(|twin| twin.ts).collect();
        let candidates: Vec<Point> = match times {
            Some(times) => {
                let of = |ts| list.from(list.newer_than(ts)).take_while(move |p| p.ts == ts);
                times.into_iter().flat_map(of).collect()
            }
            None => list.from(0).collect(),
        };
        let places: HashSet<u64> = twins.iter().map(|twin| twin.place).collect();
        let (mut gone, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|point| places.contains(&point.place));
        if brought && gone.len() < twins.len() {
            let found: HashSet<u64> = gone.iter().map(|point| point.place).collect();
            let missing = twins.iter().filter(|twin| !found.contains(&twin.place));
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
