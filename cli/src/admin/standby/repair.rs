//! `stela replication repair`: replaces a table, or some of its partitions, with the version of another cluster.
//!
//! The *source* is the cluster whose version is kept (`--from`), and the *target* is the one that is overwritten. The
//! command may be run against either. The clusters copy the rows themselves, so it only starts and watches the repair.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::{Admin, Client, Code};
use stela_doctor::names::table_name;
use stela_doctor::standbys::{best_standby, repair_arguments};
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{
    RepairRow, RepairTable, ShowReplicationReply, SiteRow, SiteTableRow,
};
use stela_terminal::table_name::{QualifiedName, Scope, TableName};

use super::{fetch_status, retry_while_behind};
use crate::admin::elect_all::longest;
use crate::admin::{Cluster, confirm, quoted, with_prefix};
use crate::print::Answer;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of the command.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    /// The table to repair
    #[arg(long, value_name = "DB/TABLE")]
    table: String,
    /// The cluster whose version is kept
    #[arg(long, value_name = "ALIAS", required_unless_present = "cancel")]
    from: Option<String>,
    /// Repair only these partitions
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    partition: Vec<u32>,
    /// Cancel the repair that is overwriting this cluster's table
    #[arg(long, conflicts_with_all = ["from", "partition"])]
    cancel: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// The unclean election of a replica that will receive the standby's rows.
struct Election {
    pid: u32,
    endpoint: String,
    /// The version of the state from which the replica was chosen. The election fails if that state has changed.
    version: u64,
}

/// Returns the sentence with which an unclean election offers a repair instead, if a standby may have more than the
/// `own_entries` of the elected replica.
pub(crate) fn offer(
    status: &ShowReplicationReply,
    db: &str,
    name: &str,
    pid: u32,
    own_entries: u64,
) -> Option<String> {
    let (standby, entries) = best_standby(status, db, name, pid)?;
    if standby.connected && entries <= own_entries {
        return None;
    }
    let state = if standby.connected {
        format!("has {entries} entries")
    } else {
        "is unreachable, and may have more entries".to_owned()
    };

    Some(format!(
        "The standby {} {state} of {} {pid}. To get them back, run: stela {}",
        standby.alias,
        table_name(db, name),
        repair_arguments(db, name, &standby.alias)
    ))
}

/// Starts a repair, unless it is running, and waits for its end.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let Args { table, from, partition, cancel, yes, cluster } = args;
    let client = cluster.connect().await?;
    let status = fetch_status(&client.admin()).await?;
    let (db, name) = find_table(&status, &table)?;
    let request =
        RepairTable { db, name, from: from.unwrap_or_default(), partitions: partition, cancel };
    if cancel {
        let done = format!("the repair of {table} was canceled");
        return super::apply(&cluster, Change::Repair(request), "cannot cancel the repair", done)
            .await;
    }

    // All further requests go to the target, which need not be the cluster that `--nameservers` names.
    let target = find_target(&status, &request)?;
    let target_client = if target.is_self { client } else { cluster.connect_to(target).await? };
    let admin = target_client.admin();
    let target_status = fetch_status(&admin).await?;
    let elections = plan_elections(&admin, &target_status, &request).await?;
    if !confirm(&prompt(&request, target, &elections), yes)? {
        bail!("nothing was changed");
    }

    // The repair must start before the elections, so that an elected replica accepts no write until it has the rows.
    if running_repair(&target_status, &request).is_none_or(|repair| repair.from != request.from) {
        let started = retry_while_behind(&admin, &Change::Repair(request.clone())).await;
        ensure!(
            !started.as_ref().is_err_and(|refusal| refusal.code == Code::Malformed),
            "the nameservers of {} do not support repairs: upgrade all clusters, and let their format level rise",
            target.alias
        );
        started.map_err(with_prefix("cannot start the repair"))?;
    }
    for Election { pid, endpoint, version } in &elections {
        let elected = admin.elect(&request.db, &request.name, *pid, endpoint, *version).await;
        elected
            .map_err(with_prefix("the repair is waiting for a leader, so repeat this command"))?;
    }

    wait(&admin, &request, Duration::from_secs(cluster.timeout)).await?;
    cluster.print_answer(&Answer::done(conclusion(&target_client, &request, target).await))
}

/// Returns the database and the name of a table that any of the clusters has.
fn find_table(status: &ShowReplicationReply, text: &str) -> Result<(String, String)> {
    let listed =
        status.clusters.iter().flat_map(|row| &row.tables).map(|table| (&table.db, &table.name));
    let tables = listed.chain(status.repairs.iter().map(|repair| (&repair.db, &repair.name)));
    let exists =
        |candidate: QualifiedName<'_>| tables.clone().any(|(db, name)| candidate == (db, name));

    let (db, name) = TableName::new(text, Scope::Preferred("")).select(exists)?;
    ensure!(
        exists((db, name)),
        "{text} is not a replicated table: stela replication status --tables lists them"
    );
    Ok((db.to_owned(), name.to_owned()))
}

/// Returns the cluster that the repair overwrites.
///
/// Normally that is the cluster against which the command runs (`is_self`). If that cluster is itself the source, the
/// target is the one with the opposite role: a standby's primary, or a primary's only standby.
fn find_target<'a>(status: &'a ShowReplicationReply, request: &RepairTable) -> Result<&'a SiteRow> {
    let from = &request.from;
    let source = status.clusters.iter().find(|row| row.alias == *from);
    let source = source.with_context(|| {
        format!("there is no cluster {from}: stela replication status lists the aliases")
    })?;

    let is_target = |row: &&SiteRow| {
        if source.is_self { row.is_primary != source.is_primary } else { row.is_self }
    };
    match status.clusters.iter().filter(is_target).collect::<Vec<_>>()[..] {
        [target] => Ok(target),
        _ => bail!(
            "{from} has several standbys: run this command with the nameservers of the one to repair"
        ),
    }
}

/// Chooses a replica for each requested partition that has lost all complete ones.
async fn plan_elections(
    admin: &Admin,
    status: &ShowReplicationReply,
    request: &RepairTable,
) -> Result<Vec<Election>> {
    let RepairTable { db, name, partitions, from, .. } = request;
    let tables = admin.show_table(db, name, false).await.map_err(with_prefix(name))?.tables;
    let leaderless =
        tables.iter().flat_map(|table| &table.partitions).filter(|row| !row.waits.is_empty());
    let requested = leaderless
        .map(|row| row.pid)
        .filter(|pid| partitions.is_empty() || partitions.contains(pid));

    let mut elections = Vec::new();
    for pid in requested {
        let has_copy = |table: &SiteTableRow| {
            table.commits.get(pid as usize).is_some_and(|commit| *commit > 0)
        };
        ensure!(
            status.mode() == ReplicationMode::Standby
                || standby_rows(status, request).any(has_copy),
            "{from} is not known to have a copy of partition {pid}: see stela replication status --tables"
        );

        let candidates = admin.candidates(db, name, pid).await.map_err(with_prefix(name))?;
        let Some(replica) = longest(&candidates) else {
            bail!(
                "partition {pid} has no leader ({}): start its tablets, with empty directories if their disks are lost, or elect one with stela ops elect --unclean",
                candidates.waits
            );
        };
        elections.push(Election {
            pid,
            endpoint: replica.endpoint.clone(),
            version: candidates.version,
        });
    }
    Ok(elections)
}

fn prompt(request: &RepairTable, target: &SiteRow, elections: &[Election]) -> String {
    let table = table_name(&request.db, &request.name);
    let mut text = format!(
        "Table {table} on {0} will be replaced with the version of {1}. Rows that only {0} has move to its lost+found.",
        target.alias, request.from
    );
    if target.is_primary {
        text.push_str(" A partition rejects writes while it is copied. The table first splits if it has fewer partitions.");
    }
    if !elections.is_empty() {
        text.push_str(&format!(
            " {} partitions without a complete replica get a leader by an unclean election.",
            elections.len()
        ));
    }
    text
}

fn running_repair<'a>(
    status: &'a ShowReplicationReply,
    request: &RepairTable,
) -> Option<&'a RepairRow> {
    status.repairs.iter().find(|repair| repair.db == request.db && repair.name == request.name)
}

/// Returns what the standby that takes part in the repair reports about the table.
fn standby_rows<'a>(
    status: &'a ShowReplicationReply,
    request: &'a RepairTable,
) -> impl Iterator<Item = &'a SiteTableRow> {
    let standby = status.standbys().filter(|row| row.is_self || row.alias == request.from);
    standby
        .flat_map(|row| &row.tables)
        .filter(|table| table.db == request.db && table.name == request.name)
}

/// Waits until the partitions are repaired, and the standby follows the table again. A copy may take any time, but a
/// problem may last only for `timeout`.
async fn wait(admin: &Admin, request: &RepairTable, timeout: Duration) -> Result<()> {
    let start = fetch_status(admin).await?;
    let mut deadline = Instant::now() + timeout;
    loop {
        // A repair that is no longer listed as running may have been canceled, which must not count as success.
        let status = fetch_status(admin).await?;
        let has_source = status.clusters.iter().any(|row| row.alias == request.from);
        ensure!(
            has_source && status.generation == start.generation,
            "the repair was canceled, because a cluster was removed or promoted: see stela replication status"
        );

        let is_requested =
            |repair: &RepairRow| repair.db == request.db && repair.name == request.name;
        ensure!(
            !status.canceled_repairs.iter().any(is_requested),
            "the repair was canceled with --cancel: repeat this command to start it again"
        );

        // The repair of a whole table also waits until the standby has caught up to the time at which this wait began.
        // That is not required with `--partition`, because the other partitions may remain diverged.
        let is_unfinished = |table: &&SiteTableRow| {
            request.partitions.is_empty() && (table.diverged || table.complete_until < start.time)
        };
        let unfinished = standby_rows(&status, request).find(is_unfinished);
        let problem = match (running_repair(&status, request), unfinished) {
            (Some(repair), _) => &repair.problem,
            (None, Some(table)) => &table.problem,
            (None, None) => return Ok(()),
        };

        // An unreachable source is reported in place of any other problem. Each poll without a problem restarts the
        // timeout.
        let unreachable =
            status.clusters.iter().find(|row| row.alias == request.from && !row.connected);
        let problem = unreachable.map_or(problem, |source| &source.problem);
        if problem.is_empty() {
            deadline = Instant::now() + timeout;
        }
        ensure!(
            Instant::now() < deadline,
            "the repair has not finished ({problem}): remove the cause and repeat this command, or give --cancel"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the message that ends a repair, with the steps that remain.
async fn conclusion(client: &Client, request: &RepairTable, target: &SiteRow) -> String {
    let table = table_name(&request.db, &request.name);
    let mut text = format!(
        "{table} on {0} was repaired from {1}; stela lost list on {0} shows any rows that were replaced",
        target.alias, request.from
    );

    let handle = client.table(&request.db, &request.name).await;
    if target.is_primary && handle.is_ok_and(|handle| handle.schema().indexes.len() > 1) {
        text.push_str(&format!(
            ", and stela table check-indexes {} finds rows that an index lacks",
            quoted(&table)
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status on the cluster `own`. The first alias is that of the primary.
    fn status(own: &str, aliases: &[&str]) -> ShowReplicationReply {
        let row = |alias: &&str| SiteRow {
            alias: (*alias).into(),
            is_self: *alias == own,
            is_primary: *alias == aliases[0],
            connected: true,
            ..SiteRow::default()
        };
        ShowReplicationReply { clusters: aliases.iter().map(row).collect(), ..Default::default() }
    }

    #[test]
    fn repair_overwrites_the_other_cluster_if_that_is_unambiguous() {
        let target = |own, from: &str, aliases| {
            let request = RepairTable { from: from.into(), ..RepairTable::default() };
            find_target(&status(own, aliases), &request).map(|row| row.alias.clone()).ok()
        };
        let all = ["east", "west", "north"];
        assert_eq!(target("east", "west", &all).as_deref(), Some("east"));
        assert_eq!(target("west", "west", &all).as_deref(), Some("east"));
        assert_eq!(target("north", "east", &all).as_deref(), Some("north"));
        assert_eq!(target("east", "east", &all[..2]).as_deref(), Some("west"));
        assert_eq!(target("east", "east", &all), None);
        assert_eq!(target("east", "south", &all), None);
    }

    #[test]
    fn election_offers_the_standby_that_may_have_the_most_entries() {
        let mut status = status("east", &["east", "west", "north"]);
        for (row, commit) in status.clusters[1..].iter_mut().zip([9, 7]) {
            row.tables = vec![SiteTableRow {
                name: "t".into(),
                commits: vec![commit],
                ..SiteTableRow::default()
            }];
        }
        assert!(offer(&status, "", "t", 0, 8).unwrap().ends_with("--table t --from west"));
        assert_eq!(offer(&status, "", "t", 0, 9), None);
        status.clusters[1].connected = false;
        assert!(offer(&status, "", "t", 0, 9).unwrap().contains("unreachable"));
    }
}
