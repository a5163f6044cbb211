//! Tests of the advice to split a table, and of the reports during a split.

use stela_proto::nameserver::{JobRow, SplitProgress};
use stela_types::options::Replace;
use stela_types::schema::{self, Index, SplitCounts};

use super::*;

const GIB: u64 = 1 << 30;

fn table_with(partitions: u32) -> schema::Table {
    schema::Table::new("t", partitions, 2)
}

/// Returns a healthy cluster in which only the first partition of the table has rows.
fn cluster_with(table: &schema::Table, bytes: u64, tablets: usize) -> Facts {
    let mut facts = Facts { nameservers: vec!["n1:1".into()], now_secs: 10_000, ..healthy() };
    facts.tablets = vec![facts.tablets[0].clone(); tablets];
    facts.tables[0].table = Some(Table { declared_replicas: table.replica_num, ..table.into() });
    for replica in &mut facts.tables[0].partitions[0].replicas {
        replica.disk = bytes;
        replica.key_cnt = 1000;
    }
    facts
}

fn split_job(progress_time: u64) -> JobRow {
    let split = SplitProgress {
        name: "t".into(),
        partitions: 4,
        target_partitions: 8,
        progress_time,
        ..SplitProgress::default()
    };
    JobRow { id: 3, why: "no leader".into(), split: Some(split), ..JobRow::default() }
}

#[test]
fn the_advised_count_is_valid_and_solves_both_problems() {
    for (partitions, bytes, tablets, row, count) in [
        (3, 17 * GIB, 3, "large-partitions", 6),
        (3, 70 * GIB, 3, "large-partitions", 24),
        (1, 17 * GIB, 6, "large-partitions", 16),
        (3, u64::MAX, 3, "large-partitions", 49_152),
        (4, GIB, 6, "few-partitions", 16),
    ] {
        let facts = cluster_with(&table_with(partitions), bytes, tablets);
        let [finding] = &findings(&facts)[..] else { panic!("{:?}", found(&facts)) };

        let command =
            format!("stela table split t --partitions {count} --dry-run --nameservers n1:1");
        assert_eq!((finding.row, finding.level), (row, Level::Note));
        assert_eq!(finding.commands, [command]);
    }
}

#[test]
fn no_split_is_advised_if_it_is_needless_or_impossible() {
    let oversized = |table: &schema::Table| cluster_with(table, 100 * GIB, 3);
    let partly_split =
        schema::Table { split: Some(SplitCounts { initial: 4, target: 8 }), ..table_with(5) };

    let mut replacing = table_with(1);
    replacing.options.replace = Replace::Time;
    replacing.indexes.push(Index::new("second", &[]));

    let mut standby = oversized(&table_with(4));
    standby.tables[0].complete_until = Some(1);

    let mut single_key = oversized(&table_with(4));
    for replica in &mut single_key.tables[0].partitions[0].replicas {
        replica.key_cnt = 1;
    }

    for (case, facts) in [
        ("small", cluster_with(&table_with(1), GIB - 1, 6)),
        ("spread", cluster_with(&table_with(6), 16 * GIB, 6)),
        ("at the limit", oversized(&table_with(40_000))),
        ("partly split", oversized(&partly_split)),
        ("about to split", Facts { jobs: vec![split_job(9_999)], ..oversized(&table_with(4)) }),
        ("replacing", oversized(&replacing)),
        ("standby", standby),
        ("single key", single_key),
    ] {
        assert_eq!(found(&facts), [""; 0], "{case}");
    }
}

#[test]
fn a_stalled_split_is_reported_with_its_cause_until_it_ends() {
    let mut facts = Facts { jobs: vec![split_job(8_800)], ..cluster_with(&table_with(4), 0, 3) };
    assert_eq!(
        found(&facts),
        ["a split has made no progress for 20m: t has 4 of 8 partitions; no leader"]
    );

    facts.jobs[0].end_time = 9_000;
    assert_eq!(found(&facts), [""; 0]);
}
