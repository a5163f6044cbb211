//! `stela ops elect --unclean`: makes a replica outside the in-sync set the leader, which only an operator may do
//! (R16).
//!
//! Invariant: before asking for confirmation, the command shows the state of every replica and what the election would
//! lose. The election succeeds only if that state has not changed since.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use stela_client::Client;
use stela_proto::nameserver::{CandidateRow, CandidatesReply};

use super::standby::repair;
use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

/// How long to wait for the elected replica to start serving.
const SERVING_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the command.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(
    table: &str,
    pid: u32,
    endpoint: &str,
    yes: bool,
    cluster: &Cluster,
) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let admin = client.admin();
        let (db, name) = super::resolve_table(&client, table).await?;
        let candidates = admin.candidates(db, name, pid).await.map_err(with_prefix(table))?;
        let chosen =
            candidates.rows.iter().find(|row| row.endpoint == endpoint).with_context(|| {
                format!("{endpoint} has no replica of {table} {pid}; showtable lists the replicas")
            })?;

        let mut parts = vec![AnswerPart::Plain(candidates_table(&candidates))];
        if !candidates.waits.is_empty() {
            parts.push(AnswerPart::Line(format!(
                "No replica leads {table} {pid}: {}.",
                candidates.waits
            )));
        }
        parts.extend(describe_diverged(&candidates).map(AnswerPart::Line));
        parts.extend(describe_unassigned(&candidates).map(AnswerPart::Line));
        parts.push(AnswerPart::Line(describe_losses(&candidates, chosen)));

        // Nameservers before version 0.4 have no standbys, and reject this request.
        let replication = admin.show_replication().await.unwrap_or_default();
        parts.extend(
            repair::offer(&replication, db, name, pid, chosen.offset).map(AnswerPart::Line),
        );
        let answer = Answer { parts, ..Answer::default() };
        cluster.print_answer(&answer)?;

        if !confirm(&format!("{endpoint} is to lead {table} {pid}."), yes)? {
            bail!("nothing was changed");
        }

        // The version makes the election fail if the displayed state has changed.
        admin
            .elect(db, name, pid, endpoint, candidates.version)
            .await
            .map_err(with_prefix("the leader was not changed"))?;
        wait_until_serving(&client, db, name, pid, endpoint, candidates.epoch).await?;
        cluster.print_answer(&Answer::done(format!("{endpoint} leads {table} {pid}")))
    })
}

/// Waits until the elected replica serves.
async fn wait_until_serving(
    client: &Client,
    db: &str,
    name: &str,
    pid: u32,
    endpoint: &str,
    previous_epoch: u64,
) -> Result<()> {
    let deadline = Instant::now() + SERVING_TIMEOUT;
    loop {
        let output = client.admin().show_table(db, name, false).await;
        let output = output
            .map_err(with_prefix("the replica was elected, but its state could not be checked"))?;
        let mut partitions = output.tables.into_iter().flat_map(|table| table.partitions);
        let Some(partition) = partitions.find(|partition| partition.pid == pid) else {
            bail!("{endpoint} was elected, and the table was dropped since");
        };
        if partition.serving && partition.epoch > previous_epoch {
            return Ok(());
        }

        if Instant::now() >= deadline {
            let reason = match partition.waits.as_str() {
                "" => "check its log",
                waits => waits,
            };
            bail!("{endpoint} was elected, and does not serve yet: {reason}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the diverged replicas, if there are any.
fn describe_diverged(candidates: &CandidatesReply) -> Option<String> {
    let diverged = candidates.rows.iter().filter(|row| row.set_aside);
    let diverged: Vec<&str> = diverged.map(|row| row.endpoint.as_str()).collect();
    (!diverged.is_empty()).then(|| {
        format!(
            "Diverged replicas: {}. The leader, {}, lacks entries that they know to be committed. They are kept unchanged until another leader is elected.",
            diverged.join(", "),
            candidates.leader
        )
    })
}

/// Describes the copies that the metadata does not list, if there are any.
fn describe_unassigned(candidates: &CandidatesReply) -> Option<String> {
    let unassigned = candidates.rows.iter().filter(|row| row.unassigned);
    let unassigned: Vec<&str> = unassigned.map(|row| row.endpoint.as_str()).collect();
    (!unassigned.is_empty()).then(|| {
        format!(
            "Unassigned copies: {}. They remain from replicas that were moved or removed, and become replicas again if they are elected.",
            unassigned.join(", ")
        )
    })
}

fn candidates_table(candidates: &CandidatesReply) -> Table {
    let mut table = Table::new(&[
        "endpoint",
        "healthy",
        "in_sync",
        "trusted",
        "held",
        "leader",
        "last_epoch",
        "offset",
        "commit",
    ]);
    for row in &candidates.rows {
        let number_cell = |number: u64| Cell::optional_number(row.known.then_some(number));
        table.push(vec![
            Cell::text(&row.endpoint),
            Cell::yes_no(row.healthy),
            Cell::yes_no(row.in_sync),
            Cell::yes_no(!row.untrusted && !row.quarantined && !row.set_aside),
            Cell::yes_no(row.held),
            Cell::yes_no(row.endpoint == candidates.leader),
            number_cell(row.last_epoch),
            number_cell(row.offset),
            number_cell(row.commit),
        ]);
    }
    table
}

/// Describes what electing `chosen` would lose.
fn describe_losses(candidates: &CandidatesReply, chosen: &CandidateRow) -> String {
    if !chosen.known {
        return format!("The state of {} is unknown: everything may be lost.", chosen.endpoint);
    }

    // Logs are ranked as in Raft: by the epoch of the last entry, and then by length.
    let position = |row: &&CandidateRow| (row.last_epoch, row.offset);
    // If the chosen replica has diverged, compare it only with other diverged replicas: the current leader's log is a
    // different history.
    let compared = |row: &&CandidateRow| row.known && (row.set_aside || !chosen.set_aside);
    let best = candidates.rows.iter().filter(compared).max_by_key(position);

    let mut text = match best {
        Some(best) if position(&best) > position(&chosen) => {
            let from = chosen.offset.min(best.offset);
            format!(
                "{} has entries up to offset {} of epoch {}: those above offset {from} are missing or different at {}. They will be lost.",
                best.endpoint, best.offset, best.last_epoch, chosen.endpoint
            )
        }
        _ if chosen.set_aside => format!(
            "{} has all entries up to offset {} that are committed. What only {} has will be kept in lost+found there; stela lost list shows it.",
            chosen.endpoint, chosen.commit, candidates.leader
        ),
        _ if chosen.untrusted && chosen.offset > 0 => format!(
            "{} has {} entries and may have had more ({}). If it has its old disk again, nothing is lost. If that is somewhere else, start the tablet with it instead.",
            chosen.endpoint, chosen.offset, chosen.doubt
        ),
        _ if chosen.untrusted => format!(
            "{} has {} entries and may have had more ({}): they will be lost. If its old disk or directory is still there, start the tablet with that instead.",
            chosen.endpoint, chosen.offset, chosen.doubt
        ),
        _ => format!("No replica is known to have more than {}.", chosen.endpoint),
    };

    let unknown: Vec<&str> =
        candidates.rows.iter().filter(|row| !row.known).map(|row| row.endpoint.as_str()).collect();
    if !unknown.is_empty() {
        text.push_str(&format!(
            " The state of {} is unknown, and any additional entries there will be lost.",
            unknown.join(", ")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(endpoint: &str, last_epoch: u64, offset: u64) -> CandidateRow {
        CandidateRow {
            endpoint: endpoint.into(),
            known: last_epoch > 0,
            last_epoch,
            offset,
            ..CandidateRow::default()
        }
    }

    #[test]
    fn describes_losses() {
        let reply_with =
            |rows: &[CandidateRow]| CandidatesReply { rows: rows.into(), ..Default::default() };
        let candidates = reply_with(&[row("a", 5, 90), row("b", 4, 100), row("c", 0, 0)]);
        let text = describe_losses(&candidates, &candidates.rows[1]);
        assert!(text.starts_with("a has entries up to offset 90 of epoch 5"), "{text}");
        assert!(text.contains("above offset 90"), "{text}");
        assert!(text.ends_with(
            "The state of c is unknown, and any additional entries there will be lost."
        ));
        assert!(
            describe_losses(&candidates, &candidates.rows[2]).contains("everything may be lost")
        );

        let doubt = "it is on another disk".to_owned();
        let empty = CandidateRow { untrusted: true, doubt, ..row("a", 1, 0) };
        let text = describe_losses(&reply_with(std::slice::from_ref(&empty)), &empty);
        assert!(text.contains("a has 0 entries") && text.contains("another disk"), "{text}");

        let back = CandidateRow { offset: 7, ..empty };
        let text = describe_losses(&reply_with(std::slice::from_ref(&back)), &back);
        assert!(text.contains("If it has its old disk again, nothing is lost."), "{text}");

        let diverged = |row| CandidateRow { set_aside: true, commit: 60, ..row };
        let rows = [row("a", 5, 30), diverged(row("b", 4, 60)), diverged(row("c", 4, 61))];
        let old = CandidatesReply { leader: "a".into(), ..reply_with(&rows) };
        let text = describe_losses(&old, &old.rows[2]);
        assert!(
            text.starts_with("c has all entries up to offset 60 that are committed."),
            "{text}"
        );
        assert!(text.contains("What only a has will be kept in lost+found"), "{text}");
        assert!(describe_losses(&old, &old.rows[1]).starts_with("c has entries up to offset 61"));
        assert!(
            describe_diverged(&old)
                .unwrap()
                .starts_with("Diverged replicas: b, c. The leader, a, lacks")
        );

        let two = reply_with(&[row("a", 5, 90), row("b", 4, 90)]);
        assert_eq!(describe_diverged(&two), None);
        assert_eq!(describe_losses(&two, &two.rows[0]), "No replica is known to have more than a.");
    }
}
