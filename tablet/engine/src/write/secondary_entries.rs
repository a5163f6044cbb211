//! Removes the *secondary entries* of deleted rows: their entries in the partition's other indexes.
//!
//! Each row is decoded to compute its other keys. Under such a key, the secondary entry is the newest row with the same
//! value, and with the same timestamp if that is known. Entries from before format level 4 instead match the position
//! of the value, which gives a different result only for rows whose bytes are identical.
//!
//! A missing secondary entry is not an error: it has expired, or is stored in another partition.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;

use stela_types::row;
use stela_types::time_unit::Retention;

use super::apply::Step;
use crate::entry::{self, Dimension};
use crate::memtable::list::RowPointer;
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, Removal};
use crate::store::Store;
use crate::store::progress::{SecondaryEntries, SecondaryEntry, SecondarySearch, ValueSearch};
use crate::store::same_time_rows::ValueMatch;

/// The number of deleted rows that are decoded in one step.
const ROWS_PER_STEP: usize = 256;
/// The number of rows of other indexes that are examined in one step, during which the shard is locked. Looking up a
/// key counts as `KEY_COST` rows, plus `RUN_LOOKUP_COST` in a search by value.
const CANDIDATES_PER_STEP: usize = 1024;
const KEY_COST: usize = 8;
/// The work of finding a key in the runs and decoding its block, in examined rows.
const RUN_LOOKUP_COST: usize = 64;
/// If finding a batch of secondary entries examines many keys or other rows, later batches grow up to this size to
/// share that work.
const MAX_BATCH_ROWS: usize = 16_384;
/// Batches grow once their search costs more than this many examined rows per deleted row and index.
const MAX_COST_PER_ENTRY: usize = 4;

/// The terms under which an entry removes secondary entries.
#[derive(Clone, Copy)]
pub(crate) struct SecondaryTerms<'a> {
    /// The TTL of each index, and the wall-clock time at which it applies.
    pub(crate) ttls: &'a [Retention],
    pub(crate) now: u64,
    /// Whether secondary entries are matched by the hash of their value, instead of by its position.
    pub(crate) by_value: bool,
}

impl Store {
    /// Returns whether a row can be in more than one index.
    pub(crate) fn may_have_secondary_entries(&self) -> bool {
        self.table.has_schema() && self.memtables.len() > 1
    }

    /// Adds the secondary entries of rows of the index `source` to `secondaries`, including those in deleted indexes
    /// that still have rows. On an error, `secondaries` is unchanged.
    pub(crate) fn add_secondary_entries(
        &self,
        step: Step<'_>,
        source: usize,
        rows: &mut KeyRows<'_>,
        pointers: &[RowPointer],
        secondaries: &mut SecondaryEntries,
    ) -> Result<(), ReadError> {
        let other_indexes = (0..self.memtables.len())
            .filter(|number| *number != source && self.rows_in(*number) > 0);
        let other_indexes: Vec<usize> = other_indexes.collect();
        let table = &self.table;

        let mut entries = Vec::with_capacity(pointers.len() * other_indexes.len());
        self.visit_values(step, rows, pointers, |pointer, value| {
            // A value that is not a row is in no other index.
            let Ok(values) = row::decode(&table.columns, value) else { return };
            let position = pointer.position;
            let hash = entry::hash(value);
            for &number in &other_indexes {
                let index = &table.indexes[number];
                let ts = table.time_beside(index, &values, (&table.indexes[source], pointer.ts));
                entries.push((
                    (number, table.key(index, &values)),
                    SecondaryEntry { position, ts, hash },
                ));
            }
        })?;

        for (key, secondary) in entries {
            secondaries.entry(key).or_default().push(secondary);
        }
        Ok(())
    }

    /// Adds the secondary entries of the next rows at the positions `selected` to the current batch, unless it is
    /// complete.
    pub(crate) fn collect_secondary_entries(
        &self,
        step: Step<'_>,
        source: usize,
        rows: &mut KeyRows<'_>,
        selected: Range<usize>,
        search: &mut SecondarySearch,
    ) -> Result<(), ReadError> {
        if search.is_batch_complete {
            return Ok(());
        }

        let start = selected.start + search.collected;
        let pointers = rows.rows_at(start..selected.end.min(start + ROWS_PER_STEP))?;
        self.add_secondary_entries(step, source, rows, &pointers, &mut search.secondaries)?;

        search.collected += pointers.len();
        search.in_batch += pointers.len();
        search.is_batch_complete = search.in_batch > search.batch_growth
            || search.collected >= selected.len()
            || pointers.is_empty();
        Ok(())
    }

    /// Removes secondary entries of a complete batch. Returns whether none remain.
    pub(crate) fn remove_secondary_entries(
        &mut self,
        step: Step<'_>,
        source: usize,
        terms: SecondaryTerms<'_>,
        search: &mut SecondarySearch,
    ) -> Result<bool, ReadError> {
        if !search.is_batch_complete {
            return Ok(false);
        }

        let mut cost = 0;
        while let Some(first) = search.secondaries.first_entry() {
            if cost >= CANDIDATES_PER_STEP {
                return Ok(false);
            }

            let (index, key) = first.key().clone();
            let secondaries = first.get();
            self.expire_key(step, index, &key, &terms.ttls[index], terms.now)?;
            let (removal, examined) = if terms.by_value {
                let current = search.current.get_or_insert_with(|| ValueSearch::new(secondaries));
                self.find_next_secondary_entries(step, index, &key, current)?
            } else {
                let removal = self.find_by_position(step, source, index, &key, secondaries)?;
                (removal, secondaries.len())
            };
            self.remove(index, &key, removal);

            // A search by position has no runs to read.
            let key_cost = examined + if terms.by_value { RUN_LOOKUP_COST } else { 0 };
            cost += KEY_COST + key_cost;
            search.batch_cost += key_cost;
            if search.current.as_ref().is_none_or(ValueSearch::is_done) {
                search.current = None;
                first.remove();
            }
        }

        // If the search was costly for the size of the batch, a larger batch shares that work among more rows.
        if search.batch_cost > MAX_COST_PER_ENTRY * search.in_batch * self.memtables.len() {
            search.batch_growth = (2 * search.in_batch).min(MAX_BATCH_ROWS);
        }
        search.in_batch = 0;
        search.batch_cost = 0;
        search.is_batch_complete = false;
        Ok(true)
    }

    /// Returns the removal of all secondary entries of a replaced row under one key, or `None` if that takes another
    /// step.
    pub(crate) fn find_all_secondary_entries(
        &mut self,
        step: Step<'_>,
        index: usize,
        key: &[u8],
        secondaries: &[SecondaryEntry],
        values_read: &mut usize,
    ) -> Result<Option<Removal>, ReadError> {
        let mut search = ValueSearch::new(secondaries);

        // A lookup by hash needs a single known timestamp. Otherwise the rows are scanned.
        let [Some(ts)] = search.times[..] else {
            let (removal, _) = self.find_by_value(step, index, key, &mut search, usize::MAX)?;
            return Ok(Some(removal));
        };

        let targets: Vec<(u64, usize)> = search.targets_at(ts).collect();
        self.look_up_hashes(step, &Dimension { index, ts, key }, &targets, values_read)
    }

    /// Returns the removal of the newest rows with these value hashes, up to the given number for each. Returns `None`
    /// if that takes another step.
    pub(crate) fn look_up_hashes(
        &mut self,
        step: Step<'_>,
        dimension: &Dimension<'_>,
        targets: &[(u64, usize)],
        values_read: &mut usize,
    ) -> Result<Option<Removal>, ReadError> {
        let mut matches = Vec::new();
        for &(hash, count) in targets {
            let hash = ValueMatch::Hash(hash);
            match self.find_same_time(step, dimension, hash, count, values_read)? {
                Some(pointers) => matches.extend(pointers),
                None => return Ok(None),
            }
        }

        let mut rows = self.key_rows(step, dimension.index, dimension.key);
        rows.removal_of_rows(&matches).map(Some)
    }

    /// Continues a search by value for one step. The result is as for [`find_by_value`](Self::find_by_value).
    fn find_next_secondary_entries(
        &mut self,
        step: Step<'_>,
        index: usize,
        key: &[u8],
        search: &mut ValueSearch,
    ) -> Result<(Removal, usize), ReadError> {
        // A scan is cheaper, unless it has stopped among many rows with the same timestamp.
        let ts = match search.next_time() {
            Some(ts) if search.passed > 0 => ts,
            _ => return self.find_by_value(step, index, key, search, CANDIDATES_PER_STEP),
        };
        let rows = self.key_rows(step, index, key).count_between(ts..=ts)?;
        if !self.prefers_lookups(search.targets_at(ts).count(), rows) {
            return self.find_by_value(step, index, key, search, CANDIDATES_PER_STEP);
        }

        let targets: Vec<(u64, usize)> = search.targets_at(ts).take(ROWS_PER_STEP).collect();
        let dimension = Dimension { index, ts, key };
        let mut values_read = 0;
        let Some(removal) = self.look_up_hashes(step, &dimension, &targets, &mut values_read)?
        else {
            return Ok((Removal::default(), values_read));
        };
        self.finish_same_time_lookups();

        for (hash, _) in &targets {
            search.targets.remove(&(Some(ts), *hash));
        }
        if search.targets_at(ts).next().is_none() {
            search.times.pop();
            search.passed = 0;
        }
        Ok((removal, values_read + targets.len()))
    }

    /// Examines up to `limit` more rows of a key. Returns the removal of the secondary entries among them, which the
    /// caller must apply before it continues, and the number of examined rows. On an error, `search` is unchanged.
    fn find_by_value(
        &self,
        step: Step<'_>,
        index: usize,
        key: &[u8],
        search: &mut ValueSearch,
        limit: usize,
    ) -> Result<(Removal, usize), ReadError> {
        let mut rows = self.key_rows(step, index, key);
        let mut candidates = Vec::new();

        // Candidates are collected one timestamp at a time, and `finished` counts the timestamps that fit entirely.
        // If the limit interrupts one, its candidates start at `first_of_last`, and `passed` counts its rows that were
        // examined and kept. The next call skips those, whereas the matches will have been removed by then.
        let mut finished = 0;
        let mut passed = search.passed;
        let mut first_of_last = 0;
        for time in search.times.iter().rev() {
            let capacity = limit - candidates.len();
            first_of_last = candidates.len();
            match time {
                Some(ts) => rows.collect_at_time(*ts, passed, capacity, &mut candidates)?,
                None => candidates = rows.rows_at(passed..passed.saturating_add(capacity))?,
            }
            if candidates.len() == limit {
                break;
            }
            finished += 1;
            passed = 0;
            first_of_last = candidates.len();
        }

        // A candidate matches as long as more rows with its hash are sought than have been matched.
        let mut match_counts = BTreeMap::new();
        let mut matches = Vec::new();
        let mut examined = 0;
        self.visit_values(step, &mut rows, &candidates, |pointer, value| {
            let hash = entry::hash(value);

            // A missing count is `None`, which compares below every other count.
            let is_wanted = |id: &(Option<u64>, u64)| search.targets.get(id) > match_counts.get(id);
            match [(Some(pointer.ts), hash), (None, hash)].into_iter().find(is_wanted) {
                Some(id) => {
                    *match_counts.entry(id).or_insert(0) += 1;
                    matches.push(pointer);
                }
                None => passed += usize::from(examined >= first_of_last),
            }
            examined += 1;
        })?;
        let removal = rows.removal_of_rows(&matches)?;

        // No read can fail from here on, so the search may advance.
        for (id, count) in match_counts {
            let remaining = search.targets.remove(&id).unwrap_or(count) - count;
            if remaining > 0 {
                search.targets.insert(id, remaining);
            }
        }
        search.times.truncate(search.times.len() - finished);
        search.passed = passed;
        Ok((removal, examined))
    }

    /// Finds secondary entries in the memtable by the position of their value. A row that was backfilled or replaced
    /// has its own copy of the value, so in such tables the remaining secondary entries match every row with the same
    /// hash.
    fn find_by_position(
        &self,
        step: Step<'_>,
        source: usize,
        index: usize,
        key: &[u8],
        secondaries: &[SecondaryEntry],
    ) -> Result<Removal, ReadError> {
        let mut rows = self.key_rows(step, index, key);
        let mut candidates = Vec::new();
        match secondaries.iter().map(|secondary| secondary.ts).collect::<Option<BTreeSet<u64>>>() {
            Some(times) => {
                for ts in times {
                    rows.collect_at_time(ts, 0, usize::MAX, &mut candidates)?;
                }
            }
            None => candidates = rows.rows_at(0..usize::MAX)?,
        }

        let positions: HashSet<u64> =
            secondaries.iter().map(|secondary| secondary.position).collect();
        let (mut matches, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|pointer| positions.contains(&pointer.position));

        let was_added = |number: usize| self.table.indexes[number].added.version > 0;
        let may_be_copied =
            was_added(source) || was_added(index) || !self.table.options.replace.is_nothing();
        if may_be_copied && matches.len() < secondaries.len() {
            let matched: HashSet<u64> = matches.iter().map(|pointer| pointer.position).collect();
            let missing =
                secondaries.iter().filter(|secondary| !matched.contains(&secondary.position));
            let identities: HashSet<(Option<u64>, u64)> =
                missing.map(|secondary| (secondary.ts, secondary.hash)).collect();
            self.visit_values(step, &mut rows, &others, |pointer, value| {
                let hash = entry::hash(value);
                if identities.contains(&(Some(pointer.ts), hash))
                    || identities.contains(&(None, hash))
                {
                    matches.push(pointer);
                }
            })?;
        }
        rows.removal_of_rows(&matches)
    }
}
