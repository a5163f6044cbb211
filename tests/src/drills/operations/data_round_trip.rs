//! Writes random rows with values of every type through each ingestion path: the Rust client, HTTP, and imports of CSV
//! and JSON Lines. The rows are also exported to CSV and Parquet and imported again. Every resulting table is then read
//! back.
//!
//! Pass: every path yields the same rows.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value as Json, json};
use stela_client::{Client, ColumnType, NewTable, TableHandle, Value};
use stela_common::fs;
use tokio::process::Command;

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::released::http;
use crate::workload::DB;

/// The number of rows written in each round.
const ROWS_PER_ROUND: usize = 200;
/// The default duration of the drill.
const DEFAULT_SECONDS: u64 = 60;
const MS_PER_DAY: i64 = 86_400_000;

const COLUMNS: [(&str, ColumnType); 10] = [
    ("name", ColumnType::Varchar),
    ("yes", ColumnType::Bool),
    ("small", ColumnType::SmallInt),
    ("int", ColumnType::Int),
    ("big", ColumnType::BigInt),
    ("single", ColumnType::Float),
    ("double", ColumnType::Double),
    ("text", ColumnType::Varchar),
    ("day", ColumnType::Date),
    ("moment", ColumnType::Timestamp),
];

/// The fragments that random strings are built from. Most have a special meaning in some file format or parser.
const STRING_FRAGMENTS: [&str; 36] = [
    "a",
    "B",
    "7",
    "0",
    " ",
    "  ",
    ",",
    ";",
    "\t",
    "\n",
    "\r\n",
    "\"",
    "\"\"",
    "'",
    "\\",
    "\\N",
    "|",
    "-",
    "#",
    "=",
    "null",
    "NA",
    "NaN",
    "true",
    "1,5",
    "1.5",
    "-3",
    "2024-02-29",
    "13:14",
    "{",
    "[",
    "\u{e9}",
    "\u{65e5}\u{672c}",
    "\u{1f600}",
    "total",
    "time",
];

struct Row {
    time: u64,
    values: Vec<Value>,
}

fn random_string(random: &mut StdRng) -> String {
    let fragments = random.random_range(0..5);
    (0..fragments).filter_map(|_| STRING_FRAGMENTS.choose(random)).copied().collect()
}

fn random_value(random: &mut StdRng, kind: ColumnType) -> Value {
    let integer = random.random_range(-100..=100);
    let is_integer = random.random_bool(0.5);
    match kind {
        _ if random.random_bool(0.1) => Value::Null,
        ColumnType::Bool => Value::Bool(random.random()),
        ColumnType::SmallInt => Value::SmallInt(random.random()),
        ColumnType::Int => Value::Int(random.random()),
        ColumnType::BigInt => Value::BigInt(random.random()),
        ColumnType::Float if is_integer => Value::Float(integer as f32),
        ColumnType::Float => Value::Float(f32::from_bits(random.random())),
        ColumnType::Double if is_integer => Value::Double(f64::from(integer)),
        ColumnType::Double => Value::Double(f64::from_bits(random.random())),
        ColumnType::Varchar => Value::Varchar(random_string(random)),
        // From the year 100 to 9999.
        ColumnType::Date => Value::Date(random.random_range(-683_000..2_932_000)),
        ColumnType::Timestamp if is_integer => {
            Value::Timestamp(random.random_range(-5000..100_000))
        }
        ColumnType::Timestamp => {
            Value::Timestamp(random.random_range(-59_000_000_000_000..253_000_000_000_000))
        }
    }
}

fn random_rows(random: &mut StdRng) -> Vec<Row> {
    let row = |_| {
        let mut values: Vec<Value> =
            COLUMNS.iter().map(|(_, kind)| random_value(random, *kind)).collect();
        if values[0] == Value::Varchar(String::new()) {
            // A key must not be empty.
            values[0] = Value::Varchar(format!("{}", random.random::<u8>()));
        }

        let is_old = random.random_bool(0.1);
        let time = if is_old { 0..100_000 } else { 1_000_000_000_000..4_000_000_000_000 };
        Row { time: random.random_range(time), values }
    };
    (0..ROWS_PER_ROUND).map(row).collect()
}

/// Formats a row for comparison. All NaN values are formatted alike.
fn format_row(time: u64, values: &[Value]) -> String {
    let mut formatted = time.to_string();
    for value in values {
        let _ = match value {
            Value::Float(number) if number.is_nan() => write!(formatted, " NaN"),
            Value::Double(number) if number.is_nan() => write!(formatted, " NaN"),
            value => write!(formatted, " {value:?}"),
        };
    }
    formatted
}

/// Converts a row to JSON. If `as_text` is set, timestamps are ISO 8601 strings, because an import would have to infer
/// the meaning of a number.
fn row_to_json(row: &Row, as_text: bool) -> Json {
    let number = |number: f64| match number {
        n if n.is_nan() => json!("NaN"),
        f64::INFINITY => json!("Infinity"),
        f64::NEG_INFINITY => json!("-Infinity"),
        n => json!(n),
    };

    let mut object = Map::new();
    for ((name, _), value) in COLUMNS.iter().zip(&row.values) {
        let value = match value {
            Value::Null => Json::Null,
            Value::Bool(value) => json!(value),
            Value::SmallInt(value) => json!(value),
            Value::Int(value) => json!(value),
            Value::Timestamp(ms) if as_text => json!(format_iso8601(*ms)),
            Value::BigInt(value) | Value::Timestamp(value) => json!(value),
            Value::Float(value) => number((*value).into()),
            Value::Double(value) => number(*value),
            Value::Varchar(text) => json!(text),
            Value::Date(_) => json!(value.text()),
        };
        object.insert((*name).to_owned(), value);
    }

    let time =
        if as_text { json!(format_iso8601(row.time.cast_signed())) } else { json!(row.time) };
    object.insert("time".to_owned(), time);
    object.into()
}

/// Formats a timestamp in milliseconds as ISO 8601.
fn format_iso8601(ms: i64) -> String {
    let day = ms.div_euclid(MS_PER_DAY);
    let ms = ms.rem_euclid(MS_PER_DAY);
    let date = Value::Date(i32::try_from(day).unwrap_or(0)).text();
    let seconds = ms / 1000;
    let ms = ms % 1000;
    format!("{date}T{:02}:{:02}:{:02}.{ms:03}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

fn rows_to_csv(rows: &[Row]) -> String {
    let names: Vec<&str> = COLUMNS.iter().map(|(name, _)| *name).collect();
    let mut csv = format!("{},time\n", names.join(","));
    for row in rows {
        for (column, value) in row.values.iter().enumerate() {
            match value {
                // An omitted key is an error, so a null key is written explicitly.
                Value::Null if column == 0 => csv.push_str("\\N"),
                Value::Null => {}
                Value::Varchar(text) => csv.push_str(&format!("\"{}\"", text.replace('"', "\"\""))),
                Value::Timestamp(ms) => csv.push_str(&format_iso8601(*ms)),
                value => csv.push_str(&value.text()),
            }
            csv.push(',');
        }
        csv.push_str(&format_iso8601(row.time.cast_signed()));
        csv.push('\n');
    }
    csv
}

/// Creates a table without a timestamp column for its index, so that each row's time is stored separately from its
/// columns.
async fn create_test_table(client: &Client, name: &str) -> Result<std::sync::Arc<TableHandle>> {
    let new = NewTable::new(name).in_db(DB).partitions(2).replicas(1);
    let new = COLUMNS.iter().fold(new, |new, (name, kind)| new.column(name, *kind));
    client.create_table(new.index("by_name", &["name"], None)).await?;
    Ok(client.table(DB, name).await?)
}

/// Returns all rows of a table, formatted and sorted.
async fn read_all_rows(client: &Client, table: &TableHandle) -> Result<Vec<String>> {
    let mut rows = Vec::new();
    for pid in 0..table.schema().partition_num {
        let mut cursor = Bytes::new();
        loop {
            let page = client.traverse(table, pid, table.first_index(), 0, cursor).await?;
            for (_, time, value) in page.rows {
                rows.push(format_row(time, &table.decode(&value)?));
            }
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
    }

    rows.sort();
    Ok(rows)
}

/// Runs `stela import` and `stela export` in the directory that holds the files.
struct FileCommands<'a> {
    dir: &'a Path,
    nameservers: &'a str,
}

impl FileCommands<'_> {
    async fn run(&self, words: &[&str]) -> Result<()> {
        let mut command = Command::from(stela()?);
        command.args(words).args(["--db", DB, "--nameservers", self.nameservers]);
        let output = command.current_dir(self.dir).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {}: {stderr}", words.join(" "), output.status);
        Ok(())
    }
}

/// Stores `rows` in six new tables, each through another path.
async fn write_through_every_path(
    client: &Client,
    endpoint: &str,
    files: &FileCommands<'_>,
    rows: &[Row],
) -> Result<()> {
    let source = create_test_table(client, "by_program").await?;
    let encoded_rows = rows.iter().map(|row| source.row(&row.values, row.time));
    client.put(&source, encoded_rows.collect::<Result<_, _>>()?).await?;

    create_test_table(client, "by_http").await?;
    let request_body = Json::from_iter(rows.iter().map(|row| row_to_json(row, false))).to_string();
    let path = format!("/dbs/{DB}/tables/by_http/rows");
    let (status, body) = http::call(endpoint, "POST", &path, &request_body).await?;
    ensure!(status == 200, "POST {path}: {status} {body}");

    // The drill writes these files itself, so their import does not depend on the export.
    for (extension, text) in [
        ("csv", rows_to_csv(rows)),
        ("jsonl", rows.iter().map(|row| format!("{}\n", row_to_json(row, true))).collect()),
    ] {
        fs::write(files.dir.join(format!("made.{extension}")), text)?;
        create_test_table(client, &format!("by_{extension}")).await?;
        let table = format!("by_{extension}");
        let file = format!("made.{extension}");
        files.run(&["import", "--quiet", "--table", &table, &file]).await?;
    }

    for extension in ["csv", "parquet"] {
        let table = format!("again_{extension}");
        let file = format!("rows.{extension}");
        files.run(&["export", "--table", "by_program", "--to", &file]).await?;
        create_test_table(client, &table).await?;
        files.run(&["import", "--quiet", "--table", &table, &file]).await?;
        fs::remove_file(files.dir.join(file))?;
    }
    Ok(())
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let cluster = Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::default() }).await?;
    let client = cluster.client().await?;
    client.create_db(DB).await?;
    let endpoint = &cluster.servers[1].endpoint;
    let files = FileCommands { dir: home.path(), nameservers: cluster.nameservers() };

    let started = Instant::now();
    let mut rounds = 0;
    while plan.should_continue(rounds, started.elapsed(), DEFAULT_SECONDS) {
        let mut random = StdRng::seed_from_u64(plan.seed.wrapping_add(rounds as u64));
        let rows = random_rows(&mut random);
        let mut expected: Vec<String> =
            rows.iter().map(|row| format_row(row.time, &row.values)).collect();
        expected.sort();

        write_through_every_path(&client, endpoint, &files, &rows).await?;

        let mut tables = client.tables(DB).await?;
        ensure!(tables.len() == 6, "{} tables", tables.len());
        for table in tables.drain(..) {
            let name = table.definition.name;
            let actual = read_all_rows(&client, &*client.table(DB, &name).await?).await?;
            let first_difference =
                expected.iter().zip(&actual).find(|(expected, actual)| expected != actual);
            if actual != expected {
                println!("round {rounds}: {name} has {} rows, {first_difference:#?}", actual.len());
                return Ok(Outcome::Fail);
            }
            client.drop_table(DB, &name).await?;
        }
        rounds += 1;
    }

    println!("{} rows came back from each of 6 ways", rounds * ROWS_PER_ROUND);
    Ok(Outcome::Pass)
}
