//! Directories that OpenMLDB's own classes wrote are imported. Programs must read from each index what `expected.jsonl` says:
//! each row as often as there, with its values and its time, and rows with the same key and time in their order.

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

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/openmldb/tests/data");
/// Where the rows of a directory are described that has no description of its own.
const SAME_ROWS: &str = "events";
/// The status of an import that leaves out what is damaged or torn.
const PARTLY: i32 = 3;

/// Rows in the order of their insertion, by their key and time under an index.
type Rows = BTreeMap<(String, u64), Vec<String>>;

/// Returns how many directories there were, and how many of them gave other rows.
pub(super) async fn check(cluster: &Cluster) -> Result<(usize, usize)> {
    let client = cluster.client().await?;
    let (mut all, mut wrong) = (0, 0);
    for sample in std::fs::read_dir(DATA)? {
        let sample = sample?.path();
        if !sample.is_dir() {
            continue;
        }
        let name = sample.file_name().and_then(|name| name.to_str()).context("a name")?;
        let mut import = Command::from(stela()?);
        import.args(["openmldb", "import", "--nameservers", cluster.nameservers()]);
        import.args(["--as", name, "--keep-expired", "--skip-damaged"]).arg(&sample);
        let output = import.kill_on_drop(true).output().await?;
        let expected_status = if matches!(name, "damaged" | "torn") { PARTLY } else { 0 };
        ensure!(
            output.status.code() == Some(expected_status),
            "the import of {name} ended with {}:\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        all += 1;
        let tables = survey(std::slice::from_ref(&sample))?.tables;
        let db = &tables.first().context("no table")?.db;
        let table = client.table(db, name).await?;
        if !is_as_expected(&client, &table, &sample).await? {
            wrong += 1;
        }
    }
    Ok((all, wrong))
}

async fn is_as_expected(client: &Client, table: &TableHandle, sample: &Path) -> Result<bool> {
    let own = sample.join("expected.jsonl");
    let file = if fs::exists(&own) {
        own
    } else {
        sample.with_file_name(SAME_ROWS).join("expected.jsonl")
    };
    let lines = fs::read_to_string(file)?;
    let mut is_right = true;
    for (at, index) in table.schema().live_indexes() {
        let mut expected = Rows::new();
        for line in lines.lines() {
            let line: Json = serde_json::from_str(line)?;
            let put = line["put"].as_u64().context("a row without a time")?;
            add(&mut expected, index, &line["row"], put);
        }
        let found = stored(client, table, (u32::try_from(at)?, index)).await?;
        let other = |rows: &&(String, u64)| found.get(*rows) != expected.get(*rows);
        if let Some(place) = expected.keys().chain(found.keys()).find(other) {
            println!(
                "{}, index {}: {place:?} should have {:?}, and has {:?}",
                table.name(),
                index.name,
                expected.get(place),
                found.get(place)
            );
            is_right = false;
        }
    }
    Ok(is_right)
}

async fn stored(client: &Client, table: &TableHandle, (at, index): (u32, &Index)) -> Result<Rows> {
    let mut rows = Rows::new();
    for pid in 0..table.schema().partition_num {
        let (mut cursor, mut found) = (Bytes::new(), Vec::new());
        loop {
            let page = client.traverse(table, pid, at, 7, cursor).await?;
            found.extend(page.rows);
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
        // The newest comes first.
        for (key, time, value) in found.into_iter().rev() {
            add(&mut rows, index, &row(table, &key, &value)?, time);
        }
    }
    Ok(rows)
}

/// Adds a row that was put or is stored at this time.
fn add(rows: &mut Rows, index: &Index, row: &Json, time: u64) {
    let key = match index.columns.len() {
        0 => row["key"].to_string(),
        _ => index.columns.iter().map(|column| format!("{} ", row[column])).collect(),
    };
    let time = index.ts.as_ref().and_then(|column| row[column].as_u64()).unwrap_or(time);
    rows.entry((key, time)).or_default().push(row.to_string());
}

fn row(table: &TableHandle, key: &[u8], value: &[u8]) -> Result<Json> {
    if table.schema().columns.is_empty() {
        let value = json!({ "base64": STANDARD.encode(value) });
        return Ok(json!({ "key": str::from_utf8(key)?, "value": value }));
    }
    let columns = table.schema().columns.iter().zip(table.decode(value)?);
    let columns = columns.map(|(column, value)| (column.name.clone(), field(&value)));
    Ok(Json::Object(columns.collect::<Map<_, _>>()))
}

fn field(value: &Value) -> Json {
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
