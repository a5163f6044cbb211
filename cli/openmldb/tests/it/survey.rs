//! Tests of discovering tables and replicas under the paths that a user specifies.

use std::fs;
use std::path::{Path, PathBuf};

use stela_openmldb::rows::{LostRange, Problem, ReadError, RowError, rows};
use stela_openmldb::survey::{DataType, Survey, Ttl, TtlKind, survey};

use crate::expected::{as_json, expected_rows, folder, read_table, sorted, survey_folder};

/// Copies a fixture folder to a temporary directory, so that a test can modify it.
fn copy_fixture(name: &str) -> tempfile::TempDir {
    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let path = entry.unwrap().path();
            let to = to.join(path.file_name().unwrap());
            if path.is_dir() {
                copy(&path, &to)
            } else {
                fs::write(to, fs::read(path).unwrap()).unwrap()
            }
        }
    }
    let root = tempfile::tempdir().unwrap();
    copy(&folder(name), root.path());
    root
}

fn replace_in_file(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(file, text.replace(from, to)).unwrap();
}

#[test]
fn a_table_is_described_as_it_was_created() {
    let Survey { tables, skipped, .. } = survey_folder(&folder("columns_added"));
    let [table] = &tables[..] else { panic!("{tables:?}") };
    assert_eq!((table.db.as_str(), table.name.as_str(), table.tid), ("shop", "grown", 14));
    assert_eq!((table.partitions, table.replicas, table.first_columns), (2, 2, 8));

    let columns: Vec<_> =
        table.columns.iter().map(|c| (c.name.as_str(), c.kind.clone(), c.not_null)).collect();
    assert_eq!(columns[0], ("id", DataType::Text, true));
    assert_eq!(
        columns[8..],
        [
            ("h", DataType::Text, false),
            ("i", DataType::SmallInt, false),
            ("j", DataType::Text, false)
        ]
    );

    let first = &table.indexes[0];
    assert_eq!(
        (first.name.as_str(), &first.columns[..], first.time.as_deref()),
        ("idx_id", &["id".to_owned()][..], Some("g"))
    );
    assert!(first.ttl.is_forever() && !first.dropped);
    assert_eq!(skipped, []);

    let ttl = |name: &str| survey_folder(&folder(name)).tables[0].indexes[0].ttl;
    assert_eq!(ttl("ttl_latest"), Ttl { kind: TtlKind::Latest, minutes: 0, rows: 2 });
    assert_eq!(ttl("ttl_absolute"), Ttl { kind: TtlKind::Absolute, minutes: 60, rows: 0 });
}

#[test]
fn partitions_are_found_once_from_any_ancestor_directory() {
    let all = folder("index_added_and_dropped");
    let paths =
        |names: &[&str]| -> Vec<PathBuf> { names.iter().map(|name| all.join(name)).collect() };
    let root_lists = [
        paths(&[""]),
        paths(&["tablet1"]),
        paths(&["tablet1/disk1", "tablet1/disk2"]),
        paths(&["tablet1/disk1", "tablet1", "tablet1/disk2/25_0"]),
        paths(&[
            "tablet1/disk1/25_2",
            "tablet1/disk1/25_3",
            "tablet1/disk2/25_0",
            "tablet1/disk2/25_1",
        ]),
    ];

    for roots in root_lists {
        let inventory = survey(&roots).unwrap();
        let [table] = &inventory.tables[..] else { panic!("{roots:?}: {inventory:?}") };
        let copies: Vec<usize> = table.parts.iter().map(|part| part.replicas.len()).collect();
        assert_eq!(copies, [1, 1, 1, 1], "{roots:?}");
        let recycled = inventory.skipped.iter().all(|skipped| skipped.path.ends_with("recycle"));
        assert!(recycled, "{:?}", inventory.skipped);
    }

    assert!(survey(&paths(&["missing"])).unwrap_err().to_string().contains("missing"));
}

#[test]
fn replica_with_the_latest_entry_is_read() {
    let inventory = survey_folder(&folder("events"));
    let best: Vec<_> =
        inventory.tables[0].parts.iter().map(|part| &part.replicas[part.best.unwrap()]).collect();
    // The other replica of partition 0 ends at entry 93.
    assert!(best[0].dir.ends_with("tablet1/db/12_0") && best[0].last == 99, "{best:?}");
    assert_eq!((best[0].term, &best[0].problems[..]), (3, &[][..]));
}

#[test]
fn intact_replica_replaces_a_corrupt_one_and_its_lag_is_reported() {
    let root = copy_fixture("events");
    fs::remove_file(root.path().join("tablet1/db/12_0/snapshot/202311142214.sdb")).unwrap();
    fs::remove_file(root.path().join("tablet1/db/12_1/snapshot/202311142214.sdb")).unwrap();

    let inventory = survey_folder(root.path());
    let (_, problems) = read_table(&inventory.tables[0]);
    let [problem @ Problem::Behind { pid: 0, lost, .. }] = &problems[..] else {
        panic!("{problems:?}")
    };
    assert_eq!(*lost, LostRange { first: 94, last: Some(99) });
    assert!(problem.to_string().contains("the entries 94 to 99 are lost"), "{problem}");
}

#[test]
fn directory_copied_during_a_snapshot_must_be_copied_again() {
    let root = copy_fixture("events");
    fs::remove_dir_all(root.path().join("tablet3")).unwrap();
    // The first binlog was removed after the new snapshot, and the copy has the old MANIFEST.
    let dir = root.path().join("tablet1/db/12_0");
    replace_in_file(&dir.join("snapshot/MANIFEST"), "offset: 58", "offset: 40");
    fs::remove_file(dir.join("binlog/00000000.log")).unwrap();

    let inventory = survey_folder(root.path());
    let [problem @ Problem::Gap { lost, .. }] =
        &inventory.tables[0].parts[0].replicas[0].problems[..]
    else {
        panic!("{:?}", inventory.tables[0].parts[0])
    };
    assert_eq!(lost.first, 41);
    assert!(
        problem.to_string().contains("copy it again: MANIFEST and the snapshot first"),
        "{problem}"
    );
    assert!(
        read_table(&inventory.tables[0])
            .1
            .iter()
            .any(|problem| matches!(problem, Problem::Gap { .. }))
    );
}

#[test]
fn partitions_without_a_replica_are_listed() {
    let root = copy_fixture("delete_one_index");
    fs::remove_dir_all(root.path().join("tablet1")).unwrap();
    let inventory = survey_folder(root.path());
    let parts: Vec<_> = inventory.tables[0]
        .parts
        .iter()
        .map(|part| (part.pid, part.replicas.len(), part.best))
        .collect();
    assert_eq!(parts, [(0, 0, None), (1, 1, Some(0))]);
}

#[test]
fn directories_without_user_rows_are_skipped() {
    let root = copy_fixture("push");
    let meta = root.path().join("tablet1/db/27_0/table_meta.txt");
    replace_in_file(&meta, "base_table_tid: 0", "base_table_tid: 12");
    let inventory = survey_folder(root.path());
    assert!(
        inventory.tables.is_empty() && inventory.skipped[0].reason.contains("aggregations"),
        "{inventory:?}"
    );

    replace_in_file(&meta, "base_table_tid: 12", "base_table_tid: 0");
    replace_in_file(&meta, "db: \"shop\"", "db: \"__INTERNAL_DB\"");
    let inventory = survey_folder(root.path());
    assert!(
        inventory.tables.is_empty() && inventory.skipped[0].reason.contains("__INTERNAL_DB"),
        "{inventory:?}"
    );

    fs::write(&meta, "tid: {").unwrap();
    let inventory = survey_folder(root.path());
    assert!(
        inventory.tables.is_empty() && inventory.skipped[0].path.ends_with("table_meta.txt"),
        "{inventory:?}"
    );
}

#[test]
fn unsupported_tables_report_the_reason() {
    for (from, to, expected_reason) in [
        ("kMemory", "kSSD", "it is kept on disk by RocksDB (kSSD)"),
        ("data_type: kString", "data_type: kArray", "column `k` has the type `kArray`"),
        (
            "column_key {",
            "column_key {\n type: kClustered",
            "index `idx_k` has the type `kClustered`",
        ),
        (
            "column_key {",
            "colunn_key {",
            "its table_meta.txt is corrupt: `column_key` became `colunn_key`",
        ),
        (
            "db: \"shop\"",
            "db: \"shop\" schema: \"x\"",
            "its rows have the format of releases before 0.1.5",
        ),
    ] {
        let root = copy_fixture("push");
        replace_in_file(&root.path().join("tablet1/db/27_0/table_meta.txt"), from, to);

        let inventory = survey_folder(root.path());
        let table = &inventory.tables[0];
        assert_eq!(table.unsupported.as_deref(), Some(expected_reason));
        let error = rows(table, &table.parts[0].replicas[0]).err();
        assert!(
            matches!(error, Some(ReadError::Unsupported(_, reason)) if reason == expected_reason)
        );
    }
}

#[test]
fn rows_of_an_unknown_schema_version_are_reported_together() {
    let root = copy_fixture("columns_added");
    for dir in ["tablet1/db/14_0", "tablet1/db/14_1", "tablet2/db/14_0", "tablet2/db/14_1"] {
        replace_in_file(&root.path().join(dir).join("table_meta.txt"), "id: 4", "id: 5");
    }

    let inventory = survey_folder(root.path());
    let (rows, problems) = read_table(&inventory.tables[0]);
    let expected = expected_rows(&folder("columns_added"), "expected.jsonl").len();
    let newest =
        |problem: &Problem| matches!(problem, Problem::Rows { why: RowError::Version(4), .. });
    assert!(
        !problems.is_empty() && problems.len() <= 4 && problems.iter().all(newest),
        "{problems:?}"
    );
    assert!(!rows.is_empty() && rows.len() + problems.len() < expected);
}

#[test]
fn deviating_table_meta_is_reported_and_outvoted() {
    let root = copy_fixture("columns_added");
    replace_in_file(
        &root.path().join("tablet1/db/14_0/table_meta.txt"),
        "name: \"a\"",
        "name: \"e\"",
    );

    let inventory = survey_folder(root.path());
    let [table] = &inventory.tables[..] else { panic!("{inventory:?}") };
    let [difference] = &table.differences[..] else { panic!("{:?}", table.differences) };
    assert!(
        difference.contains("14_0/table_meta.txt: another definition of column `e`"),
        "{difference}"
    );

    let (rows, problems) = read_table(table);
    assert_eq!(problems, []);
    let expected = expected_rows(&folder("columns_added"), "expected.jsonl");
    assert_eq!(sorted(as_json(table, &rows)), sorted(expected));
}

#[test]
fn tables_of_different_clusters_may_share_a_tid() {
    let one = copy_fixture("push");
    let other = copy_fixture("push");
    replace_in_file(
        &other.path().join("tablet1/db/27_0/table_meta.txt"),
        "db: \"shop\"",
        "db: \"elsewhere\"",
    );

    let inventory = survey(&[one.path().into(), other.path().into()]).unwrap();
    let names: Vec<_> =
        inventory.tables.iter().map(|t| (t.db.as_str(), t.parts[0].replicas.len())).collect();
    assert_eq!(names, [("elsewhere", 1), ("shop", 1)]);
}
