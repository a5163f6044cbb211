//! Writes rows as CSV (RFC 4180) with a header line.
//!
//! A null is an empty field, and an empty string is quoted. Formulas are escaped for a [`spreadsheet`].

use serde::Serialize;
use serde_json::Value;
use stela_common::spreadsheet;

/// Appends the line with the names of the fields.
pub(crate) fn write_header(text: &mut Vec<u8>, fields: &[String]) {
    write_line(text, fields.iter().map(|name| escape(name)));
}

/// Appends a row that serializes as an object with these fields.
pub(crate) fn write_row(text: &mut Vec<u8>, fields: &[String], row: &impl Serialize) {
    let row = serde_json::to_value(row).unwrap_or_default();
    let cell = |name: &String| match &row[name] {
        Value::Null => String::new(),
        Value::String(text) => escape(text),
        object @ Value::Object(_) => escape(&object.to_string()),
        other => other.to_string(),
    };
    write_line(text, fields.iter().map(cell));
}

fn write_line(text: &mut Vec<u8>, cells: impl Iterator<Item = String>) {
    let start = text.len();
    for (number, cell) in cells.enumerate() {
        if number > 0 {
            text.push(b',');
        }
        text.extend_from_slice(cell.as_bytes());
    }

    // Readers skip an empty line.
    if text.len() == start {
        text.extend_from_slice(b"\"\"");
    }
    text.extend_from_slice(b"\r\n");
}

fn escape(text: &str) -> String {
    let escaped = spreadsheet::escape_formulas(text.as_bytes());
    let text = String::from_utf8_lossy(&escaped);
    if escaped.is_empty() || spreadsheet::needs_quotes(&escaped) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text.into_owned()
    }
}
