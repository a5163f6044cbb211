//! `stela ops scaleout|scalein --dry-run`: shows the moves of a job without starting it.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use stela_proto::nameserver as pb;
use stela_types::plural::pluralize;

use super::placement::{survival_cell, titled_table};
use super::{Cluster, block_on, size, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

/// Prints the plan of a job. JSON has three lines: the moves, the changes of survival, and the totals.
///
/// # Errors
/// Fails after printing the plan if the job would not start or finish.
pub(super) fn run(kind: &str, endpoints: &[String], cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let plan = client.admin().plan_job(kind, endpoints).await;
        let plan = plan.map_err(with_prefix(&format!("cannot plan {kind}")))?;

        let status = cluster.print_answer(&answer(kind, &plan, cluster))?;
        if !plan.purged_tables.is_empty() {
            let names = plan.purged_tables.join(", ");
            crate::eprint_status(&format!(
                "{kind} would permanently delete these dropped tables: {names}"
            ));
        }

        ensure!(
            plan.obstacles.is_empty(),
            "{kind} would not finish: {}",
            plan.obstacles.join("; ")
        );
        // A nameserver of an earlier release reports only the number of blocked replicas.
        ensure!(
            plan.blocked_replicas == 0,
            "{kind} would not finish, because no other tablet can take {}: add a tablet with enough disk space and \
             memory, or remove fewer tablets",
            pluralize(plan.blocked_replicas, "replica", "replicas")
        );
        Ok(status)
    })
}

fn answer(kind: &str, plan: &pb::PlanJobReply, cluster: &Cluster) -> Answer {
    let mut parts = titled_table(cluster, "Moves:".into(), moves(&plan.moves));
    let title = "\nTables that would survive a different failure afterwards:".into();
    parts.extend(titled_table(cluster, title, survival_changes(&plan.changes)));

    let leaders = plan.moves.iter().filter(|step| step.leader).count() as u64;
    let replicas = plan.moves.len() as u64 - leaders;
    let bytes = plan.moves.iter().map(|step| step.bytes).fold(0, u64::saturating_add);

    if cluster.output == "json" {
        let mut totals = Table::new(&[
            "replica_moves",
            "leader_moves",
            "bytes",
            "blocked_replicas",
            "truncated",
        ]);
        let mut cells =
            [replicas, leaders, bytes, plan.blocked_replicas.into()].map(Cell::number).to_vec();
        cells.push(Cell::yes_no(plan.truncated));
        totals.push(cells);
        parts.push(AnswerPart::Plain(totals));
    } else {
        let separator = if parts.is_empty() { "" } else { "\n" };
        let more =
            if plan.truncated { ", and then make further moves that are not listed" } else { "" };
        parts.push(AnswerPart::Line(format!(
            "{separator}{kind} would move {} ({}) and {}{more}. Nothing was changed.",
            pluralize(replicas, "replica", "replicas"),
            size::format(bytes),
            pluralize(leaders, "leader", "leaders"),
        )));
    }
    Answer { parts, ..Answer::default() }
}

fn moves(moves: &[pb::Move]) -> Table {
    let mut table = Table::new(&["db", "name", "pid", "moves", "from", "to", "bytes"]);
    for step in moves {
        table.push(vec![
            Cell::text(&step.db),
            Cell::text(&step.name),
            Cell::number(step.pid),
            Cell::text(if step.leader { "leader" } else { "replica" }),
            Cell::text(&step.from),
            Cell::text(&step.to),
            size::cell(step.bytes),
        ]);
    }
    table
}

fn survival_changes(changes: &[pb::SurvivalChange]) -> Table {
    let mut table = Table::new(&["db", "name", "before", "after"]);
    for change in changes {
        table.push(vec![
            Cell::text(&change.db),
            Cell::text(&change.name),
            survival_cell(change.before()),
            survival_cell(change.after()),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_adds_up_the_moves_and_mentions_unlisted_ones() {
        let step = |leader, bytes| pb::Move { leader, bytes, ..Default::default() };
        let moves = vec![step(false, 1024), step(true, 0), step(false, 512)];
        let plan = pb::PlanJobReply { moves, truncated: true, ..Default::default() };
        let parts = answer("scaleout", &plan, &Cluster::with_nameservers(Vec::new())).parts;
        let summary = "\nscaleout would move 2 replicas (1.5 KiB) and 1 leader, and then make further moves that are not \
                       listed. Nothing was changed.";
        assert_eq!(parts.last(), Some(&AnswerPart::Line(summary.into())));
    }
}
