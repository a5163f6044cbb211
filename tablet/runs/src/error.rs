//! The errors of reading a run.

use std::ops::Range;

/// The reason why a part of a run cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RunError {
    /// A checksum or the structure is invalid.
    #[error("the {part} at byte {at} is corrupt")]
    Corrupt {
        /// The kind of item, such as `block`.
        part: &'static str,
        /// The offset of the item in the run.
        at: usize,
    },
    /// The reader must not wait for the disk, and these bytes are not in memory. The caller can load them and retry.
    #[error("bytes {0:?} are not in memory")]
    NotResident(Range<usize>),
}

impl RunError {
    #[cold]
    pub(crate) fn corrupt(part: &'static str, at: usize) -> Self {
        Self::Corrupt { part, at }
    }
}
