//! Applies log entries to a store, in short steps.
//!
//! A step that runs under the shard lock must not wait for the disk. Each change is therefore planned first, which only
//! reads, and then made. If the plan needs data that is not in memory, the step ends with a [`PendingRead`]. Another
//! thread performs the read, and the next step repeats the plan.

use std::ops::Range;

use stela_proto::tablet::RowCounts;
use stela_runs::DiskAccess;
use stela_shard::replica::{Applied, ApplyError};
use stela_storage::log::{Log, Position, RECORD_HEADER};

use super::duplicates::DuplicateInRuns;
use crate::entry::{Content, Entry, PutCondition, Row, Rows};
use crate::memtable::list::RowPointer;
use crate::rows::error::{PendingRead, ReadError};
use crate::rows::key_rows::{KeyRows, Removal, is_in_run};
use crate::rows::values::{NO_CHECKSUM, ValueFiles};
use crate::store::progress::EntryProgress;
use crate::store::same_time_rows::ValueMatch;
use crate::store::{Store, size};

/// The maximum number of rows of a put that are applied in one step.
const ROWS_PER_STEP: usize = 2048;
/// The maximum number of rows per step if each needs a lookup.
const LOOKUP_ROWS_PER_STEP: usize = 256;
/// The maximum number of overfull keys that are tracked. The periodic sweep finds the others.
const MAX_OVERFULL_KEYS: usize = 1024;
/// An entry counts as long once it has taken this many steps.
const LONG_ENTRY_STEPS: usize = 64;

/// The decision about one row of a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RowOutcome {
    Stored,
    /// The row is skipped, because it or its replacement exists.
    Exists,
    /// The row is skipped, because its point does not have the expected version.
    Conflict,
}

impl RowOutcome {
    pub(crate) fn stored_if(is_stored: bool) -> Self {
        if is_stored { Self::Stored } else { Self::Exists }
    }
}

/// The log from which a step reads values, and whether it may wait for the disk.
#[derive(Clone, Copy)]
pub(crate) struct Step<'a> {
    pub(crate) log: &'a Log,
    pub(crate) access: DiskAccess,
}

impl Store {
    /// Applies the entry whose record is at `position` in the log. This may wait for the disk.
    ///
    /// # Errors
    /// Fails if the body is malformed or data that it depends on cannot be read. The replica cannot proceed past such
    /// an entry.
    pub fn apply(
        &mut self,
        log: &Log,
        position: Position,
        body: &[u8],
    ) -> Result<Applied, ApplyError> {
        loop {
            match self.apply_step(log, position, body, DiskAccess::Wait)? {
                Applied::Partly => {}
                applied => return Ok(applied),
            }
        }
    }

    /// Applies the next step of an entry. With [`DiskAccess::NoWait`], the caller must check for a
    /// [pending read](Self::take_pending_read) if the entry is only partly applied.
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub fn apply_step(
        &mut self,
        log: &Log,
        position: Position,
        body: &[u8],
        access: DiskAccess,
    ) -> Result<Applied, ApplyError> {
        // Only the first step validates the body, which takes time in proportion to its size.
        let entry = match self.progress.as_ref().and_then(|progress| progress.indexes) {
            Some(indexes) => Entry::parse_again(body, indexes),
            None => Entry::parse(body),
        };
        let entry = entry.map_err(|error| ApplyError::InvalidEntry(error.to_string()))?;

        if self.knows_indexes_of(&entry) {
            self.apply_entry(Step { log, access }, position, &entry)
        } else {
            Ok(Applied::NotYet)
        }
    }

    /// Applies the next step of an entry that the replica has not finished yet in its current store, which this store
    /// is about to replace. Returns whether all steps are done. The entry then counts as partly applied until one more
    /// step, which only returns its result. This may wait for the disk.
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub fn apply_step_ahead(
        &mut self,
        log: &Log,
        position: Position,
        body: &[u8],
    ) -> Result<bool, ApplyError> {
        let outcome = self.apply_step(log, position, body, DiskAccess::Wait)?;
        if outcome == Applied::Partly {
            return Ok(false);
        }

        let progress = EntryProgress { outcome: Some(outcome), ..EntryProgress::default() };
        self.progress = Some(Box::new(progress));
        Ok(true)
    }

    /// Returns whether an entry is only partly applied.
    #[must_use]
    pub fn is_partly_applied(&self) -> bool {
        self.progress.is_some()
    }

    /// Returns whether a long entry, such as a large deletion, is partly applied. A flush or a merge replaces the
    /// store, and must apply the entry a second time, so neither should begin now unless it is urgent.
    #[must_use]
    pub fn is_applying_long_entry(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.steps >= LONG_ENTRY_STEPS)
    }

    /// Returns whether the entries after the snapshot include a long one that has been applied completely.
    #[must_use]
    pub fn has_applied_long_entry(&self) -> bool {
        self.has_applied_long_entry
    }

    /// Returns whether a put has stopped between two of its rows, to wait for the disk or to search for duplicates.
    /// Reads must wait too, because a put is atomic.
    #[must_use]
    pub fn is_put_interrupted(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.is_put_interrupted)
    }

    /// Returns the data that the last step found missing from memory.
    pub fn take_pending_read(&mut self) -> Option<Box<PendingRead>> {
        self.pending_read.take()
    }

    /// Returns the rows that the last entry skipped, if it was a put-if-absent that stored others.
    pub(crate) fn take_skipped_rows(&mut self) -> Vec<Range<u32>> {
        std::mem::take(&mut self.skipped_rows)
    }

    /// Returns whether this replica knows every index that `entry` refers to.
    #[must_use]
    pub fn knows_indexes_of(&self, entry: &Entry<'_>) -> bool {
        entry.indexes() <= self.memtables.len()
    }

    /// Applies the next step of an entry whose indexes are known.
    pub(crate) fn apply_entry(
        &mut self,
        step: Step<'_>,
        position: Position,
        entry: &Entry<'_>,
    ) -> Result<Applied, ApplyError> {
        self.pass_unlogged_rules(position);
        let mut progress = self.progress.take().map(|progress| *progress).unwrap_or_default();
        if let Some(outcome) = progress.outcome {
            // The size estimates may have been inherited from a store that had not finished the entry.
            self.account_for_removals();
            return Ok(outcome);
        }

        let finished = |is_done| if is_done { Applied::Done } else { Applied::Partly };
        self.skipped_rows.clear();
        self.row_counts = RowCounts::default();
        progress.is_put_interrupted = false;
        let outcome = match entry.content() {
            Content::Rows(rows) => self.put_rows(step, position, rows, &mut progress),
            Content::Deletes(deletes) => {
                self.delete_rows(step, deletes, &mut progress).map(finished)
            }
            Content::Expiry(expiry) => self.expire_rows(step, expiry, &mut progress).map(finished),
            Content::ExpiryRules(rules) => {
                self.set_expiry_rules(step, rules, &mut progress).map(finished)
            }
            Content::Split(split) => {
                self.remove_child(step.access, split, &mut progress).map(finished)
            }
            Content::Marker(marker) => {
                self.markers.push(marker);
                Ok(Applied::Done)
            }
        };

        // A put that fails to read after its first row is half applied, which reads must not see.
        let is_put = matches!(entry.content(), Content::Rows(_));
        progress.is_put_interrupted |= is_put && outcome.is_err() && progress.items > 0;
        match outcome {
            Ok(Applied::Partly) => {}
            Ok(applied) => {
                self.has_applied_long_entry |= progress.steps >= LONG_ENTRY_STEPS;
                if !is_put || self.has_removed_rows {
                    self.account_for_removals();
                }
                self.bytes_since_snapshot += (RECORD_HEADER + entry.bytes()) as u64;
                return Ok(applied);
            }
            Err(ReadError::NotResident(read)) => self.pending_read = Some(read),
            Err(corrupt) => {
                self.same_time_rows = None;
                return Err(corrupt.into());
            }
        }

        // The entry needs another step, which continues from this progress.
        progress.steps += 1;
        progress.indexes = Some(entry.indexes());
        self.progress = Some(Box::new(progress));
        Ok(Applied::Partly)
    }

    /// Applies the next step of a put.
    fn put_rows(
        &mut self,
        step: Step<'_>,
        position: Position,
        rows: Rows<'_>,
        progress: &mut EntryProgress,
    ) -> Result<Applied, ReadError> {
        // These two checks concern the entire put, so they precede its first row.
        if progress.items == 0 && !self.clear_lifted_rules_for(step, rows, progress)? {
            return Ok(Applied::Partly);
        }
        if let PutCondition::Newest(now, expected) = rows.when()
            && progress.items == 0
            && !self.newest_row_matches(step, rows, &expected, now)?
        {
            return Ok(Applied::Existed);
        }

        // A step takes fewer rows if each of them needs a lookup.
        let is_if_absent = matches!(rows.when(), PutCondition::Absent(_));
        let merge = rows.merge_terms().zip(rows.terms());
        let replaces = merge.map_or(rows.terms().is_some(), |(merge, _)| merge.replaces);
        let needs_lookups = replaces || (is_if_absent && self.has_runs());
        let limit = if needs_lookups { LOOKUP_ROWS_PER_STEP } else { ROWS_PER_STEP };

        // A step that follows an interrupted one does not search the runs in advance. That would take quadratic time,
        // and its first row must finish any group of same-time rows that it has partly read.
        let mut remaining = rows.resume(progress.next_item);
        let mut duplicates = Vec::new();
        let searches_runs = is_if_absent && merge.is_none() && self.has_runs();
        if searches_runs && progress.items >= progress.step_end {
            let upcoming = rows.resume(progress.next_item);
            duplicates = self.find_duplicates_in_runs(upcoming, limit, step.access);
        }
        progress.step_end = progress.items + limit;

        let counter = self.row_counter(rows.accepted_at());
        let mut values_read = 0;
        for step_rows in 0usize.. {
            progress.next_item = Some(remaining.bookmark());
            let Some(row) = remaining.next() else { break };
            if step_rows == limit {
                return Ok(Applied::Partly);
            }

            let outcome = match merge {
                Some(terms) => {
                    self.prepare_point(step, terms, &row, progress.items, &mut values_read)?
                }
                None => {
                    let in_runs = duplicates.get(step_rows).copied().unwrap_or_default();
                    self.prepare_row(step, rows, &row, in_runs, &mut values_read)?
                        .map(RowOutcome::stored_if)
                }
            };
            let Some(outcome) = outcome else {
                progress.is_put_interrupted = progress.items > 0;
                return Ok(Applied::Partly);
            };
            self.finish_same_time_lookups();
            self.count_row(counter, &row, outcome, &mut progress.row_counts);

            // A put-if-absent reports the rows that it skips, as ranges.
            if outcome == RowOutcome::Stored {
                self.insert_row(position, &row);
            } else {
                let number = progress.items as u32;
                match progress.skipped_rows.last_mut() {
                    Some(last) if last.end == number => last.end += 1,
                    _ if is_if_absent => progress.skipped_rows.push(number..number + 1),
                    _ => {}
                }
            }
            progress.has_conflicts |= outcome == RowOutcome::Conflict;
            progress.items += 1;
        }

        self.row_counts = progress.row_counts;

        // A put with conflicts does not count as existing, because its writer must learn which rows to merge.
        let skipped = std::mem::take(&mut progress.skipped_rows);
        let are_all_skipped = skipped.iter().map(Range::len).sum::<usize>() == progress.items;
        if is_if_absent && are_all_skipped && !progress.has_conflicts {
            return Ok(Applied::Existed);
        }
        self.skipped_rows = skipped;
        Ok(Applied::Done)
    }

    /// Evaluates the condition for one row of a put, and removes the rows that it replaces. Returns whether the row
    /// must be stored, or `None` if that takes another step.
    #[inline]
    fn prepare_row(
        &mut self,
        step: Step<'_>,
        put: Rows<'_>,
        row: &Row<'_>,
        in_runs: DuplicateInRuns,
        values_read: &mut usize,
    ) -> Result<Option<bool>, ReadError> {
        // A put-if-absent skips the row if its first key has an unexpired row with the same timestamp and value.
        if let PutCondition::Absent(now) = put.when()
            && let Some(ttl) = row.ttl
            && let Some(first) = row.dimensions.clone().next()
        {
            self.old_row_use[first.index].note_search_from(first.ts);
            self.expire_key(step, first.index, first.key, &ttl, now)?;

            let mut exists = self.has_duplicate(&first, in_runs);
            if exists.is_none() {
                let copy = ValueMatch::duplicate_of(put, row.value);
                let copies = self.find_same_time(step, &first, copy, 1, values_read)?;
                exists = copies.map(|copies| !copies.is_empty());
            }
            let Some(exists) = exists else { return Ok(None) };
            if exists {
                return Ok(Some(false));
            }
        }

        match put.terms() {
            Some(terms) => self.remove_replaced_rows(step, row, terms, values_read),
            None => Ok(Some(true)),
        }
    }

    /// Adds a row of the record at `record` to the memtables.
    #[inline]
    fn insert_row(&mut self, record: Position, row: &Row<'_>) {
        let unflagged = record.0 + (RECORD_HEADER + row.value_offset) as u64;
        let position = if row.checksummed { unflagged } else { unflagged | NO_CHECKSUM };

        for dimension in row.dimensions {
            let index = dimension.index;
            let pointer = RowPointer { ts: dimension.ts, position };
            if let Some(groups) = &mut self.same_time_rows {
                groups.on_insert(&dimension, row.value, position);
            }
            self.sizes[index].add_row(size::row_bytes(dimension.key.len(), row.value.len()));

            let overfull_hash =
                self.memtables[index].insert(dimension.key, pointer, self.row_limits[index]);
            if let Some(hash) = overfull_hash
                && self.overfull_keys.len() < MAX_OVERFULL_KEYS
            {
                self.overfull_keys.push((index, hash));
            }
        }
    }

    /// Returns the rows of a key.
    pub(crate) fn key_rows<'a>(
        &'a self,
        step: Step<'_>,
        index: usize,
        key: &'a [u8],
    ) -> KeyRows<'a> {
        KeyRows::new(key, self.memtables[index].get(key), self.runs[index].layers(), step.access)
    }

    /// Removes rows of a key, without reading anything.
    pub(crate) fn remove(&mut self, index: usize, key: &[u8], removal: Removal) {
        self.has_removed_rows |= !removal.is_empty();
        removal.apply(key, &mut self.memtables[index], &mut self.runs[index]);
    }

    /// Passes each of `pointers`, which are rows of `rows`, to the callback with its value.
    pub(crate) fn visit_values(
        &self,
        step: Step<'_>,
        rows: &mut KeyRows<'_>,
        pointers: &[RowPointer],
        mut visit: impl FnMut(RowPointer, &[u8]),
    ) -> Result<(), ReadError> {
        let positions = || {
            pointers.iter().map(|pointer| pointer.position).filter(|position| !is_in_run(*position))
        };
        let files = ValueFiles::new(step.log, self.snapshot.as_ref(), positions());
        if step.access == DiskAccess::NoWait && !files.are_resident(positions()) {
            let read = PendingRead::Values(files, positions().collect());
            return Err(ReadError::NotResident(Box::new(read)));
        }

        #[cfg(test)]
        crate::tests::VALUES_READ.with(|count| count.set(count.get() + pointers.len()));
        for (i, &pointer) in pointers.iter().enumerate() {
            if is_in_run(pointer.position) {
                visit(pointer, rows.run_value(&pointers[i..])?);
            } else {
                files.with_value(pointer.position, |value| visit(pointer, value))?;
            }
        }
        Ok(())
    }

    /// Returns those of `pointers` whose values satisfy a predicate.
    pub(crate) fn filter_by_value(
        &self,
        step: Step<'_>,
        rows: &mut KeyRows<'_>,
        pointers: &[RowPointer],
        mut predicate: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<RowPointer>, ReadError> {
        let mut matches = Vec::new();
        if pointers.is_empty() {
            return Ok(matches);
        }

        self.visit_values(step, rows, pointers, |pointer, value| {
            if predicate(value) {
                matches.push(pointer);
            }
        })?;
        Ok(matches)
    }
}
