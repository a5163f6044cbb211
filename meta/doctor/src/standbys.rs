//! Interprets the state of replication between clusters, for the doctor, the console and `stela replication`.

use stela_proto::common::ReplicationRole;
use stela_proto::nameserver::{ShowReplicationReply, SiteRow, SiteTableRow};
use stela_types::units::age;

use crate::names::table_name;
use crate::quoting::quoted;

/// A standby that lags this much, and knows of nothing to fetch, has lost track of the primary.
const STALE_LAG_MS: u64 = 5000;

/// Returns whether the estimate of the bytes that a standby lacks is current. The standby itself learns of new writes
/// only while both its nameservers and its tablets reach the primary.
#[must_use]
pub fn is_backlog_known(status: &ShowReplicationReply, standby: &SiteRow) -> bool {
    if !standby.is_self {
        return true;
    }

    let reaches_primary = status.clusters.iter().any(|row| row.is_primary && row.connected);
    let is_current = standby.lag_ms.is_some_and(|lag_ms| lag_ms < STALE_LAG_MS);
    let can_fetch = standby.tables.iter().all(|table| table.problem.is_empty());
    reaches_primary && can_fetch && (is_current || standby.lag_bytes > 0)
}

/// Returns the alias of the primary if `role` is that of a standby.
#[must_use]
pub fn standby_of(role: ReplicationRole) -> Option<String> {
    (role.generation?.primary != role.cluster).then_some(role.primary_alias)
}

/// Describes the skew of another cluster's clock, if there is one.
#[must_use]
pub fn describe_skew(row: &SiteRow) -> Option<String> {
    let direction = if row.clock_skew_ms > 0 { "ahead of" } else { "behind" };
    let amount = age(row.clock_skew_ms.unsigned_abs());
    (row.clock_skew_ms != 0)
        .then(|| format!("the clock of {} is {amount} {direction} this cluster's", row.alias))
}

/// Returns the problem of a cluster, or else that of the first table that has one, or an empty string.
#[must_use]
pub fn first_problem(row: &SiteRow) -> String {
    if !row.problem.is_empty() {
        return row.problem.clone();
    }

    let describe = |table: &SiteTableRow| {
        format!("table {}: {}", table_name(&table.db, &table.name), table.problem)
    };
    let mut tables = row.diverged_tables().chain(&row.tables);
    tables.find(|table| !table.problem.is_empty()).map(describe).unwrap_or_default()
}

/// Returns the arguments of `stela` that repair a table from the cluster `from`.
#[must_use]
pub fn repair_arguments(db: &str, name: &str, from: &str) -> String {
    format!("replication repair --table {} --from {}", quoted(&table_name(db, name)), quoted(from))
}

/// On a primary, returns the standby with the most entries of a partition, and their number.
#[must_use]
pub fn best_standby<'a>(
    status: &'a ShowReplicationReply,
    db: &str,
    name: &str,
    pid: u32,
) -> Option<(&'a SiteRow, u64)> {
    let copies = status.standbys().filter(|standby| !standby.is_self).filter_map(|standby| {
        let table = standby.tables.iter().find(|table| table.db == db && table.name == name)?;
        let entries = table.commits.get(pid as usize).copied().unwrap_or(0);
        // An unreachable standby may have entries that this cluster has not heard of.
        (entries > 0 || !standby.connected).then_some((standby, entries))
    });
    copies.max_by_key(|(standby, entries)| (*entries, standby.connected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_unknown_without_contact_to_the_primary() {
        for (connected, lag_ms, lag_bytes, expected) in [
            (true, 100, 0, true),
            (true, 9000, 7, true),
            (true, 9000, 0, false),
            (false, 100, 0, false),
        ] {
            let clusters = vec![SiteRow { is_primary: true, connected, ..SiteRow::default() }];
            let status = ShowReplicationReply { clusters, ..Default::default() };
            let own =
                SiteRow { is_self: true, lag_ms: Some(lag_ms), lag_bytes, ..SiteRow::default() };
            assert_eq!(is_backlog_known(&status, &own), expected, "{own:?}");
        }
    }
}
