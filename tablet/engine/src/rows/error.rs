//! The errors of reading rows.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use stela_runs::RunError;
use stela_shard::replica::ApplyError;
use stela_types::code::{Code, Refusal};
use stela_types::split::KeySpace;
use stela_types::wire::Malformed;

use super::values::{CorruptValue, ValueFiles};
use crate::snapshot::RunFile;

/// The number of bytes that are loaded after the missing part of a run, because the next rows are usually needed too.
const LOAD_AHEAD_BYTES: usize = 32 << 10;

/// The reason why rows cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The replica's data is corrupt. The text names the file and the position.
    #[error("{0}")]
    Corrupt(Box<str>),
    /// The caller must not wait for the disk. It can retry after another thread has performed the read.
    #[error("the rows are not in memory")]
    NotResident(Box<PendingRead>),
}

impl ReadError {
    #[cold]
    pub(crate) fn in_run(file: &Arc<RunFile>, error: RunError) -> Self {
        match error {
            RunError::NotResident(range) => {
                Self::NotResident(Box::new(PendingRead::Run(file.clone(), range)))
            }
            RunError::Corrupt { .. } => Self::Corrupt(file.describe(&error).into()),
        }
    }

    /// Returns whether an I/O error stands for rows that cannot be read.
    #[must_use]
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

impl From<CorruptValue> for ReadError {
    fn from(error: CorruptValue) -> Self {
        Self::Corrupt(error.to_string().into())
    }
}

impl From<ReadError> for ApplyError {
    fn from(error: ReadError) -> Self {
        Self::LocalCorruption(error.to_string())
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Data that must be read from disk before an entry can be applied.
#[derive(Debug)]
pub enum PendingRead {
    /// A range of a run.
    Run(Arc<RunFile>, Range<usize>),
    /// The values at these positions.
    Values(ValueFiles, Vec<u64>),
    /// The keys of a run, to find the rows that belong to a key space.
    Mask(Arc<RunFile>, KeySpace),
}

impl PendingRead {
    /// Returns a hash that is equal for reads of the same data.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        match self {
            Self::Run(file, range) => hasher.hash_one((file.id(), range)),
            Self::Values(_, positions) => hasher.hash_one(positions),
            Self::Mask(file, keys) => hasher.hash_one((file.id(), keys.pid.0, keys.modulus)),
        }
    }

    /// Reads the data into memory. This blocks, so the caller must not hold a lock.
    pub fn load(&self) {
        match self {
            Self::Run(file, range) => file.load(range.start..range.end + LOAD_AHEAD_BYTES),
            Self::Values(files, positions) => {
                for position in positions {
                    files.load(*position);
                }
            }
            // The run also remembers an error, which the next step reports.
            Self::Mask(file, key_space) => _ = file.mask(*key_space),
        }
    }
}

/// The reason why a read request has no result.
#[derive(Debug)]
pub enum ReadFailure {
    /// The request is invalid, or its row does not exist.
    Refused(Refusal),
    /// The replica cannot read its data.
    Unreadable(ReadError),
    /// The read can be repeated once this many bytes are reserved for it.
    NeedsMemory(usize),
}

/// The memory of one read.
pub trait ReadMemory {
    /// Reserves a total of `bytes`, which the read may then allocate.
    ///
    /// # Errors
    /// Returns [`ReadFailure::NeedsMemory`] if the bytes are not available without waiting.
    fn ensure(&self, bytes: usize) -> Result<(), ReadFailure>;

    /// Announces that the read will probably need `bytes`, so that it can end before it has done any work.
    ///
    /// # Errors
    /// Returns [`ReadFailure::NeedsMemory`] if that many bytes can never be reserved.
    fn expect(&self, _bytes: usize) -> Result<(), ReadFailure> {
        Ok(())
    }
}

/// The memory of a read whose reply is bounded, and is charged before its thread starts another.
pub struct Unmetered;

impl ReadMemory for Unmetered {
    #[inline]
    fn ensure(&self, _: usize) -> Result<(), ReadFailure> {
        Ok(())
    }
}

impl From<Refusal> for ReadFailure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Code> for ReadFailure {
    fn from(code: Code) -> Self {
        Self::Refused(code.into())
    }
}

impl From<Malformed> for ReadFailure {
    fn from(error: Malformed) -> Self {
        Self::Refused(error.into())
    }
}

impl From<ReadError> for ReadFailure {
    fn from(error: ReadError) -> Self {
        Self::Unreadable(error)
    }
}

impl From<CorruptValue> for ReadFailure {
    fn from(error: CorruptValue) -> Self {
        Self::Unreadable(error.into())
    }
}

/// Reports corruption as a quarantine, for callers that do not quarantine the replica themselves.
impl From<ReadFailure> for Refusal {
    fn from(failure: ReadFailure) -> Self {
        match failure {
            ReadFailure::Refused(refusal) => refusal,
            ReadFailure::NeedsMemory(_) => Code::Busy.into(),
            ReadFailure::Unreadable(error) => {
                Self::new(Code::Quarantined, format!("{}: {error}", Code::Quarantined.text()))
            }
        }
    }
}
