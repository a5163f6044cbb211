//! Finds the tables that have fewer replicas, or a lower `min_insync`, than a new table would get.
//!
//! These findings are notes, because an operator may have chosen such a table.

use stela_proto::common::Table;
use stela_proto::nameserver::TableRow;
use stela_types::defaults::DEFAULT_REPLICAS;
use stela_types::options::{MAJORITY, majority_of};

use super::{Facts, Findings, Level, MAX_LISTED_NAMES, quoted, summarize};
use crate::names::table_name;

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    check_replicas(facts, findings);
    check_min_insync(facts, findings);
}

/// Returns the command that changes a table.
pub(super) fn set_command(facts: &Facts, table: &Table, assignment: &str) -> String {
    let name = quoted(&table_name(&table.db, &table.name)).to_string();
    facts.command(&format!("table set {name} {assignment}"))
}

/// Reports the tables whose replica count nobody has declared, and is lower than the cluster now allows.
fn check_replicas(facts: &Facts, findings: &mut Findings) {
    let tablets = facts.tablets.iter().filter(|tablet| tablet.healthy && !tablet.leaving).count();
    let achievable = DEFAULT_REPLICAS.min(u32::try_from(tablets).unwrap_or(u32::MAX));
    let tables = select(facts, |row, table| {
        let is_short = |replicas: usize| replicas < achievable as usize;
        table.declared_replicas == 0
            && row.partitions.iter().any(|partition| is_short(partition.replicas.len()))
    });
    if tables.is_empty() {
        return;
    }

    let finding = findings.add(
        "few-replicas",
        Level::Note,
        summarize(&names(&tables), "table has", "tables have", "fewer replicas than the default"),
        "A table that was created before all tablets had joined, by an earlier version, does not get more by itself.",
        "add the replicas, or confirm the present count with the same command",
    );
    for table in tables.iter().take(MAX_LISTED_NAMES) {
        finding.suggest(set_command(facts, table, &format!("replicas={achievable} --wait")));
    }
}

/// Returns the `min_insync` that a new table would get in the database of this one.
fn default_min_insync<'a>(facts: &'a Facts, table: &Table) -> &'a str {
    facts.database_min_insync.get(&table.db).unwrap_or(&facts.default_min_insync)
}

/// Reports the tables that acknowledge writes with fewer replicas than the default asks for.
fn check_min_insync(facts: &Facts, findings: &mut Findings) {
    let tables = select(facts, |row, table| {
        let is_weaker = |replicas: usize| {
            let own = if table.min_insync_majority {
                majority_of(replicas)
            } else {
                table.min_insync as usize
            };
            match default_min_insync(facts, table) {
                MAJORITY => own < majority_of(replicas),
                number => number.parse().is_ok_and(|number| own < number && number <= replicas),
            }
        };

        // A moving partition has an extra replica for a while.
        let is_moving = |pid: u32| {
            let mut moves = facts.placement.iter().flat_map(|placement| &placement.moves);
            moves.any(|copy| (&copy.db, &copy.name, copy.pid) == (&table.db, &table.name, pid))
        };
        let mut settled = row.partitions.iter().filter(|partition| !is_moving(partition.pid));
        row.replica_change.is_none() && settled.any(|partition| is_weaker(partition.replicas.len()))
    });
    if tables.is_empty() {
        return;
    }

    let finding = findings.add(
        "weak-min-insync",
        Level::Note,
        summarize(&names(&tables), "table has", "tables have", "a min_insync below the default"),
        "They acknowledge writes with fewer replicas than a new table would, so the loss of fewer disks loses rows.",
        "raise min_insync, unless these tables must accept writes with fewer replicas in sync",
    );
    for table in tables.iter().take(MAX_LISTED_NAMES) {
        let assignment = format!("min_insync={}", default_min_insync(facts, table));
        finding.suggest(set_command(facts, table, &assignment));
    }
}

fn select(facts: &Facts, is_selected: impl Fn(&TableRow, &Table) -> bool) -> Vec<&Table> {
    let rows = facts.tables.iter();
    rows.filter_map(|row| row.table.as_ref().filter(|table| is_selected(row, table))).collect()
}

fn names(tables: &[&Table]) -> Vec<String> {
    tables.iter().map(|table| table_name(&table.db, &table.name)).collect()
}
