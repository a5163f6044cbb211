//! Counts what an insert did with each row, and tells the operator what remains to be done.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};

use crate::admin::lost::file::SavedFile;
use crate::admin::lost::replay::{IndexEntry, SavedRow};
use crate::print::{Answer, AnswerPart};

/// The number of conflicts that are named.
const MAX_EXAMPLES: usize = 10;

/// The reason why a row was not written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skipped {
    Present,
    Superseded,
    Expired,
    Unfit,
    PossiblyDeleted,
    SelectedByDelete,
    LogTrimmed,
    LaterFileMissing,
    Identical,
    PossiblyIdentical,
    Uncertain,
    Conflict,
}

impl Skipped {
    /// Returns whether the operator must act to get the row into the table.
    fn is_failure(self) -> bool {
        !matches!(self, Self::Present | Self::Superseded | Self::Expired)
    }

    fn explanation(self) -> &'static str {
        match self {
            Self::Present => "were there already",
            Self::Superseded => "rows were deleted or replaced by later saved entries",
            Self::Expired => "rows are not in the table, because its ttl does not keep them",
            Self::Unfit => {
                "rows do not fit the table's columns: add the missing columns, or use a new table with --table NAME --create"
            }
            Self::PossiblyDeleted => {
                "rows are missing, but may have been deleted on purpose, because the file has a whole partition: write them with --all-missing, or to a new table with --table NAME --create"
            }
            Self::SelectedByDelete => {
                "rows conflict with deletes in the table that may be newer: write them with --all-missing, or to a new table with --table NAME --create"
            }
            Self::LogTrimmed => {
                "rows are missing, and the table's log no longer shows whether they were deleted since: write them with --all-missing, or to a new table with --table NAME --create"
            }
            Self::LaterFileMissing => {
                "rows may have been deleted by saved entries whose file is missing: start its tablet, or write them with --all-missing"
            }
            Self::Identical => {
                "rows equal rows that the table had before the histories diverged: write them as further copies with --duplicates"
            }
            Self::PossiblyIdentical => {
                "rows equal rows of the table, whose log no longer shows whether those are earlier copies: if the number of copies matters, check them with stela lost export"
            }
            Self::Uncertain => {
                "rows are from compare-and-puts that may have failed: write them with --overwrite"
            }
            Self::Conflict => {
                "rows conflict with rows of the same key and time that may be newer: replace those with --overwrite"
            }
        }
    }
}

/// The rows of saved logs that have been counted. A row is in the file of each partition that has one of its keys.
#[derive(Default)]
pub(super) struct CountedRows {
    hasher: RandomState,
    /// The partition that has first counted each row, and its reason, which is `None` for a written row.
    rows: HashMap<u64, (u32, Option<Skipped>)>,
}

impl CountedRows {
    /// Records the outcome of a row, and returns whether it says more than that of another partition's file.
    pub(super) fn record(
        &mut self,
        file: &SavedFile,
        row: &SavedRow,
        reason: Option<Skipped>,
    ) -> bool {
        let is_in_first_index =
            |entry: &&IndexEntry| Some(entry.index as usize) == file.table.first_index();
        let first = row.keys.iter().map(|key| &key.entry).find(is_in_first_index);
        let Some(first) = first.filter(|_| file.is_tail() && file.table.indexes.len() > 1) else {
            return true;
        };

        let id = self.hasher.hash_one((&first.key, first.ts, &row.value));
        let pid = file.listing.pid;
        let (counted_by, earlier_reason) = *self.rows.entry(id).or_insert((pid, reason));
        counted_by == pid || (reason != earlier_reason && reason != Some(Skipped::Present))
    }
}

/// The results of a pass over a file, or their sum.
#[derive(Default)]
pub(super) struct Report {
    pub written: u64,
    /// The rows of a file from below format level 5 that were accepted without evidence from the log.
    pub unverified: u64,
    /// The note about unreadable data, if there is any.
    pub damage: Option<String>,
    /// The skipped rows by reason, and by the index in which a snapshot repeats them.
    skipped: BTreeMap<Skipped, BTreeMap<Option<u32>, u64>>,
    conflicts: Vec<String>,
}

impl Report {
    /// Counts a row. `repeated_in` is its index if the snapshot has the row in an earlier index too.
    pub(super) fn skip(&mut self, reason: Skipped, repeated_in: Option<u32>) {
        if reason != Skipped::Present || repeated_in.is_none() {
            *self.skipped.entry(reason).or_default().entry(repeated_in).or_default() += 1;
        }
    }

    pub(super) fn name_conflict(&mut self, entry: &IndexEntry) {
        let line =
            format!("conflict: key {:?}, time {}", String::from_utf8_lossy(&entry.key), entry.ts);
        if self.conflicts.len() < MAX_EXAMPLES && !self.conflicts.contains(&line) {
            self.conflicts.push(line);
        }
    }

    /// Adds the results of another file.
    pub(super) fn add(&mut self, other: Self) {
        for reason in other.skipped.keys() {
            *self.skipped.entry(*reason).or_default().entry(None).or_default() +=
                other.count(*reason);
        }

        self.written += other.written;
        self.unverified += other.unverified;
        self.damage = self.damage.take().or(other.damage);
        self.conflicts.extend(other.conflicts);
        self.conflicts.truncate(MAX_EXAMPLES);
    }

    /// Takes the count of expired rows from a later pass.
    pub(super) fn update_expired(&mut self, mut later: Self) {
        self.skipped.extend(later.skipped.remove_entry(&Skipped::Expired));
    }

    /// Returns the number of rows skipped for a reason. Adding up the indexes would count a snapshot's rows repeatedly,
    /// so this takes the largest count.
    fn count(&self, reason: Skipped) -> u64 {
        self.skipped.get(&reason).and_then(|counts| counts.values().max()).copied().unwrap_or(0)
    }

    /// Returns the answer. It suggests `remove_command` only if the table has everything that the file has.
    pub(super) fn into_answer(self, deletes: u64, remove_command: &str) -> Answer {
        let describe = |reason: Skipped| format!("{} {}", self.count(reason), reason.explanation());
        let mut lines =
            vec![format!("{} rows written, {}", self.written, describe(Skipped::Present))];
        let absent: Vec<_> =
            self.skipped.keys().copied().filter(|reason| *reason != Skipped::Present).collect();
        lines.extend(absent.iter().copied().map(describe));
        lines.extend(self.conflicts);

        if self.unverified > 0 {
            lines.push(format!(
                "{} rows are unverified: the table's log does not show whether they had been deleted, or equal earlier rows",
                self.unverified
            ));
        }
        if deletes > 0 {
            lines.push(format!("{deletes} deletes in the file are not applied"));
        }

        let failed = self.damage.is_some() || absent.iter().any(|reason| reason.is_failure());
        lines.extend(self.damage);
        if !failed && absent.is_empty() && deletes == 0 && self.unverified == 0 {
            lines.push(format!("if the file is no longer needed: {remove_command}"));
        }

        Answer {
            parts: lines.into_iter().map(AnswerPart::Line).collect(),
            failed,
            ..Answer::default()
        }
    }
}
