//! The summary of one replica of a partition, which needs only the first and the last entries of its log.

use std::path::{Path, PathBuf};

use crate::files::{LogPosition, ReplicaFiles};
use crate::problem::{IrregularTail, Problem};

/// A replica of a partition on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaSummary {
    /// The replica's directory.
    pub dir: PathBuf,
    /// The partition.
    pub pid: u32,
    /// The term of the last entry.
    pub term: u64,
    /// The log index of the last entry.
    pub last: u64,
    /// The total size of the binlogs and the snapshot in bytes.
    pub bytes: u64,
    /// The problems that are evident without a full scan. [`rows`](crate::rows::rows) reports them again, together with
    /// those found while reading.
    pub problems: Vec<Problem>,
    /// A sign that later entries may be missing, although a killed or restarted tablet leaves the same sign.
    pub irregular_tail: Option<IrregularTail>,
}

impl ReplicaSummary {
    /// Returns the [fingerprint](crate::entry::Entry::fingerprint) of the last entry, unless a snapshot has dropped
    /// that entry.
    #[must_use]
    pub fn last_fingerprint(&self) -> Option<u64> {
        ReplicaFiles::find(&self.dir, self.pid).entry_at(self.last).map(|entry| entry.fingerprint)
    }
}

pub(crate) fn summarize_replica(dir: &Path, pid: u32) -> ReplicaSummary {
    let files = ReplicaFiles::find(dir, pid);
    let LogPosition { term, log_index: last } = files.last();
    let bytes = files.binlogs.iter().chain(&files.snapshot).map(|file| file.len).sum();
    let gap = files.find_gap();

    ReplicaSummary {
        dir: dir.into(),
        pid,
        term,
        last,
        bytes,
        irregular_tail: files.irregular_tail(),
        problems: files.problems.into_iter().chain(gap).collect(),
    }
}
