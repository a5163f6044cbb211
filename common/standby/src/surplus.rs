//! Decides what happens to the data that a cluster has and the cluster that it copies lacks (X15).
//!
//! **Invariant**: replication rewinds or replaces a partition, and drops a table or changes its TTL, only as
//! [`Surplus::disposal`] permits.

use serde::{Deserialize, Serialize};
use stela_types::ids::Offset;

use crate::history::History;

/// The reason why the other cluster lacks data that this one has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Surplus {
    /// The other cluster lacks no row.
    Nothing,
    /// A user has removed the data on the primary.
    Removed,
    /// An operator has given up the data by confirming a failover.
    Abandoned,
    /// No user or operator has decided to remove the data, so this may be its last copy.
    Unexplained,
}

/// The action that a cluster takes for a [`Surplus`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disposal {
    /// The cluster follows the other one.
    Discard,
    /// The cluster saves the data to `lost+found`, and then follows the other one.
    Save,
    /// The cluster keeps the data, and stops following the table until an operator orders a repair.
    Keep,
}

/// A difference in the primary's catalog that would remove rows from a standby's table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Conflict {
    /// The catalog lacks the table.
    Missing,
    /// The primary's columns or indexes cannot result from changes to the standby's.
    Definition,
    /// An index has another TTL on the primary.
    Ttl,
    /// The table is dropped on the primary.
    Dropped,
}

/// The state of a standby's table that has a [`Conflict`].
#[derive(Clone, Copy, Debug)]
pub struct TableFacts {
    /// Whether the standby has already dropped the table.
    pub is_dropped: bool,
    /// Whether the primary had the standby's version of the table, so that a user has caused the conflict.
    pub was_known: bool,
    /// Whether the table may have writes that the primary never had, as after a failover.
    pub may_have_lost_writes: bool,
}

impl Surplus {
    /// Explains the entries of `log` that `source` lacks.
    #[must_use]
    pub fn of_log(log: &History, source: &History) -> Self {
        let common = log.verified_offset(source);
        if !log.has_data_after(common) {
            return Self::Nothing;
        }

        // A cluster that was promoted without a copy of the partition has nothing in common with the others.
        let had_copy = common > Offset(0);
        let forks_at_failover = log.fails_over_after(common) || source.fails_over_after(common);
        let is_superseded = log.lineage_at(log.last()) < source.lineage_at(source.last());
        if had_copy && forks_at_failover && is_superseded {
            Self::Abandoned
        } else {
            Self::Unexplained
        }
    }

    /// Explains the rows that a standby would lose by following the primary's catalog.
    #[must_use]
    pub fn of_table(conflict: Conflict, facts: TableFacts) -> Self {
        let is_deliberate =
            facts.is_dropped || (facts.was_known && conflict != Conflict::Definition);
        match conflict {
            _ if !is_deliberate => Self::Unexplained,
            // There is no log left to compare the table with.
            Conflict::Missing | Conflict::Definition if facts.may_have_lost_writes => {
                Self::Abandoned
            }
            _ => Self::Removed,
        }
    }

    /// Decides what happens to the data. `has_consent` is set if an operator has chosen the other cluster's version.
    #[must_use]
    pub fn disposal(self, has_consent: bool) -> Disposal {
        match self {
            Self::Nothing | Self::Removed => Disposal::Discard,
            Self::Abandoned => Disposal::Save,
            Self::Unexplained if has_consent => Disposal::Save,
            Self::Unexplained => Disposal::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::tests::history;

    #[test]
    fn only_a_failover_with_a_copy_explains_missing_entries() {
        let surplus = |log, source| Surplus::of_log(&history(log), &history(source));
        assert_eq!(surplus("0..", "0...1"), Surplus::Nothing);
        assert_eq!(surplus("0.1s", "0.2."), Surplus::Nothing, "markers have no rows");
        assert_eq!(surplus("0...", "0.f."), Surplus::Abandoned);
        assert_eq!(surplus("0.f.", "0..ff"), Surplus::Abandoned, "two standbys were promoted");
        assert_eq!(surplus("0...", "0.1."), Surplus::Unexplained, "an unclean election");
        assert_eq!(surplus("0.1.", "0.r.."), Surplus::Unexplained, "a rollback");
        assert_eq!(surplus("0.r", "0."), Surplus::Unexplained, "a rollback of the upgrade");
        assert_eq!(surplus("0...", "0.1f"), Surplus::Unexplained, "a loss before the failover");
        assert_eq!(surplus("0...", "f."), Surplus::Unexplained, "a promotion without a copy");
    }
}
