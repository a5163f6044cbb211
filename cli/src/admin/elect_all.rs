//! `stela ops elect --unclean --all`: elects the replica with the longest log in every partition that has no replica
//! known to be complete. This happens, for example, after all tablets were restored from disk snapshots, and only an
//! operator may resolve it (R16).
//!
//! Invariant: a partition is skipped while one of its replicas is unreachable or may be complete. Each election
//! succeeds only if the displayed state has not changed since.

use std::process::ExitCode;

use anyhow::{Result, bail};
use stela_client::Admin;
use stela_doctor::names::table_name;
use stela_proto::nameserver::{CandidateRow, CandidatesReply};

use super::standby::repair;
use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

/// A partition and its proposed leader.
struct ProposedElection {
    db: String,
    table: String,
    pid: u32,
    endpoint: String,
    version: u64,
}

/// Runs the command.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(yes: bool, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let admin = client.admin();
        let (elections, parts) = propose_elections(&admin).await?;
        let status = cluster.print_answer(&Answer { parts, ..Answer::default() })?;
        if elections.is_empty() {
            return Ok(status);
        }

        let prompt = format!(
            "These {} replicas have the longest logs, and are to lead. What they lack is lost.",
            elections.len()
        );
        if !confirm(&prompt, yes)? {
            bail!("nothing was changed");
        }

        elect(&admin, &elections).await?;
        let summary = format!("{} partitions have a leader again", elections.len());
        cluster.print_answer(&Answer::done(summary))
    })
}

/// Chooses a leader for each leaderless partition that allows it. Returns the elections and their description.
async fn propose_elections(admin: &Admin) -> Result<(Vec<ProposedElection>, Vec<AnswerPart>)> {
    let tables = admin.show_table("", "", true).await.map_err(with_prefix("cannot list tables"))?;
    // Nameservers before version 0.4 have no standbys, and reject this request.
    let replication = admin.show_replication().await.unwrap_or_default();

    let mut output = Table::new(&["table", "pid", "endpoint", "last_epoch", "offset"]);
    let mut elections = Vec::new();
    let mut parts = Vec::new();
    for row in tables.tables {
        let table = row.table.unwrap_or_default();
        let db = table.db;
        let name = table.name;
        let leaderless = row.partitions.iter().filter(|partition| !partition.waits.is_empty());
        for pid in leaderless.map(|partition| partition.pid) {
            let title = table_name(&db, &name);
            let candidates =
                admin.candidates(&db, &name, pid).await.map_err(with_prefix(&title))?;
            let Some(longest) = longest(&candidates) else {
                parts.push(AnswerPart::Line(format!(
                    "{title} {pid} is left as it is: {}.",
                    candidates.waits
                )));
                continue;
            };

            parts.extend(
                repair::offer(&replication, &db, &name, pid, longest.offset).map(AnswerPart::Line),
            );
            output.push(vec![
                Cell::text(title),
                Cell::number(pid),
                Cell::text(&longest.endpoint),
                Cell::number(longest.last_epoch),
                Cell::number(longest.offset),
            ]);
            elections.push(ProposedElection {
                db: db.clone(),
                table: name.clone(),
                pid,
                endpoint: longest.endpoint.clone(),
                version: candidates.version,
            });
        }
    }

    if elections.is_empty() {
        parts.push(AnswerPart::Line("There is no partition to decide about.".into()));
    } else {
        parts.insert(0, AnswerPart::Plain(output));
    }
    Ok((elections, parts))
}

/// Attempts every election, even if some of them fail.
async fn elect(admin: &Admin, elections: &[ProposedElection]) -> Result<()> {
    let mut failures = Vec::new();
    for ProposedElection { db, table, pid, endpoint, version } in elections {
        if let Err(refusal) = admin.elect(db, table, *pid, endpoint, *version).await {
            failures.push(format!("{table} {pid}: {}", refusal.text));
        }
    }

    if !failures.is_empty() {
        bail!("{} leaders were not changed: {}", failures.len(), failures.join("; "));
    }
    Ok(())
}

/// Returns the replica or unassigned copy with the longest log. Returns `None` if any of them is unreachable,
/// unreadable, or able to lead without data loss.
pub(super) fn longest(candidates: &CandidatesReply) -> Option<&CandidateRow> {
    let is_complete = |replica: &CandidateRow| replica.in_sync && !replica.untrusted;
    let candidates = &candidates.rows;
    if candidates.iter().any(|replica| {
        !replica.healthy || !replica.known || replica.quarantined || is_complete(replica)
    }) {
        return None;
    }
    candidates
        .iter()
        .max_by_key(|replica| (replica.last_epoch, replica.offset, !replica.unassigned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_longest_log_if_all_are_reachable_and_none_is_complete() {
        let row = |endpoint: &str, last_epoch, offset| CandidateRow {
            endpoint: endpoint.into(),
            healthy: true,
            known: true,
            in_sync: true,
            untrusted: true,
            last_epoch,
            offset,
            ..CandidateRow::default()
        };
        let rows = vec![row("a", 2, 90), row("b", 3, 40), row("c", 3, 30)];
        let chosen = |rows: Vec<CandidateRow>| {
            longest(&CandidatesReply { rows, ..Default::default() })
                .map(|candidate| candidate.endpoint.clone())
        };
        assert_eq!(chosen(rows.clone()), Some("b".into()));

        for spoil in [
            (|candidate| candidate.healthy = false) as fn(&mut CandidateRow),
            |candidate| candidate.known = false,
            |candidate| candidate.quarantined = true,
            |candidate| candidate.untrusted = false,
        ] {
            let mut rows = rows.clone();
            spoil(&mut rows[2]);
            assert_eq!(chosen(rows), None);
        }
    }
}
