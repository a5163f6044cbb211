//! Formats the state of replication between clusters.

use stela_doctor::names::table_name;
use stela_doctor::standbys::{describe_skew, first_problem, is_backlog_known};
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::{RepairRow, ShowReplicationReply, SiteRow};

use crate::admin::size;
use crate::print::{Answer, AnswerPart, Cell, Table};

const CLUSTER_COLUMNS: [&str; 7] =
    ["alias", "role", "state", "lag", "lag_bytes", "nameservers", "problem"];
const TABLE_COLUMNS: [&str; 7] =
    ["standby", "db", "table", "complete_until", "lag", "lag_bytes", "problem"];

/// Returns a summary, followed by one row per cluster or, with `per_table`, one row per standby and table.
pub(super) fn answer(reply: &ShowReplicationReply, per_table: bool) -> Answer {
    let table = if per_table { tables(reply) } else { clusters(reply) };
    let mut parts = vec![AnswerPart::Line(summary(reply))];
    parts.extend(reply.repairs.iter().map(describe_repair).map(AnswerPart::Line));
    parts.extend(
        reply
            .clusters
            .iter()
            .filter_map(describe_skew)
            .map(|text| AnswerPart::Line(format!("Warning: {text}."))),
    );
    parts.push(AnswerPart::Plain(table));
    Answer { parts, ..Answer::default() }
}

fn describe_repair(repair: &RepairRow) -> String {
    let RepairRow { db, name, from, partitions, problem } = repair;
    let text = format!(
        "Table {} is being repaired from {from}; {} partitions remain",
        table_name(db, name),
        partitions.len()
    );
    if problem.is_empty() { format!("{text}.") } else { format!("{text} ({problem}).") }
}

fn summary(reply: &ShowReplicationReply) -> String {
    let own_alias = reply.clusters.iter().find(|row| row.is_self).map_or("", |row| &row.alias);
    let role = match reply.mode() {
        ReplicationMode::None => return "This cluster has no standby, and is not one.".to_owned(),
        ReplicationMode::Primary => "is the primary".to_owned(),
        ReplicationMode::Draining => {
            format!("has paused writes for a switchover to {}", reply.successor)
        }
        ReplicationMode::Standby => "is a standby".to_owned(),
    };

    let scope = match &reply.databases[..] {
        [] => "all tables".to_owned(),
        databases => format!("the tables of {}", databases.join(", ")),
    };
    format!(
        "This cluster, {own_alias}, {role}. Replicated: {scope}{}.",
        if reply.users { ", and the users" } else { "" }
    )
}

fn clusters(reply: &ShowReplicationReply) -> Table {
    let mut table = Table::new(&CLUSTER_COLUMNS);
    for row in &reply.clusters {
        let has_lag = reply.standbys().any(|standby| standby.alias == row.alias);
        let state = if !row.connected {
            "unreachable"
        } else if row.diverged_tables().next().is_some() {
            "diverged"
        } else if has_lag && row.lag_ms.is_none() {
            "copying"
        } else if row.is_self {
            "local"
        } else {
            "connected"
        };

        table.push(vec![
            Cell::text(&row.alias),
            Cell::text(if row.is_primary { "primary" } else { "standby" }),
            Cell::text(state),
            lag_cell(row.lag_ms),
            if has_lag { backlog_cell(reply, row, row.lag_bytes) } else { Cell::none() },
            Cell::text(row.nameservers.join(",")),
            problem_cell(&first_problem(row)),
        ]);
    }
    table
}

/// Returns the time up to which each table of each standby is complete.
pub(super) fn tables(reply: &ShowReplicationReply) -> Table {
    let mut table = Table::new(&TABLE_COLUMNS);
    for standby in &reply.clusters {
        for row in &standby.tables {
            let complete_until = Some(row.complete_until).filter(|time| *time != 0);
            table.push(vec![
                Cell::text(&standby.alias),
                Cell::text(&row.db),
                Cell::text(&row.name),
                complete_until.map_or_else(
                    || Cell { text: "no complete copy".into(), ..Cell::none() },
                    time_cell,
                ),
                lag_cell(complete_until.map(|time| reply.time.saturating_sub(time))),
                backlog_cell(reply, standby, row.lag_bytes),
                problem_cell(&row.problem),
            ]);
        }
    }
    table
}

/// Returns the cell of a lag in milliseconds, which is unknown until the first copy is complete.
pub(crate) fn lag_cell(lag_ms: Option<u64>) -> Cell {
    lag_ms.map_or_else(Cell::none, Cell::age)
}

/// Returns the cell of the bytes that a standby lacks, which is `null` in JSON while they are unknown.
fn backlog_cell(reply: &ShowReplicationReply, standby: &SiteRow, bytes: u64) -> Cell {
    if is_backlog_known(reply, standby) {
        size::cell(bytes)
    } else {
        Cell { text: "unknown".into(), ..Cell::none() }
    }
}

fn problem_cell(problem: &str) -> Cell {
    if problem.is_empty() { Cell::none() } else { Cell::text(problem) }
}

/// Returns a cell that shows a time in RFC 3339, and holds the milliseconds since 1970 in JSON.
fn time_cell(time_ms: u64) -> Cell {
    let time = i64::try_from(time_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    Cell {
        text: time.map_or_else(
            || time_ms.to_string(),
            |time| time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true),
        ),
        ..Cell::number(time_ms)
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::SiteTableRow;

    use super::*;

    #[test]
    fn status_shows_each_standbys_lag_and_first_problem() {
        let table = |name: &str, complete_until, problem: &str| SiteTableRow {
            db: "shop".into(),
            name: name.into(),
            complete_until,
            lag_bytes: 2048,
            problem: problem.into(),
            ..SiteTableRow::default()
        };
        let site =
            |alias: &str| SiteRow { alias: alias.into(), connected: true, ..SiteRow::default() };
        let reply = ShowReplicationReply {
            mode: ReplicationMode::Primary.into(),
            time: 1_700_000_002_500,
            clusters: vec![
                SiteRow { is_self: true, is_primary: true, ..site("east") },
                SiteRow { tables: vec![table("a", 0, "disk is full")], ..site("north") },
                SiteRow {
                    lag_ms: Some(2000),
                    connected: false,
                    tables: vec![table("a", 1_700_000_000_500, "")],
                    ..site("west")
                },
            ],
            ..ShowReplicationReply::default()
        };
        let column = |table: &Table, at: usize| {
            table.rows.iter().map(|row| row[at].text.clone()).collect::<Vec<_>>()
        };
        assert_eq!(summary(&reply), "This cluster, east, is the primary. Replicated: all tables.");
        assert_eq!(column(&clusters(&reply), 2), ["local", "copying", "unreachable"]);
        assert_eq!(column(&clusters(&reply), 6), ["", "table shop/a: disk is full", ""]);
        assert_eq!(column(&tables(&reply), 3), ["no complete copy", "2023-11-14T22:13:20.500Z"]);
        assert_eq!(column(&tables(&reply), 4), ["", "2s"]);
    }

    #[test]
    fn backlog_of_a_standby_that_is_cut_off_is_no_number() {
        let own = SiteRow { is_self: true, lag_ms: Some(60_000), ..SiteRow::default() };
        let primary = SiteRow { is_primary: true, connected: false, ..SiteRow::default() };
        let reply = ShowReplicationReply { clusters: vec![primary], ..Default::default() };

        let cell = backlog_cell(&reply, &own, 0);
        assert_eq!((cell.text.as_str(), cell.json.is_null()), ("unknown", true));
    }
}
