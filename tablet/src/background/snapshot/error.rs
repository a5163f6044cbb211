//! The errors of flushes, merges and installations.

use std::io;

use stela_engine::recovery::replay::ReplayError;
use stela_engine::rows::error::ReadError;
use stela_shard::replica::ApplyError;
use stela_types::code::{Code, Refusal};

/// The reason why a snapshot could not be made or installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The partition is missing, corrupt, or otherwise not in a state to be snapshotted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An I/O error occurred, or a file is corrupt.
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// Entries cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The tablet is stopping, or the partition changed in a way that invalidates the snapshot.
    #[error("aborted: {0}")]
    Aborted(&'static str),
}

impl SnapshotError {
    /// Creates the error for entries that cannot be read.
    pub(super) fn unreadable(cause: impl std::fmt::Display) -> Self {
        Self::Unreadable(cause.to_string())
    }

    /// Creates the error for data of the replica that is corrupt.
    pub(crate) fn corrupt(cause: &dyn std::fmt::Display) -> Self {
        Self::Disk(ReadError::Corrupt(cause.to_string().into()).into())
    }
}

impl From<ReplayError> for SnapshotError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::CorruptRecord { .. }
            | ReplayError::Apply { cause: ApplyError::LocalCorruption(_), .. } => {
                Self::corrupt(&error)
            }
            _ => Self::Unreadable(error.to_string()),
        }
    }
}

impl From<SnapshotError> for Refusal {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Refused(refusal) => refusal,
            SnapshotError::Disk(e) if e.kind() == io::ErrorKind::StorageFull => {
                Self::new(Code::DiskFull, format!("no snapshot was made: {e}"))
            }
            other => Self::new(Code::WriteDataFailed, format!("no snapshot was made: {other}")),
        }
    }
}
