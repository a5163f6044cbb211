//! One pass over a file, which compares each batch of rows with the table and writes the missing rows.

use std::collections::{HashMap, HashSet};

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use stela_client::Row;
use stela_proto::tablet::LostKind;
use stela_types::point;

use super::evidence::Evidence;
use super::mapping::{MappedRow, Mapping};
use super::report::{CountedRows, Report, Skipped};
use super::target::{ExistingRows, Target};
use super::updates::UnchangedRows;
use crate::admin::lost::file::SavedFile;
use crate::admin::lost::replay::{IndexEntry, SavedRow, identity_hash};
use crate::admin::lost::rows::RowReader;

/// The number of rows that are compared before any of them is written.
const BATCH_ROWS: usize = 2000;
/// A put is sent once it reaches this size.
const PUT_BYTES: usize = 1 << 20;
/// The size of a key in a put, besides its content.
const KEY_OVERHEAD_BYTES: usize = 32;
const CONCURRENT_READS: usize = 64;

/// The rows that a pass may write.
#[derive(Clone, Copy, Default)]
pub(super) struct Policy {
    /// Whether to write rows for whose key and time the table has nothing to replace.
    pub writes_missing: bool,
    /// Whether to search the table's logs for deletes and puts of the rows.
    pub reads_logs: bool,
    /// Whether to write rows even if the logs do not rule out a newer delete.
    pub writes_deleted: bool,
    /// Whether to write rows that equal rows from before the divergence.
    pub writes_duplicates: bool,
    /// Whether to replace the rows that the table's log shows to be older. It must be the file's own table.
    pub replaces_older: bool,
    /// Whether to replace any row.
    pub overwrites: bool,
}

/// The table's rows by [`slot`], including those that the batch is about to write.
type Existing = HashMap<IndexEntry, ExistingRows>;

/// Returns the entry that stands for all values with the same index, key and time.
fn slot(entry: &IndexEntry) -> IndexEntry {
    IndexEntry { value_hash: 0, ..entry.clone() }
}

fn copies_of(existing: &Existing, entry: &IndexEntry) -> u64 {
    existing[&slot(entry)].copies.get(&entry.value_hash).copied().unwrap_or(0)
}

/// Returns the entries that the table lacks and would keep.
fn missing_entries<'a>(existing: &Existing, row: &'a MappedRow) -> Vec<&'a IndexEntry> {
    let missing = row.entries.iter().filter(|(entry, copies)| {
        copies_of(existing, entry) < *copies && !existing[&slot(entry)].is_expired
    });
    missing.map(|(entry, _)| entry).collect()
}

/// The rows of the next put.
#[derive(Default)]
struct PendingPut {
    rows: Vec<Row>,
    /// The rows that are merged into their points afterwards.
    patches: Vec<Row>,
    bytes: usize,
    /// Whether a row is meant as a further copy of an identical one. A put-if-absent would skip it.
    has_duplicates: bool,
}

struct Pass<'a> {
    file: &'a SavedFile,
    target: &'a Target,
    mapping: Mapping<'a>,
    policy: Policy,
    unchanged: UnchangedRows,
    evidence: Evidence,
    pending: PendingPut,
    report: Report,
    counted: &'a mut CountedRows,
}

/// Writes the rows that the table lacks, as far as the policy allows.
pub(super) async fn run(
    file: &SavedFile,
    target: &Target,
    policy: Policy,
    counted: &mut CountedRows,
) -> Result<Report> {
    let mut pass = Pass {
        file,
        target,
        mapping: Mapping::new(&file.table, &target.table)?,
        policy,
        unchanged: UnchangedRows::default(),
        evidence: Evidence::default(),
        pending: PendingPut::default(),
        report: Report::default(),
        counted,
    };

    let outcome = pass.insert_all().await;
    outcome.with_context(|| {
        format!("{} rows are written; repeat the command to continue", pass.report.written)
    })?;
    Ok(pass.report)
}

impl Pass<'_> {
    async fn insert_all(&mut self) -> Result<()> {
        let mut reader = RowReader::new(self.file, self.policy.overwrites)?;
        while let Some(rows) = reader.next().await? {
            if self.policy.replaces_older && !self.policy.overwrites {
                self.unchanged = UnchangedRows::new(self.file.file_of_divergence(), &rows);
            }
            if self.policy.reads_logs {
                let mapped = rows.iter().filter_map(|row| self.mapping.map(row));
                self.evidence = Evidence::read(self.file, self.target, mapped).await?;
            }

            for batch in rows.chunks(BATCH_ROWS) {
                self.insert_batch(batch).await?;
            }
        }
        self.report.damage = reader.damage_note();
        Ok(())
    }

    async fn insert_batch(&mut self, batch: &[SavedRow]) -> Result<()> {
        let mut rows = Vec::new();
        for saved in batch {
            if saved.surviving_keys().next().is_none() {
                self.skip(saved, Skipped::Superseded);
            } else if let Some(row) = self.mapping.map(saved) {
                rows.push((saved, row));
            } else {
                self.skip(saved, Skipped::Unfit);
            }
        }

        // Each index is compared on its own, because a failure can leave a row in only some of them.
        let entries = rows.iter().flat_map(|(_, row)| &row.entries);
        let slots: HashSet<_> = entries.map(|(entry, _)| slot(entry)).collect();
        let target = self.target;
        let reads = stream::iter(slots)
            .map(async |slot| target.rows_at(&slot).await.map(|rows| (slot, rows)));
        let existing = reads.buffer_unordered(CONCURRENT_READS).try_collect().await;
        let mut existing: Existing = existing.context("the table cannot be read")?;
        if rows.iter().any(|(_, row)| self.replaced_entry(&existing, row).is_some()) {
            self.unchanged.catch_up(target).await;
        }

        for (saved, row) in &mut rows {
            if self.merge_into_point(&mut existing, saved, row).await? {
                continue;
            }
            if self.policy.writes_duplicates && self.may_be_duplicate(saved) {
                self.add_earlier_copies(&existing, row);
            }
            match self.reason_to_skip(&existing, saved, row) {
                Some(reason) => self.skip(saved, reason),
                None => {
                    self.counted.record(self.file, saved, None);
                    self.write_missing_copies(&mut existing, row, saved.is_point).await?;
                }
            }
        }
        self.flush().await
    }

    /// If the table has another version of the row's point, merges the row into it or skips the row, and returns true.
    /// A plain put would store the point twice.
    async fn merge_into_point(
        &mut self,
        existing: &mut Existing,
        saved: &SavedRow,
        row: &MappedRow,
    ) -> Result<bool> {
        // A snapshot does not tell how its rows were written.
        let is_snapshot = self.file.listing.kind() == LostKind::Snapshot;
        let is_point =
            saved.is_point || (is_snapshot && !self.file.table.column_sources.is_empty());
        let (first, _) = &row.entries[0];
        if !is_point
            || first.index != self.target.handle.first_index()
            || copies_of(existing, first) > 0
        {
            return Ok(false);
        }

        let identity = identity_hash(self.target.layout.as_deref(), &row.value);
        let stored =
            identity.and_then(|identity| existing.get_mut(&slot(first))?.points.get_mut(&identity));
        let Some(stored) = stored else { return Ok(false) };

        // The versions are merged in both orders. The results differ only if a field has two values, and only then does
        // it matter which version is newer.
        let columns = &self.target.table.columns;
        let merged = point::merge(columns, stored, &[&row.value])?;
        let is_conflict = merged != point::merge(columns, &row.value, &[&*stored])?;
        if merged == *stored {
            self.skip(saved, Skipped::Present);
        } else if is_conflict && !self.policy.overwrites {
            self.report.name_conflict(first);
            self.skip(saved, Skipped::Conflict);
        } else if saved.lacks_later_file && !self.policy.writes_deleted {
            self.skip(saved, Skipped::LaterFileMissing);
        } else if !self.policy.writes_missing && !self.policy.overwrites {
            self.skip(saved, Skipped::PossiblyDeleted);
        } else {
            *stored = merged.into();
            let dimensions = vec![(first.index, first.key.clone())];
            self.pending.patches.push(Row { time: row.time, dimensions, value: row.value.clone() });
            self.pending.bytes += row.value.len() + first.key.len() + KEY_OVERHEAD_BYTES;
        }

        if self.pending.bytes >= PUT_BYTES {
            self.flush().await?;
        }
        Ok(true)
    }

    /// Returns whether the saved replica would have stored the row in addition to an identical one.
    fn may_be_duplicate(&self, saved: &SavedRow) -> bool {
        !self.target.replaces_rows() && !saved.is_if_absent && !saved.is_uncertain
    }

    /// Raises the copies that each index must have by those that it had before the divergence.
    fn add_earlier_copies(&self, existing: &Existing, row: &mut MappedRow) {
        let raised = row.entries.iter().map(|(entry, copies)| {
            let new = self.evidence.new_copies(entry, row);
            let earlier = new.map_or(0, |new| copies_of(existing, entry).saturating_sub(new));
            (entry.clone(), copies + earlier)
        });
        row.entries = raised.collect();
    }

    /// Tells whether the table has the saved row itself, or only an earlier one that equals it.
    fn classify_present(&mut self, saved: &SavedRow, row: &MappedRow) -> Skipped {
        if !self.may_be_duplicate(saved) {
            return Skipped::Present;
        }

        let lacks_a_put = row.entries.iter().any(|(entry, copies)| {
            self.evidence.new_copies(entry, row).is_some_and(|new| new < *copies)
        });
        if lacks_a_put && !self.policy.writes_duplicates {
            return Skipped::Identical;
        }
        self.require_evidence(row, Skipped::PossiblyIdentical).unwrap_or(Skipped::Present)
    }

    /// Returns the reason not to write a row that the table lacks, and that replaces nothing.
    fn classify_missing(&mut self, existing: &Existing, row: &MappedRow) -> Option<Skipped> {
        if !self.policy.writes_missing {
            return Some(Skipped::PossiblyDeleted);
        }
        if self.policy.writes_deleted {
            return None;
        }

        let mut missing = missing_entries(existing, row);
        missing.extend(&row.dropped_entries);
        if missing.iter().any(|entry| self.evidence.has_delete(entry, row)) {
            return Some(Skipped::SelectedByDelete);
        }
        if missing.iter().any(|entry| self.evidence.may_lack_delete(entry, row)) {
            return Some(Skipped::LogTrimmed);
        }
        self.require_evidence(row, Skipped::LogTrimmed)
    }

    /// Returns `reason` if the log is inconclusive. A file without a save ID is exempt, because version 0.4 inserted
    /// such files without evidence. Its rows are only counted as unverified.
    fn require_evidence(&mut self, row: &MappedRow, reason: Skipped) -> Option<Skipped> {
        if !self.evidence.is_inconclusive(row) {
            return None;
        }
        if self.file.listing.save_id == 0 {
            self.report.unverified += 1;
            return None;
        }
        Some(reason)
    }

    /// Returns the row's entry in the first index, if writing it would replace a row with another value.
    fn replaced_entry<'r>(
        &self,
        existing: &Existing,
        row: &'r MappedRow,
    ) -> Option<&'r IndexEntry> {
        if !self.target.replaces_rows() {
            return None;
        }

        let (first, _) = row.entries.first()?;
        let is_taken = !existing[&slot(first)].copies.is_empty();
        (is_taken && copies_of(existing, first) == 0).then_some(first)
    }

    /// Returns why a row must not be written, or `None` if it should be.
    fn reason_to_skip(
        &mut self,
        existing: &Existing,
        saved: &SavedRow,
        row: &MappedRow,
    ) -> Option<Skipped> {
        if missing_entries(existing, row).is_empty() {
            let is_present =
                row.entries.iter().any(|(entry, copies)| copies_of(existing, entry) >= *copies);
            return Some(if is_present {
                self.classify_present(saved, row)
            } else {
                Skipped::Expired
            });
        }

        // A table that replaces rows stores them only together with their entry in the first index.
        let (first, _) = row.entries.first()?;
        if self.target.replaces_rows() && existing[&slot(first)].is_expired {
            return Some(Skipped::Expired);
        }
        if saved.is_uncertain {
            return Some(Skipped::Uncertain);
        }
        if saved.lacks_later_file && !self.policy.writes_deleted {
            return Some(Skipped::LaterFileMissing);
        }

        match self.replaced_entry(existing, row) {
            Some(entry) if self.policy.overwrites || self.unchanged.contains(entry) => None,
            Some(entry) => {
                self.report.name_conflict(entry);
                Some(Skipped::Conflict)
            }
            None => self.classify_missing(existing, row),
        }
    }

    /// Counts a row that is not written.
    fn skip(&mut self, row: &SavedRow, reason: Skipped) {
        let is_new = self.counted.record(self.file, row, Some(reason));
        if !is_new {
            return;
        }

        // A snapshot has a row once for each of its indexes in the partition.
        let SavedFile { table, listing, .. } = self.file;
        let is_repeated = |index: &u32| {
            let mut earlier = row.keys.iter().filter(|key| key.entry.index < *index);
            earlier.any(|key| table.partitioning().partition_of(&key.entry.key).0 == listing.pid)
        };
        let is_snapshot = listing.kind() == LostKind::Snapshot;
        let index = row.keys.first().map(|key| key.entry.index).filter(|_| is_snapshot);
        self.report.skip(reason, index.filter(is_repeated));
    }

    /// Queues a row until each index has enough copies. Queued copies count as existing for the rest of the batch.
    async fn write_missing_copies(
        &mut self,
        existing: &mut Existing,
        row: &MappedRow,
        is_point: bool,
    ) -> Result<()> {
        loop {
            let missing = missing_entries(existing, row);
            if missing.is_empty() {
                return Ok(());
            }

            for entry in &missing {
                let slot_rows = existing.entry(slot(entry)).or_default();
                let copies = slot_rows.copies.entry(entry.value_hash).or_default();
                *copies += 1;
                self.evidence.record_put(entry, row);
                self.pending.has_duplicates |= *copies > 1;
                self.pending.bytes += entry.key.len() + KEY_OVERHEAD_BYTES;
            }
            if is_point
                && let Some(identity) = identity_hash(self.target.layout.as_deref(), &row.value)
            {
                let slot_rows = existing.entry(slot(&row.entries[0].0)).or_default();
                slot_rows.points.insert(identity, row.value.clone());
            }

            let dimensions = missing.iter().map(|entry| (entry.index, entry.key.clone())).collect();
            self.pending.rows.push(Row { time: row.time, dimensions, value: row.value.clone() });
            self.pending.bytes += row.value.len();

            if self.pending.bytes >= PUT_BYTES {
                self.flush().await?;
            }
        }
    }

    async fn flush(&mut self) -> Result<()> {
        let put = std::mem::take(&mut self.pending);
        if !put.rows.is_empty() {
            self.target.write(&put.rows, !put.has_duplicates).await?;
            self.report.written += put.rows.len() as u64;
        }
        if !put.patches.is_empty() {
            self.target.merge(&put.patches).await?;
            self.report.written += put.patches.len() as u64;
        }
        Ok(())
    }
}
