//! The memtable, which indexes the rows since the last flush.
//!
//! It holds no values. A row takes a timestamp and the position of its value in the log or in a full snapshot.
//!
//! * [`table`] is the hash table from keys to their lists.
//! * [`list`] holds the rows of one key, newest first.
//! * [`tree`] is the counted B+ tree in which a list keeps all but its newest row.

pub mod list;
pub(crate) mod table;
mod tree;
