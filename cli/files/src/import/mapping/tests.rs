use stela_types::schema::{ColumnType, Index, TimeUnit};

use super::super::csv::tests::text;
use super::*;

const NOW_MS: u64 = 1_800_000_000_123;

fn table(columns: &[(&str, ColumnType)], keys: &[&str], ts: Option<&str>) -> Table {
    let column = |(name, kind): &(&str, ColumnType)| Column {
        name: (*name).into(),
        kind: *kind,
        not_null: false,
    };
    let index = |(at, key): (usize, &&str)| Index {
        columns: key.split('+').filter(|k| !k.is_empty()).map(Into::into).collect(),
        ts: ts.map(Into::into),
        ..Index::new(&format!("i{at}"), &[])
    };
    Table {
        db: "d".into(),
        columns: columns.iter().map(column).collect(),
        indexes: keys.iter().enumerate().map(index).collect(),
        ..Table::new("t", 1, 1)
    }
}

fn metrics() -> Table {
    use ColumnType::*;
    table(&[("metric", Varchar), ("ts", Timestamp), ("value", Double)], &["metric"], Some("ts"))
}

/// Returns the columns named by the first line of `csv`, and the remaining records.
fn parse_csv(csv: &str, no_header: bool) -> (Columns, Vec<Record>) {
    let mut csv = text(csv);
    let mut record = Record::default();
    let mut rows = Vec::new();
    while let Some((_, found)) = csv.next(&mut record).unwrap() {
        found.unwrap();
        rows.push(record.clone());
    }
    let names = if no_header { vec![] } else { rows.remove(0).texts() };
    let width = rows.first().map_or(names.len(), Record::len);
    (Columns::new(names.clone(), if no_header { width } else { names.len() }), rows)
}

/// Returns the content of each record, or the error from building the mapping.
fn read(
    table: &Table,
    csv: &str,
    wanted: MappingOptions,
    no_header: bool,
) -> Result<Vec<Result<Content, String>>, String> {
    let (columns, rows) = parse_csv(csv, no_header);
    let mut mapping = Mapping::new(table, &columns, &wanted).map_err(|e| e.to_string())?;
    rows.iter().for_each(|row| mapping.observe(row));
    mapping.resolve_time_formats(None, None, &columns).map_err(|e| e.to_string())?;
    Ok(rows.iter().map(|row| mapping.content(row, NOW_MS).map_err(|e| e.to_string())).collect())
}

fn options(key: Option<&str>, time: Option<&str>, value: Option<&str>) -> MappingOptions {
    let [key, time, value] = [key, time, value].map(|name| name.map(Into::into));
    MappingOptions { key, time, value, ..MappingOptions::default() }
}

#[test]
fn a_table_without_a_schema_takes_three_columns_by_name_number_or_default() {
    let plain = table(&[], &[""], None);
    let want = Content::Plain { key: "k".into(), value: "v".into(), time: 5 };
    for (csv, wanted, no_header) in [
        ("key,time,value\nk,5,v\n", options(None, None, None), false),
        ("x,value,ts,id\n1,v,5,k\n", options(Some("id"), Some("ts"), None), false),
        ("5,k,v\n", options(Some("2"), Some("1"), Some("3")), true),
    ] {
        assert_eq!(read(&plain, csv, wanted, no_header).unwrap(), [Ok(want.clone())], "{csv}");
    }
    let message = read(&plain, "key,ts,value\n", options(None, None, None), false).unwrap_err();
    assert!(message.contains("--time") && message.contains("key, ts, value"), "{message}");
}

#[test]
fn a_table_with_a_schema_takes_its_columns_by_name() {
    let got = read(
        &metrics(),
        "value,other,ts,metric\n1.5,x,2024-02-29 13:14:15,cpu\n,x,7,\n",
        MappingOptions::default(),
        false,
    );
    let row = |metric: &str, ts, value| Content::Values {
        values: vec![Value::Varchar(metric.into()), Value::Timestamp(ts), value],
        time: None,
    };
    assert_eq!(
        got.unwrap(),
        [Ok(row("cpu", 1_709_212_455_000, Value::Double(1.5))), Ok(row("", 7, Value::Null))]
    );
}

#[test]
fn key_time_and_value_name_the_columns_where_names_differ() {
    let want = Content::Values {
        values: vec![Value::Varchar("m".into()), Value::Timestamp(5), Value::Double(2.0)],
        time: None,
    };
    for (csv, wanted, no_header) in [
        ("name,when,value\nm,5,2\n", options(Some("name"), Some("when"), None), false),
        ("5,2,m\n", options(Some("3"), Some("1"), Some("2")), true),
    ] {
        assert_eq!(read(&metrics(), csv, wanted, no_header).unwrap(), [Ok(want.clone())], "{csv}");
    }
}

#[test]
fn the_time_of_the_request_comes_from_a_column_of_the_file() {
    use ColumnType::*;
    let cards = table(&[("card", Varchar), ("amount", Double)], &["card"], None);
    let got = read(&cards, "card,amount,when\nc,1,9\n", options(None, Some("when"), None), false)
        .unwrap();
    assert_eq!(
        got,
        [Ok(Content::Values {
            values: vec![Value::Varchar("c".into()), Value::Double(1.0)],
            time: Some(9)
        })]
    );
    let message = read(&cards, "card,amount,when\n", MappingOptions::default(), false).unwrap_err();
    assert!(message.contains("--time") && message.contains("when"), "{message}");
}

#[test]
fn mapping_errors_state_the_remedy() {
    use ColumnType::*;
    let error_of = |table: &Table, csv: &str, wanted, no_header| {
        read(table, csv, wanted, no_header).unwrap_err()
    };
    let text = error_of(&metrics(), "metric,ts\n", MappingOptions::default(), false);
    assert!(text.contains("for value of table t") && text.contains("--columns"), "{text}");
    let text = error_of(&metrics(), "m,1,2\n", MappingOptions::default(), true);
    assert!(text.contains("without a header") && text.contains("metric, ts, value"), "{text}");
    let pair = table(&[("a", Varchar), ("b", Varchar), ("c", Int), ("d", Int)], &["a+b"], None);
    let text = error_of(&pair, "a,b,c,d,t\n", options(Some("a"), Some("t"), None), false);
    assert!(text.contains("--key a") && text.contains("a,b"), "{text}");
    let text = error_of(&pair, "a,b,c,d,t\n", options(None, Some("t"), Some("c")), false);
    assert!(text.contains("--value"), "{text}");
}

#[test]
fn bad_row_error_names_value_and_column() {
    let csv = "metric,ts,value\nm,1\nm,soon,1\nm,1,much\nm,1,1\n";
    let got = read(&metrics(), csv, MappingOptions::default(), false).unwrap();
    let errors: Vec<&str> =
        got.iter().filter_map(|row| row.as_ref().err()).map(String::as_str).collect();
    let [soon, much] = &errors[..] else { panic!("{errors:?}") };
    assert!(soon.contains("'soon' is not a valid time") && soon.contains("column ts"), "{soon}");
    assert!(much.starts_with("'much' is not a Double (column value)"), "{much}");
    assert!(got[0].is_ok() && got[3].is_ok(), "fields that are missing at the end are null");
}

#[test]
fn empty_keys_and_oversized_rows_are_rejected_locally() {
    let row = |key: &'static [u8], value: usize| Row {
        time: 1,
        dimensions: vec![(0, Bytes::from_static(key))],
        value: vec![0; value].into(),
    };
    assert!(check_limits(&metrics(), &row(b"k", 10)).is_ok());
    assert!(
        check_limits(&metrics(), &row(b"", 10))
            .unwrap_err()
            .to_string()
            .contains("the key is empty (index i0)")
    );
    assert!(
        check_limits(&metrics(), &row(b"k", limits::VALUE + 1))
            .unwrap_err()
            .to_string()
            .contains("too large")
    );
    let long = Row {
        time: 1,
        dimensions: vec![(0, vec![b'k'; limits::KEY + 1].into())],
        value: Bytes::new(),
    };
    assert!(check_limits(&metrics(), &long).unwrap_err().to_string().contains("a key of"));
}

#[test]
fn each_column_of_the_file_has_a_role_or_none() {
    let (columns, _) = parse_csv("x,metric,ts,value,y\n", false);
    let mapping = Mapping::new(&metrics(), &columns, &MappingOptions::default()).unwrap();
    let roles: Vec<_> = (0..5).map(|at| mapping.role(at)).collect();
    assert_eq!(roles, [None, Some("metric".into()), Some("ts".into()), Some("value".into()), None]);
    let plain = table(&[], &[""], None);
    let mapping =
        Mapping::new(&plain, &columns, &options(Some("1,2"), Some("3"), Some("4"))).unwrap();
    let roles: Vec<_> = (0..5).map(|at| mapping.role(at).unwrap_or_default()).collect();
    assert_eq!(roles, ["key", "key", "time", "value", ""]);
}

#[test]
fn several_columns_or_none_can_be_the_key() {
    let plain = table(&[], &[""], None);
    let content =
        |key: &'static str| Content::Plain { key: key.into(), value: "7".into(), time: 5 };
    let csv = "site,sensor,time,value\n a ,b,5,  7\n";
    let rows = read(&plain, csv, options(Some("site,sensor"), None, None), false).unwrap();
    assert_eq!(rows, [Ok(content("a|b"))], "blanks around keys and numbers are removed");

    let fixed_key =
        || MappingOptions { key_value: Some("berlin".into()), ..MappingOptions::default() };
    assert_eq!(read(&plain, csv, fixed_key(), false).unwrap(), [Ok(content("berlin"))]);

    let rows = read(&metrics(), "ts,value\n5,7\n", fixed_key(), false).unwrap();
    let values = vec![Value::Varchar("berlin".into()), Value::Timestamp(5), Value::Double(7.0)];
    assert_eq!(rows, [Ok(Content::Values { values, time: None })]);

    use ColumnType::*;
    let pair = table(&[("a", Varchar), ("b", Varchar), ("c", Int)], &["a+b"], None);
    let rows =
        read(&pair, "x,y,c,t\n1,2,3,4\n", options(Some("y,x"), Some("t"), None), false).unwrap();
    let values = vec![Value::Varchar("2".into()), Value::Varchar("1".into()), Value::Int(3)];
    assert_eq!(rows, [Ok(Content::Values { values, time: Some(4) })]);
}

#[test]
fn date_and_time_may_be_in_several_columns() {
    let plain = table(&[], &[""], None);
    let time =
        |csv: &str, time: &str| match &read(&plain, csv, options(None, Some(time), None), false)
            .unwrap()[0]
        {
            Ok(Content::Plain { time, .. }) => *time,
            other => panic!("{other:?}"),
        };
    let timestamp = 1_709_164_800_000 + 13 * 3_600_000;
    assert_eq!(time("key,Date,Time,value\nk,29/02/2024,13:00:00,1\n", "Date,Time"), timestamp);
    assert_eq!(time("key,y,m,d,h,value\nk,2024,2,29,13,1\n", "y,m,d,h"), timestamp);
}

#[test]
fn invalid_utf8_is_a_bad_row_unless_binary() {
    let plain = table(&[], &[""], None);
    let columns = Columns::new(["key", "time", "value"].map(Into::into).to_vec(), 3);
    let record: Record = [&b"k"[..], b"1", b"\xff"].into_iter().collect();
    let content = |wanted: MappingOptions| {
        Mapping::new(&plain, &columns, &wanted).unwrap().content(&record, NOW_MS)
    };
    assert!(content(MappingOptions::default()).unwrap_err().to_string().contains("--encoding"));
    let value = Bytes::from_static(b"\xff");
    let binary = MappingOptions { binary: true, ..MappingOptions::default() };
    assert_eq!(content(binary), Ok(Content::Plain { key: "k".into(), value, time: 1 }));
}

#[test]
fn time_flags_apply_to_the_row_timestamp() {
    use ColumnType::*;
    let table =
        table(&[("m", Varchar), ("ts", Timestamp), ("made", Timestamp)], &["m"], Some("ts"));
    let given = |unit, format| TimeParser::from_flags(unit, format).unwrap();
    let day = 86_400_000;
    for (rows, given) in [
        ("a,02.01.70,1970-01-03\n", given(None, Some("%d.%m.%y"))),
        ("a,02.01.70,03.01.70\n", given(None, Some("%d.%m.%y"))),
        ("a,02/01/1970,03/01/1970\n", given(None, Some("day-first"))),
        ("a,86400,1970-01-03\n", given(Some(time::Unit::Seconds), None)),
        ("a,86400,172800\n", given(Some(time::Unit::Seconds), None)),
    ] {
        let (columns, rows) = parse_csv(&format!("m,ts,made\n{rows}"), false);
        let mut mapping = Mapping::new(&table, &columns, &MappingOptions::default()).unwrap();
        rows.iter().for_each(|row| mapping.observe(row));
        mapping.resolve_time_formats(given.as_ref(), None, &columns).unwrap();
        let values =
            vec![Value::Varchar("a".into()), Value::Timestamp(day), Value::Timestamp(2 * day)];
        assert_eq!(mapping.content(&rows[0], NOW_MS), Ok(Content::Values { values, time: None }));
    }
}

#[test]
fn times_are_stored_in_the_declared_unit() {
    for (unit, text, stored) in [
        (TimeUnit::Seconds, "2031-03-04 12:00:00", 1_930_392_000),
        (TimeUnit::Seconds, "1930392000", 1_930_392_000),
        (TimeUnit::Seconds, "1930392000250", 1_930_392_000),
        (TimeUnit::Nanoseconds, "1930392000123456789", 1_930_392_000_123_456_789),
        (TimeUnit::Microseconds, "2031-03-04T12:00:00.1234Z", 1_930_392_000_123_400),
        (TimeUnit::Microseconds, "1930392000", 1_930_392_000_000_000),
    ] {
        let mut table =
            table(&[("k", ColumnType::Varchar), ("at", ColumnType::BigInt)], &["k"], Some("at"));
        table.indexes[0].time_unit = Some(unit);
        let rows =
            read(&table, &format!("k,at\na,{text}\n"), MappingOptions::default(), false).unwrap();
        let Ok(Content::Values { values, .. }) = &rows[0] else { panic!("{text} is not a row") };
        assert_eq!(values[1], Value::BigInt(stored), "{text} in {unit}");
    }
}

#[test]
fn the_current_time_stands_in_only_for_a_missing_time_column() {
    let time_now = || MappingOptions { time_now: true, ..MappingOptions::default() };
    let plain = |time| Content::Plain { key: "k".into(), value: "v".into(), time };
    let key = || Value::Varchar("k".into());
    let columns = [("key", ColumnType::Varchar), ("at", ColumnType::BigInt)];
    let mut in_seconds = table(&columns, &["key"], Some("at"));
    in_seconds.indexes[0].time_unit = Some(TimeUnit::Seconds);

    for (table, expected) in [
        (table(&[], &[""], None), plain(NOW_MS)),
        (
            table(&columns[..1], &["key"], None),
            Content::Values { values: vec![key()], time: Some(NOW_MS) },
        ),
        (
            in_seconds,
            Content::Values { values: vec![key(), Value::BigInt(1_800_000_000)], time: None },
        ),
    ] {
        assert_eq!(read(&table, "key,value\nk,v\n", time_now(), false).unwrap(), [Ok(expected)]);
        let error = read(&table, "key,value\nk,v\n", MappingOptions::default(), false).unwrap_err();
        assert!(error.contains("--time-now"), "{error}");
    }

    let timed = read(&table(&[], &[""], None), "key,time,value\nk,5,v\n", time_now(), false);
    assert_eq!(timed.unwrap(), [Ok(plain(5))]);
}
