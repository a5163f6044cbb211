//! Reads the entries of a replica: first the snapshot, then the binlog after it.
//!
//! * Log indexes in the binlog are consecutive, so they show which entries corruption has destroyed. Corruption that
//!   loses no entry is not reported, and neither is a record that was torn when a tablet was killed.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::blocks::{Ending, RecordOrCorruption, RecordReader};
use crate::files::{LogFile, ReplicaFiles};
use crate::problem::{LostRange, Problem};
use crate::record;
use crate::row::RowError;

/// Where an entry was found.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum EntrySource {
    Snapshot,
    /// In the binlog, within the range that the snapshot covers but after the last entry that it contains. Such an
    /// entry was usually deleted or expired when the snapshot was made.
    Covered,
    Binlog,
}

pub(crate) struct LogReader {
    files: Arc<ReplicaFiles>,
    /// The position of the next binlog in the list of files.
    next_binlog: usize,
    records: Option<RecordReader>,
    in_snapshot: bool,
    /// The highest log index in the snapshot so far.
    snapshot_last: u64,
    /// The number of snapshot entries read so far.
    snapshot_count: u64,
    /// The highest log index in the binlog so far, or 0 if there is none.
    binlog_last: u64,
    /// All entries up to this log index have been read or are covered by the snapshot.
    position: u64,
    /// The first corruption since the last valid record, with the 1-based position of its binlog.
    corruption: Option<(usize, String)>,
    problems: VecDeque<Problem>,
    /// The entry to return once the problems that precede it have been returned.
    pending: Option<(Bytes, EntrySource)>,
    done: bool,
}

impl LogReader {
    /// Reads the snapshot and then the binlog.
    pub(crate) fn new(files: Arc<ReplicaFiles>) -> Self {
        let mut log = Self::binlog_only(Arc::clone(&files));
        log.problems = files.problems.iter().cloned().collect();
        log.in_snapshot = files.snapshot.is_some();
        log.records = files.snapshot.as_ref().and_then(|file| log.open(file));
        log
    }

    /// Reads only the binlog.
    pub(crate) fn binlog_only(files: Arc<ReplicaFiles>) -> Self {
        Self {
            position: files.snapshot_offset(),
            files,
            next_binlog: 0,
            records: None,
            in_snapshot: false,
            snapshot_last: 0,
            snapshot_count: 0,
            binlog_last: 0,
            corruption: None,
            problems: VecDeque::new(),
            pending: None,
            done: false,
        }
    }

    /// Queues problems that cannot be seen in the files themselves.
    pub(crate) fn add_problems(&mut self, problems: impl Iterator<Item = Problem>) {
        self.problems.extend(problems);
    }

    fn open(&mut self, file: &LogFile) -> Option<RecordReader> {
        file.open().inspect_err(|error| self.note_corruption(error.to_string())).ok()
    }

    fn note_corruption(&mut self, reason: String) {
        self.corruption.get_or_insert((self.next_binlog, reason));
    }

    /// Queues a record unless it is redundant, and reports the entries that are missing before it.
    fn handle_record(&mut self, bytes: Bytes) {
        let Some(log_index) = record::log_index(&bytes) else {
            return self.note_corruption("a record that is not an entry".into());
        };

        // Preceding corruption matters only if the log indexes skip an entry.
        let corruption = self.corruption.take();
        if self.in_snapshot {
            if let Some((_, reason)) = corruption
                && log_index > self.snapshot_last + 1
            {
                self.snapshot_problem(reason, self.snapshot_last + 1, log_index - 1);
            }
            self.snapshot_last = self.snapshot_last.max(log_index);
            self.snapshot_count += 1;
            self.pending = Some((bytes, EntrySource::Snapshot));
        } else if log_index <= self.files.snapshot_offset() {
            if log_index > self.snapshot_last {
                self.pending = Some((bytes, EntrySource::Covered));
            }
        } else if log_index > self.position {
            if log_index > self.position + 1 {
                let lost = LostRange::new(self.position + 1, log_index - 1);
                let problem = match corruption {
                    None if self.binlog_last == 0 => {
                        Problem::Gap { pid: self.files.pid, dir: self.files.dir.clone(), lost }
                    }
                    corruption => self.log_problem(corruption, lost),
                };
                self.problems.push_back(problem);
            }
            self.position = log_index;
            self.pending = Some((bytes, EntrySource::Binlog));
        }

        if !self.in_snapshot {
            self.binlog_last = self.binlog_last.max(log_index);
        }
    }

    /// Returns the problem that a binlog has lost entries. Without known corruption, it names the current binlog.
    fn log_problem(&self, corruption: Option<(usize, String)>, lost: LostRange) -> Problem {
        let (file, reason) = corruption.unwrap_or((
            self.next_binlog,
            "the log indexes jump, so a part of the log is missing".into(),
        ));
        let file = self.files.binlogs.get(file.saturating_sub(1));
        let file = file.map_or_else(|| self.files.dir.join("binlog"), |file| file.path.clone());
        Problem::Log { pid: self.files.pid, file, why: reason, lost }
    }

    /// Reports that the snapshot has lost some of the entries `first..=last`.
    fn snapshot_problem(&mut self, reason: String, first: u64, last: u64) {
        let Some(file) = &self.files.snapshot else { return };
        let pid = self.files.pid;
        let file = file.path.clone();
        let lost = LostRange::new(first, last);
        self.problems.push_back(Problem::Snapshot { pid, file, why: reason, lost });
    }

    /// Finishes the current file and opens the next one.
    fn next_file(&mut self) {
        let mut records = self.records.take();
        if self.in_snapshot {
            self.finish_snapshot(records);
        } else if self.next_binlog == self.files.binlogs.len()
            && records.as_ref().is_some_and(|reader| reader.ending() == Some(Ending::EndMarker))
            && records.as_mut().is_some_and(RecordReader::has_records_after_end)
        {
            self.note_corruption("an end mark in the middle".into());
        }

        let files = Arc::clone(&self.files);
        if let Some(file) = files.binlogs.get(self.next_binlog) {
            self.next_binlog += 1;
            self.records = self.open(file);
        } else {
            self.finish_log();
        }
    }

    /// Reports a snapshot that is incomplete or contradicts `MANIFEST`.
    fn finish_snapshot(&mut self, records: Option<RecordReader>) {
        self.in_snapshot = false;
        let files = Arc::clone(&self.files);
        let Some(manifest) = &files.manifest else { return };
        let Some(file) = &files.snapshot else { return };

        // A snapshot that has as many entries as `MANIFEST` states has lost none, however it ends.
        let count_matches =
            manifest.count == self.snapshot_count && (self.snapshot_count > 0 || file.len == 0);
        let is_closed = records.is_some_and(|mut reader| {
            reader.ending() == Some(Ending::EndMarker) && !reader.has_records_after_end()
        });
        let corruption = self.corruption.take().map(|(_, reason)| reason);
        if !count_matches && (corruption.is_some() || !is_closed) {
            let reason = corruption.unwrap_or_else(|| "it is truncated".into());
            self.snapshot_problem(
                reason,
                manifest.offset.min(self.snapshot_last + 1),
                manifest.offset,
            );
        }

        if self.snapshot_last > manifest.offset {
            let problem = self.offset_problem(format!("that has entry {}", self.snapshot_last));
            self.problems.push_back(problem);
            self.position = self.snapshot_last;
        }

        if self.snapshot_last == 0 {
            // The snapshot was made from an emptied table.
            self.snapshot_last = manifest.offset;
        }
    }

    /// Returns the problem that `MANIFEST` contradicts the snapshot.
    pub(crate) fn offset_problem(&self, reason: String) -> Problem {
        let file = self.files.dir.join("snapshot/MANIFEST");
        Problem::Offset {
            pid: self.files.pid,
            file,
            offset: self.files.snapshot_offset(),
            why: reason,
        }
    }

    /// Returns the problem that rows cannot be decoded.
    pub(crate) fn rows_problem(&self, lost: LostRange, reason: RowError) -> Problem {
        Problem::Rows { pid: self.files.pid, dir: self.files.dir.clone(), lost, why: reason }
    }

    /// Reports corruption after the last entry, or a binlog that ends before the snapshot.
    fn finish_log(&mut self) {
        self.done = true;
        let offset = self.files.snapshot_offset();
        if let Some(corruption) = self.corruption.take() {
            let lost = LostRange { first: self.position + 1, last: None };
            self.problems.push_back(self.log_problem(Some(corruption), lost));
        } else if (1..offset).contains(&self.binlog_last) {
            let pid = self.files.pid;
            let dir = self.files.dir.clone();
            self.problems.push_back(Problem::Short { pid, dir, last: self.binlog_last, offset });
        }
    }
}

impl Iterator for LogReader {
    type Item = Result<(Bytes, EntrySource), Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(problem) = self.problems.pop_front() {
                return Some(Err(problem));
            }
            if let Some(entry) = self.pending.take() {
                return Some(Ok(entry));
            }
            if self.done {
                return None;
            }

            match self.records.as_mut().and_then(Iterator::next) {
                Some(RecordOrCorruption::Record(bytes)) => self.handle_record(bytes),
                Some(RecordOrCorruption::Corruption(reason)) => self.note_corruption(reason),
                None => self.next_file(),
            }
        }
    }
}
