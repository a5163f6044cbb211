//! Access to rows, whether they are in the memtable or in a run. Reads, writes, flushes and merges all build on it.
//!
//! * [`key_rows`] presents the rows of a key as one list, and walks over the keys of an index.
//! * [`values`] reads and verifies the values that a memtable points to.
//! * [`run_writer`] writes rows as a new run.
//! * [`error`] distinguishes corrupt data from data that is not in memory yet.

pub mod error;
pub(crate) mod key_rows;
pub(crate) mod run_writer;
pub mod values;
