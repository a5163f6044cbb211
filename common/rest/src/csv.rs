//! Writes rows as CSV (RFC 4180) with a header line.
//!
//! A null is an empty field, and an empty string is quoted. A string that a spreadsheet would evaluate as a formula gets
//! a leading apostrophe.

use serde::Serialize;
use serde_json::Value;

/// Returns the text of rows that serialize as objects with these fields.
pub(crate) fn write<'a>(
    fields: impl Iterator<Item = &'a str>,
    rows: impl Iterator<Item = impl Serialize>,
) -> String {
    let (fields, mut text) = (fields.collect::<Vec<_>>(), String::new());
    write_line(&mut text, fields.iter().map(|name| escape(name)));
    for row in rows {
        let row = serde_json::to_value(row).unwrap_or_default();
        let cell = |name: &&str| match &row[*name] {
            Value::Null => String::new(),
            Value::String(text) => escape(text),
            object @ Value::Object(_) => escape(&object.to_string()),
            other => other.to_string(),
        };
        write_line(&mut text, fields.iter().map(cell));
    }
    text
}

fn write_line(text: &mut String, cells: impl Iterator<Item = String>) {
    let line = cells.collect::<Vec<_>>().join(",");
    // Readers skip an empty line.
    text.extend([if line.is_empty() { "\"\"" } else { &line }, "\r\n"]);
}

fn escape(text: &str) -> String {
    let is_formula =
        text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    let prefix = if is_formula { "'" } else { "" };
    if text.is_empty() || text.contains([',', ';', '"', '\t', '\r', '\n']) {
        format!("\"{prefix}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{prefix}{text}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn strings_stay_strings_and_nulls_are_empty() {
        let rows = [
            json!({"a": "=1+2", "b": -1.5}),
            json!({"a": "x,\"y\"\n", "b": null}),
            json!({"a": "", "b": "-Infinity"}),
        ];
        assert_eq!(
            super::write(["a", "b"].into_iter(), rows.iter()),
            "a,b\r\n'=1+2,-1.5\r\n\"x,\"\"y\"\"\n\",\r\n\"\",-Infinity\r\n"
        );
    }
}
