//! Tests of directories that reflect the history of their table: changes that a replica has missed, and formats of old
//! releases.

use std::fs;
use std::path::Path;

use stela_openmldb::entry::{DELETE, Entry};
use stela_openmldb::rows::rows;
use stela_openmldb::survey::{Survey, Table, survey};
use stela_stand_in::write::{SnapshotCompression, Writer};

use crate::round_trip::{notes_table, row};

fn write_rows(root: &Path, table: &Table, count: i32) -> Writer {
    let mut writer = Writer::new(root, table, 0).unwrap();
    (0..count).for_each(|number| writer.put(1_700_000_000_000, &row(number)).unwrap());
    writer
}

/// Returns the only table, its row count, and the reasons why directories were skipped. Panics if anything is corrupt.
fn inspect(root: &Path) -> (Table, usize, Vec<String>) {
    let Survey { tables, skipped, .. } = survey(&[root.into()]).unwrap();
    let [table] = <[Table; 1]>::try_from(tables).unwrap();
    assert_eq!(table.differences, [""; 0]);

    let part = &table.parts[0];
    let reader = rows(&table, &part.replicas[part.best.unwrap()]).unwrap();
    let count = reader.collect::<Result<Vec<_>, _>>().unwrap().len();
    (table, count, skipped.into_iter().map(|skipped| skipped.reason).collect())
}

#[test]
fn table_dropped_while_a_tablet_was_down_is_skipped() {
    let root = tempfile::tempdir().unwrap();
    write_rows(&root.path().join("away"), &notes_table(), 3).finish().unwrap();
    let mut recreated = notes_table();
    recreated.tid += 5;
    write_rows(&root.path().join("here"), &recreated, 10).finish().unwrap();
    let (table, count, skipped) = inspect(root.path());
    assert_eq!((table.tid, count), (recreated.tid, 10));
    assert!(matches!(&skipped[..], [reason] if reason.contains("created again")), "{skipped:?}");
}

#[test]
fn definition_comes_from_the_most_up_to_date_replica() {
    let root = tempfile::tempdir().unwrap();
    let mut earlier = notes_table();
    earlier.indexes.truncate(1);
    earlier.indexes[0].ttl.minutes = 60;
    for behind in ["a", "c"] {
        write_rows(&root.path().join(behind), &earlier, 5).finish().unwrap();
    }
    write_rows(&root.path().join("b"), &notes_table(), 8).finish().unwrap();
    let (table, count, skipped) = inspect(root.path());
    assert_eq!((table.indexes, count), (notes_table().indexes, 8));
    assert!(matches!(&skipped[..], [reason] if reason.contains("the replica lags")), "{skipped:?}");
    // Between equally up-to-date replicas, a different definition indicates corruption.
    write_rows(&root.path().join("d"), &earlier, 8).finish().unwrap();
    assert_eq!(survey(&[root.path().into()]).unwrap().tables[0].differences.len(), 1);
}

#[test]
fn partition_without_new_entries_needs_no_binlog() {
    for count in [0, 5] {
        let root = tempfile::tempdir().unwrap();
        let mut writer = write_rows(root.path(), &notes_table(), count);
        if count > 0 {
            writer.snapshot(SnapshotCompression::None).unwrap();
        }
        writer.finish().unwrap();

        let binlog = inspect(root.path()).0.parts[0].replicas[0].dir.join("binlog");
        fs::remove_dir_all(&binlog).unwrap();
        let (table, row_count, _) = inspect(root.path());
        assert_eq!(row_count, count as usize);
        let odd_end = table.parts[0].replicas[0].irregular_tail.clone();
        assert_eq!(odd_end.map(|end| end.is_torn), Some(count > 0), "the copy may be interrupted");

        fs::create_dir(binlog).unwrap();
        assert_eq!(inspect(root.path()).1, count as usize);
    }
}

#[test]
fn rows_removed_from_the_snapshot_by_a_keyless_delete_stay_deleted() {
    let root = tempfile::tempdir().unwrap();
    let mut writer = write_rows(root.path(), &notes_table(), 3);
    writer.snapshot(SnapshotCompression::None).unwrap();
    writer.put(1_700_000_000_000, &row(3)).unwrap();
    let time_column = Some("other".into());
    writer.append(Entry { method: Some(DELETE), time_column, ..Entry::default() }).unwrap();
    writer.finish().unwrap();

    let (table, count, _) = inspect(root.path());
    assert_eq!(count, 4);

    // The edited manifest claims that the snapshot covers the last put and the delete.
    let manifest = table.parts[0].replicas[0].dir.join("snapshot/MANIFEST");
    let later = fs::read_to_string(&manifest).unwrap().replace("offset: 3", "offset: 5");
    fs::write(manifest, later).unwrap();
    assert_eq!(inspect(root.path()).1, 3);
}

#[test]
fn legacy_index_may_have_several_time_columns_and_inherit_the_table_ttl() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("3_0");
    fs::create_dir(&dir).unwrap();
    let meta = r#"tid: 3 name: "old" ttl: 90 format_version: 1 table_partition { pid: 0 }
        column_desc { name: "card" type: "string" }
        column_desc { name: "sold" type: "timestamp" } column_desc { name: "paid" type: "int64" }
        added_column_desc { name: "shop" type: "string" not_null: true }
        column_key { index_name: "card" col_name: "card" ts_name: "sold" ts_name: "paid" }
        column_key { index_name: "shop" col_name: "shop" ts_name: "" }"#;
    fs::write(dir.join("table_meta.txt"), meta).unwrap();
    let (table, ..) = inspect(root.path());
    let indexes = table.indexes.iter().map(|i| (&*i.name, i.time.as_deref(), i.ttl.minutes));
    let expected =
        [("card", Some("sold"), 90), ("shop", None, 90), ("card_paid", Some("paid"), 90)];
    assert_eq!(indexes.collect::<Vec<_>>(), expected);
    assert!(!table.columns[3].not_null, "earlier rows have no value in an added column");
}
