//! The entry of a large write, which is validated and encoded before it is queued. Under the shard's lock, that would
//! delay all other requests for hundreds of milliseconds.
//!
//! **Invariant**: the entry is used only if the table and the format level are still those for which it was encoded.

use bytes::Bytes;
use stela_engine::store::Store;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::split::KeySpace;

/// A larger write is encoded in advance. Its message is large enough to be handled on the bulk threads.
pub(crate) const MAX_SMALL_WRITE_BYTES: usize = 2 << 20;

/// The outcome of validating a write.
pub(crate) struct EncodedWrite {
    /// An empty store with the definition by which the write was validated.
    pub(crate) definition: Store,
    pub(crate) level: Level,
    pub(crate) body: Result<Bytes, Refusal>,
    /// The last key space that had all keys of the write, if a split has moved any of them.
    pub(crate) former_key_space: Option<KeySpace>,
    /// Whether the effect depends on the partition's entire key space.
    pub(crate) depends_on_key_space: bool,
}

impl EncodedWrite {
    /// Returns the body of the entry.
    ///
    /// # Errors
    /// Fails if the write is invalid. If the table or the level has changed, the error makes the client retry.
    pub(crate) fn body_for(&self, store: &Store, level: Level) -> Result<Bytes, Refusal> {
        let is_current = self.level == level
            && self.definition.table() == store.table()
            && self.definition.expires() == store.expires();
        if is_current { self.body.clone() } else { Err(Code::NotServing.into()) }
    }
}
