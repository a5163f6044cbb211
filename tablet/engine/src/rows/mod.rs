//! The rows of a key across the memtable and the runs.

pub mod error;
pub mod key_rows;
pub(crate) mod run_writer;
pub mod values;
