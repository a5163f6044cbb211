//! The problems that a replica of a partition can have.

use std::fmt;
use std::path::PathBuf;

use crate::row::RowError;

/// A defect of a replica, and the entries lost through it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// Part of the log cannot be read. Deletes in that part are not applied.
    #[error("partition {pid}: {}: {why}: {lost}, whether puts or deletes", file.display())]
    Log {
        /// The partition.
        pid: u32,
        /// The binlog.
        file: PathBuf,
        /// A description of the defect.
        why: String,
        /// The lost entries.
        lost: LostRange,
    },
    /// The binlog starts after the end of the snapshot.
    #[error(
        "partition {pid}: {}: the binlog begins after the snapshot ends: {lost}. If the directory was copied from a \
        running tablet, copy it again: MANIFEST and the snapshot first, then the binlogs", dir.display()
    )]
    Gap {
        /// The partition.
        pid: u32,
        /// The replica's directory.
        dir: PathBuf,
        /// The lost entries.
        lost: LostRange,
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
        /// The replica's directory.
        dir: PathBuf,
        /// The last entry of the binlog.
        last: u64,
        /// The last entry that the snapshot covers.
        offset: u64,
    },
    /// Part of the snapshot cannot be read.
    #[error("partition {pid}: {}: {why}: its rows of {} are lost", file.display(), lost.entries())]
    Snapshot {
        /// The partition.
        pid: u32,
        /// The snapshot.
        file: PathBuf,
        /// A description of the defect.
        why: String,
        /// The range that contains the lost entries. A snapshot usually has only some of the entries in a range.
        lost: LostRange,
    },
    /// The snapshot is missing. The binlog is read instead, as far back as it goes.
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
        /// A description of the defect.
        why: String,
        /// The entries that the snapshot covered.
        lost: LostRange,
    },
    /// `MANIFEST` does not match the snapshot. Rows are read from the binlog where that is safer.
    ///
    /// An offset that is too high is detected only if rows never expire, because otherwise the missing rows may have
    /// expired.
    #[error(
        "partition {pid}: {}: it says that the snapshot covers the entries up to {offset}, but {why}", file.display()
    )]
    Offset {
        /// The partition.
        pid: u32,
        /// The file `MANIFEST`.
        file: PathBuf,
        /// The offset in `MANIFEST`.
        offset: u64,
        /// The evidence against that offset.
        why: String,
    },
    /// Rows are intact but cannot be decoded with the table's schema.
    #[error("partition {pid}: {}: rows of {} are lost: {why}", dir.display(), lost.entries())]
    Rows {
        /// The partition.
        pid: u32,
        /// The replica's directory.
        dir: PathBuf,
        /// The entries that put the rows. The range may also contain deletes and rows of other indexes.
        lost: LostRange,
        /// The decoding error.
        why: RowError,
    },
    /// Another replica has later entries, but is corrupt.
    #[error("partition {pid}: {}: {lost}. {} has them, and is corrupt", dir.display(), other.display())]
    Behind {
        /// The partition.
        pid: u32,
        /// The directory of this replica.
        dir: PathBuf,
        /// The directory of the other replica.
        other: PathBuf,
        /// The entries that only the other replica has.
        lost: LostRange,
    },
}

/// An irregular end of a binlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IrregularTail {
    /// A description that names the file.
    pub text: String,
    /// Whether the last entry is incomplete, or a snapshot lacks its binlog folder. Otherwise, possibly nothing is
    /// missing.
    pub is_torn: bool,
}

/// A range of lost log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostRange {
    /// The first lost log index.
    pub first: u64,
    /// The last lost log index, or `None` if it is unknown.
    pub last: Option<u64>,
}

impl LostRange {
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

impl fmt::Display for LostRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_single = self.last.is_some_and(|last| last <= self.first);
        write!(f, "{} {} lost", self.entries(), if is_single { "is" } else { "are" })
    }
}
