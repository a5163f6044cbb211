//! The console's summary of replication between clusters.

use serde::Serialize;
use stela_proto::common::ReplicationRole;
use stela_proto::nameserver::{ShowReplicationReply, SiteRow};

/// A standby that lags this much, and knows of nothing to fetch or has a problem, has lost track of the primary.
const STALE_LAG_MS: u64 = 5000;

/// The lag of a standby. A primary lists all of its standbys, and a standby lists itself.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub(super) struct StandbySummary {
    alias: String,
    is_self: bool,
    /// `null` until the first copy is complete.
    lag_ms: Option<u64>,
    lag_bytes: u64,
    /// If this is false, `lag_bytes` is only the last estimate.
    lag_bytes_known: bool,
}

pub(super) fn standbys(status: &ShowReplicationReply) -> Vec<StandbySummary> {
    let summaries = status.standbys().map(|row| StandbySummary {
        alias: row.alias.clone(),
        is_self: row.is_self,
        lag_ms: row.lag_ms,
        lag_bytes: row.lag_bytes,
        lag_bytes_known: is_backlog_known(status, row),
    });
    summaries.collect()
}

/// Returns whether the estimate of the bytes that a standby lacks is current. The standby itself learns of new writes
/// only while both its nameservers and its tablets reach the primary.
#[must_use]
pub fn is_backlog_known(status: &ShowReplicationReply, standby: &SiteRow) -> bool {
    if !standby.is_self {
        return true;
    }

    let reaches_primary = status.clusters.iter().any(|row| row.is_primary && row.connected);
    let is_current = standby.lag_ms.is_some_and(|lag_ms| lag_ms < STALE_LAG_MS);
    let is_fetching =
        standby.lag_bytes > 0 && standby.tables.iter().all(|table| table.problem.is_empty());
    reaches_primary && (is_current || is_fetching)
}

/// Returns the alias of the primary if `role` is that of a standby.
#[must_use]
pub fn standby_of(role: ReplicationRole) -> Option<String> {
    (role.generation?.primary != role.cluster).then_some(role.primary_alias)
}

#[cfg(test)]
mod tests {
    use stela_proto::common::ReplicationMode;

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

    #[test]
    fn standby_reports_only_its_own_lag() {
        let site =
            |alias: &str| SiteRow { alias: alias.into(), connected: true, ..SiteRow::default() };
        let clusters = vec![
            SiteRow { is_primary: true, connected: false, ..site("east") },
            site("north"),
            SiteRow { is_self: true, lag_ms: Some(45_000), lag_bytes: 7, ..site("west") },
        ];
        let status = ShowReplicationReply {
            mode: ReplicationMode::Standby.into(),
            clusters,
            ..Default::default()
        };
        assert_eq!(
            standbys(&status),
            [StandbySummary {
                alias: "west".into(),
                is_self: true,
                lag_ms: Some(45_000),
                lag_bytes: 7,
                lag_bytes_known: false
            }]
        );
    }
}
