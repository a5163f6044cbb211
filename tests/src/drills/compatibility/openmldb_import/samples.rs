//! Imports sample directories that were written by OpenMLDB's own classes. Every index must return the rows in
//! `expected.jsonl`, each equally often and with its values and timestamp. Rows with the same key and timestamp must
//! keep their order.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value as Json, json};
use stela_client::{Client, TableHandle, Value};
use stela_common::fs;
use stela_openmldb::survey::survey;
use stela_types::schema::Index;
use tokio::process::Command;

use crate::cluster::{Cluster, stela};

const SAMPLES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/openmldb/tests/data");
/// The sample whose `expected.jsonl` applies to samples that have none of their own.
const DEFAULT_SAMPLE: &str = "events";
/// The exit status of an import that skipped corrupt or torn records.
const PARTIAL_IMPORT_STATUS: i32 = 3;

/// The rows of one index by key and timestamp, in insertion order.
type Rows = BTreeMap<(String, u64), Vec<String>>;

/// Imports all samples. Returns the number of samples, and the number whose rows differ from the expected ones.
pub(super) async fn check(cluster: &Cluster) -> Result<(usize, usize)> {
    let client = cluster.client().await?;
    let mut total = 0;
    let mut failed = 0;
    for sample in std::fs::read_dir(SAMPLES_DIR)? {
        let sample = sample?.path();
        if !sample.is_dir() {
            continue;
        }

        let name =
            sample.file_name().and_then(|name| name.to_str()).context("invalid sample name")?;
        let mut import = Command::from(stela()?);
        import.args(["openmldb", "import", "--nameservers", cluster.nameservers()]);
        import.args(["--as", name, "--keep-expired", "--skip-damaged"]).arg(&sample);
        let output = import.kill_on_drop(true).output().await?;
        let expected_status =
            if matches!(name, "damaged" | "torn") { PARTIAL_IMPORT_STATUS } else { 0 };
        ensure!(
            output.status.code() == Some(expected_status),
            "the import of {name} exited with {}:\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );

        total += 1;
        let tables = survey(std::slice::from_ref(&sample))?.tables;
        let db = &tables.first().context("no table")?.db;
        let table = client.table(db, name).await?;
        if !has_expected_rows(&client, &table, &sample).await? {
            failed += 1;
        }
    }
    Ok((total, failed))
}

async fn has_expected_rows(client: &Client, table: &TableHandle, sample: &Path) -> Result<bool> {
    let own = sample.join("expected.jsonl");
    let file = if fs::exists(&own) {
        own
    } else {
        sample.with_file_name(DEFAULT_SAMPLE).join("expected.jsonl")
    };
    let lines = fs::read_to_string(file)?;

    let mut all_match = true;
    for (position, index) in table.schema().live_indexes() {
        let mut expected = Rows::new();
        for line in lines.lines() {
            let line: Json = serde_json::from_str(line)?;
            let put = line["put"].as_u64().context("a row without a time")?;
            add_row(&mut expected, index, &line["row"], put);
        }

        let stored = read_stored_rows(client, table, (u32::try_from(position)?, index)).await?;
        let differs = |rows: &&(String, u64)| stored.get(*rows) != expected.get(*rows);
        if let Some(key_and_time) = expected.keys().chain(stored.keys()).find(differs) {
            println!(
                "{}, index {}: {key_and_time:?} should have {:?}, and has {:?}",
                table.name(),
                index.name,
                expected.get(key_and_time),
                stored.get(key_and_time)
            );
            all_match = false;
        }
    }
    Ok(all_match)
}

async fn read_stored_rows(
    client: &Client,
    table: &TableHandle,
    (position, index): (u32, &Index),
) -> Result<Rows> {
    let mut rows = Rows::new();
    for pid in 0..table.schema().partition_num {
        let mut cursor = Bytes::new();
        let mut stored = Vec::new();
        loop {
            let page = client.traverse(table, pid, position, 7, cursor).await?;
            stored.extend(page.rows);
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }

        // A traversal returns the newest row first.
        for (key, time, value) in stored.into_iter().rev() {
            add_row(&mut rows, index, &row_to_json(table, &key, &value)?, time);
        }
    }
    Ok(rows)
}

/// Adds a row under its key and timestamp in `index`. `time` is used unless the index's timestamp column has a value.
fn add_row(rows: &mut Rows, index: &Index, row: &Json, time: u64) {
    let key = match index.columns.len() {
        0 => row["key"].to_string(),
        _ => index.columns.iter().map(|column| format!("{} ", row[column])).collect(),
    };
    let time = index.ts.as_ref().and_then(|column| row[column].as_u64()).unwrap_or(time);
    rows.entry((key, time)).or_default().push(row.to_string());
}

fn row_to_json(table: &TableHandle, key: &[u8], value: &[u8]) -> Result<Json> {
    if table.schema().columns.is_empty() {
        let value = json!({ "base64": STANDARD.encode(value) });
        return Ok(json!({ "key": str::from_utf8(key)?, "value": value }));
    }
    let columns = table.schema().columns.iter().zip(table.decode(value)?);
    let columns = columns.map(|(column, value)| (column.name.clone(), value_to_json(&value)));
    Ok(Json::Object(columns.collect::<Map<_, _>>()))
}

fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Null => Json::Null,
        Value::Bool(value) => json!(value),
        Value::SmallInt(value) => json!(value),
        Value::Int(value) => json!(value),
        Value::BigInt(value) | Value::Timestamp(value) => json!(value),
        Value::Float(value) => json!(f64::from(*value)),
        Value::Double(value) => json!(value),
        Value::Date(_) => json!(value.text()),
        Value::Varchar(value) => json!(value),
    }
}
