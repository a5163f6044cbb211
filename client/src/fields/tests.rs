//! Tests the conversion between application rows and stored rows.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde::Deserialize;
use stela_types::schema::Index;

use super::*;

fn column(name: &str, kind: ColumnType) -> Column {
    Column { name: name.into(), kind, not_null: false }
}

/// A table with a column of each type.
fn table() -> Table {
    let kinds = [
        ("flag", ColumnType::Bool),
        ("small", ColumnType::SmallInt),
        ("medium", ColumnType::Int),
        ("large", ColumnType::BigInt),
        ("single", ColumnType::Float),
        ("double", ColumnType::Double),
        ("text", ColumnType::Varchar),
        ("day", ColumnType::Date),
        ("at", ColumnType::Timestamp),
    ];
    Table {
        columns: kinds.map(|(name, kind)| column(name, kind)).into(),
        indexes: vec![Index { ts: Some("at".into()), ..Index::new("i", &["text"]) }],
        ..Table::new("t", 1, 1)
    }
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Reading {
    flag: Option<bool>,
    small: i16,
    medium: Option<i32>,
    large: i64,
    single: f32,
    double: Option<f64>,
    text: String,
    day: Option<String>,
    at: u64,
}

fn stored(table: &Table, fields: &Fields) -> Bytes {
    match fields {
        Fields::Columns(values) => row::encode(&table.columns, values).unwrap().into(),
        Fields::Plain { value, .. } => value.clone(),
    }
}

fn refusal<T: Serialize>(table: &Table, row: &T) -> String {
    serialize_row(table, row).unwrap_err().to_string()
}

proptest! {
    #[test]
    fn struct_round_trips(
        flag: Option<bool>, small: i16, medium: Option<i32>, large: i64, single in -1e30f32..1e30,
        double in prop::option::of(-1e300..1e300), text: String, day: Option<u8>, at in 0u64..1_000_000_000,
    ) {
        let day = day.map(|day| format!("2024-02-{:02}", day % 29 + 1));
        let reading = Reading { flag, small, medium, large, single, double, text, day, at };
        let table = table();
        let (fields, time) = serialize_row(&table, &reading).unwrap();
        prop_assert_eq!(time, None);
        let value = stored(&table, &fields);
        prop_assert_eq!(deserialize_row::<Reading>(&table, b"", 5, &value).unwrap(), reading.clone());
        // As a map, and as a list, the row is the same.
        let map: serde_json::Map<String, serde_json::Value> = deserialize_row(&table, b"", 5, &value).unwrap();
        prop_assert_eq!(serialize_row(&table, &map).unwrap().0, fields.clone());
        let ordered: Vec<&serde_json::Value> =
            table.columns.iter().map(|c| &map[&c.name]).collect();
        prop_assert_eq!(serialize_row(&table, &ordered).unwrap().0, fields);
    }

    #[test]
    fn schemaless_row_round_trips(key: Vec<u8>, value: Vec<u8>, time in 0u64..1_000_000_000) {
        let table = Table::new("t", 1, 1);
        #[derive(PartialEq, Debug, Serialize, Deserialize)]
        struct Plain { key: Vec<u8>, value: Vec<u8>, time: u64 }
        let row = Plain { key, value, time };
        let (fields, own) = serialize_row(&table, &row).unwrap();
        prop_assert_eq!(own, Some(time));
        let Fields::Plain { key, value } = fields else { panic!("the table has no columns") };
        prop_assert_eq!(deserialize_row::<Plain>(&table, &key, time, &value).unwrap(), row);
    }
}

#[test]
fn schemaless_table_preserves_strings() {
    let table = Table::new("t", 1, 1);
    let (fields, time) = serialize_row(&table, &("k", "v")).unwrap();
    assert_eq!((&fields, time), (&Fields::Plain { key: "k".into(), value: "v".into() }, None));
    let back: (String, String, u64) = deserialize_row(&table, b"k", 7, &"v".into()).unwrap();
    assert_eq!(back, ("k".into(), "v".into(), 7));
    let map: BTreeMap<String, serde_json::Value> =
        deserialize_row(&table, b"k", 7, &"v".into()).unwrap();
    assert_eq!(serde_json::to_string(&map).unwrap(), r#"{"key":"k","time":7,"value":"v"}"#);
}

#[test]
fn conversion_error_names_the_column() {
    let mut table = table();
    let json = |text: &str| -> serde_json::Value { serde_json::from_str(text).unwrap() };
    for (row, reason) in [
        (r#"{"txt": "a"}"#, "table t has no column 'txt': it has flag, small, medium"),
        (r#"{"small": 40000}"#, "40000 does not fit column small: an integer of 16 bits"),
        (r#"{"small": "4"}"#, "column small takes an integer of 16 bits"),
        (r#"{"single": 1e40}"#, "column single takes a number of 32 bits"),
        (r#"{"day": "2024-02-30"}"#, "'2024-02-30' is not a Date (column day)"),
        (r#"{"day": 5}"#, "column day takes a day as text: 2026-12-31"),
        (r#"{"text": ["a"]}"#, "column text: a column takes a single value"),
        (r#"{"text": {}}"#, "column text: a column takes a single value"),
        (r#"{"at": 1766200000}"#, "column at: 1766200000 seems to be in seconds"),
        (r#"{"time": 5}"#, "table t has no column 'time'"),
        (r#"{"text": "a"}"#, "column at: it has the time of the row, and may not be null"),
        (r#"{"at": -1}"#, "column at: the time of a row must not be before 1970"),
        (r#"[1, 2]"#, "2 values for the columns flag, small"),
        (r#""a""#, "a row is a struct or a map"),
    ] {
        let refused = refusal(&table, &json(row));
        assert!(refused.starts_with(reason), "{row}: {refused}");
    }

    table.columns[6].not_null = true;
    assert_eq!(refusal(&table, &json("{}")), "column text may not be null");

    let plain = Table::new("p", 1, 1);
    let noon = json(r#"{"key": "a", "value": "b", "time": "noon"}"#);
    assert_eq!(refusal(&plain, &noon), "column time takes a time in ms since 1970");
    assert!(refusal(&plain, &json(r#"{"key": "a"}"#)).contains("no field 'value'"));
    assert!(refusal(&plain, &json(r#"{"key": "a", "value": "b", "c": 1}"#)).contains("'c'"));

    let error = deserialize_row::<(u8,)>(&plain, b"k", 1, &"v".into()).unwrap_err().to_string();
    assert!(error.starts_with("column key: invalid type"), "{error}");
}

#[test]
fn time_in_wrong_unit_is_rejected() {
    for (time, unit) in
        [(1_766_200_000, "seconds"), (1_766_200_000_000_000, "micro"), (u64::MAX, "nano")]
    {
        assert!(check_time(time).unwrap_err().to_string().contains(unit));
    }
    assert!([0, 1, 999_999_999, 1_766_200_000_000].iter().all(|time| check_time(*time).is_ok()));
}

#[test]
fn bound_in_wrong_unit_is_rejected_except_for_bigint_column() {
    let index = |ts: Option<&str>| Index { ts: ts.map(Into::into), ..Index::new("i", &["text"]) };
    let plain = index(None);
    let at = index(Some("at"));
    let large = index(Some("large"));
    let table = table();
    for invalid in [1_766_200_000, 1_766_200_000_000_000, 1_766_200_000_000_000_000] {
        for index in [&plain, &at] {
            assert!(check_bound(&table, index, invalid).is_err(), "{invalid}");
        }
        assert_eq!(check_bound(&table, &large, invalid), Ok(()));
    }
    for all in [0, 1_766_200_000_000, 253_402_300_799_999, i64::MAX.cast_unsigned(), u64::MAX] {
        assert_eq!(check_bound(&table, &at, all), Ok(()), "{all}");
    }
}
