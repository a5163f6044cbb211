//! The console's summary of replication between clusters.

use serde::Serialize;
use stela_doctor::standbys::is_backlog_known;
use stela_proto::nameserver::ShowReplicationReply;

/// The lag of a standby. A primary lists all of its standbys, and a standby lists itself.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub(super) struct StandbySummary {
    alias: String,
    is_self: bool,
    /// `null` until the first copy is complete.
    lag_ms: Option<u64>,
    /// `null` unless `lag_bytes_known` is true.
    lag_bytes: Option<u64>,
    lag_bytes_known: bool,
}

pub(super) fn standbys(status: &ShowReplicationReply) -> Vec<StandbySummary> {
    let summaries = status.standbys().map(|row| StandbySummary {
        alias: row.alias.clone(),
        is_self: row.is_self,
        lag_ms: row.lag_ms,
        lag_bytes: is_backlog_known(status, row).then_some(row.lag_bytes),
        lag_bytes_known: is_backlog_known(status, row),
    });
    summaries.collect()
}

#[cfg(test)]
mod tests {
    use stela_proto::common::ReplicationMode;
    use stela_proto::nameserver::SiteRow;

    use super::*;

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
                lag_bytes: None,
                lag_bytes_known: false
            }]
        );
    }
}
