//! The expiry rules that the log has set for one index, and how far this replica has acted on them.
//!
//! From format level 5, the leader logs rules instead of the keys that have expired rows (R42). While a rule is active,
//! every row that it selects counts as removed, including rows that are put later. No read or entry can observe such a
//! row, so each replica frees its space whenever that is cheapest.
//!
//! A rule *covers* another if it selects every row that the other selects: "timestamps up to 100" covers "up to 80".
//! When the log sets new rules that do not cover an old one, as after a TTL is extended, the old rule is *lifted*. The
//! rows that it selected must not reappear:
//! * A lifted rule by age keeps hiding its rows until they are gone. A put that it would hide removes them first.
//! * A lifted rule by position would hide more rows with every put, so the entry that lifts it removes its rows.
//!
//! The *effective* rules, which hide rows, are therefore the active rules plus the lifted rule by age. To *trim* the
//! runs is to mark their expired rows as dead. A *pass* trims all keys in hash order, and may span several flushes.
//!
//! **Invariants**
//! * The active rules are the same on all replicas. The other fields describe only this replica's files.
//! * The [effective](IndexExpiry::effective) rules cover `trimmed` and the rules of an unfinished pass.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::ttl::{ExpiryRule, ExpiryRules};

/// The state of expiry in one index. It is stored in snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IndexExpiry {
    /// The active rules, from the last entry that set any.
    in_force: ExpiryRules,
    /// The cutoff of a lifted rule by age, while rows up to it may still be stored.
    lifted_cutoff: Option<u64>,
    /// The rules for which the runs are fully trimmed: every row that they select there is already marked as dead.
    /// Positions are counted within the runs, so newer rows in the memtable can still make more rows expire.
    trimmed: ExpiryRules,
    /// The unfinished pass, if there is one.
    pass: Option<TrimPass>,
    /// Whether runs were dropped unread, so that the keys of the others must be counted again.
    pub has_stale_key_count: bool,
}

/// A walk over all keys of the runs, which marks expired rows as dead. It may span several flushes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct TrimPass {
    /// The rules that have been effective ever since the pass began. They are added to `trimmed` when it finishes.
    rules: ExpiryRules,
    /// The key hash at which the pass continues.
    next_hash: u64,
}

impl IndexExpiry {
    /// Returns the active rules.
    #[must_use]
    pub fn in_force(&self) -> &ExpiryRules {
        &self.in_force
    }

    /// Returns the rules that select the rows which are stored but count as removed.
    #[inline]
    #[must_use]
    pub(crate) fn effective(&self) -> ExpiryRules {
        let mut rules = self.in_force.clone();
        rules.extend(self.lifted_cutoff.map(ExpiryRule::by_age));
        rules
    }

    /// Returns the lifted rule by age whose rows may still be stored.
    #[inline]
    pub(crate) fn lifted_rule(&self) -> Option<ExpiryRule> {
        self.lifted_cutoff.map(ExpiryRule::by_age)
    }

    /// Returns the rules by position that `new_rules` lifts.
    pub(crate) fn lifted_by_position(&self, new_rules: &ExpiryRules) -> ExpiryRules {
        self.in_force.iter().filter(|rule| rule.position > 0 && !new_rules.cover(*rule)).collect()
    }

    /// Activates new rules. The rows of the [rules by position that they lift](Self::lifted_by_position) must be
    /// gone. `oldest` is a lower bound of the timestamps in the index.
    pub(crate) fn set_rules(&mut self, new_rules: ExpiryRules, oldest: Option<u64>) {
        // The old cutoff is kept only if the new rules would reveal rows up to it, and such rows may still be stored.
        let is_still_needed = |cutoff: &u64| {
            !new_rules.cover(ExpiryRule::by_age(*cutoff)) && oldest.is_some_and(|ts| ts <= *cutoff)
        };
        self.lifted_cutoff = self.effective().age_cutoff().filter(is_still_needed);

        self.in_force = new_rules;
        self.restrict_to_effective_rules();
    }

    /// Records that the rows of the lifted rule by age are gone.
    pub(crate) fn forget_lifted_rule(&mut self) {
        self.lifted_cutoff = None;
        self.restrict_to_effective_rules();
    }

    /// Limits what counts as trimmed to the effective rules. Later puts may add rows that any other rule selects, and
    /// those rows stay live.
    fn restrict_to_effective_rules(&mut self) {
        let effective = self.effective();
        self.trimmed = self.trimmed.intersection(&effective);
        debug_assert!(effective.cover_all(&self.trimmed), "only effective rules count as trimmed");

        if let Some(pass) = &mut self.pass {
            pass.rules = pass.rules.intersection(&effective);
        }
    }

    /// Records that the runs are fully trimmed for `rule`, which the effective rules must cover.
    pub(crate) fn mark_trimmed(&mut self, rule: ExpiryRule) {
        self.trimmed.extend([rule]);
    }

    /// Returns the timestamps at which rows of the runs may have expired by a rule, or `None` if there are none.
    pub(crate) fn untrimmed_times(&self, rule: ExpiryRule) -> Option<RangeInclusive<u64>> {
        // A trimmed rule that spares no more of the newest rows than `rule` has done the work up to its own cutoff.
        let stricter = self.trimmed.iter().filter(|trimmed| trimmed.position <= rule.position);
        let first = match stricter.map(|trimmed| trimmed.cutoff).max() {
            Some(cutoff) => cutoff.checked_add(1)?,
            None => 0,
        };
        (first <= rule.cutoff).then_some(first..=rule.cutoff)
    }

    /// Returns whether a pass has begun and is not finished.
    pub(crate) fn has_pass(&self) -> bool {
        self.pass.is_some()
    }

    /// Begins a pass unless one is running, and returns the key hash at which it continues.
    pub(crate) fn resume_pass(&mut self) -> u64 {
        let rules = self.effective();
        self.pass.get_or_insert(TrimPass { rules, next_hash: 0 }).next_hash
    }

    /// Records that the pass continues at this key hash, or that it is finished.
    pub(crate) fn advance_pass(&mut self, next_hash: Option<u64>) {
        let Some(pass) = self.pass.take() else { return };
        match next_hash {
            Some(next_hash) => self.pass = Some(TrimPass { next_hash, ..pass }),
            None => self.trimmed.extend(pass.rules.iter()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_age(cutoff: u64) -> ExpiryRules {
        [ExpiryRule::by_age(cutoff)].into_iter().collect()
    }

    #[test]
    fn a_lifted_cutoff_stays_in_effect_until_a_later_one_covers_it() {
        let mut expiry = IndexExpiry::default();
        expiry.set_rules(by_age(100), Some(5));

        expiry.set_rules(by_age(40), Some(5));
        assert_eq!(expiry.effective(), by_age(100));
        expiry.set_rules(ExpiryRules::default(), Some(5));
        assert_eq!(expiry.effective(), by_age(100));

        expiry.set_rules(by_age(100), Some(5));
        assert_eq!(expiry.lifted_rule(), None);
    }

    #[test]
    fn a_pass_proves_only_what_was_in_effect_throughout() {
        let mut expiry = IndexExpiry::default();
        expiry.set_rules(by_age(100), Some(5));
        expiry.resume_pass();
        expiry.advance_pass(Some(7));

        expiry.set_rules(by_age(40), None);
        expiry.set_rules(by_age(200), Some(5));
        assert_eq!(expiry.resume_pass(), 7);
        expiry.advance_pass(None);

        assert_eq!(expiry.untrimmed_times(ExpiryRule::by_age(200)), Some(41..=200));
    }
}
