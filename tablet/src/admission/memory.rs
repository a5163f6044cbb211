//! Decides which tables may still grow while the indexes exceed their memory limit.
//!
//! A table is rejected if it uses more than its max-min fair share of the limit. The other tables continue until they
//! have together grown by a tenth of the limit. The tables that exceeded their share in the first place do not count
//! towards that allowance, because they overshoot before a check stops them, and their followers cannot be stopped
//! here.
//!
//! Once half of the allowance is used, the tables that consumed it are rejected too, and the others get the second
//! half.
//!
//! For example, with a limit of 100 and tables of 10, 30 and 70, the fair share is 60. The third table is *large* and
//! is rejected. The other two are *small*, and have an *allowance* of 10 between them.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::TableId;

/// The small tables may exceed the limit by this fraction (1/n) of it.
const OVERSHOOT_DIVISOR: u64 = 10;

/// The tables whose puts are rejected for lack of memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum RejectedTables {
    #[default]
    None,
    Only(BTreeSet<TableId>),
    All,
}

impl RejectedTables {
    pub(crate) fn contains(&self, table: TableId) -> bool {
        match self {
            Self::None => false,
            Self::Only(tables) => tables.contains(&table),
            Self::All => true,
        }
    }
}

/// The history that bounds the overshoot.
#[derive(Debug, Default)]
pub(crate) struct MemoryPolicy {
    /// Whether the fully loaded indexes have been within the limit since the tablet started.
    has_fit: bool,
    excess: Option<Excess>,
}

/// The state at the time when the limit was exceeded.
#[derive(Debug)]
struct Excess {
    /// The tables that exceeded their share.
    large: BTreeSet<TableId>,
    /// The memory of the other tables.
    baseline: u64,
    /// The memory of each table.
    usage: BTreeMap<TableId, u64>,
    /// The tables that have since consumed the first half of the allowance.
    consumers: BTreeSet<TableId>,
}

impl MemoryPolicy {
    /// Returns the tables to reject, given the index memory of each. `is_loading` means that `usage` is incomplete.
    pub(crate) fn update(
        &mut self,
        usage: &BTreeMap<TableId, u64>,
        limit: u64,
        is_loading: bool,
    ) -> RejectedTables {
        let total: u64 = usage.values().sum();
        if total <= limit {
            self.has_fit |= !is_loading;
            self.excess = None;
            return RejectedTables::None;
        }

        let large = tables_above_fair_share(usage, limit);

        // While the tablet first loads its indexes, their usage is incomplete, so the excess is recorded anew.
        if is_loading && !self.has_fit {
            self.excess = None;
        }

        // A tablet that starts above the limit has no baseline, so that restarts do not renew the allowance.
        let excess = self.excess.get_or_insert_with(|| Excess {
            baseline: if self.has_fit { usage_without(usage, &large) } else { 0 },
            large: large.clone(),
            usage: usage.clone(),
            consumers: BTreeSet::new(),
        });

        let allowance = limit / OVERSHOOT_DIVISOR;
        let overshoot = total - limit;
        if overshoot <= allowance / 2 {
            return RejectedTables::Only(large);
        }

        // The small tables that have grown the most have consumed the first half of the allowance.
        let small = usage.iter().filter(|(tid, _)| !excess.large.contains(tid));
        let growths: BTreeMap<TableId, u64> = small
            .map(|(tid, bytes)| (*tid, bytes.saturating_sub(*excess.usage.get(tid).unwrap_or(&0))))
            .collect();
        if excess.consumers.is_empty() {
            excess.consumers = tables_above_fair_share(&growths, allowance / 2);
        }

        // The consumers also overshoot before a check stops them, which must not use up the second half.
        let consumed: u64 = excess.consumers.iter().filter_map(|tid| growths.get(tid)).sum();
        let exempt = excess.baseline + consumed.saturating_sub(allowance / 2);
        let growth = usage_without(usage, &excess.large).saturating_sub(exempt);
        if growth.min(overshoot) > allowance {
            RejectedTables::All
        } else {
            RejectedTables::Only(&large | &excess.consumers)
        }
    }
}

/// Returns the total memory of the tables that are not `excluded`.
fn usage_without(usage: &BTreeMap<TableId, u64>, excluded: &BTreeSet<TableId>) -> u64 {
    usage.iter().filter(|(tid, _)| !excluded.contains(tid)).map(|(_, bytes)| bytes).sum()
}

fn tables_above_fair_share(usage: &BTreeMap<TableId, u64>, limit: u64) -> BTreeSet<TableId> {
    let share = fair_share(usage.values().copied().collect(), limit);
    usage.iter().filter(|(_, bytes)| **bytes > share).map(|(tid, _)| *tid).collect()
}

/// Returns the max-min fair share: what the largest tables get if the smaller ones keep what they use.
fn fair_share(mut usage: Vec<u64>, limit: u64) -> u64 {
    usage.sort_unstable();
    let mut unassigned_bytes = limit;
    for (i, bytes) in usage.iter().enumerate() {
        let share = unassigned_bytes / (usage.len() - i) as u64;
        if *bytes > share {
            return share;
        }
        unassigned_bytes -= bytes;
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1000;

    fn update(policy: &mut MemoryPolicy, usage: &[u64], is_loading: bool) -> RejectedTables {
        policy.update(&(0..).map(TableId).zip(usage.iter().copied()).collect(), LIMIT, is_loading)
    }

    fn only(tables: &[u32]) -> RejectedTables {
        RejectedTables::Only(tables.iter().copied().map(TableId).collect())
    }

    /// Returns the policy of a tablet that has been within the limit.
    fn running() -> MemoryPolicy {
        let mut policy = MemoryPolicy::default();
        assert_eq!(update(&mut policy, &[LIMIT], false), RejectedTables::None);
        policy
    }

    #[test]
    fn only_tables_above_the_fair_share_are_rejected() {
        assert_eq!(update(&mut running(), &[1001], false), only(&[0]));
        assert_eq!(update(&mut running(), &[700, 350, 0, 0, 0], false), only(&[0]));
        assert_eq!(update(&mut running(), &[520, 1, 510], false), only(&[0, 2]));
    }

    #[test]
    fn small_tables_share_one_allowance_however_far_the_large_one_overshoots() {
        let mut policy = running();
        assert_eq!(update(&mut policy, &[3000, 200], false), only(&[0]));
        assert_eq!(update(&mut policy, &[4000, 240, 10], false), only(&[0]));
        assert_eq!(update(&mut policy, &[4000, 250, 50], false), only(&[0, 1, 2]));
        assert_eq!(update(&mut policy, &[4000, 250, 50, 50], false), only(&[0, 1, 2]));
        assert_eq!(update(&mut policy, &[4000, 250, 50, 51], false), RejectedTables::All);
        assert_eq!(update(&mut policy, &[749, 250, 50, 1], false), only(&[0]));
        assert_eq!(update(&mut policy, &[600, 250, 50, 1], false), RejectedTables::None);
    }

    #[test]
    fn a_second_growing_table_does_not_block_a_tiny_one() {
        let mut policy = running();
        assert_eq!(update(&mut policy, &[700, 300, 1], false), only(&[0]));
        assert_eq!(update(&mut policy, &[700, 402, 2], false), only(&[0, 1]));
    }

    #[test]
    fn a_restart_does_not_renew_the_allowance() {
        for (small, rejected) in [(100, only(&[1])), (101, RejectedTables::All)] {
            let mut policy = MemoryPolicy::default();
            assert_eq!(update(&mut policy, &[small, 0], true), RejectedTables::None);
            assert_eq!(update(&mut policy, &[small, 2000], false), rejected);
        }
    }
}
