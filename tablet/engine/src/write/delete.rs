//! Applies deletions.
//!
//! A deletion selects rows by one index, and may also remove their [secondary entries](super::secondary_entries) from
//! the other indexes. Its log entry is a list of *items*, each of which selects a key, a range of time or a single row.
//! An item that selects nothing only records the TTL of an index.
//!
//! **Invariants**
//! * A deletion only matches rows that had not expired according to the time and TTL in its log entry, and it removes
//!   expired rows first. Replicas therefore end up with the same rows whether or not they have swept before, and a row
//!   beyond the row limit does not reappear when newer rows are deleted.
//! * A large deletion is applied in steps. A key loses a range of rows in one step, after their secondary entries are
//!   gone.

use std::collections::HashSet;
use std::ops::Range;

use stela_types::time_unit::Retention;

use super::apply::Step;
use super::secondary_entries::SecondaryTerms;
use crate::entry::{self, Delete, Deletes, Dimension, RowSelector};
use crate::memtable::table::{Memtable, start_hash};
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, KeyWalk};
use crate::snapshot::IndexRuns;
use crate::store::Store;
use crate::store::progress::EntryProgress;

/// The number of keys that are looked up in one step, without and with runs.
const KEYS_PER_STEP: usize = 256;
const KEYS_PER_STEP_WITH_RUNS: usize = 64;
/// The maximum number of items whose rows are searched together.
const MAX_HASHES_PER_SEARCH: usize = 65_536;
/// The maximum number of a key's rows that one step searches for values.
const SEARCHED_ROWS_PER_STEP: usize = 16_384;
/// Searching this many rows takes about as long as looking up a key.
const SEARCHED_ROWS_PER_KEY: usize = 64;

/// Returns the range of positions that a deletion selects.
fn positions(
    rows: &mut KeyRows<'_>,
    selector: &RowSelector<'_>,
) -> Result<Range<usize>, ReadError> {
    Ok(match *selector {
        RowSelector::Key(_) | RowSelector::Row { ts: None, .. } => 0..rows.count()?,
        RowSelector::Times { newest, oldest: Some(oldest), .. } => {
            rows.newer_than(newest)?..rows.newer_than(oldest)?
        }
        RowSelector::Times { newest, oldest: None, .. } => {
            rows.newer_than(newest)?..rows.count()?
        }
        RowSelector::Row { ts: Some(ts), .. } => rows.newer_than(ts)?..rows.not_older_than(ts)?,
        RowSelector::Nothing => 0..0,
    })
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

/// Returns the TTLs that a deletion records for the indexes from which it removes secondary entries.
fn recorded_ttls(deletes: Deletes<'_>) -> Vec<(usize, Retention)> {
    let records = deletes.filter(|delete| delete.which == RowSelector::Nothing);
    records.map(|record| (record.index, record.ttl)).collect()
}

/// Consumes the next items if they select single rows of `target`, and returns the hashes of their values. A key may
/// have many rows with the same timestamp, which are then read only once.
fn take_hashes_of_target<'a>(remaining: &mut Deletes<'a>, target: RowTarget<'a>) -> Vec<u64> {
    let mut hashes = Vec::new();
    let mut ahead = *remaining;
    while hashes.len() < MAX_HASHES_PER_SEARCH
        && let Some((next_target, hash)) = ahead.next().as_ref().and_then(single_row_target)
        && next_target == target
    {
        hashes.push(hash);
        *remaining = ahead;
    }
    hashes
}

impl Store {
    /// Applies the next step of a deletion. Returns whether the deletion is complete.
    pub(crate) fn delete_rows(
        &mut self,
        step: Step<'_>,
        deletes: Deletes<'_>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        // Entries of the first release do not record the TTLs of other indexes, so default to this replica's TTLs.
        let mut ttls: Vec<Retention> =
            self.table.indexes.iter().map(|index| index.retention()).collect();
        for (index, ttl) in progress.recorded_ttls.get_or_insert_with(|| recorded_ttls(deletes)) {
            ttls[*index] = *ttl;
        }

        let now = deletes.now;
        let by_value = deletes.by_value || self.has_runs();
        let secondaries = SecondaryTerms { ttls: &ttls, now, by_value };
        let secondaries =
            (deletes.everywhere && self.may_have_secondary_entries()).then_some(secondaries);

        // The step has a budget of items, which a long search by value reduces.
        let mut last_item = progress.items + self.keys_per_step();
        let mut remaining = deletes.resume(progress.next_item);
        loop {
            progress.next_item = Some(remaining.bookmark());
            let Some(delete) = remaining.next() else { break };
            if delete.which == RowSelector::Nothing {
                continue;
            }
            if progress.items >= last_item {
                return Ok(false);
            }

            // Consecutive items that name single rows of one target share a search.
            if let Some((target, hash)) = single_row_target(&delete) {
                let further_hashes = take_hashes_of_target(&mut remaining, target);
                let items = 1 + further_hashes.len();
                let hashes = further_hashes.into_iter().chain([hash]).collect();
                let searched =
                    self.delete_by_value_hash(step, &delete, target, now, &hashes, progress)?;
                let Some(searched_rows) = searched else { return Ok(false) };

                progress.items += items;
                progress.unsearched_rows = None;
                last_item = last_item.saturating_sub(searched_rows / SEARCHED_ROWS_PER_KEY);
                continue;
            }

            if !self.delete_range(step, &deletes, &delete, secondaries, progress)? {
                return Ok(false);
            }
            progress.finish_item();
        }
        Ok(true)
    }

    /// Applies the next step of an item that selects a key or a range of time. Returns whether the item is complete.
    fn delete_range(
        &mut self,
        step: Step<'_>,
        deletes: &Deletes<'_>,
        delete: &Delete<'_>,
        secondaries: Option<SecondaryTerms<'_>>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        // A row of any age may determine what is removed from the other indexes, so a replay needs all runs.
        if secondaries.is_some() {
            self.old_row_use[delete.index].note_search_from(0);
        }

        let is_done = match (delete.which.key(), secondaries) {
            (Some(key), _) => {
                self.delete_key(step, delete, key, deletes.now, secondaries, progress)?
            }
            // Emptying a single index requires no reads.
            (None, _) if delete.which == RowSelector::ALL && !deletes.everywhere => {
                self.memtables[delete.index] = Memtable::default();
                self.runs[delete.index] = IndexRuns::default();
                self.same_time_rows = None;
                true
            }
            (None, Some(secondaries)) => {
                self.delete_keys_with_secondary_entries(step, delete, secondaries, progress)?
            }
            // Each key loses its selected rows and its expired ones together.
            (None, None) => {
                let rules = self.rules_for_entry(delete.index, &delete.ttl, deletes.now);
                self.remove_from_keys(step, delete.index, 0..=u64::MAX, progress, |rows| {
                    let live = rows.count_live(&rules)?;
                    let selected = positions(rows, &delete.which)?;
                    Ok([selected.start..selected.end.min(live), live..rows.count()?])
                })?
            }
        };

        // All keys have lost their rows up to `newest`, which can make entire runs obsolete.
        if is_done && let RowSelector::Times { key: None, newest, oldest: None } = delete.which {
            self.old_row_use[delete.index].note_removal_up_to(newest);
        }
        Ok(is_done)
    }

    fn keys_per_step(&self) -> usize {
        if self.has_runs() { KEYS_PER_STEP_WITH_RUNS } else { KEYS_PER_STEP }
    }

    /// Deletes rows from the next batch of keys. Returns whether all keys are done.
    fn delete_keys_with_secondary_entries(
        &mut self,
        step: Step<'_>,
        delete: &Delete<'_>,
        secondaries: SecondaryTerms<'_>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        // The keys are copied first, because deleting their rows changes the index.
        let last_key = progress.key.as_deref().unwrap_or_default();
        let mut keys = Vec::new();
        let memtable = &self.memtables[delete.index];
        let runs = &self.runs[delete.index];
        let start = (start_hash(last_key), last_key);
        let mut walk =
            KeyWalk::new(memtable.iter_from(last_key), runs.layers(), start, step.access)?;
        while keys.len() < self.keys_per_step() && walk.advance()? {
            let key = walk.rows().key();
            if Some(key) != progress.key.as_deref() {
                keys.push(key.to_vec());
            }
        }
        drop(walk);

        let is_last_batch = keys.len() < self.keys_per_step();
        for key in keys {
            if !self.delete_key(step, delete, &key, secondaries.now, Some(secondaries), progress)? {
                return Ok(false);
            }
            progress.key = Some(key);
        }
        Ok(is_last_batch)
    }

    /// Deletes the selected rows of a key. Returns `false` if another step is needed.
    fn delete_key(
        &mut self,
        step: Step<'_>,
        delete: &Delete<'_>,
        key: &[u8],
        now: u64,
        secondaries: Option<SecondaryTerms<'_>>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        self.expire_key(step, delete.index, key, &delete.ttl, now)?;

        let mut rows = self.key_rows(step, delete.index, key);
        let selected = positions(&mut rows, &delete.which)?;
        if secondaries.is_some() {
            self.collect_secondary_entries(
                step,
                delete.index,
                &mut rows,
                selected.clone(),
                &mut progress.secondaries,
            )?;
        }

        // Removing secondary entries does not change this index, so the plan stays valid.
        let is_collected =
            secondaries.is_none() || progress.secondaries.collected_rows() >= selected.len();
        let removal = if is_collected { Some(rows.removal_of_ranges(&[selected])?) } else { None };
        drop(rows);

        // The key keeps its rows until their secondary entries are gone.
        if let Some(rule) = secondaries
            && !self.remove_secondary_entries(
                step,
                delete.index,
                rule,
                &mut progress.secondaries,
            )?
        {
            return Ok(false);
        }

        let Some(removal) = removal else { return Ok(false) };
        self.remove(delete.index, key, removal);
        progress.secondaries = Default::default();
        Ok(true)
    }

    /// Deletes the rows of a key and timestamp whose values have one of these hashes. Returns the number of rows that
    /// this step has searched, or `None` if another step is needed.
    fn delete_by_value_hash(
        &mut self,
        step: Step<'_>,
        delete: &Delete<'_>,
        (index, key, ts): RowTarget<'_>,
        now: u64,
        hashes: &HashSet<u64>,
        progress: &mut EntryProgress,
    ) -> Result<Option<usize>, ReadError> {
        self.expire_key(step, index, key, &delete.ttl, now)?;
        let mut rows = self.key_rows(step, index, key);
        let selected = positions(&mut rows, &delete.which)?;

        // A few rows among many are looked up by their hashes.
        if let Some(ts) = ts
            && self.prefers_lookups(hashes.len(), selected.len())
        {
            drop(rows);
            let targets: Vec<(u64, usize)> =
                hashes.iter().map(|hash| (*hash, usize::MAX)).collect();
            let dimension = Dimension { index, ts, key };
            let Some(removal) = self.look_up_hashes(step, &dimension, &targets, &mut 0)? else {
                return Ok(None);
            };
            self.finish_same_time_lookups();
            self.remove(index, key, removal);
            return Ok(Some(0));
        }

        // The search begins with the oldest rows, because their removal does not shift the positions of newer ones.
        let unsearched = progress.unsearched_rows.unwrap_or(usize::MAX).min(selected.len());
        let newer = unsearched.saturating_sub(SEARCHED_ROWS_PER_STEP);
        let candidates = rows.rows_at(selected.start + newer..selected.start + unsearched)?;
        let is_named = |value: &[u8]| hashes.contains(&entry::hash(value));
        let matches = self.filter_by_value(step, &mut rows, &candidates, is_named)?;
        let removal = rows.removal_of_rows(&matches)?;
        drop(rows);
        self.remove(index, key, removal);

        progress.unsearched_rows = Some(newer);
        Ok((newer == 0).then_some(candidates.len()))
    }
}
