//! Frees the rows that [count as removed](crate::expiry::index_expiry), at a cost that depends on what expires.
//!
//! * A sweep removes them from the memtable, without reading from disk.
//! * A flush omits them from its run. A row can exceed a limit by count only through a put to its key, so the flush
//!   also marks such rows as dead in the older runs.
//! * A flush continues a pass over all keys once an eighth of the rows in the runs may have expired. Each run estimates
//!   that from a sample of its timestamps, so an index in which nothing expires is not read.
//!
//! To *trim* is to free such rows. A *pass* trims the keys of an index in hash order, and can span several flushes.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use stela_runs::{DiskAccess, key_hash};
use stela_storage::log::Log;

use super::apply::Step;
use super::expire::{BUCKETS_PER_STEP, ExpiryCursor};
use crate::entry::ExpiryRange;
use crate::expiry::index_expiry::IndexExpiry;
use crate::expiry::ttl::{ExpiryRule, ExpiryRules};
use crate::rows::error::ReadError;
use crate::snapshot::{IndexRuns, Layer, RunFile};
use crate::store::Store;
use crate::store::key_count::estimate_keys;
use crate::store::progress::EntryProgress;

/// A pass begins once one in this many rows of the runs may have expired.
const ROWS_PER_EXPIRED_ROW: u64 = 8;
/// The number of keys that a flush trims between two checks whether it must stop.
const KEYS_PER_BATCH: usize = 4096;

/// Where the timestamps of a run lie, relative to some ranges of time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    Outside,
    Partial,
    Inside,
}

fn overlap(layer: &Layer, ranges: &[RangeInclusive<u64>]) -> Overlap {
    let (oldest, newest) = layer.run().times().into_inner();
    let touches = |range: &RangeInclusive<u64>| *range.start() <= newest && oldest <= *range.end();
    let contains = |range: &RangeInclusive<u64>| range.contains(&oldest) && range.contains(&newest);

    if layer.live_rows() == 0 || !ranges.iter().any(touches) {
        Overlap::Outside
    } else if ranges.iter().any(contains) {
        Overlap::Inside
    } else {
        Overlap::Partial
    }
}

/// Estimates the live rows of a run that lie in some ranges of time. Rows that are far larger than the others count
/// in proportion to their size. A run that needs a sample and has none counts as 0.
fn estimate_rows(layer: &Layer, ranges: &[RangeInclusive<u64>]) -> u64 {
    match overlap(layer, ranges) {
        Overlap::Outside => 0,
        Overlap::Inside => layer.live_rows(),
        Overlap::Partial => {
            let Some(sample) = layer.file.time_sample() else { return 0 };
            let is_counted = |row: u64, ts: u64| {
                !layer.is_dead(row) && ranges.iter().any(|range| range.contains(&ts))
            };
            let share = sample.weighted(sample.share_of_rows(is_counted), is_counted);
            let rows = (layer.run().rows() as f64 * share) as u64;
            rows.min(layer.live_rows())
        }
    }
}

impl Store {
    /// Returns the ranges of time in which rows of the runs may have expired by these rules.
    fn untrimmed_times(&self, index: usize, rules: &ExpiryRules) -> Vec<RangeInclusive<u64>> {
        rules.iter().filter_map(|rule| self.expiry[index].untrimmed_times(rule)).collect()
    }

    /// Returns whether the runs alone may have rows that have expired by these rules.
    pub(crate) fn has_untrimmed_runs(&self, index: usize, rules: &ExpiryRules) -> bool {
        let ranges = self.untrimmed_times(index, rules);
        self.runs[index].layers().iter().any(|layer| overlap(layer, &ranges) != Overlap::Outside)
    }

    /// Estimates the rows of the runs that may have expired by these rules.
    fn untrimmed_rows(&self, index: usize, rules: &ExpiryRules) -> u64 {
        let ranges = self.untrimmed_times(index, rules);
        self.runs[index].layers().iter().map(|layer| estimate_rows(layer, &ranges)).sum()
    }

    /// Returns the runs that need a sample of their timestamps, because some of their rows may have expired by these
    /// rules or by the effective ones.
    #[must_use]
    pub fn unsampled_runs(&self, index: usize, rules: &ExpiryRules) -> Vec<Arc<RunFile>> {
        let new_ranges = self.untrimmed_times(index, rules);
        let effective_ranges = self.untrimmed_times(index, &self.expiry[index].effective());
        let needs_sample = |layer: &&Layer| {
            let is_partial = [&new_ranges, &effective_ranges]
                .into_iter()
                .any(|ranges| overlap(layer, ranges) == Overlap::Partial);
            is_partial && layer.file.time_sample().is_none()
        };

        let layers = self.runs[index].layers().iter();
        layers.filter(needs_sample).map(|layer| layer.file.clone()).collect()
    }

    /// Returns whether these rules would remove more rows from the runs than the effective ones do.
    #[must_use]
    pub fn would_remove_run_rows(&self, index: usize, rules: &ExpiryRules) -> bool {
        let effective = self.expiry[index].effective();
        let is_newly_expired = |layer: &Layer| {
            let newest = *layer.run().times().end();
            layer.live_rows() > 0 && rules.is_expired(newest, 0)
        };

        let has_expired_run = self.runs[index].layers().iter().any(is_newly_expired);
        has_expired_run
            || self.untrimmed_rows(index, rules) > self.untrimmed_rows(index, &effective)
    }

    /// Returns whether the next flush continues or begins a pass.
    fn needs_pass(&self, index: usize) -> bool {
        let expiry = &self.expiry[index];
        let lifted: ExpiryRules = expiry.lifted_rule().into_iter().collect();
        let expired = self.untrimmed_rows(index, &expiry.effective());

        // The rows of a lifted rule are always worth a pass, and other expired rows only once there are enough of them.
        expiry.has_pass()
            || self.has_untrimmed_runs(index, &lifted)
            || (expired > 0 && expired * ROWS_PER_EXPIRED_ROW >= self.runs[index].rows())
    }

    /// Begins a pass over each index whose runs may have expired rows, however few they are.
    pub fn begin_trim_passes(&mut self) {
        for index in 0..self.runs.len() {
            if self.has_untrimmed_runs(index, &self.expiry[index].effective()) {
                self.expiry[index].resume_pass();
            }
        }
    }

    /// Returns whether a pass over any index has begun and is not finished.
    #[must_use]
    pub fn has_trim_pass(&self) -> bool {
        self.expiry.iter().any(IndexExpiry::has_pass)
    }

    /// Returns whether a flush has work to do in the runs of an index, even without new entries.
    #[must_use]
    pub fn needs_trimming(&self, index: usize) -> bool {
        let expiry = &self.expiry[index];
        let has_rules = !expiry.in_force().is_empty() || expiry.lifted_rule().is_some();
        let may_need_pass = has_rules || expiry.has_pass();
        expiry.has_stale_key_count || (may_need_pass && self.needs_pass(index))
    }

    /// Estimates the bytes of the runs that belong to dead rows, or to rows that have expired by age.
    #[must_use]
    pub fn reclaimable_bytes(&self) -> u64 {
        let mut bytes = 0;
        for (index, runs) in self.runs.iter().enumerate() {
            let cutoff = self.expiry[index].effective().age_cutoff();
            let by_age: ExpiryRules = cutoff.map(ExpiryRule::by_age).into_iter().collect();
            let ranges = self.untrimmed_times(index, &by_age);
            for layer in runs.layers() {
                let expired = estimate_rows(layer, &ranges) as f64;
                let share =
                    (layer.dead_share() + expired / layer.run().rows().max(1) as f64).min(1.0);
                let unused_bytes = (layer.file.file().bytes() as f64 * share) as u64;
                bytes += unused_bytes.saturating_sub(layer.foreign_bytes());
            }
        }

        // The runs of a deleted index stay in the snapshot until the next flush.
        let saved = self.snapshot.iter().flat_map(|snapshot| snapshot.runs());
        let purged = saved.zip(&self.runs).filter(|(_, current)| current.is_empty());
        let purged = purged.flat_map(|(saved, _)| saved.layers());
        bytes + purged.map(|layer| layer.file.file().bytes()).sum::<u64>()
    }

    /// Performs one step of a sweep of the memtables, at `cursor`, which frees only rows that count as removed. Returns
    /// whether the rules that `rules_of` gives for the index would remove further rows, and the next cursor.
    pub fn sweep_memtable(
        &mut self,
        cursor: ExpiryCursor,
        rules_of: impl Fn(&Self, usize) -> ExpiryRules,
    ) -> (bool, Option<ExpiryCursor>) {
        let index = cursor.index;
        let Some(expiry) = self.expiry.get(index) else { return (false, None) };
        let effective = expiry.effective();
        let mut rules = rules_of(self, index);
        rules.extend(effective.iter());

        let memtable = &mut self.memtables[index];
        if !memtable.may_have_expired_rows(&rules) {
            return (false, Some(cursor.continue_at(None)));
        }
        let (hashes, next) = memtable.find_expired(cursor.key_hash, BUCKETS_PER_STEP, &rules);
        let next = Some(cursor.continue_at(next));
        let Some(hashes) = hashes else { return (false, next) };

        memtable.expire(&hashes, &effective);
        let (remaining, _) = memtable.find_expired(cursor.key_hash, BUCKETS_PER_STEP, &rules);
        self.account_for_removals();
        (remaining.is_some(), next)
    }

    /// Removes the rows that count as removed from a range of keys in the memtable.
    pub fn sweep_memtable_range(&mut self, range: &ExpiryRange) {
        let index = usize::from(range.index);
        self.memtables[index].expire(&range.keys, &self.expiry[index].effective());
        self.account_for_removals();
    }

    /// Removes the rows that count as removed from the keys of the memtables. This must precede every
    /// [flush](Self::flush), and may wait for the disk.
    ///
    /// # Errors
    /// Fails if rows cannot be [read](ReadError::is_cause_of), or if `must_stop` returns `true`.
    pub fn trim_memtable_keys(&mut self, must_stop: &dyn Fn() -> bool) -> io::Result<()> {
        for index in 0..self.memtables.len() {
            let rules = self.expiry[index].effective();
            let mut last_key = None;

            // A rule by position counts the rows of a key in the runs too.
            let mut is_done = if rules.depend_on_position() {
                !self.may_have_expired_rows(index, &rules)
            } else {
                !self.memtables[index].may_have_expired_rows(&rules)
            };

            while !is_done {
                if must_stop() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let access = DiskAccess::Wait;
                is_done = self.trim_next_memtable_keys(
                    access,
                    index,
                    &rules,
                    &mut last_key,
                    KEYS_PER_BATCH,
                )?;
            }

            self.record_trimmed_rules(index);
        }
        Ok(())
    }

    /// Continues the passes that are due for as long as `should_continue` returns `true`, and corrects stale key
    /// counts. The [keys of the memtables](Self::trim_memtable_keys) must have been trimmed. This may wait for the
    /// disk.
    ///
    /// # Errors
    /// Fails if a run is corrupt.
    pub fn trim_runs(
        &mut self,
        log: &Log,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), ReadError> {
        for index in 0..self.memtables.len() {
            if !self.needs_trimming(index) {
                continue;
            }

            // Runs without live rows would only slow down the walks.
            let mut layers = self.runs[index].layers().to_vec();
            layers.retain(|layer| layer.live_rows() > 0);
            self.runs[index] = IndexRuns::new(layers, self.runs[index].keys);
            self.same_time_rows = None;

            if self.needs_pass(index) {
                self.continue_pass(Step { log, access: DiskAccess::Wait }, index, should_continue)?;
                self.record_trimmed_rules(index);
            }
            if self.expiry[index].has_stale_key_count {
                self.runs[index].keys = estimate_keys(&self.runs[index])?;
                self.expiry[index].has_stale_key_count = false;
            }
        }
        Ok(())
    }

    /// Advances the pass of an index by at least one step.
    fn continue_pass(
        &mut self,
        step: Step<'_>,
        index: usize,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), ReadError> {
        let rules = self.expiry[index].effective();
        let from = self.expiry[index].resume_pass();
        let mut progress = EntryProgress::default();

        let next_hash = loop {
            if self.trim_next_keys(step, index, from, &rules, &mut progress)? {
                break None;
            }

            // A pass resumes at a hash, so it must get beyond `from` before it stops, or it would never advance.
            let last_hash = progress.key.as_deref().map_or(from, key_hash);
            if last_hash > from && !should_continue() {
                break Some(last_hash);
            }
        };
        self.expiry[index].advance_pass(next_hash);
        Ok(())
    }

    /// Records the effective rules by which no row has expired, given that the keys of the memtable have been trimmed.
    fn record_trimmed_rules(&mut self, index: usize) {
        for rule in self.expiry[index].effective().iter() {
            if self.has_untrimmed_runs(index, &[rule].into_iter().collect()) {
                continue;
            }
            self.expiry[index].mark_trimmed(rule);
        }

        let lifted: ExpiryRules = self.expiry[index].lifted_rule().into_iter().collect();
        if !lifted.is_empty() && !self.has_untrimmed_runs(index, &lifted) {
            self.expiry[index].forget_lifted_rule();
        }
    }
}
