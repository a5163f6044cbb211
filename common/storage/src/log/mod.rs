//! The segment log: an append-only log of checksummed records in segment files. The Raft log and the log of each tablet
//! use it.
//!
//! **On disk**, a segment is a fixed-length file named by its number. It holds a header page followed by batches, each
//! consisting of a header and its records. A [`Position`] is `segment number * segment length + byte offset`, so
//! positions only increase.
//!
//! **Terms**
//! * The *owner* is the code that uses the log. Its *checkpoint* is opaque state that must outlive purged records.
//! * The log *rolls* when it continues in a new segment. That segment's *opening batch* holds the checkpoint and the
//!   end of every partition, so that earlier segments can be purged.
//! * A *sync mark* is a position in a batch header. Everything before it was synced when the batch was written.
//! * A *hole* is a corrupt range of a segment, which readers skip.
//!
//! **Invariants**
//! * Each batch is one `pwrite` under the append lock. Syncs run on a dedicated thread, never under that lock. An idle
//!   log syncs immediately, and a busy one groups appends into each sync (group commit).
//! * Everything before [`Log::synced`] survives a power loss. A failed sync is fatal: the synced position never
//!   advances again (H7).
//! * Where time allows, blocks are allocated before use: segments are zero-filled in advance, or recycled. The batch
//!   checksum is seeded with the log's id and the segment's number, so the old contents of a recycled file never
//!   validate (R25).
//! * The log is never rewritten. Entries are truncated by appending a record, and records are ordered by position
//!   (R26).
//! * Recovery distinguishes a torn, unacknowledged tail, which it truncates, from corruption, which it reports (R24,
//!   R30).
//! * Files are mapped read-only and are never shortened while mapped. The only `unsafe` code is in [`map`],
//!   [`unreadable`] and [`mod@checksum`].
//! * A page that the disk cannot read is treated as corruption, and does not crash the process.
//!
//! The Raft storage and the tablet's node use this module. It knows nothing about roles, commit offsets or indexes.

mod append;
mod batch;
mod checksum;
mod close;
mod corruption_scope;
mod ends;
mod error;
mod files;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gather;
mod handle;
mod id;
mod inspect;
mod map;
mod map_limit;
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

pub use append::{Appended, BatchRecord};
pub use checksum::{checksum, checksums_match};
pub use ends::End;
pub use error::{AppendError, Fatal, OpenError, ReadError};
pub use handle::{Log, LogSize};
pub use id::LogId;
pub use inspect::{Inspection, inspect};
pub use map::{Map, prefetch};
pub use open::Recovery;
pub use options::Options;
pub use record::{Kind, Malformed, NewRecord, RECORD_HEADER, Record, RecordParser, parse};
pub use recovery_plan::{CorruptRange, TornTail};
pub use stela_types::position::Position;
pub use verify::VerifyStep;
pub use walk::{RecordRef, SegmentRef, Walk};

#[cfg(test)]
mod tests;
