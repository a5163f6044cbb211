//! Makes a standby the primary: by a switchover, which loses nothing, or by a failover.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use stela_client::Admin;
use stela_doctor::names::table_name;
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{PartitionRow, ShowReplicationReply};

use super::{fetch_status, retry_while_behind, status};
use crate::admin::{Cluster, confirm, quoted, with_prefix};
use crate::print::Answer;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The progress of a switchover to one cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// The switchover has not started, or was aborted.
    NotRunning,
    /// The primary has paused writes, and is waiting for the successor to catch up.
    Draining,
    /// The old primary has handed over, but the successor has not confirmed that.
    HandedOver,
    Complete,
}

fn progress(reply: &ShowReplicationReply, successor: &str) -> Progress {
    match reply.clusters.iter().find(|row| row.is_primary && row.alias == successor) {
        Some(primary) if primary.follows => Progress::Complete,
        Some(_) => Progress::HandedOver,
        None if reply.successor == successor => Progress::Draining,
        None => Progress::NotRunning,
    }
}

/// Starts a switchover to `alias`, unless it has started before, and waits for its end.
pub(super) async fn switch_over(cluster: &Cluster, alias: &str) -> Result<ExitCode> {
    let admin = cluster.connect().await?.admin();
    if progress(&fetch_status(&admin).await?, alias) == Progress::NotRunning {
        warn_of_dropped_tables(&admin).await;
        retry_while_behind(&admin, &Change::Switchover(alias.to_owned()))
            .await
            .map_err(with_prefix("cannot start the switchover"))?;
    }

    // The clusters carry out the switchover themselves, so the command only watches it.
    let deadline = Instant::now() + Duration::from_secs(cluster.timeout);
    loop {
        let is_late = Instant::now() >= deadline;
        match progress(&fetch_status(&admin).await?, alias) {
            Progress::Complete => {
                return cluster.print_answer(&Answer::done(format!("{alias} is the primary")));
            }
            Progress::NotRunning => bail!(
                "the switchover was aborted before {alias} had caught up, and nothing was lost: see stela replication status"
            ),
            Progress::Draining if is_late => bail!(
                "{alias} has not caught up yet, and writes are paused: repeat this command to keep waiting, or give --abort"
            ),
            Progress::HandedOver if is_late => bail!(
                "{alias} is to be the primary, but has not confirmed that: restore the connection between the clusters, or run stela replication failover on one of them"
            ),
            Progress::Draining | Progress::HandedOver => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Names the dropped tables for which a switchover does not wait, because their tablets are down.
async fn warn_of_dropped_tables(admin: &Admin) {
    // If the nameservers fail, so does the switchover.
    let dropped = admin.show_dropped().await.map(|reply| reply.tables).unwrap_or_default();
    for row in dropped {
        if let Some(table) = row.table.as_ref().filter(|table| table.stream != 0)
            && !row.partitions.iter().all(PartitionRow::accepts_writes)
        {
            crate::eprint_status(&format!(
                "the dropped table {} is unavailable, so the new primary may lack its last rows: before an undrop, start its tablets and run stela lost list here",
                table_name(&table.db, &table.name)
            ));
        }
    }
}

/// Shows up to what time each table is complete, and promotes the standby after a confirmation.
pub(super) async fn fail_over(cluster: &Cluster, yes: bool) -> Result<ExitCode> {
    let admin = cluster.connect().await?.admin();
    let reply = fetch_status(&admin).await?;
    ensure!(
        reply.mode() == ReplicationMode::Standby,
        "this cluster is not a standby: give only the nameservers of the standby that should become the primary"
    );

    cluster.print_answer(&Answer::table(status::tables(&reply)))?;
    for warning in failover_warnings(&reply) {
        crate::eprint_status(&warning);
    }
    if !confirm(
        "This cluster will become the primary, and may lack the writes after these times.",
        yes,
    )? {
        bail!("nothing was changed");
    }

    let promoted =
        admin.change_replication(Change::Failover(reply.generation.unwrap_or_default())).await;
    promoted.map_err(with_prefix("cannot fail over"))?;
    suggest_index_checks(&admin).await;
    cluster.print_answer(&Answer::done(
        "this cluster is the primary; once the old one has returned, run stela lost list there",
    ))
}

/// Names the clusters that have more than this standby, or that may have.
fn failover_warnings(reply: &ShowReplicationReply) -> Vec<String> {
    let is_following =
        reply.standbys().all(|own| stela_doctor::standbys::first_problem(own).is_empty());
    let primary = reply.clusters.iter().find(|row| row.is_primary && row.connected);
    if is_following && let Some(primary) = primary {
        return vec![format!(
            "the primary, {}, is still reachable; a switchover would lose nothing",
            primary.alias
        )];
    }

    let describe_unlisted = |alias| {
        format!(
            "the standby {alias} was added while this one was unreachable, so it is probably further ahead"
        )
    };
    let mut warnings: Vec<String> = reply.unlisted.iter().map(describe_unlisted).collect();
    for other in reply.clusters.iter().filter(|row| !row.is_primary && !row.is_self) {
        let alias = &other.alias;
        let tables = reply
            .standbys()
            .flat_map(|own| &own.tables)
            .filter(|table| table.ahead.contains(alias));
        let mut names: Vec<String> =
            tables.map(|table| table_name(&table.db, &table.name)).collect();
        if other.has_more_tables {
            names.push("tables that this cluster lacks".to_owned());
        }

        if !names.is_empty() {
            warnings.push(format!(
                "the standby {alias} is further ahead in {}; a failover there may lose less",
                names.join(", ")
            ));
        } else if !other.connected {
            warnings.push(format!("the standby {alias} is unreachable, and may be further ahead"));
        }
    }
    warnings
}

/// Prints the commands that complete the rows of which only some partitions had arrived. The failover has succeeded
/// even if the tables cannot be listed.
async fn suggest_index_checks(admin: &Admin) {
    let rows = admin.show_table("", "", true).await.unwrap_or_default().tables;
    let tables = rows.into_iter().filter_map(|row| row.table);
    for table in tables
        .filter(|table| table.stream != 0 && table.indexes.len() > 1 && table.partition_num > 1)
    {
        let name = quoted(&table_name(&table.db, &table.name));
        crate::eprint_status(&format!(
            "the last rows may be in only some indexes; run stela table check-indexes {name} --repair"
        ));
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::SiteRow;

    use super::*;

    #[test]
    fn switchover_is_complete_only_once_the_successor_has_confirmed_it() {
        let seen = |primary: &str, follows, successor: &str| {
            let clusters = vec![SiteRow {
                alias: primary.into(),
                is_primary: true,
                follows,
                ..SiteRow::default()
            }];
            progress(
                &ShowReplicationReply {
                    clusters,
                    successor: successor.into(),
                    ..Default::default()
                },
                "west",
            )
        };
        assert_eq!(seen("east", true, ""), Progress::NotRunning);
        assert_eq!(seen("east", true, "north"), Progress::NotRunning);
        assert_eq!(seen("east", true, "west"), Progress::Draining);
        assert_eq!(seen("west", false, ""), Progress::HandedOver);
        assert_eq!(seen("west", true, ""), Progress::Complete);
    }
}
