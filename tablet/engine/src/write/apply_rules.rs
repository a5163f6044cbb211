//! Applies the entries that set [expiry rules](crate::expiry::index_expiry), and removes the rows of the rules that
//! they lift.
//!
//! Tightening a rule takes constant time for each run. Lifting a rule by position visits the keys of the memtable, and
//! all keys if the runs have not been [trimmed](super::trim) by that rule.

use stela_runs::DiskAccess;

use super::apply::Step;
use crate::entry::{LoggedRules, Rows};
use crate::expiry::ttl::ExpiryRules;
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, Removal};
use crate::store::Store;
use crate::store::progress::EntryProgress;

/// The number of keys of a memtable that one step of an entry visits.
const MEMTABLE_KEYS_PER_STEP: usize = 64;

impl Store {
    /// Applies the next step of an entry that sets the rules. Returns whether the entry is complete.
    pub(crate) fn set_expiry_rules(
        &mut self,
        step: Step<'_>,
        logged: LoggedRules<'_>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        let mut by_index = logged.by_index();
        by_index.resize_with(self.memtables.len(), ExpiryRules::default);

        for (index, rules) in by_index.into_iter().enumerate().skip(progress.items) {
            let lifted = self.expiry[index].lifted_by_position(&rules);
            if !self.remove_expired_rows(step, index, &lifted, progress)? {
                return Ok(false);
            }

            let oldest = self.oldest_time(index);
            self.expiry[index].set_rules(rules, oldest);
            self.remove_expired_runs(index);
            progress.finish_item();
        }
        Ok(true)
    }

    /// Marks the runs whose rows have all expired by age as dead, without reading them.
    fn remove_expired_runs(&mut self, index: usize) {
        let Some(cutoff) = self.expiry[index].in_force().age_cutoff() else { return };
        self.old_row_use[index].note_removal_up_to(cutoff);
        let runs = &mut self.runs[index];

        for number in 0..runs.layers().len() {
            let layer = &runs.layers()[number];
            if layer.live_rows() > 0 && *layer.run().times().end() <= cutoff {
                let rows = layer.run().rows();
                runs.remove(number, 0..rows);
                self.expiry[index].has_stale_key_count = true;
            }
        }
        runs.keys = runs.keys.min(runs.rows());
    }

    /// Removes the rows of each lifted rule by age that would hide a row of this put. Returns whether that is done.
    #[inline]
    pub(crate) fn clear_lifted_rules_for(
        &mut self,
        step: Step<'_>,
        put: Rows<'_>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        if !self.has_lifted_rules() {
            return Ok(true);
        }

        while let Some(index) = progress.cleared_index.or_else(|| self.first_index_hiding(put)) {
            progress.cleared_index = Some(index);
            let lifted: ExpiryRules = self.expiry[index].lifted_rule().into_iter().collect();
            if !self.remove_expired_rows(step, index, &lifted, progress)? {
                return Ok(false);
            }

            self.expiry[index].forget_lifted_rule();
            progress.cleared_index = None;
            progress.key = None;
        }
        Ok(true)
    }

    /// Returns whether any index may still store rows of a lifted rule.
    #[inline]
    pub(crate) fn has_lifted_rules(&self) -> bool {
        self.expiry.iter().any(|expiry| expiry.lifted_rule().is_some())
    }

    /// Returns an index in which only a lifted rule would hide a row of this put.
    fn first_index_hiding(&self, put: Rows<'_>) -> Option<usize> {
        let mut dimensions = put.flat_map(|row| row.dimensions);
        let hidden = dimensions.find(|dimension| {
            let expiry = &self.expiry[dimension.index];
            let is_selected = expiry.lifted_rule().is_some_and(|rule| dimension.ts <= rule.cutoff);
            is_selected && !expiry.in_force().is_expired(dimension.ts, 0)
        });
        hidden.map(|dimension| dimension.index)
    }

    /// Removes the rows that effective rules select from the next keys of an index, after `progress.key`. Returns
    /// whether all keys are done.
    fn remove_expired_rows(
        &mut self,
        step: Step<'_>,
        index: usize,
        rules: &ExpiryRules,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        if !self.may_have_expired_rows(index, rules) {
            return Ok(true);
        }

        let is_done = if self.has_untrimmed_runs(index, rules) {
            self.trim_next_keys(step, index, 0, rules, progress)?
        } else {
            let limit = MEMTABLE_KEYS_PER_STEP;
            self.trim_next_memtable_keys(step.access, index, rules, &mut progress.key, limit)?
        };
        if is_done {
            for rule in rules.iter() {
                self.expiry[index].mark_trimmed(rule);
            }
        }
        Ok(is_done)
    }

    /// Removes the expired rows of the next keys from the hash `from` on, after `progress.key`. Returns whether all
    /// keys are done.
    pub(crate) fn trim_next_keys(
        &mut self,
        step: Step<'_>,
        index: usize,
        from: u64,
        rules: &ExpiryRules,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        self.remove_from_keys(step, index, from..=u64::MAX, progress, |rows| {
            let expired = rows.count_live(rules)?..rows.count()?;
            Ok([expired])
        })
    }

    /// Removes the expired rows of up to `limit` keys of the memtable after `last_key`, and advances that. Rules by
    /// position also remove the rows of these keys from the runs. Returns whether all keys are done.
    pub(crate) fn trim_next_memtable_keys(
        &mut self,
        access: DiskAccess,
        index: usize,
        rules: &ExpiryRules,
        last_key: &mut Option<Vec<u8>>,
        limit: usize,
    ) -> Result<bool, ReadError> {
        let layers = if rules.depend_on_position() { self.runs[index].layers() } else { &[] };
        let mut rows = KeyRows::new(&[], None, layers, access);
        let finished_key = last_key.as_deref();
        let keys = self.memtables[index].iter_from(finished_key.unwrap_or_default());

        // All removals are planned before any is made, so a failed read changes nothing.
        let mut removals: Vec<(Vec<u8>, Removal)> = Vec::new();
        let mut visited_keys = 0;
        for (key, list) in keys.filter(|(key, _)| Some(*key) != finished_key).take(limit) {
            rows.select(key, Some(list));
            let expired = rows.count_live(rules)?..rows.count()?;
            if !expired.is_empty() {
                removals.push((key.to_vec(), rows.removal_of_ranges(&[expired])?));
            }
            visited_keys += 1;
        }
        if visited_keys > 0 {
            *last_key = Some(rows.key().to_vec());
        }
        drop(rows);

        for (key, removal) in removals {
            self.remove(index, &key, removal);
        }
        Ok(visited_keys < limit)
    }
}
