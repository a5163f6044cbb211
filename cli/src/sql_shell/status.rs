//! `SHOW TABLE STATUS`, as OpenMLDB's operations tool reads it.
//!
//! **Invariant**: a row has 14 cells, or 13 without a warning, and no cell contains a space, because the tool reads
//! cells by position. A warning with spaces, as in OpenMLDB, would make the tool drop the table from its report.

use stela_proto::nameserver as pb;

use super::result_set;
use crate::print::{Answer, Cell};

const COLUMNS: [&str; 14] = [
    "Table_id",
    "Table_name",
    "Database_name",
    "Storage_type",
    "Rows",
    "Memory_data_size",
    "Disk_data_size",
    "Partition",
    "Partition_unalive",
    "Replica",
    "Offline_path",
    "Offline_format",
    "Offline_symbolic_paths",
    "Warnings",
];

/// Matches a SQL `LIKE` pattern, in which `%` is any string and `_` any character. The running time is at most
/// proportional to the product of both lengths.
pub(crate) fn like(text: &str, pattern: &str) -> bool {
    // reached[i]: the pattern so far matches the first i characters.
    let text: Vec<char> = text.chars().collect();
    let mut reached = vec![false; text.len() + 1];
    reached[0] = true;

    for symbol in pattern.chars() {
        if symbol == '%' {
            let first = reached.iter().position(|is_reached| *is_reached).unwrap_or(reached.len());
            reached[first..].fill(true);
            continue;
        }

        // Going backwards reads each entry before it is overwritten.
        for i in (0..text.len()).rev() {
            reached[i + 1] = reached[i] && (symbol == '_' || symbol == text[i]);
        }
        reached[0] = false;
    }
    reached[text.len()]
}

pub(super) fn status(mut tables: Vec<pb::TableRow>, pattern: &str) -> Answer {
    let name = |row: &pb::TableRow| {
        row.table.as_ref().map(|table| (table.db.clone(), table.name.clone())).unwrap_or_default()
    };
    tables.retain(|row| like(&name(row).0, pattern));
    tables.sort_by_cached_key(|row| std::cmp::Reverse(name(row)));
    result_set(&COLUMNS, tables.iter().map(cells))
}

fn cells(row: &pb::TableRow) -> Vec<Cell> {
    let table = row.table.clone().unwrap_or_default();

    // One replica per partition is counted: the live leader if it has reported, or else the most advanced replica.
    let representatives = row.partitions.iter().filter_map(|partition| {
        let reporting = partition.replicas.iter().filter(|replica| replica.known);
        reporting.max_by_key(|replica| (replica.leader && replica.alive, replica.offset))
    });
    let sum = |field: fn(&pb::ReplicaRow) -> u64| {
        Cell::number(representatives.clone().map(field).sum::<u64>())
    };
    let dead = row
        .partitions
        .iter()
        .flat_map(|partition| &partition.replicas)
        .filter(|replica| !replica.alive)
        .count();
    let count = |n: usize| Cell::number(u64::try_from(n).unwrap_or(u64::MAX));

    vec![
        Cell::number(table.tid),
        Cell::text(table.name),
        // An empty cell would shift the others.
        Cell::text(if table.db.is_empty() { "-".into() } else { table.db }),
        Cell::text("memory"),
        sum(|replica| replica.record_cnt),
        sum(|replica| replica.memory),
        sum(|replica| replica.disk),
        count(row.partitions.len()),
        count(dead),
        Cell::number(table.replica_num),
        Cell::text("NULL"),
        Cell::text("NULL"),
        Cell::text("NULL"),
        Cell::text(warnings(row)),
    ]
}

fn warnings(row: &pb::TableRow) -> String {
    let mut warnings = Vec::new();
    for partition in &row.partitions {
        if !partition.serving {
            warnings.push(format!("pid={},nobody_serves", partition.pid));
        }
        let dead = partition.replicas.iter().filter(|replica| !replica.alive);
        warnings.extend(
            dead.map(|replica| format!("pid={},{},not_alive", partition.pid, replica.endpoint)),
        );
    }
    warnings.join(";")
}

#[cfg(test)]
mod tests {
    use stela_proto::common;

    use super::*;
    use crate::print::{self, AnswerPart, Style};

    #[test]
    fn patterns() {
        for (text, pattern, want) in [
            ("", "", true),
            ("", "%", true),
            ("", "_", false),
            ("db", "db", true),
            ("db", "DB", false),
            ("db", "d_", true),
            ("db", "d", false),
            ("db1", "d%", true),
            ("db1", "%b%1%", true),
            ("db1", "%2%", false),
            ("é1", "_1", true),
            ("a%b", "a%%b", true),
        ] {
            assert_eq!(like(text, pattern), want, "{text} like {pattern}");
        }
        let long = "a".repeat(2000);
        assert!(!like(&long, &"%a".repeat(1000).replace("%a%a", "%a%b")));
    }

    fn table(tid: u32, db: &str, name: &str, alive: bool) -> pb::TableRow {
        let replica = |endpoint: &str, leader, alive, record_cnt| pb::ReplicaRow {
            endpoint: endpoint.into(),
            leader,
            alive,
            known: true,
            offset: record_cnt,
            record_cnt,
            memory: 10 * record_cnt,
            disk: 100 * record_cnt,
            ..Default::default()
        };
        let partition = |pid| pb::PartitionRow {
            pid,
            serving: true,
            replicas: vec![replica("a:1", true, true, 3), replica("b:1", false, alive, 2)],
            ..Default::default()
        };
        pb::TableRow {
            complete_until: None,
            table: Some(common::Table {
                tid,
                db: db.into(),
                name: name.into(),
                replica_num: 2,
                ..Default::default()
            }),
            partitions: vec![partition(0), partition(1)],
            replica_change: None,
        }
    }

    /// Parses the output as the tool does: the rows after the first ruler, by position.
    fn rows(answer: &Answer) -> Vec<Vec<String>> {
        let mut out = Vec::new();
        print::write(&mut out, answer, Style { json: false, max_cell_bytes: 256, screen: None })
            .unwrap();
        let text = String::from_utf8(out).unwrap();
        let lines = text.lines().map(str::trim_start).skip_while(|l| !l.starts_with("------"));
        let rows = lines.filter(|l| !l.starts_with("------") && !l.is_empty());
        rows.map(|l| l.split_whitespace().map(Into::into).collect()).collect()
    }

    #[test]
    fn cell_positions_are_stable_despite_warnings() {
        let tables = vec![
            table(1, "db1", "t1", true),
            table(2, "db2", "a", false),
            table(3, "", "free", true),
            table(4, "db1", "t2", true),
        ];
        let rows = rows(&status(tables.clone(), "%"));
        assert_eq!(rows[0], COLUMNS);
        let names: Vec<&str> = rows[1..5].iter().map(|row| row[1].as_str()).collect();
        assert_eq!(names, ["a", "t2", "t1", "free"]);
        assert_eq!(
            rows[1][3..13],
            ["memory", "6", "60", "600", "2", "2", "2", "NULL", "NULL", "NULL"]
        );
        assert_eq!(rows[1][13], "pid=0,b:1,not_alive;pid=1,b:1,not_alive");
        assert!(rows[2..5].iter().all(|row| row.len() == 13 && row[8] == "0"));
        assert_eq!(rows[5], ["4", "rows", "in", "set"]);
        let Answer { parts, .. } = status(tables, "db1");
        assert_eq!(
            parts[1..],
            [AnswerPart::Line(String::new()), AnswerPart::Line("2 rows in set".into())]
        );
    }

    #[test]
    fn unserved_partition_is_a_warning() {
        let mut row = table(1, "db", "t", false);
        row.partitions.truncate(1);
        row.partitions[0].serving = false;
        assert_eq!(warnings(&row), "pid=0,nobody_serves;pid=0,b:1,not_alive");
    }
}
