//! Tests of directories that reflect the history of their table: changes that a replica has missed, and formats of old
//! releases.

use std::fs;
use std::path::Path;

use stela_openmldb::entry::{DELETE, Entry};
use stela_openmldb::rows::rows;
use stela_openmldb::survey::{Survey, Table, survey};
use stela_stand_in::write::{Packing, Writer};

use crate::written::{notes, row};

fn written(root: &Path, table: &Table, count: i32) -> Writer {
    let mut writer = Writer::new(root, table, 0).unwrap();
    (0..count).for_each(|number| writer.put(1_700_000_000_000, &row(number)).unwrap());
    writer
}

/// Returns the only table, its row count, and the reasons why directories were skipped. Panics if anything is corrupt.
fn look(root: &Path) -> (Table, usize, Vec<String>) {
    let Survey { tables, skipped, .. } = survey(&[root.into()]).unwrap();
    let [table] = <[Table; 1]>::try_from(tables).unwrap();
    assert_eq!(table.differences, [""; 0]);
    let part = &table.parts[0];
    let found = rows(&table, &part.copies[part.best.unwrap()]).unwrap();
    let count = found.collect::<Result<Vec<_>, _>>().unwrap().len();
    (table, count, skipped.into_iter().map(|skipped| skipped.reason).collect())
}

#[test]
fn a_table_that_was_dropped_while_a_tablet_was_away_does_not_count() {
    let root = tempfile::tempdir().unwrap();
    written(&root.path().join("away"), &notes(), 3).finish().unwrap();
    let mut recreated = notes();
    recreated.tid += 5;
    written(&root.path().join("here"), &recreated, 10).finish().unwrap();
    let (table, count, skipped) = look(root.path());
    assert_eq!((table.tid, count), (recreated.tid, 10));
    assert!(matches!(&skipped[..], [reason] if reason.contains("created again")), "{skipped:?}");
}

#[test]
fn the_definition_is_that_of_the_furthest_copy() {
    let root = tempfile::tempdir().unwrap();
    let mut earlier = notes();
    earlier.indexes.truncate(1);
    earlier.indexes[0].ttl.minutes = 60;
    for behind in ["a", "c"] {
        written(&root.path().join(behind), &earlier, 5).finish().unwrap();
    }
    written(&root.path().join("b"), &notes(), 8).finish().unwrap();
    let (table, count, skipped) = look(root.path());
    assert_eq!((table.indexes, count), (notes().indexes, 8));
    assert!(matches!(&skipped[..], [reason] if reason.contains("the replica lags")), "{skipped:?}");
    // Between equally up-to-date replicas, a different definition indicates corruption.
    written(&root.path().join("d"), &earlier, 8).finish().unwrap();
    assert_eq!(survey(&[root.path().into()]).unwrap().tables[0].differences.len(), 1);
}

#[test]
fn a_partition_that_got_no_entry_has_no_binlog() {
    for count in [0, 5] {
        let root = tempfile::tempdir().unwrap();
        let mut writer = written(root.path(), &notes(), count);
        if count > 0 {
            writer.snapshot(Packing::None).unwrap();
        }
        writer.finish().unwrap();
        let binlog = look(root.path()).0.parts[0].copies[0].dir.join("binlog");
        fs::remove_dir_all(&binlog).unwrap();
        let (table, found, _) = look(root.path());
        assert_eq!(found, count as usize);
        let odd_end = table.parts[0].copies[0].odd_end.clone();
        assert_eq!(odd_end.map(|end| end.is_torn), Some(count > 0), "the copy may be interrupted");
        fs::create_dir(binlog).unwrap();
        assert_eq!(look(root.path()).1, count as usize);
    }
}

#[test]
fn rows_that_a_delete_without_a_key_took_out_of_the_snapshot_stay_deleted() {
    let root = tempfile::tempdir().unwrap();
    let mut writer = written(root.path(), &notes(), 3);
    writer.snapshot(Packing::None).unwrap();
    writer.put(1_700_000_000_000, &row(3)).unwrap();
    let time_column = Some("other".into());
    writer.append(Entry { method: Some(DELETE), time_column, ..Entry::default() }).unwrap();
    writer.finish().unwrap();
    let (table, count, _) = look(root.path());
    assert_eq!(count, 4);
    let manifest = table.parts[0].copies[0].dir.join("snapshot/MANIFEST");
    let later = fs::read_to_string(&manifest).unwrap().replace("offset: 3", "offset: 5");
    fs::write(manifest, later).unwrap();
    assert_eq!(look(root.path()).1, 3);
}

#[test]
fn an_old_index_may_have_several_times_and_the_ttl_of_its_table() {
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
    let (table, ..) = look(root.path());
    let indexes = table.indexes.iter().map(|i| (&*i.name, i.time.as_deref(), i.ttl.minutes));
    let expected =
        [("card", Some("sold"), 90), ("shop", None, 90), ("card_paid", Some("paid"), 90)];
    assert_eq!(indexes.collect::<Vec<_>>(), expected);
    assert!(!table.columns[3].not_null, "earlier rows have no value in an added column");
}
