//! The console's summary of replication between clusters.

use serde::Serialize;
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::ShowReplicationReply;
use stela_standby::LAG_WARNING;

/// The lag of a standby. A primary lists all of its standbys, and a standby lists itself.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub(super) struct StandbySummary {
    alias: String,
    is_self: bool,
    /// `null` until the first copy is complete.
    lag_ms: Option<u64>,
    lag_bytes: u64,
}

pub(super) fn standbys(status: &ShowReplicationReply) -> Vec<StandbySummary> {
    let summaries = status.standbys().map(|row| StandbySummary {
        alias: row.alias.clone(),
        is_self: row.is_self,
        lag_ms: row.lag_ms,
        lag_bytes: row.lag_bytes,
    });
    summaries.collect()
}

/// Returns one sentence for each problem of the replication.
pub(super) fn problems(status: &ShowReplicationReply) -> Vec<String> {
    let paused = (status.mode() == ReplicationMode::Draining)
        .then(|| format!("Writes are paused for a switchover to {}.", status.successor));
    let unreachable = status.clusters.iter().filter(|row| !row.connected).map(|row| {
        format!(
            "The {} {} is unreachable.",
            if row.is_primary { "primary" } else { "standby" },
            row.alias
        )
    });
    let lagging =
        status.standbys().filter_map(|row| match row.lag_ms.map(|lag_ms| lag_ms / 1000) {
            None => Some(format!("The standby {} has no complete copy yet.", row.alias)),
            Some(lag_s) => (lag_s >= LAG_WARNING.as_secs())
                .then(|| format!("The standby {} lags by {lag_s} seconds.", row.alias)),
        });
    let diverged = status.standbys().filter(|row| row.diverged_tables().next().is_some());
    let diverged = diverged.map(|row| {
        format!("The standby {} has rows that the primary lacks, and needs a repair.", row.alias)
    });
    let repairing = status
        .repairs
        .first()
        .map(|repair| format!("A table is being repaired from {}.", repair.from));
    diverged.chain(repairing).chain(paused).chain(unreachable).chain(lagging).collect()
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::SiteRow;

    use super::*;

    #[test]
    fn standby_reports_its_own_lag_and_an_unreachable_primary() {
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
                lag_bytes: 7
            }]
        );
        assert_eq!(
            problems(&status),
            ["The primary east is unreachable.", "The standby west lags by 45 seconds."]
        );
    }
}
