//! Helpers that load the expected and the actual rows of a fixture folder.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value as Json, json};
use stela_openmldb::rows::{Problem, Row, Value, rows};
use stela_openmldb::survey::{Survey, Table, survey};

/// Returns the path of a fixture folder.
pub(crate) fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

/// Parses a file of expected rows into pairs of write time and columns.
pub(crate) fn expected_rows(folder: &Path, name: &str) -> Vec<(u64, Json)> {
    let text = std::fs::read_to_string(folder.join(name)).unwrap();
    let lines = text.lines().map(|line| {
        let mut line: Json = serde_json::from_str(line).unwrap();
        (line["put"].as_u64().unwrap(), line["row"].take())
    });
    lines.collect()
}

pub(crate) fn survey_folder(folder: &Path) -> Survey {
    survey(&[folder.into()]).unwrap()
}

/// Reads the best replica of each partition, and returns all rows and problems.
pub(crate) fn read_table(table: &Table) -> (Vec<Row>, Vec<Problem>) {
    let mut readable_rows = Vec::new();
    let mut problems = Vec::new();
    for part in &table.parts {
        let copy = &part.replicas[part.best.expect("each partition has a copy")];
        for row in rows(table, copy).unwrap() {
            match row {
                Ok(row) => readable_rows.push(row),
                Err(problem) => problems.push(problem),
            }
        }
    }
    (readable_rows, problems)
}

/// Converts rows to the format of the files of expected rows.
pub(crate) fn as_json(table: &Table, rows: &[Row]) -> Vec<(u64, Json)> {
    let row = |row: &Row| {
        let columns =
            table.columns.iter().zip(&row.values).map(|(c, v)| (c.name.clone(), value(v)));
        let columns = if table.columns.is_empty() {
            json!({ "key": text(&row.key), "value": { "base64": base64(&row.value) } })
        } else {
            Json::Object(columns.collect::<Map<_, _>>())
        };
        (row.inserted_at, columns)
    };
    rows.iter().map(row).collect()
}

fn value(value: &Value) -> Json {
    match value {
        Value::Null => Json::Null,
        Value::Bool(v) => json!(v),
        Value::SmallInt(v) => json!(v),
        Value::Int(v) => json!(v),
        Value::BigInt(v) | Value::Timestamp(v) => json!(v),
        Value::Float(v) => json!(f64::from(*v)),
        Value::Double(v) => json!(v),
        Value::Date(v) => json!(date(*v)),
        Value::Text(v) => json!(text(v)),
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Formats a date by counting months up to it. This avoids a formula that could share a bug with the reader's.
fn date(days: i32) -> String {
    let mut left = days + 25_567;
    let mut year = 1900;
    let mut month = 1;
    loop {
        let leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let length = [31, 28 + i32::from(leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31][month - 1];
        if left < length {
            return format!("{year:04}-{month:02}-{:02}", left + 1);
        }
        left -= length;
        (year, month) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
    }
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let bits =
            chunk.iter().fold(0, |bits, &b| bits << 8 | u32::from(b)) << (8 * (3 - chunk.len()));
        for digit in 0..4 {
            let at = (bits >> (18 - 6 * digit) & 63) as usize;
            text.push(if digit <= chunk.len() { DIGITS[at].into() } else { '=' });
        }
    }
    text
}

/// Formats and sorts rows, so that they can be compared regardless of their order.
pub(crate) fn sorted(rows: Vec<(u64, Json)>) -> Vec<String> {
    let mut rows: Vec<String> = rows.into_iter().map(|(put, row)| format!("{put} {row}")).collect();
    rows.sort();
    rows
}
