use stela_common::fs;
use stela_types::schema::{Column, ColumnType, Index};

use super::*;

fn flags() -> Flags {
    Flags {
        mapping_options: MappingOptions::default(),
        key_from_name: false,
        columns: vec![],
        no_header: false,
        skip: None,
        delimiter: None,
        text_encoding: TextEncoding::Unicode,
        times: None,
        zone: None,
        strict: false,
    }
}

fn wanted(key: &str, time: &str, value: &str) -> MappingOptions {
    let [key, time, value] = [key, time, value].map(|name| Some(name.into()));
    MappingOptions { key, time, value, ..MappingOptions::default() }
}

fn plan(text: impl AsRef<[u8]>, flags: &Flags) -> Result<Plan, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    let mut plan = Plan::new(Some(file.path()), &Table::new("t", 1, 1), flags)
        .map_err(|e| format!("{e:#}"))?;
    // Buffer the contents, because the file is removed on return.
    plan.input = Input::Stream {
        head: Vec::new(),
        rest: Some(Box::new(std::io::Cursor::new(fs::read(file.path()).unwrap()))),
    };
    Ok(plan)
}

/// Returns the line number and fields of each row.
fn rows(text: impl AsRef<[u8]>, flags: &Flags) -> Vec<String> {
    let mut plan = plan(text, flags).unwrap();
    let mut source = plan.open_records().unwrap();
    let mut record = Record::default();
    let mut rows = vec![];
    while let Some((line, found)) = source.next(&mut record).unwrap() {
        if plan.totals.is_none_or(|totals| line < totals.first_line) {
            rows.push(format!(
                "{line} {}",
                found.map_or_else(|e| e.to_string(), |()| record.texts().join("|"))
            ));
        }
    }
    rows
}

#[test]
fn the_separator_is_recognized() {
    for (text, want) in [
        ("key,time,value\na,1,x;y\nb,2,x;y\n", ["2 a|1|x;y", "3 b|2|x;y"]),
        ("key;time;value\na;1;1,5\nb;2;2,5\n", ["2 a|1|1,5", "3 b|2|2,5"]),
        ("key\ttime\tvalue\na\t1\tx, y\nb\t2\tx, y\n", ["2 a|1|x, y", "3 b|2|x, y"]),
        ("key|time|value\na|1|x\nb|2|y\n", ["2 a|1|x", "3 b|2|y"]),
        ("  key  time value\n   a     1     x\n   b     2     y\n", ["2 a|1|x", "3 b|2|y"]),
    ] {
        assert_eq!(rows(text, &flags()), want, "{text}");
    }
    // An explicit comma overrides detection.
    let comma = Flags { delimiter: Some(Delimiter::byte(b',')), ..flags() };
    assert!(plan("key;time;value\na;1;1,5\n", &comma).is_err());
}

#[test]
fn titles_and_totals_are_skipped_and_reported() {
    let text = "Weather of Berlin\n\nkey,time,value\na,1,x\nb,2,y\nTotal,,2\n";
    assert_eq!(rows(text, &flags()), ["4 a|1|x", "5 b|2|y"]);
    let notes = plan(text, &flags()).unwrap().notes.join("\n");
    assert!(notes.contains("above line 3") && notes.contains("from line 6"), "{notes}");
    // A row without a time is a bad row if other rows follow it, or with `--strict`.
    assert_eq!(rows("key,time,value\na,,x\nb,2,y\n", &flags()).len(), 2);
    assert_eq!(rows(text, &Flags { strict: true, ..flags() }).len(), 3);
    let skip = Flags { skip: Some(1), ..flags() };
    assert_eq!(rows("a,b,c\nkey,time,value\na,1,x\n", &skip), ["3 a|1|x"]);
}

#[test]
fn first_row_is_kept_without_a_header() {
    let by_number = Flags { mapping_options: wanted("1", "2", "3"), ..flags() };
    assert_eq!(rows("a,1700000000000,x\nb,1700000000001,y\n", &by_number).len(), 2);
    assert_eq!(rows("k,t,v\nb,1700000000001,y\n", &by_number), ["2 b|1700000000001|y"]);
    let columns = ["key", "time", "value"].map(Into::into).to_vec();
    let named = Flags { columns, ..flags() };
    assert_eq!(rows("a,2024-02-29 10:00,x\nb,2024-02-29 11:00,y\n", &named).len(), 2);
    let message = plan("a,1700000000000,x\n", &flags()).err().unwrap();
    assert!(message.contains("no header") && message.contains("--columns"), "{message}");
}

#[test]
fn columns_are_selected_by_number_without_a_header() {
    let by_number = Flags { mapping_options: wanted("1", "3", "2"), ..flags() };
    let plan = plan("a|1|2024-01-01\nb|2|2024-01-02\n", &by_number).unwrap();
    let roles: Vec<_> = (0..3).map(|at| plan.mapping.role(at).unwrap()).collect();
    assert_eq!(roles, ["key", "value", "time"]);
    // A first row without a time is a row, too.
    let by_number = Flags { mapping_options: wanted("1", "2", "3"), ..flags() };
    assert_eq!(rows("S1,---,1.5\nS1,2024-01-02 10:00,2.5\n", &by_number).len(), 2);
}

#[test]
fn a_comment_may_be_the_header() {
    let text = "#YY MM DD hh WSPD\n#yr mo dy hr m/s\n2024 07 28 12 5.0\n2024 07 28 13 6.0\n";
    let wanted =
        MappingOptions { key_value: Some("41001".into()), ..wanted("", "#YY,MM,DD,hh", "WSPD") };
    let flags = Flags { mapping_options: wanted, ..flags() };
    assert_eq!(rows(text, &flags), ["3 2024|07|28|12|5.0", "4 2024|07|28|13|6.0"]);
}

#[test]
fn ambiguous_comma_requires_the_decimal_flag() {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let table = Table {
        columns: vec![column("k", ColumnType::Varchar), column("v", ColumnType::Double)],
        indexes: vec![Index::new("k", &["k"])],
        ..Table::new("t", 1, 1)
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "k;t;v\na;2024-01-01;1.234\nc;2024-01-01;7,5\n").unwrap();
    let flags = Flags {
        mapping_options: MappingOptions { time: Some("t".into()), ..MappingOptions::default() },
        ..flags()
    };
    let message = Plan::new(Some(file.path()), &table, &flags).err().unwrap().to_string();
    assert!(
        message.contains("'7,5' in column v") && message.contains("--decimal comma"),
        "{message}"
    );
}

#[test]
fn trailing_separator_is_not_a_column() {
    assert_eq!(rows("key,time,value\na,1,x,\nb,2,y,\n", &flags()), ["2 a|1|x|", "3 b|2|y|"]);
}

#[test]
fn ambiguous_dates_require_a_time_format() {
    let message = plan("key,time,value\na,01/02/2024,x\n", &flags()).err().unwrap();
    assert!(
        message.contains("column time") && message.contains("--time-format day-first"),
        "{message}"
    );
    let notes = plan("key,time,value\na,1700000000,x\n", &flags()).unwrap().notes;
    assert_eq!(notes, ["the times of column time are seconds since 1970"]);
}

#[test]
fn invalid_utf8_requires_the_encoding_flag() {
    let message = plan(b"key,time,value\nZ\xfcrich,1,x\n", &flags()).err().unwrap();
    assert!(
        message.contains("line 2") && message.contains("Zürich") && message.contains("--encoding"),
        "{message}"
    );
    // If the rest of the file is valid UTF-8, only that row is bad.
    let more = "Z\u{fc}rich,1,x\n".repeat(10);
    let text = [b"key,time,value\nZ\xfcrich,1,x\n", more.as_bytes()].concat();
    assert_eq!(rows(text, &flags()).len(), 11);
    let message =
        plan(b"key,time,value\n\xb1\xb1\xbe\xa9\xca\xd0,1,x\n\xc4\xaa\xba\xd3,2,x\n", &flags());
    let message = message.err().unwrap();
    assert!(
        message.contains("--encoding gbk") && message.contains("\u{5317}\u{4eac}"),
        "{message}"
    );
}

#[test]
fn non_tabular_input_gets_a_short_error() {
    for (text, expected) in [
        (&[0; 200][..], "not text"),
        (&[7; 200], "not text"),
        (b"", "empty"),
        (b"[[\"a\",1,2]]", "jq -r '.[] | @csv'"),
        (b"{\"hourly\":{\"time\":[1],\"t\":[2]}}", "jq -c '.hourly | range"),
        (b"{\"data\":[{\"key\":", "not valid JSON"),
    ] {
        let message = plan(text, &flags()).err().unwrap();
        assert!(message.contains(expected) && message.len() < 300, "{message}");
    }
}

#[test]
fn json_lines_are_detected() {
    let text = "{\"time\":1,\"key\":\"a\",\"value\":{\"x\":2}}\n{\"key\":\"b\",\"time\":2}\n";
    let flags = Flags { mapping_options: wanted("key", "time", "value.x"), ..flags() };
    assert_eq!(rows(text, &flags), ["1 1|a|2", "2 2|b|"]);
}

#[test]
fn json_documents_are_detected() {
    let rows_of = |text: &str| rows(text, &flags());
    let want = ["1 a|1|x", "2 b|2|"];
    let one = r#"{"key":"a","time":1,"value":"x"}"#;
    let two = r#"{"key":"b","time":2}"#;
    assert_eq!(rows_of(&format!("[{one},\n{two}]")), want);
    assert_eq!(rows_of(&format!("{{\"n\":2,\"data\":[\n{one},\n{two}\n]}}\n")), want);
    assert_eq!(rows_of(&format!("{{\"data\":[{one},{two}]}}")), want);
    let wide = |row: &str| row.replace(',', ",\n ");
    assert_eq!(rows_of(&format!("{}\n{}\n", wide(one), wide(two))), want);
    let message = plan(format!("{{\"a\":[{one}],\"b\":[{one}]}}"), &flags()).err().unwrap();
    assert!(message.contains(".a, .b") && message.contains("jq -c '.a[]'"), "{message}");
}

#[test]
fn a_field_may_be_null_or_appear_late() {
    let null = "{\"key\":\"a\",\"time\":1,\"value\":null}\n";
    assert_eq!(rows(null, &flags()), ["1 a|1|"]);
    let pad = "x".repeat(100);
    let more = format!("{{\"key\":\"a\",\"time\":1,\"pad\":\"{pad}\"}}\n").repeat(9000);
    let late = format!("{more}{{\"key\":\"a\",\"time\":1,\"value\":\"x\"}}\n");
    assert_eq!(rows(late, &flags()).last().unwrap(), "9001 a|1||x");
}

#[test]
fn rows_with_a_key_but_no_time_are_not_totals() {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let table = Table {
        columns: vec![column("order", ColumnType::Varchar), column("shipped", ColumnType::Date)],
        indexes: vec![Index::new("order", &["order"])],
        ..Table::new("t", 1, 1)
    };
    let wanted = MappingOptions { time: Some("placed".into()), ..MappingOptions::default() };
    let flags = Flags { mapping_options: wanted, ..flags() };
    let totals = |rows: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), format!("order,placed,shipped\n{rows}")).unwrap();
        Plan::new(Some(file.path()), &table, &flags).unwrap().totals
    };
    assert_eq!(totals("1,2024-02-27,2024-02-28\n2,2024-02-28,\n"), None);
    assert_eq!(totals("1,2024-02-27,2024-02-28\n2,,\n"), None, "it has a key, and is a bad row");
    assert_eq!(
        totals("1,2024-02-27,2024-02-28\nTotal,,\nSource: us\n"),
        Some(Totals { first_line: 3, records: 1 })
    );
}

#[test]
fn the_name_of_a_file_can_be_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("New York.csv");
    fs::write(&path, "time,value\n1,x\n").unwrap();
    let flags = Flags { key_from_name: true, ..flags() };
    assert!(Plan::new(Some(&path), &Table::new("t", 1, 1), &flags).is_ok());
}

#[test]
fn a_row_with_a_gap_is_neither_shifted_nor_a_title() {
    let aligned = "key time value more\na   1    5     6\na   2          7\na   3    8     9\n";
    assert!(rows(aligned, &flags())[1].starts_with("3 3 fields instead of 4"));
    let named = Flags { columns: ["key", "time", "value"].map(Into::into).into(), ..flags() };
    let text = "saved,2025-05-09\na,2025-05-01\na,2025-05-02,2\na,2025-05-03,3\na,2025-05-04,4\n";
    assert_eq!(rows(text, &named)[0], "2 a|2025-05-01");
}

#[test]
fn the_first_line_of_json_may_be_long() {
    let long = "x".repeat(3 << 20);
    let text = format!(
        "{{\"key\":\"a\",\"time\":1,\"value\":\"{long}\"}}\n{{\"key\":\"b\",\"time\":2,\"value\":\"y\"}}\n"
    );
    assert!(rows(text, &flags()) == [format!("1 a|1|{long}"), "2 b|2|y".into()]);
}

#[test]
fn a_file_without_times_loses_no_row_and_stores_no_header() {
    let mut flags = flags();
    flags.mapping_options.time_now = true;
    assert_eq!(rows("key,value\na,x\nvalue,key\ny,b\n", &flags), ["2 a|x", "4 b|y"]);

    flags.columns = vec!["key".into(), "value".into()];
    assert_eq!(rows("a,x\nb,y\n", &flags), ["1 a|x", "2 b|y"]);
    assert_eq!(rows("Key,Value\nb,y\n", &flags), ["2 b|y"]);
}

#[test]
fn the_current_time_never_replaces_a_time_of_the_input() {
    let mut flags = flags();
    flags.mapping_options.time_now = true;
    let error = plan("key,time,time,value\na,1,1,x\n", &flags).err().unwrap();
    assert!(error.contains("several columns for the time"), "{error}");
    let records = rows("key,value\na,x\nb,x\nkey,time,value\nc,1,y\n", &flags);
    assert!(records[2].contains("without --time-now"), "{records:?}");

    let planned =
        plan("{\"key\":\"a\",\"value\":1}\n{\"key\":\"b\",\"value\":1}\n", &flags).unwrap();
    let late = "{\"key\":\"c\",\"value\":1,\"Time\":5}\n";
    let mut source = planned.text_source(Box::new(late.as_bytes())).unwrap();
    let (_, outcome) = source.next(&mut Record::default()).unwrap().unwrap();
    assert!(outcome.unwrap_err().to_string().contains("without --time-now"));
}

#[test]
fn the_footer_of_a_file_without_times_is_skipped() {
    let mut flags = flags();
    flags.mapping_options.time_now = true;
    let text = "key,value\na,1\nmax,2\nTotal,3\n# exported by x\n";
    assert_eq!(rows(text, &flags), ["2 a|1", "3 max|2"]);
}

#[test]
fn comments_that_resemble_rows_are_reported() {
    let text = "#rust,1,x\nc,2,y\n";
    let flags = Flags { no_header: true, mapping_options: wanted("1", "2", "3"), ..flags() };
    assert!(plan(text, &flags).unwrap().notes[0].contains("--skip 0"));
    assert_eq!(rows(text, &Flags { skip: Some(0), ..flags }), ["1 #rust|1|x", "2 c|2|y"]);
}

#[test]
fn repeated_local_times_are_resolved_in_a_zone_that_the_file_names() {
    for (column, time) in
        [("time (Europe/Vienna)", "2024-10-27 02:30"), ("time", "2024-10-27 02:30 Europe/Vienna")]
    {
        let text = format!("key,{column},value\na,{time},x\na,{time},y\n");
        let mapping_options = wanted("key", column, "value");
        let mut plan = plan(text, &Flags { mapping_options, ..flags() }).unwrap();

        let mut source = plan.open_records().unwrap();
        let mut record = Record::default();
        for expected in [1_729_989_000_000, 1_729_992_600_000] {
            assert!(source.next(&mut record).unwrap().is_some());
            assert_eq!(plan.mapping.row_time(0, &record, 0).unwrap(), expected, "{column}");
        }
    }
}
