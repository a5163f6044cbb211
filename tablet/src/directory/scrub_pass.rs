//! The stored position of a scrub pass.

use serde::{Deserialize, Serialize};
use stela_common::log::Position;
use stela_types::ids::{Offset, PartitionKey};

/// The progress of one pass over all data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ScrubPass {
    /// The cluster time at which the pass began, in milliseconds.
    pub(crate) began_at: u64,
    pub(crate) next: Cursor,
    /// The number of bytes that have been verified.
    pub(crate) bytes: u64,
    /// The number of corrupt records and files that have been found.
    pub(crate) corrupt: u64,
}

/// The data that a pass verifies next. Replicas are visited in the order of their keys, and runs in that of their IDs.
/// A pass may miss files that are written meanwhile, but those are read back from disk before they are used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Cursor {
    /// The log from `next` up to `end`, which is where it ended when the pass began.
    Log { next: Position, end: Position },
    /// The first replica with at least this key.
    Replica(PartitionKey),
    /// A chunk of a replica's file, or the start of the next file if that one is gone.
    File { key: PartitionKey, id: u64, chunk: usize },
    /// The entries of a replica from `next` to `last`.
    Entries { key: PartitionKey, next: Offset, last: Offset },
    /// The identity, the fences and the table definitions.
    StateFiles,
    /// Nothing remains.
    Finished,
}

impl Cursor {
    /// Returns the cursor of the replica that follows `key`.
    pub(crate) fn after_replica(key: PartitionKey) -> Self {
        match (key.pid.0.checked_add(1), key.tid.0.checked_add(1)) {
            (Some(pid), _) => Self::Replica(PartitionKey::new(key.tid.0, pid)),
            (None, Some(tid)) => Self::Replica(PartitionKey::new(tid, 0)),
            (None, None) => Self::StateFiles,
        }
    }
}
