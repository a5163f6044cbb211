//! A copy of the applied state in sled, which can always be rebuilt from the snapshot and the log.
//!
//! The copy uses a single tree. The key `m` holds the last applied entry, the membership, and a hash over all objects.
//! Objects are stored in chunks under `o` + object key + chunk number. A chunk is at most 3 KiB, so that sled never
//! creates a blob (D4).
//!
//! **Invariants**
//! * Each batch contains the changes of one or more applies together with the applied index (R31). A single background
//!   thread writes the batches, and no other thread uses sled (D9). Nothing waits for that thread.
//! * The copy is used at startup only if it opens, its hash matches, and its applied entry belongs to this log or its
//!   snapshot. A copy that is merely older than the snapshot is rewritten. A copy that is corrupt or belongs to another
//!   log is renamed, and the most recent such copy is kept.
//! * Hashes cover the stored bytes, as another version may encode the same object differently.
//! * Correctness does not depend on the copy. If sled fails, panics or hangs (as it does after a panic in one of its
//!   threads), the copy is abandoned until the next start, and a clean shutdown does not wait for it.
//! * The code works around these sled problems: flush does not sync, so the file is synced afterwards (D1);
//!   `flush_async` deadlocks and is not used (D2); a crash leaves `snap.*.generating` files, which are removed before
//!   opening (D3); a new directory is not synced, so it is created under a temporary name, synced and renamed (D5); and
//!   the background flusher is disabled (D8).

mod error;
mod format;
mod open;
#[cfg(test)]
mod tests;
mod write;

use stela_meta_state::object::{Key, Object};
use stela_meta_state::state::State;

use self::format::ObjectHashes;
pub(in crate::raft) use self::format::hash_of;
pub use self::open::{Fit, open};
pub use self::write::{CopyWriter, StateProvider, start};
use crate::raft::types::{LogId, StoredMembership};

const DIR: &str = "applied";
/// A marker file in an abandoned copy, which contains the reason.
const FAILURE_MARKER_FILE: &str = "failed";

/// The state together with its last applied entry and membership.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The state.
    pub state: State,
    /// The last applied entry.
    pub last: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
}

/// The changes of one apply.
pub struct Delta {
    /// The last entry applied.
    pub last: Option<LogId>,
    /// The membership.
    pub membership: StoredMembership,
    /// The changed objects, with `None` for a deletion.
    pub objects: Vec<(Key, Option<Object>)>,
}

/// An open sled database that holds the copy.
pub struct OpenCopy {
    db: sled::Db,
    sums: ObjectHashes,
}
