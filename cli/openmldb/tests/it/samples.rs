//! Checks that each fixture folder yields its expected rows.

use stela_openmldb::rows::{LostRange, Problem};

use crate::expected::{as_json, expected_rows, folder, read_table, sorted, survey_folder};

fn assert_expected_rows(name: &str, expected: &str) {
    let survey = survey_folder(&folder(name));
    let [table] = &survey.tables[..] else { panic!("{name}: {survey:?}") };
    assert_eq!((&table.unsupported, &table.differences[..]), (&None, &[][..]), "{name}");

    let (rows, problems) = read_table(table);
    assert_eq!(problems, [], "{name}");
    let actual = as_json(table, &rows);
    let expected = expected_rows(&folder(expected), "expected.jsonl");
    assert_eq!(sorted(actual), sorted(expected), "{name}");
}

#[test]
fn a_table_with_all_types_snapshots_and_deletes() {
    assert_expected_rows("events", "events");
}

#[test]
fn compressed_snapshots() {
    assert_expected_rows("events_compressed", "events");
}

#[test]
fn compressed_values() {
    assert_expected_rows("values_snappy", "values_snappy");
}

#[test]
fn columns_that_were_added() {
    assert_expected_rows("columns_added", "columns_added");
}

#[test]
fn a_table_without_columns() {
    assert_expected_rows("old_key_value", "old_key_value");
}

#[test]
fn torn_last_record_is_tolerated() {
    assert_expected_rows("torn", "torn");
}

#[test]
fn expired_rows() {
    assert_expected_rows("ttl_latest", "ttl_latest");
    assert_expected_rows("ttl_absolute", "ttl_absolute");
}

#[test]
fn records_longer_than_blocks() {
    assert_expected_rows("record_lengths", "record_lengths");
}

#[test]
fn added_and_dropped_indexes() {
    assert_expected_rows("index_added_and_dropped", "index_added_and_dropped");
}

#[test]
fn deletes_under_one_index() {
    assert_expected_rows("delete_one_index", "delete_one_index");
}

#[test]
fn several_binlogs_without_a_snapshot() {
    assert_expected_rows("push", "push");
}

#[test]
fn corrupt_block_loses_only_its_own_entries() {
    let folder = folder("damaged");
    let survey = survey_folder(&folder);
    let (rows, problems) = read_table(&survey.tables[0]);
    let actual = sorted(as_json(&survey.tables[0], &rows));
    let expected = expected_rows(&folder, "expected.jsonl");
    assert_eq!(actual, sorted(expected));

    let [problem @ Problem::Log { pid: 0, lost, .. }] = &problems[..] else {
        panic!("{problems:?}")
    };
    assert_eq!(*lost, LostRange { first: 54, last: Some(59) });
    let text = problem.to_string();
    assert!(text.starts_with("partition 0: ") && text.contains("00000000.log"), "{text}");
    assert!(text.contains("the entries 54 to 59 are lost"), "{text}");
}
