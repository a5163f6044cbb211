//! The expiry rules at the end of a leader's log, which its store may not have applied yet.
//!
//! **Invariant**: the cached rules are those of the last such entry in the log or in the pending batch. They are
//! discarded whenever the log changes other than by this leader's own appends.

use stela_common::log::Log;
use stela_engine::entry::LoggedRules;
use stela_engine::expiry::ttl::ExpiryRules;
use stela_types::code::Code;
use stela_types::ids::Epoch;

use super::LocalReplica;

/// The rules of each index, and the epoch in which they are known to be the last ones.
pub(super) struct AppendedRules {
    epoch: Epoch,
    by_index: Vec<ExpiryRules>,
}

impl LocalReplica {
    /// Finds the rules at the end of the log, unless this leader knows them already.
    ///
    /// # Errors
    /// Fails if an entry that has not been applied cannot be read.
    #[inline]
    pub(crate) fn load_appended_rules(&mut self, log: &Log) -> Result<(), Code> {
        let epoch = self.core.epoch();
        if self.appended_rules.as_ref().is_some_and(|cache| cache.epoch == epoch) {
            return Ok(());
        }

        let mut by_index = match self.last_unapplied_rules(log)? {
            Some(by_index) => by_index,
            None => self.store.expiry().iter().map(|expiry| expiry.in_force().clone()).collect(),
        };
        while by_index.pop_if(|rules| rules.is_empty()).is_some() {}
        self.appended_rules = Some(AppendedRules { epoch, by_index });
        Ok(())
    }

    fn last_unapplied_rules(&self, log: &Log) -> Result<Option<Vec<ExpiryRules>>, Code> {
        for entry in self.entries.entries_after(self.applied).iter().rev() {
            let record = log.read(entry.at).map_err(|_| Code::NotServing)?;
            if let Some(rules) = LoggedRules::of_body(record.body()) {
                return Ok(Some(rules.by_index()));
            }
        }
        Ok(None)
    }

    /// Returns the [loaded](Self::load_appended_rules) rules of each index, up to the last one that has any.
    #[inline]
    pub(crate) fn appended_rules(&self) -> &[ExpiryRules] {
        self.appended_rules.as_ref().map_or(&[], |cache| &cache.by_index)
    }

    /// Records the rules of an entry that this leader appends, if it sets any.
    pub(crate) fn note_appended_entry(&mut self, body: &[u8]) {
        if let Some(rules) = LoggedRules::of_body(body) {
            let epoch = self.core.epoch();
            self.appended_rules = Some(AppendedRules { epoch, by_index: rules.by_index() });
        }
    }
}
