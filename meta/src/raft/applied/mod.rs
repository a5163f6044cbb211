//! The applied state in sled: a copy that can always be rebuilt.
//!
//! There is one tree. The key `m` holds the entry up to which the copy is applied, the membership, and a hash over all
//! objects. Keys of `o`, an object's key and a piece number hold the pieces of that object. A piece has at most 3 KiB,
//! so that sled never creates a blob (D4).
//!
//! **Invariants**
//! * Each batch includes the applied index (R31), and has the changes of one or more applies. One thread writes, and
//!   only this thread uses sled (D9). It runs behind, and nothing waits for it.
//! * The copy is used at start only if it opens, its hash is right, and its applied entry belongs to this log or its
//!   snapshot. A copy that is merely older than the snapshot is rewritten. A copy that is damaged or belongs to another
//!   log is renamed, and the last of these is kept.
//! * Hashes cover the stored bytes, as another version may encode the same object differently.
//! * Nothing depends on the copy. If sled fails, panics or does not answer (after a panic in one of its threads it
//!   waits for ever), the copy is abandoned until the next start, and a clean stop does not wait for it.
//! * Known faults of sled: its flush syncs nothing (D1: the file is synced afterwards), `flush_async` deadlocks (D2:
//!   not used), a crash leaves `snap.*.generating` (D3: removed before opening), a new directory is not synced (D5:
//!   created under another name, synced, renamed), a background flusher (D8: off).

mod error;
mod format;
mod open;
#[cfg(test)]
mod tests;
mod write;

use stela_meta_state::object::{Key, Object};
use stela_meta_state::state::State;

use self::format::Sums;
pub(super) use self::format::hash_of;
pub use self::open::{Fit, open};
pub use self::write::{Copy, Whole, start};
use super::types::{LogId, StoredMembership};

const DIR: &str = "applied";
/// A file in a copy that sled failed to write. It holds the reason.
const FAILED: &str = "failed";

/// A state, and the entry up to which it is applied.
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
    /// The objects that changed; `None`: deleted.
    pub objects: Vec<(Key, Option<Object>)>,
}

/// An open copy.
pub struct Stored {
    db: sled::Db,
    sums: Sums,
}
