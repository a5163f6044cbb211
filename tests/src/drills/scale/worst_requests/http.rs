//! The most expensive HTTP requests, in bytes and in CPU time per byte.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use stela_common::guard::Route;

use super::Case;
use super::call::{Call, Expected};
use super::tables::{FIRST_TIME, HUGE_STRING_BYTES, MANY_ROWS, NUMBER_COLUMNS};

/// The limits of a body.
const MAX_BODY_BYTES: usize = 16 << 20;
const MAX_ROWS: usize = 99_000;
const MAX_VALUES: usize = 1_990_000;
/// The limit of a body outside of the API for tables.
const MAX_TOOL_BODY_BYTES: usize = 1 << 20;
const QUERY_TOO_LARGE: Expected = Expected::Rejection("needs more than 64 MiB");
const REQUEST_TOO_LARGE: Expected = Expected::Rejection("send it in parts");

pub(super) const CASES: &[Case] = &[
    Case { name: "http page of escaped bytes", build: |_| vec![read("large", "k=huge")] },
    Case {
        name: "http page of wide nulls",
        build: |_| vec![read("wide", "limit=10000&format=json")],
    },
    Case { name: "http ranks of large strings", build: |_| vec![ranks_of_large_strings()] },
    Case { name: "http most buckets", build: |_| vec![most_buckets()] },
    Case { name: "http filled large strings", build: |_| vec![filled_large_strings()] },
    Case { name: "http longest filter", build: |_| vec![filtered_count()] },
    Case {
        name: "http watch of large entries",
        build: |tables| ["large", "tiny"].map(|name| watch(name, tables.tid(name))).into(),
    },
    Case {
        name: "http watch of many partitions",
        build: |_| [100, 3000].map(filtered_watch).into(),
    },
    Case { name: "http features with most state", build: |_| vec![features_with_most_state()] },
    Case { name: "http features with most work", build: |_| vec![features_with_most_work()] },
    Case { name: "http features with most fields", build: |_| vec![features_with_most_fields()] },
    Case { name: "http features with most filters", build: |_| features_with_longest_filters() },
    Case { name: "http most values", build: |_| writes_of_most_values() },
    Case {
        name: "http rows that expand",
        build: |_| vec![sparse_rows("wide"), sparse_rows("indexed")],
    },
    Case { name: "http largest compare-and-put", build: |_| vec![largest_compare_and_put()] },
    Case { name: "http deletion in most indexes", build: |_| vec![deletion_in_most_indexes()] },
    Case { name: "http most lines", build: |_| most_lines() },
    Case {
        name: "http chunked bodies",
        build: |_| most_lines().into_iter().map(Call::chunked).collect(),
    },
    Case { name: "http densest other bodies", build: |_| densest_other_bodies() },
];

fn read(table: &str, query: &str) -> Call {
    Call::http(Route::ReadRows, format!("/tables/{table}/rows?{query}"), "")
}

fn ranks_of_large_strings() -> Call {
    let lags: Vec<String> = (37..=100).map(|n| format!("lag{n}=text")).collect();
    read("large", &format!("k=a&{}", lags.join("&"))).expecting(QUERY_TOO_LARGE)
}

fn most_buckets() -> Call {
    let percentiles: Vec<String> = (0..4).map(|n| format!("p99=v{n}")).collect();
    read("many", &format!("k=a&every=4ms&window=40ms&{}", percentiles.join("&")))
}

fn filled_large_strings() -> Call {
    let end = FIRST_TIME + 200;
    read("large", &format!("k=a&last=text&every=1ms&fill=previous&start={FIRST_TIME}&end={end}"))
}

fn filtered_count() -> Call {
    let comparisons: Vec<String> = (0..100).map(|n| format!("text!%3D'visitor-{n:032}'")).collect();
    Call::http(
        Route::CountRows,
        format!("/tables/many/count?k=a&where={}", comparisons.join("+and+")),
        "",
    )
}

/// Returns the most windows that each have the longest permitted list, and a window with a far longer one.
fn features_with_longest_filters() -> Vec<Call> {
    let request = |windows: usize, values: usize| {
        let filter = format!("v0 in ({}1)", "1,".repeat(values - 1));
        let window = |n| json!({"name": format!("w{n}"), "rows": 5, "aggregates": ["sum(v0)"], "where": filter});
        let windows: Vec<_> = (0..windows).map(window).collect();
        let definition = json!({"table": "many", "windows": windows});
        let body = json!({"definition": definition, "entities": vec![json!({"k": "a"}); 1000]});
        Call::http(Route::ComputeFeatures, "/features", body.to_string())
    };

    vec![
        request(64, 10_000),
        request(1, 8_000_000).expecting(Expected::Rejection("values in lists")),
    ]
}

/// Watches all partitions, with a filter that lists this many values.
fn filtered_watch(values: usize) -> Call {
    let list: Vec<String> = (0..values).map(|n| n.to_string()).collect();
    let path = format!("/tables/spread/watch?where=v0+in+({})", list.join(","));
    Call::http(Route::WatchRows, path, "").until_first_event()
}

/// Watches a table from its first row on.
fn watch(table: &str, tid: u32) -> Call {
    Call::http(Route::WatchRows, format!("/tables/{table}/watch?after={tid}_0.0.0.0"), "")
}

fn features(windows: &[Value], entities: usize, time: u64) -> Call {
    let entities = vec![json!({"k": "a", "at": time}); entities];
    let body = json!({"definition": {"table": "many", "windows": windows}, "entities": entities});
    Call::http(Route::ComputeFeatures, "/features", body.to_string())
}

fn features_with_most_state() -> Call {
    features(
        &[json!({"name": "all", "range": "1d", "aggregates": ["mode(text)"]})],
        4,
        FIRST_TIME + MANY_ROWS,
    )
}

/// Returns the most windows, each with the most aggregates.
fn widest_windows(name_bytes: usize) -> Vec<Value> {
    let functions = ["sum", "avg", "min", "max", "stddev", "distinct", "p95", "median"];
    let of_column = |n| functions.map(|function| format!("{function}(v{n})"));
    let aggregates: Vec<String> = (0..NUMBER_COLUMNS).flat_map(of_column).collect();
    (0..64).map(|n| json!({"name": format!("{n:w>name_bytes$}"), "range": "1d", "aggregates": aggregates})).collect()
}

fn features_with_most_work() -> Call {
    features(&widest_windows(3), 4, FIRST_TIME + 1000)
}

fn features_with_most_fields() -> Call {
    features(&widest_windows(200), 170, FIRST_TIME)
}

fn writes_of_most_values() -> Vec<Call> {
    let row = format!(r#"["a",{FIRST_TIME},"{}"{}]"#, "x".repeat(120), ",1".repeat(NUMBER_COLUMNS));
    let rows = format!("[{}]", vec![row; MAX_ROWS].join(","));
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    let compressed = compressed.write_all(rows.as_bytes()).and_then(|()| compressed.finish());

    vec![
        Call::http(Route::PutOpenmldbRows, "/tables/sink", format!(r#"{{"value":{rows}}}"#)),
        Call::http(Route::WriteRows, "/tables/sink/rows", compressed.unwrap_or_default())
            .with_encoding("gzip"),
    ]
}

/// Writes the most rows that have only a key and a time.
fn sparse_rows(table: &str) -> Call {
    let rows = format!("{{\"k\":\"a\",\"at\":{FIRST_TIME}}}\n").repeat(MAX_ROWS);
    Call::http(Route::WriteRows, format!("/tables/{table}/rows"), rows).expecting(REQUEST_TOO_LARGE)
}

fn largest_compare_and_put() -> Call {
    let row = json!({"k": "b", "at": FIRST_TIME, "text": "x".repeat(HUGE_STRING_BYTES)});
    Call::http(
        Route::CompareAndPut,
        "/tables/sink/rows",
        json!({"expected": row, "row": row}).to_string(),
    )
}

fn deletion_in_most_indexes() -> Call {
    Call::http(Route::DeleteRows, "/tables/indexed/rows?k=d{crowd}", "")
}

fn most_lines() -> Vec<Call> {
    let line = format!("m v=1 {FIRST_TIME}\n");
    let lines = bytes::Bytes::from(line.repeat(MAX_BODY_BYTES / line.len()));
    vec![
        Call::http(Route::InfluxWrite, "/write?db=influx&precision=ms", lines.clone()),
        Call::http(Route::InfluxWriteV2, "/api/v2/write?bucket=influx&precision=ms", lines),
    ]
}

/// The routes whose work does not depend on the size of their bodies, apart from parsing them.
fn densest_other_bodies() -> Vec<Call> {
    let body = |values: usize| {
        bytes::Bytes::from(format!(r#"{{"name":[{}1]}}"#, "1,".repeat(values - 10)))
    };
    let large = body(MAX_VALUES);
    let small = body(MAX_TOOL_BODY_BYTES / 2);

    let calls = [
        Call::http(Route::CreateDatabase, "/dbs", large.clone()),
        Call::http(Route::AlterDatabase, "/dbs/influx", large.clone()),
        Call::http(Route::CreateTable, "/tables", large.clone()),
        Call::http(Route::AlterTable, "/tables/sink", large.clone()),
        Call::http(Route::ComputeFeatures, "/features", large.clone()),
        Call::http(Route::InfluxReadQuery, "/query", large.clone()),
        Call::http(Route::InfluxQuery, "/query", large),
        Call::http(Route::PutLogFilter, "/log", small.clone()),
        Call::http(Route::PostLogFilter, "/log", small.clone()),
        Call::http(Route::ToolShowTable, "/NameServer/ShowTable", small.clone()),
        Call::http(Route::ToolLoadTable, "/TabletServer/LoadTable", small),
    ];
    calls.map(|call| call.expecting(Expected::Answer)).into()
}
