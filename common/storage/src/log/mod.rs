//! The segment log: an append-only log of checksummed records in segment files. The Raft log and the log of each tablet
//! use it.
//!
//! **On disk** a segment is a file of fixed length, named by its number. It has a header page and then batches, each a
//! header with its records. A [`Position`] is segment number times segment length plus byte, so it always grows.
//!
//! **Invariants**
//! * One `pwrite` per batch under the append lock. Syncs run on a thread of their own, never under that lock. An idle
//!   log syncs at once; a busy one collects appends into each sync.
//! * What [`Log::synced`] reports survives a power loss. A failed sync is fatal: nothing is reported afterwards (H7).
//! * Blocks are written before they are used, if there is time for it: segments are filled with zeroes ahead, or
//!   recycled. The batch checksum is seeded with the log's identity and the segment's number, so old content of a
//!   recycled file never validates (R25).
//! * The log is never rewritten: a record says that entries are cut. The order of records is the order of their
//!   positions (R26).
//! * Recovery distinguishes an unacknowledged tail, which it cuts, from damage, which it reports (R24, R30).
//! * Files are mapped read-only and are never shortened while mapped. `map.rs`, `unreadable.rs` and `checksum.rs`
//!   have the only `unsafe` code.
//! * A page that the disk cannot read is damage like any other, and does not end the process.
//!
//! The Raft storage and the tablet's node use it. It knows no roles, no commit offsets and no indexes.

mod append;
mod batch;
mod checksum;
mod close;
mod damage_scope;
mod ends;
mod error;
mod files;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod handle;
mod id;
mod inspect;
mod map;
mod open;
mod options;
mod preallocate;
mod record;
mod recovery_plan;
mod repair;
mod retain;
mod scan;
mod segment;
mod segments;
mod shared;
mod spare;
mod sync;
mod unreadable;
mod verify;
mod walk;

pub use append::{Appended, Piece};
pub use checksum::checksum;
pub use ends::End;
pub use error::{AppendError, Fatal, OpenError, ReadError};
pub use handle::{Log, LogSize};
pub use id::LogId;
pub use inspect::{Inspection, inspect};
pub use map::{Map, prefetch};
pub use open::Recovery;
pub use options::Options;
pub use record::{Kind, Malformed, NewRecord, Parse, RECORD_HEADER, Record, parse};
pub use recovery_plan::{Damage, Torn};
pub use stela_types::position::Position;
pub use verify::Verified;
pub use walk::{RecordRef, SegmentRef, Walk};

#[cfg(test)]
mod tests;
