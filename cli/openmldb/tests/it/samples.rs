//! Checks that each fixture folder yields its expected rows.

use stela_openmldb::rows::{Lost, Problem};

use crate::expected::{as_json, find, folder, lines, read, sorted};

fn gives_the_rows_of(name: &str, expected: &str) {
    let survey = find(&folder(name));
    let [table] = &survey.tables[..] else { panic!("{name}: {survey:?}") };
    assert_eq!((&table.unsupported, &table.differences[..]), (&None, &[][..]), "{name}");
    let (rows, problems) = read(table);
    assert_eq!(problems, [], "{name}");
    let (found, expected) = (as_json(table, &rows), lines(&folder(expected), "expected.jsonl"));
    assert_eq!(sorted(found), sorted(expected), "{name}");
}

#[test]
fn a_table_with_all_types_snapshots_and_deletes() {
    gives_the_rows_of("events", "events");
}

#[test]
fn compressed_snapshots() {
    gives_the_rows_of("events_compressed", "events");
}

#[test]
fn compressed_values() {
    gives_the_rows_of("values_snappy", "values_snappy");
}

#[test]
fn columns_that_were_added() {
    gives_the_rows_of("columns_added", "columns_added");
}

#[test]
fn a_table_without_columns() {
    gives_the_rows_of("old_key_value", "old_key_value");
}

#[test]
fn a_torn_last_record_is_no_problem() {
    gives_the_rows_of("torn", "torn");
}

#[test]
fn expired_rows() {
    gives_the_rows_of("ttl_latest", "ttl_latest");
    gives_the_rows_of("ttl_absolute", "ttl_absolute");
}

#[test]
fn records_longer_than_blocks() {
    gives_the_rows_of("record_lengths", "record_lengths");
}

#[test]
fn indexes_that_came_and_went() {
    gives_the_rows_of("index_added_and_dropped", "index_added_and_dropped");
}

#[test]
fn deletes_under_one_index() {
    gives_the_rows_of("delete_one_index", "delete_one_index");
}

#[test]
fn several_binlogs_without_a_snapshot() {
    gives_the_rows_of("push", "push");
}

#[test]
fn a_damaged_block_costs_what_is_in_it_and_no_more() {
    let folder = folder("damaged");
    let survey = find(&folder);
    let (rows, problems) = read(&survey.tables[0]);
    let found = sorted(as_json(&survey.tables[0], &rows));
    let expected = lines(&folder, "expected.jsonl");
    assert_eq!(found, sorted(expected));
    let [problem @ Problem::Log { pid: 0, lost, .. }] = &problems[..] else {
        panic!("{problems:?}")
    };
    assert_eq!(*lost, Lost { first: 54, last: Some(59) });
    let text = problem.to_string();
    assert!(text.starts_with("partition 0: ") && text.contains("00000000.log"), "{text}");
    assert!(text.contains("the entries 54 to 59 are lost"), "{text}");
}
