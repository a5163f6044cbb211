//! The rules of a previous TTL that a leader could not log when the TTL was lengthened, as while too few replicas are
//! in sync. Its reads skip the rows that these rules select, and it logs them before any other entry.

use stela_storage::log::Position;
use stela_types::ids::{Epoch, Offset};

use super::Store;
use crate::expiry::ttl::ExpiryRules;

/// The rules of each index, and the place in the log at which they belong.
#[derive(Clone, Debug)]
pub struct UnloggedRules {
    /// The rules of each index.
    pub by_index: Vec<ExpiryRules>,
    /// The leader's epoch and its last offset. After any further entry, the rules could select rows that must be
    /// retained.
    pub after: (Epoch, Offset),
    /// The end of the tablet's log at that time. Applying an entry at or after this position discards the rules.
    pub log_end: Position,
}

impl Store {
    /// Returns the rules that reads apply in addition to the logged ones.
    #[must_use]
    pub fn unlogged_rules(&self) -> Option<&UnloggedRules> {
        self.unlogged_rules.as_deref()
    }

    /// Makes reads apply these rules until a later entry is applied.
    pub fn set_unlogged_rules(&mut self, rules: Option<UnloggedRules>) {
        self.unlogged_rules = rules.map(Box::new);
    }

    /// Forgets the rules if the entry at this position follows them.
    #[inline]
    pub(crate) fn pass_unlogged_rules(&mut self, position: Position) {
        self.unlogged_rules.take_if(|rules| position >= rules.log_end);
    }
}
