//! The summary of one replica of a partition, which needs only the first and the last entries of its log.

use std::path::{Path, PathBuf};

use crate::files::{Files, LogPosition};
use crate::problem::{OddEnd, Problem};

/// A copy of a partition.
#[derive(Clone, Debug, PartialEq)]
pub struct Copy {
    /// Its directory.
    pub dir: PathBuf,
    /// The partition.
    pub pid: u32,
    /// The term of the last entry.
    pub term: u64,
    /// The log index of the last entry.
    pub last: u64,
    /// The size of its logs and its snapshot in bytes.
    pub bytes: u64,
    /// What shows at first sight. [`rows`](crate::rows::rows) tells it again, with all that shows while it reads.
    pub problems: Vec<Problem>,
    /// A sign that later entries may be missing, which a tablet that was killed or restarted leaves as well.
    pub odd_end: Option<OddEnd>,
}

impl Copy {
    /// The [fingerprint](crate::entry::Entry::fingerprint) of the last entry, unless a snapshot has dropped that entry.
    #[must_use]
    pub fn last_fingerprint(&self) -> Option<u64> {
        Files::find(&self.dir, self.pid).entry_at(self.last).map(|entry| entry.fingerprint)
    }
}

pub(crate) fn copy(dir: &Path, pid: u32) -> Copy {
    let files = Files::find(dir, pid);
    let LogPosition { term, log_index: last } = files.last();
    let bytes = files.binlogs.iter().chain(&files.snapshot).map(|file| file.len).sum();
    let gap = files.gap();
    Copy {
        dir: dir.into(),
        pid,
        term,
        last,
        bytes,
        odd_end: files.odd_end(),
        problems: files.problems.into_iter().chain(gap).collect(),
    }
}
