//! The expiry rules of a history. The oracle loses the rows that they select after every entry, by code that the
//! subject does not share. The subject frees those rows at random times.

use super::*;
use crate::entry::{Content, Entry, LoggedRules, PutCondition};
use crate::expiry::index_expiry::IndexExpiry;
use crate::expiry::ttl::ExpiryRules;
use crate::memtable::list;
use crate::write::expire::ExpiryCursor;

impl History<'_> {
    /// Applies an entry to the oracle, and returns its outcome.
    pub(super) fn apply_to_oracle(&mut self, at: Position, body: &Bytes) -> Applied {
        if let Some(logged) = LoggedRules::of_body(body) {
            self.rules = Some(logged.by_index());
            self.remove_selected_rows_from_oracle();
            self.oracle.take_skipped_rows();
            return Applied::Done;
        }

        // The rules also apply between the rows of a put, which matters only if the put searches for rows. The oracle
        // then needs them, and has no rows that they select when the put begins.
        let searches = match Entry::parse(body).unwrap().content() {
            Content::Rows(rows) => rows.when() != PutCondition::Always || rows.terms().is_some(),
            _ => false,
        };
        let rules = self.rules.iter().flatten().filter(|_| searches);
        for (expiry, rules) in self.oracle.expiry.iter_mut().zip(rules) {
            expiry.set_rules(rules.clone(), None);
        }
        let outcome = self.oracle.apply(&self.fixture.log, at, body).unwrap();
        self.oracle.expiry.fill_with(Default::default);

        self.remove_selected_rows_from_oracle();
        outcome
    }

    fn remove_selected_rows_from_oracle(&mut self) {
        for (memtable, rules) in self.oracle.memtables.iter_mut().zip(self.rules.iter().flatten()) {
            let is_selected = |position: u64, ts: u64| {
                rules.iter().any(|rule| ts <= rule.cutoff && position >= rule.position)
            };
            let first_selected = |list: &list::List| {
                let mut rows = (0..).zip(list.iter_from(0));
                rows.position(|(position, row)| is_selected(position, row.ts))
            };
            let keys = memtable.iter_from(b"");
            let selected =
                keys.filter_map(|(key, list)| Some((key.to_vec(), first_selected(list)?)));

            for (key, first) in selected.collect::<Vec<_>>() {
                memtable.change(&key, |list| list.remove(first..usize::MAX));
            }
        }
    }

    /// Changes some TTLs and logs their rules. The subject then sweeps some of its memtables.
    pub(super) fn set_rules(&mut self) {
        for _ in 0..self.rng.random_range(0..3) {
            self.change_ttl();
        }

        let indexes = 0..self.schema.indexes.len();
        let rules: Vec<_> = indexes.map(|index| self.subject.ttl_rules(index, self.now)).collect();
        for (index, (expiry, new)) in self.subject.expiry().iter().zip(&rules).enumerate() {
            for lifted in expiry.in_force().iter().filter(|rule| !new.cover(*rule)) {
                let is_stored = self.subject.may_have_expired_rows(index, &vec![lifted].into());
                self.coverage.lifted_rules[usize::from(lifted.position > 0)] +=
                    u64::from(is_stored);
            }
        }
        self.apply(&entry::Writer::expiry_rules(self.now, &rules));

        let mut next = Some(ExpiryCursor::default());
        while let Some(cursor) = next.filter(|_| self.rng.random_ratio(2, 3)) {
            (_, next) = self.subject.sweep_memtable(cursor, |_, _| ExpiryRules::default());
        }
    }

    /// Prepares the subject for a flush. A pass over its runs may stop early.
    pub(super) fn trim_subject(&mut self) {
        for index in 0..self.subject.runs().len() {
            let runs = self.subject.unsampled_runs(index, &ExpiryRules::default());
            runs.iter().for_each(|run| run.sample_times());
        }

        let finishes: bool = self.rng.random();
        self.subject.trim_memtable_keys(&|| false).unwrap();
        self.subject.trim_runs(&self.fixture.log, &|| finishes).unwrap();

        let has_pass = self.subject.expiry().iter().any(IndexExpiry::has_pass);
        assert!(!(finishes && has_pass));
        self.coverage.unfinished_passes += u64::from(has_pass);
    }

    /// Returns whether the subject claims to store no row that counts as removed in an index.
    pub(super) fn is_trimmed(&self, index: usize) -> bool {
        !self.subject.has_untrimmed_runs(index, &self.subject.expiry()[index].effective())
    }
}
