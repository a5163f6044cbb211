//! The storage engine: an LSM store for the rows of one replica.

pub mod entry;
pub mod expiry;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod flush;
pub mod format;
pub mod memtable;
pub mod merge;
pub mod read;
pub mod reaper;
pub mod recovery;
pub mod rows;
pub mod snapshot;
pub mod store;
#[cfg(test)]
mod tests;
pub mod write;
