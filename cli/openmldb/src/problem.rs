//! What can be wrong with a copy of a partition.

use std::fmt;
use std::path::PathBuf;

use crate::row::RowError;

/// What is wrong with a copy, and what is lost by it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// A part of the log cannot be read. Rows that were deleted there are not deleted.
    #[error("partition {pid}: {}: {why}: {lost}, whether puts or deletes", file.display())]
    Log {
        /// The partition.
        pid: u32,
        /// The binlog.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
        /// The entries without which the rows are read.
        lost: Lost,
    },
    /// The binlog begins too late.
    #[error(
        "partition {pid}: {}: the binlog begins after the snapshot ends: {lost}. If the directory was copied from a \
        running tablet, copy it again: MANIFEST and the snapshot first, then the binlogs", dir.display()
    )]
    Gap {
        /// The partition.
        pid: u32,
        /// Its directory.
        dir: PathBuf,
        /// The entries without which the rows are read.
        lost: Lost,
    },
    /// The binlog ends before the snapshot does.
    #[error(
        "partition {pid}: {}: the binlog ends with entry {last} and the snapshot with {offset}: later entries \
        may be lost",
        dir.display()
    )]
    Short {
        /// The partition.
        pid: u32,
        /// Its directory.
        dir: PathBuf,
        /// The last entry of the binlog.
        last: u64,
        /// The last entry that the snapshot covers.
        offset: u64,
    },
    /// A part of the snapshot cannot be read.
    #[error("partition {pid}: {}: {why}: its rows of {} are lost", file.display(), lost.entries())]
    Snapshot {
        /// The partition.
        pid: u32,
        /// The snapshot.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
        /// The entries of which some are lost. Most snapshots do not have all of them.
        lost: Lost,
    },
    /// There is no snapshot where one should be. The binlog is read instead, as far back as it goes.
    #[error(
        "partition {pid}: {}: {why}: without a snapshot, rows of {} come from the binlog as far as it has them, \
        expired ones too. If the directory was copied from a running tablet, copy it again: MANIFEST and the snapshot first",
        file.display(), lost.entries()
    )]
    NoSnapshot {
        /// The partition.
        pid: u32,
        /// The snapshot, or `MANIFEST` if that does not name one.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
        /// The entries that the snapshot covered.
        lost: Lost,
    },
    /// `MANIFEST` and the snapshot do not belong together. Rows come from the binlog where that is safer.
    ///
    /// A number that is too high shows only if rows never expire: otherwise those that are missing may have expired.
    #[error(
        "partition {pid}: {}: it says that the snapshot covers the entries up to {offset}, but {why}", file.display()
    )]
    Offset {
        /// The partition.
        pid: u32,
        /// The file `MANIFEST`.
        file: PathBuf,
        /// What it says.
        offset: u64,
        /// What contradicts it.
        why: String,
    },
    /// Rows that are whole, but have no meaning in this table.
    #[error("partition {pid}: {}: rows of {} are lost: {why}", dir.display(), lost.entries())]
    Rows {
        /// The partition.
        pid: u32,
        /// Its directory.
        dir: PathBuf,
        /// The entries that put them. There may be deletes and rows of other indexes among them.
        lost: Lost,
        /// What is wrong with it.
        why: RowError,
    },
    /// Another copy has later entries, but is damaged.
    #[error("partition {pid}: {}: {lost}. {} has them, and is damaged", dir.display(), other.display())]
    Behind {
        /// The partition.
        pid: u32,
        /// The directory of this copy.
        dir: PathBuf,
        /// That of the other one.
        other: PathBuf,
        /// The entries that only the other one has.
        lost: Lost,
    },
}

/// What is odd about the end of a binlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OddEnd {
    /// What it is, with the file.
    pub text: String,
    /// An entry has begun and cannot be read, or a snapshot lacks its folder of binlogs. Otherwise nothing may be missing at all.
    pub is_torn: bool,
}

/// A range of log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The first one.
    pub first: u64,
    /// The last one; `None`: it is not known how many there were.
    pub last: Option<u64>,
}

impl Lost {
    pub(crate) fn new(first: u64, last: u64) -> Self {
        Self { first, last: Some(last) }
    }

    fn entries(self) -> String {
        match self.last {
            Some(last) if last <= self.first => format!("entry {}", self.first),
            Some(last) => format!("the entries {} to {last}", self.first),
            None => format!("the entries from {} on", self.first),
        }
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one = self.last.is_some_and(|last| last <= self.first);
        write!(f, "{} {} lost", self.entries(), if one { "is" } else { "are" })
    }
}
