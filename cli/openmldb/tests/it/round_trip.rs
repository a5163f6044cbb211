//! Round-trip tests through the fixture writer, with more rows than the sample folders hold.

use std::path::Path;

use stela_openmldb::rows::Value;
use stela_openmldb::survey::{Column, DataType, Index, Table, Ttl};
use stela_stand_in::write::{SnapshotCompression, Writer, table};

use crate::expected::{read_table, survey_folder};

/// Returns a table with a key, a timestamp, a date and a string column.
pub(crate) fn notes_table() -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let columns = vec![
        column("key", DataType::Text),
        column("at", DataType::Timestamp),
        column("day", DataType::Date),
        column("note", DataType::Text),
    ];
    let index = |name: &str, column: &str, time: Option<&str>| Index {
        name: name.into(),
        columns: vec![column.into()],
        time: time.map(Into::into),
        ttl: Ttl::default(),
        dropped: false,
    };
    table(
        7,
        "notes",
        columns,
        vec![index("first", "key", Some("at")), index("other", "day", None)],
        1,
    )
}

pub(crate) fn row(number: i32) -> Vec<Value> {
    let note = "x".repeat(match number % 500 {
        499 => 70_000,
        498 => 300,
        497 => 5_000,
        _ => number as usize % 40,
    });
    vec![
        Value::Text(format!("key{}", number % 100).into()),
        Value::Timestamp(1_700_000_000_000 + i64::from(number)),
        if number % 7 == 0 { Value::Null } else { Value::Date(number) },
        Value::Text(note.into()),
    ]
}

fn read_row_numbers(root: &Path) -> Vec<i32> {
    let survey = survey_folder(root);
    let (rows, problems) = read_table(&survey.tables[0]);
    assert_eq!((problems, &survey.tables[0].differences[..]), (vec![], &[][..]));
    let number = |values: &[Value]| {
        let Value::Timestamp(at) = values[1] else { panic!("{values:?}") };
        let number = i32::try_from(at - 1_700_000_000_000).unwrap();
        assert_eq!(values, row(number));
        number
    };
    rows.iter().map(|row| number(&row.values)).collect()
}

fn write(root: &Path, rows: std::ops::Range<i32>, packing: Option<SnapshotCompression>) -> Writer {
    let mut writer = Writer::new(root, &notes_table(), 0).unwrap();
    let half = rows.len() as i32 / 2;
    for number in rows {
        writer.put(1_700_000_000_000, &row(number)).unwrap();
        if number == half {
            writer.delete(0, b"key3").unwrap();
            writer.delete(1, b"7").unwrap();
            writer.roll().unwrap();
            if let Some(packing) = packing {
                writer.snapshot(packing).unwrap();
            }
        }
    }
    writer
}

#[test]
fn rows_are_read_in_order_from_binlogs_and_all_snapshot_formats() {
    for packing in [
        None,
        Some(SnapshotCompression::None),
        Some(SnapshotCompression::Zlib),
        Some(SnapshotCompression::Snappy),
    ] {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), 0..15_000, packing).finish().unwrap();
        let expected = (0..15_000).filter(|number| number % 100 != 3 || *number > 7_500);
        assert!(read_row_numbers(root.path()).into_iter().eq(expected), "{packing:?}");
    }
}
