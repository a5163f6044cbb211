//! Evaluates a TTL to determine which rows of a key have expired.
//!
//! At a given time, every TTL amounts to at most two [rules](ExpiryRule). Rows always expire from the oldest end of a
//! list, so a row count describes the result completely.
//!
//! For example, "older than an hour *or* beyond the newest 10 rows" is two rules: one by age, whose position is 0, and
//! one by position, whose cutoff is `u64::MAX`. With *and*, it is a single rule that has both limits.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use stela_types::schema::TtlKind;
use stela_types::time_unit::Retention;

/// A key with up to this many rows is trimmed as soon as one row has expired.
const SHORT_LIST_ROWS: usize = 256;
/// A longer list is trimmed once it has more than one expired row for this many live ones.
const LIVE_ROWS_PER_EXPIRED_ROW: usize = 8;

/// Selects the rows that are both old enough and far enough from the newest row of their key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ExpiryRule {
    /// The newest timestamp that expires.
    pub cutoff: u64,
    /// The first position that expires, where 0 is the newest row.
    pub position: u64,
}

impl ExpiryRule {
    /// Returns the rule by which all rows up to a timestamp expire.
    #[must_use]
    pub fn by_age(cutoff: u64) -> Self {
        Self { cutoff, position: 0 }
    }

    /// Returns whether every row that expires by `other` also expires by this rule.
    fn covers(self, other: Self) -> bool {
        self.cutoff >= other.cutoff && self.position <= other.position
    }
}

/// A set of rules, any of which makes a row expire. They are sorted, and none covers another.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<ExpiryRule>", into = "Vec<ExpiryRule>")]
pub struct ExpiryRules(SmallVec<[ExpiryRule; 2]>);

impl ExpiryRules {
    /// Returns the rules of a TTL at the wall-clock time `now` (ms).
    #[inline]
    #[must_use]
    pub fn new(retention: &Retention, now: u64) -> Self {
        let ttl = retention.ttl;
        let mut rules = Self::default();
        if ttl.abs == 0 && ttl.lat == 0 {
            return rules;
        }

        let by_age = retention.cutoff(now).map(ExpiryRule::by_age);
        let by_count = (ttl.lat != 0).then_some(ExpiryRule { cutoff: u64::MAX, position: ttl.lat });
        match ttl.kind {
            TtlKind::Absolute => rules.extend(by_age),
            TtlKind::Latest => rules.extend(by_count),
            TtlKind::AbsOrLat => rules.extend(by_age.into_iter().chain(by_count)),
            TtlKind::AbsAndLat => {
                let both = by_age.zip(by_count);
                rules.extend(both.map(|(age, count)| ExpiryRule { cutoff: age.cutoff, ..count }));
            }
        }
        rules
    }

    /// Iterates over the rules.
    pub fn iter(&self) -> impl Iterator<Item = ExpiryRule> + Clone {
        self.0.iter().copied()
    }

    /// Returns whether no row expires.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the expiry of a row depends on the number of newer rows.
    #[inline]
    #[must_use]
    pub(crate) fn depend_on_position(&self) -> bool {
        self.iter().any(|rule| rule.position > 0)
    }

    /// Returns whether every row that expires by `rule` also expires by these rules.
    #[inline]
    #[must_use]
    pub fn cover(&self, rule: ExpiryRule) -> bool {
        self.iter().any(|own| own.covers(rule))
    }

    /// Returns whether every row that expires by `other` also expires by these rules.
    #[inline]
    #[must_use]
    pub fn cover_all(&self, other: &Self) -> bool {
        other.iter().all(|rule| self.cover(rule))
    }

    /// Returns the rules by which a row expires if it does so both by these and by `other`.
    #[must_use]
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let both = |a: ExpiryRule, b: ExpiryRule| ExpiryRule {
            cutoff: a.cutoff.min(b.cutoff),
            position: a.position.max(b.position),
        };
        self.iter().flat_map(|a| other.iter().map(move |b| both(a, b))).collect()
    }

    /// Returns the newest timestamp up to which rows expire regardless of their position.
    #[must_use]
    pub(crate) fn age_cutoff(&self) -> Option<u64> {
        self.iter().find(|rule| rule.position == 0).map(|rule| rule.cutoff)
    }

    /// Returns whether the row with this timestamp and position has expired.
    #[inline]
    #[must_use]
    pub fn is_expired(&self, ts: u64, position: u64) -> bool {
        self.cover(ExpiryRule { cutoff: ts, position })
    }

    /// Returns how many of the `len` rows of a key have not expired. `newer_than` counts the rows that are
    /// newer than a timestamp.
    #[inline]
    pub(crate) fn count_live<E>(
        &self,
        len: usize,
        mut newer_than: impl FnMut(u64) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let mut live = len;
        for rule in self.iter() {
            // A rule spares the first `position` rows or the rows newer than its cutoff, whichever are more.
            let protected = usize::try_from(rule.position).unwrap_or(usize::MAX);
            if protected < live {
                live = live.min(newer_than(rule.cutoff)?.max(protected));
            }
        }
        Ok(live)
    }
}

impl Extend<ExpiryRule> for ExpiryRules {
    fn extend<I: IntoIterator<Item = ExpiryRule>>(&mut self, rules: I) {
        for rule in rules {
            if !self.cover(rule) {
                self.0.retain(|own| !rule.covers(*own));
                let slot = self.0.partition_point(|own| *own < rule);
                self.0.insert(slot, rule);
            }
        }
    }
}

impl FromIterator<ExpiryRule> for ExpiryRules {
    fn from_iter<I: IntoIterator<Item = ExpiryRule>>(rules: I) -> Self {
        let mut set = Self::default();
        set.extend(rules);
        set
    }
}

impl From<Vec<ExpiryRule>> for ExpiryRules {
    fn from(rules: Vec<ExpiryRule>) -> Self {
        rules.into_iter().collect()
    }
}

impl From<ExpiryRules> for Vec<ExpiryRule> {
    fn from(rules: ExpiryRules) -> Self {
        rules.0.into_vec()
    }
}

/// Returns whether a sweep removes the expired rows of a key that has `live` unexpired ones among `len`. A long list is
/// trimmed only once enough rows have expired to justify the work.
pub(crate) fn should_trim(live: usize, len: usize) -> bool {
    let has_few_expired =
        len > SHORT_LIST_ROWS && live > 0 && len - live <= live / LIVE_ROWS_PER_EXPIRED_ROW;
    live < len && !has_few_expired
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stela_types::schema::Ttl;

    use super::*;
    use crate::memtable::list::{List, RowPointer};

    proptest! {
        #[test]
        fn agrees_with_the_definition_row_by_row(
            minutes in prop::collection::vec(0u64..12, 1..30), abs in 0u64..8, lat in 0u64..8, now in 0u64..14,
        ) {
            let mut list = List::new(RowPointer { ts: minutes[0] * 60_000, position: 0 });
            for minute in &minutes[1..] {
                list.insert(RowPointer { ts: minute * 60_000, position: 0 });
            }
            for kind in [TtlKind::Absolute, TtlKind::Latest, TtlKind::AbsAndLat, TtlKind::AbsOrLat] {
                let ttl = Retention::from(Ttl { kind, abs, lat });
                let now = now * 60_000;
                let expired: Vec<bool> =
                    (0u64..).zip(list.iter_from(0)).map(|(position, p)| ttl.expired(p.ts, position, now)).collect();
                let rules = ExpiryRules::new(&ttl, now);
                let by_rules = (0u64..).zip(list.iter_from(0)).map(|(position, p)| rules.is_expired(p.ts, position));
                prop_assert!(by_rules.eq(expired.iter().copied()), "{ttl:?} at {now}: {expired:?}");
                let live = list.count_live(&rules);
                prop_assert!(expired[..live].iter().all(|e| !e), "{ttl:?} at {now}: {expired:?}, {live}");
                prop_assert!(expired[live..].iter().all(|e| *e), "{ttl:?} at {now}: {expired:?}, {live}");
            }
        }
    }

    #[test]
    fn row_expires_exactly_at_the_age_limit() {
        let list = List::new(RowPointer { ts: 60_000, position: 0 });
        let absolute = Retention::from(Ttl { kind: TtlKind::Absolute, abs: 1, lat: 0 });
        let live_at = |now| list.count_live(&ExpiryRules::new(&absolute, now));
        assert_eq!([119_999, 120_000].map(live_at), [1, 0]);
    }
}
