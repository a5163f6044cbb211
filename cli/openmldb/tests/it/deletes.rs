//! Tests of binlogs with more deletes than the reader holds in memory.

use stela_openmldb::entry::{DELETE, Dimension, Entry};
use stela_openmldb::rows::{Value, open};
use stela_openmldb::survey::{Column, DataType, Index, Ttl};
use stela_stand_in::write::{SnapshotCompression, Writer, table};

#[test]
fn deletes_beyond_the_memory_limit_are_applied_in_several_passes() {
    let columns = vec![Column { name: "k".into(), kind: DataType::Text, not_null: true }];
    let name = "first".into();
    let index_columns = vec!["k".into()];
    let index =
        Index { name, columns: index_columns, time: None, ttl: Ttl::default(), dropped: false };
    let table = table(1, "t", columns, vec![index], 1);

    let root = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(root.path(), &table, 0).unwrap();
    for time in 0..3000 {
        writer.put(time, &[Value::Text(format!("{}", time % 10).into())]).unwrap();
        if time == 1000 {
            writer.snapshot(SnapshotCompression::None).unwrap();
        }
    }

    // Write one delete per timestamp, as OpenMLDB does for rows that it found through another index.
    for time in (0..3000u64).filter(|time| time % 3 == 0) {
        let dimensions = vec![Dimension { key: format!("{}", time % 10).into(), index: 0 }];
        let after = time.checked_sub(1);
        let time = Some(time);
        let method = Some(DELETE);
        writer.append(Entry { time, after, dimensions, method, ..Entry::default() }).unwrap();
    }
    writer.finish().unwrap();

    for max_deletes in [10, 600, 2 << 20] {
        let rows = open(&table, &root.path().join("1_0"), 0, max_deletes);
        assert_eq!(rows.needed_several_passes(), max_deletes <= 600);
        let timestamps = rows.map(|row| row.unwrap().inserted_at);
        assert!(timestamps.eq((0..3000).filter(|time| time % 3 != 0)), "{max_deletes}");
    }
}
