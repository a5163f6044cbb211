//! Accounts for the quotas of databases: sums their stored bytes, and divides their write rates among the tablets that
//! lead their partitions. The tablets enforce the resulting grants.
//!
//! This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use stela_meta_state::observed::Observed;
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::ids::TabletId;
use stela_types::quota::Quota;

/// The shares of all idle tablets add up to at most the write rate divided by this number. They cover a tablet's first
/// writes, until it has reported its demand.
const IDLE_SHARE_DIVISOR: u64 = 20;

/// The usage of the databases that have a quota.
#[derive(Debug, Default)]
pub struct Quotas {
    /// The write rate that each tablet last reported, by database.
    demands: BTreeMap<TabletId, BTreeMap<String, u64>>,
    /// The accounts by database, or `None` until the tablets have had time to report.
    accounts: Option<BTreeMap<String, Account>>,
}

#[derive(Debug, Default)]
struct Account {
    quota: Quota,
    stored_bytes: u64,
    /// The write rate of each tablet that leads a partition of the database.
    shares: BTreeMap<TabletId, u64>,
}

impl Quotas {
    pub(super) fn record_demands(&mut self, tablet: TabletId, demands: &[pb::WriteDemand]) {
        let has_quota =
            |db: &String| self.accounts.as_ref().is_some_and(|accounts| accounts.contains_key(db));
        let demands = demands.iter().filter(|demand| has_quota(&demand.db));
        let demands = demands.map(|demand| (demand.db.clone(), demand.bytes_per_second)).collect();
        self.demands.insert(tablet, demands);
    }

    /// Recomputes the accounts from the latest reports.
    pub(super) fn update(&mut self, state: &State, observed: &Observed) {
        self.demands.retain(|tablet, _| state.is_healthy(*tablet));

        // A database's write rate is divided among the tablets that lead its partitions.
        let mut leaders: BTreeMap<&str, BTreeSet<TabletId>> =
            state.quotas().map(|(db, _)| (db, BTreeSet::new())).collect();
        for table in state.tables.values().filter(|table| table.hidden.is_none()) {
            if let Some(leaders) = leaders.get_mut(table.db.as_str()) {
                leaders
                    .extend(state.partitions_of(table.tid).map(|(_, partition)| partition.leader));
            }
        }

        let stored = observed.stored_bytes(state);
        let accounts = state.quotas().map(|(db, quota)| {
            let demand = |tablet: TabletId| self.demands.get(&tablet)?.get(db).copied();
            let demands = leaders
                .get(db)
                .into_iter()
                .flatten()
                .map(|tablet| (demand(*tablet).unwrap_or(0), *tablet));
            let shares = divide_rate(quota.write_bytes_per_second, demands.collect());
            let stored_bytes = stored.get(db).copied().unwrap_or(0);
            (db.to_owned(), Account { quota, stored_bytes, shares })
        });
        self.accounts = Some(accounts.collect());
    }

    /// Returns the grants of a tablet, or `None` if they are not known yet and the tablet must keep its previous ones.
    #[must_use]
    pub fn grants(&self, tablet: TabletId) -> Option<pb::QuotaGrants> {
        let grants = self.accounts.as_ref()?.iter().map(|(db, account)| {
            let Quota { max_bytes, write_bytes_per_second: rate } = account.quota;

            // A tablet that has just taken over a partition starts with an even share.
            let even_share = rate / account.shares.len().max(1) as u64;
            let share = account.shares.get(&tablet).copied().unwrap_or(even_share);
            pb::QuotaGrant {
                db: db.clone(),
                quota: Some(account.quota.into()),
                full: max_bytes != 0 && account.stored_bytes >= max_bytes,
                share_bytes_per_second: if rate == 0 { 0 } else { share.max(1) },
            }
        });
        Some(pb::QuotaGrants { grants: grants.collect() })
    }
}

/// Divides a rate max-min fairly: no tablet gets more than its demand while another's is unmet. The remainder is split
/// evenly, so that demands can grow.
fn divide_rate(rate: u64, mut demands: Vec<(u64, TabletId)>) -> BTreeMap<TabletId, u64> {
    let count = demands.len().max(1) as u64;

    // The smallest demands are served first, so that what they leave goes to the larger ones.
    demands.sort_unstable();
    let mut remaining = rate;
    let mut shares = BTreeMap::new();
    for ((demand, tablet), unserved) in demands.into_iter().zip((1..=count).rev()) {
        let share = demand.max(rate / IDLE_SHARE_DIVISOR / count).min(remaining / unserved);
        remaining -= share;
        shares.insert(tablet, share);
    }

    for share in shares.values_mut() {
        *share += remaining / count;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_write_rate_follows_the_demand() {
        let shares = |demands: [u64; 3]| -> Vec<u64> {
            let demands = demands.into_iter().zip((1..).map(TabletId)).collect();
            divide_rate(6_000, demands).into_values().collect()
        };
        assert_eq!(shares([0, 0, 0]), [2_000; 3]);
        assert_eq!(shares([u64::MAX, 9_000, 9_000]), [2_000; 3]);
        assert_eq!(shares([9_000, 0, 0]), [5_800, 100, 100]);
        assert_eq!(shares([9_000, 1_000, 9_000]), [2_500, 1_000, 2_500]);
        assert_eq!(shares([2_000, 500, 500]), [3_000, 1_500, 1_500]);
    }
}
