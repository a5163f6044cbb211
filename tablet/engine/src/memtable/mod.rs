//! The memtable, which indexes the rows since the last snapshot.

pub mod list;
pub mod table;
pub mod tree;
