//! Tables and their cells, independent of the output format.

use serde_json::Value;

use super::units;

/// A cell: its text, and its value in JSON.
#[derive(Clone, PartialEq, Debug)]
pub struct Cell {
    /// The text in tables; empty if there is no value.
    pub text: String,
    /// The value in JSON: numbers in base units (bytes, milliseconds, seconds since 1970), or `null`.
    pub json: Value,
}

impl Cell {
    /// Creates a string cell. An empty string counts as no value.
    pub fn text(text: impl Into<String>) -> Self {
        let text = text.into();
        let json = if text.is_empty() { Value::Null } else { Value::from(text.clone()) };
        Self { text, json }
    }

    /// A cell without a value.
    pub fn none() -> Self {
        Self { text: String::new(), json: Value::Null }
    }

    /// A number.
    pub fn number(number: impl Into<u64>) -> Self {
        let number = number.into();
        Self { text: number.to_string(), json: number.into() }
    }

    /// A floating-point number. JSON cannot represent infinity or `NaN`, so they become strings there.
    pub fn decimal(text: String, number: f64) -> Self {
        let json = match number {
            f64::INFINITY => "Infinity".into(),
            f64::NEG_INFINITY => "-Infinity".into(),
            number if number.is_nan() => "NaN".into(),
            number => number.into(),
        };
        Self { text, json }
    }

    /// A number, or no value if it is unknown.
    pub fn optional_number(number: Option<u64>) -> Self {
        number.map_or_else(Self::none, Self::number)
    }

    /// A number of bytes that always has a unit: `229 B`, `8.646 K`.
    pub fn size(bytes: u64) -> Self {
        Self { text: units::size(bytes), json: bytes.into() }
    }

    /// A number of bytes as OpenMLDB prints it: `229.000`, `8.646 K`.
    pub fn bytes(bytes: u64) -> Self {
        Self { text: units::bytes(bytes), json: bytes.into() }
    }

    /// `yes` or `no`.
    pub fn yes_no(yes: bool) -> Self {
        Self { text: if yes { "yes" } else { "no" }.into(), json: yes.into() }
    }

    /// `true` or `false`.
    pub fn true_false(value: bool) -> Self {
        Self { text: value.to_string(), json: value.into() }
    }

    /// A duration in milliseconds, as `3h`.
    pub fn age(ms: u64) -> Self {
        Self { text: super::age(ms), json: ms.into() }
    }

    /// A duration that is always displayed in seconds.
    pub fn seconds(seconds: u64) -> Self {
        Self { text: format!("{seconds}s"), json: seconds.into() }
    }

    /// A Unix time in seconds, displayed in the local time zone as `20180824163316`.
    pub fn timestamp(seconds: u64) -> Self {
        Self { text: units::local_timestamp(seconds), json: seconds.into() }
    }
}

/// A table: named columns and rows of cells.
#[derive(Clone, PartialEq, Debug)]
pub struct Table {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The number of trailing columns that appear only in JSON. The text output cannot gain columns, because scripts
    /// count them.
    pub details: usize,
    /// The rows, each with one cell per column.
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    /// Creates an empty table.
    pub fn new(columns: &[&str]) -> Self {
        Self {
            columns: columns.iter().map(|name| (*name).to_owned()).collect(),
            rows: Vec::new(),
            details: 0,
        }
    }

    /// Returns the names of the columns that appear in the text output.
    pub fn text_columns(&self) -> Vec<&str> {
        let count = self.columns.len() - self.details;
        self.columns[..count].iter().map(String::as_str).collect()
    }

    /// Adds columns that appear only in JSON.
    pub fn with_details(mut self, columns: &[&str]) -> Self {
        self.columns.extend(columns.iter().map(|name| (*name).to_owned()));
        self.details += columns.len();
        self
    }

    /// Adds a row.
    pub fn push(&mut self, row: Vec<Cell>) {
        self.rows.push(row);
    }
}
