//! The errors of the log, grouped by how the caller can respond.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{LogId, Malformed, Position};

/// The reason a log cannot be opened. After [`Newer`](Self::Newer), [`Foreign`](Self::Foreign),
/// [`Unreadable`](Self::Unreadable) and [`Options`](Self::Options), nothing on disk has changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log was written by a newer version.
    #[error("{} holds {what}, which this version does not know (it knows format {}); start the newer version again, nothing was changed", path.display(), super::segment::FORMAT)]
    Newer {
        /// The file.
        path: PathBuf,
        /// A description of the unsupported element.
        what: String,
        /// The format version, or the number of the unknown kind.
        version: u32,
    },
    /// The directory contains a file of another log.
    #[error("{} belongs to log {found}, the others to log {ours}; move it out of the directory, nothing was changed", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The id of the log that the file belongs to.
        found: LogId,
        /// The id of the log that the other files belong to.
        ours: LogId,
    },
    /// Segments exist, but none has a readable beginning.
    #[error("no segment in {} is readable; move the directory aside and rebuild this copy from a replica, nothing was changed", dir.display())]
    Unreadable {
        /// The directory.
        dir: PathBuf,
    },
    /// The options are invalid.
    #[error("log options: {0}")]
    Options(String),
    /// An I/O error.
    #[error("{}: {source}; check the disk and its mount, then start again", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }
}

/// The reason an append failed without appending anything. The log stays usable, except after [`Fatal`](Self::Fatal)
/// and [`Closed`](Self::Closed).
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    /// The batch does not fit into a segment.
    #[error("a batch of {bytes} bytes does not fit into a segment; the maximum is {max}")]
    TooLarge {
        /// The length of the batch.
        bytes: u64,
        /// The longest batch that fits.
        max: u64,
    },
    /// Raw bytes are not exactly one record, or a record is of a kind that only the log itself writes.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// An I/O error, for example a full disk.
    #[error("the log cannot be written: {0}")]
    Io(#[from] io::Error),
    /// An earlier sync failed.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

impl AppendError {
    /// Returns whether the disk is full, in which case a later append may succeed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::Io(error) if kinds.contains(&error.kind()))
    }
}

/// A sync failed, or the log was dropped before it was synced. The synced position will never advance again.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the log cannot be synced: {0}")]
pub struct Fatal(pub Arc<str>);

impl From<Fatal> for io::Error {
    fn from(fatal: Fatal) -> Self {
        Self::other(fatal)
    }
}

/// The reason a record cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The record was purged.
    #[error("{at} was purged, the log begins at {start}")]
    Purged {
        /// The requested position.
        at: Position,
        /// The oldest retained position.
        start: Position,
    },
    /// No record was written at the position, or the record is corrupt.
    #[error("there is no record at {at}")]
    Absent {
        /// The requested position.
        at: Position,
    },
}
