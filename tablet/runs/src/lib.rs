//! Sorted runs: immutable, column-compressed sequences of the rows of one index.
//!
//! A run orders its rows by the [hash](key_hash) of their key, then by key, and then by time, newest first. Rows are
//! numbered from 0 in this order. A [`RunWriter`] streams a run with bounded memory, and a [`RunReader`] searches it in
//! place. Deleted rows stay in the run and are listed in [`DeadRows`], until a merge that [`choose_merge`] selects
//! omits them. This crate performs no I/O: the tablet supplies the [bytes](RunBytes), usually from a memory map.
//!
//! # Format
//!
//! ```text
//! run:      sections | dictionaries | footer
//! section:  up to 64 blocks | a fence for each of them | filter of the keys that start in them
//! ```
//!
//! Each module gives the layout of its part: [`block`], [`fence`], [`filter`], [`dictionary`] and [`footer`]. Columns
//! use the encodings in [`codec`]. Fixed-width integers are little-endian, and a *varint* is an unsigned LEB128 number.
//!
//! **Invariants**
//! * Every block, fence, filter line and dictionary entry has its own checksum, which is verified whenever it is read.
//!   The checksum includes the item's offset, so misplaced data fails it too.
//! * Each row is returned byte for byte as it was written. The writer decodes and compares every block.
//! * No input causes a panic or an endless loop, even if its checksums are valid.
//! * The heap memory of an open run is its footer, about 56 bytes per section.

mod block;
mod codec;
mod dead_rows;
mod dictionary;
mod error;
mod fence;
mod filter;
mod footer;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod policy;
mod reader;
#[cfg(test)]
mod released;
mod run;
mod source;
#[cfg(test)]
mod tests;
mod writer;

pub use block::{Block, DecodedColumn, RowBuffer};
pub use dead_rows::DeadRows;
pub use error::RunError;
pub use footer::MAX_ROWS;
pub use policy::{
    MAX_DEAD_SHARE, Merge, MergeRules, RunStats, choose_merge, choose_requested_merge,
};
pub use reader::{KeyEntry, RunReader};
pub use run::Run;
pub use source::{DiskAccess, RunBytes};
pub use writer::{RunWriter, SUMMARIES_LEVEL};

/// The hash seed, which is part of the formats of runs, snapshots and cursors. It differs from the partitioning seed,
/// which would leave parts of the hash range unused in each partition.
const HASH_SEED: u64 = 0x5e11_a5ed;

/// Returns the hash of a key, which defines the order of keys.
#[inline]
#[must_use]
pub fn key_hash(key: &[u8]) -> u64 {
    stela_types::route::murmur64(key, HASH_SEED)
}
