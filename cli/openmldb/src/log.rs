//! Reads the entries of a replica: first the snapshot, then the binlog after it.
//!
//! * Log indexes in the binlog are consecutive, so they show which entries corruption has destroyed. Corruption that
//!   loses no entry is not reported, and neither is a record that was torn when a tablet was killed.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::blocks::{Ending, RecordOrDamage, Records};
use crate::files::{Files, LogFile};
use crate::problem::{Lost, Problem};
use crate::record;
use crate::row::RowError;

/// Where an entry was found.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Place {
    Snapshot,
    /// In the binlog, within the range that the snapshot covers but after the last entry that it contains. Such an
    /// entry was usually deleted or expired when the snapshot was made.
    Covered,
    Binlog,
}

pub(crate) struct Log {
    files: Arc<Files>,
    /// The position of the next binlog in the list of files.
    next: usize,
    records: Option<Records>,
    in_snapshot: bool,
    /// The highest log index in the snapshot so far.
    kept: u64,
    /// The number of snapshot entries read so far.
    count: u64,
    /// The highest log index in the binlog so far, or 0 if there is none.
    seen: u64,
    /// All entries up to this log index have been read or are covered by the snapshot.
    at: u64,
    /// The first corruption since the last valid record, with the 1-based position of its binlog.
    damage: Option<(usize, String)>,
    problems: VecDeque<Problem>,
    held: Option<(Bytes, Place)>,
    done: bool,
}

impl Log {
    /// Reads the snapshot and then the binlog.
    pub(crate) fn new(files: Arc<Files>) -> Self {
        let mut log = Self::binlog(Arc::clone(&files));
        log.problems = files.problems.iter().cloned().collect();
        log.in_snapshot = files.snapshot.is_some();
        log.records = files.snapshot.as_ref().and_then(|file| log.open(file));
        log
    }

    /// Reads only the binlog.
    pub(crate) fn binlog(files: Arc<Files>) -> Self {
        Self {
            at: files.offset(),
            files,
            next: 0,
            records: None,
            in_snapshot: false,
            kept: 0,
            count: 0,
            seen: 0,
            damage: None,
            problems: VecDeque::new(),
            held: None,
            done: false,
        }
    }

    /// Queues problems that cannot be seen in the files themselves.
    pub(crate) fn tell(&mut self, problems: impl Iterator<Item = Problem>) {
        self.problems.extend(problems);
    }

    fn open(&mut self, file: &LogFile) -> Option<Records> {
        file.open().inspect_err(|error| self.damaged(error.to_string())).ok()
    }

    fn damaged(&mut self, reason: String) {
        self.damage.get_or_insert((self.next, reason));
    }

    fn found(&mut self, bytes: Bytes) {
        let Some(log_index) = record::log_index(&bytes) else {
            return self.damaged("a record that is not an entry".into());
        };
        let corruption = self.damage.take();
        if self.in_snapshot {
            if let Some((_, why)) = corruption.filter(|_| log_index > self.kept + 1) {
                self.snapshot_problem(why, self.kept + 1, log_index - 1);
            }
            self.kept = self.kept.max(log_index);
            self.count += 1;
            self.held = Some((bytes, Place::Snapshot));
        } else if log_index <= self.files.offset() {
            if log_index > self.kept {
                self.held = Some((bytes, Place::Covered));
            }
        } else if log_index > self.at {
            if log_index > self.at + 1 {
                let lost = Lost::new(self.at + 1, log_index - 1);
                let problem = match corruption {
                    None if self.seen == 0 => {
                        Problem::Gap { pid: self.files.pid, dir: self.files.dir.clone(), lost }
                    }
                    corruption => self.log_problem(corruption, lost),
                };
                self.problems.push_back(problem);
            }
            self.at = log_index;
            self.held = Some((bytes, Place::Binlog));
        }
        if !self.in_snapshot {
            self.seen = self.seen.max(log_index);
        }
    }

    fn log_problem(&self, corruption: Option<(usize, String)>, lost: Lost) -> Problem {
        let (file, why) = corruption
            .unwrap_or((self.next, "the log indexes jump, so a part of the log is missing".into()));
        let file = self.files.binlogs.get(file.saturating_sub(1));
        let file = file.map_or_else(|| self.files.dir.join("binlog"), |file| file.path.clone());
        Problem::Log { pid: self.files.pid, file, why, lost }
    }

    /// Reports that the snapshot has lost some of the entries `first..=last`.
    fn snapshot_problem(&mut self, why: String, first: u64, last: u64) {
        let Some(file) = &self.files.snapshot else { return };
        let (pid, file, lost) = (self.files.pid, file.path.clone(), Lost::new(first, last));
        self.problems.push_back(Problem::Snapshot { pid, file, why, lost });
    }

    /// Finishes the current file and opens the next one.
    fn advance(&mut self) {
        let mut records = self.records.take();
        if self.in_snapshot {
            self.end_snapshot(records);
        } else if self.next == self.files.binlogs.len()
            && records.as_ref().is_some_and(|r| r.ending() == Some(Ending::Mark))
            && records.as_mut().is_some_and(Records::goes_on)
        {
            self.damaged("an end mark in the middle".into());
        }
        let files = Arc::clone(&self.files);
        if let Some(file) = files.binlogs.get(self.next) {
            self.next += 1;
            self.records = self.open(file);
        } else {
            self.end();
        }
    }

    fn end_snapshot(&mut self, records: Option<Records>) {
        self.in_snapshot = false;
        let files = Arc::clone(&self.files);
        let (Some(manifest), Some(file)) = (&files.manifest, &files.snapshot) else { return };
        let counted = manifest.count == self.count && (self.count > 0 || file.len == 0);
        let marked = records.is_some_and(|mut r| r.ending() == Some(Ending::Mark) && !r.goes_on());
        let damage = self.damage.take().map(|(_, why)| why);
        if let Some(why) =
            damage.or((!marked).then(|| "it is truncated".into())).filter(|_| !counted)
        {
            self.snapshot_problem(why, manifest.offset.min(self.kept + 1), manifest.offset);
        }
        if self.kept > manifest.offset {
            let problem = self.wrong_offset(format!("that has entry {}", self.kept));
            self.problems.push_back(problem);
            self.at = self.kept;
        }
        if self.kept == 0 {
            // The snapshot was made from an emptied table.
            self.kept = manifest.offset;
        }
    }

    /// Returns the problem that `MANIFEST` contradicts the snapshot.
    pub(crate) fn wrong_offset(&self, why: String) -> Problem {
        let file = self.files.dir.join("snapshot/MANIFEST");
        Problem::Offset { pid: self.files.pid, file, offset: self.files.offset(), why }
    }

    /// Returns the problem that rows cannot be decoded.
    pub(crate) fn rows_problem(&self, lost: Lost, why: RowError) -> Problem {
        Problem::Rows { pid: self.files.pid, dir: self.files.dir.clone(), lost, why }
    }

    fn end(&mut self) {
        self.done = true;
        let offset = self.files.offset();
        if let Some(damage) = self.damage.take() {
            let lost = Lost { first: self.at + 1, last: None };
            self.problems.push_back(self.log_problem(Some(damage), lost));
        } else if (1..offset).contains(&self.seen) {
            let (pid, dir) = (self.files.pid, self.files.dir.clone());
            self.problems.push_back(Problem::Short { pid, dir, last: self.seen, offset });
        }
    }
}

impl Iterator for Log {
    type Item = Result<(Bytes, Place), Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(problem) = self.problems.pop_front() {
                return Some(Err(problem));
            }
            if let Some(held) = self.held.take() {
                return Some(Ok(held));
            }
            if self.done {
                return None;
            }
            match self.records.as_mut().and_then(Iterator::next) {
                Some(RecordOrDamage::Record(bytes)) => self.found(bytes),
                Some(RecordOrDamage::Damage(why)) => self.damaged(why),
                None => self.advance(),
            }
        }
    }
}
