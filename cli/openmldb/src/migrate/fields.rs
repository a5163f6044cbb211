//! Converts the fields of OpenMLDB rows to Stela values and to JSON.

use crate::rows::{Row, Value};
use crate::survey::Table;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{Days, NaiveDate};
use serde_json::{Map, json};
use stela_types::row;
use stela_types::schema;

use super::strings::{self, FallbackEncoding};

/// The reason why a row of OpenMLDB cannot be stored in Stela.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum InvalidRow {
    #[error("column {column} is {}", strings::decode_error_text(*encoding))]
    Undecodable { column: String, encoding: FallbackEncoding },
    #[error("column {column} is null or negative, and is the time of the first index")]
    MissingTime { column: String },
    #[error(transparent)]
    Schema(#[from] row::RowError),
}

/// Converts the values of a row to Stela's types.
///
/// # Errors
/// Fails if a string cannot be decoded.
pub(super) fn convert_values(
    table: &Table,
    row: &Row,
    fallback: FallbackEncoding,
) -> Result<Vec<row::Value>, InvalidRow> {
    let fields = row.values.iter().zip(&table.columns);
    let value = |(value, column): (&Value, &crate::survey::Column)| {
        Ok(match value {
            Value::Null => row::Value::Null,
            Value::Bool(value) => row::Value::Bool(*value),
            Value::SmallInt(value) => row::Value::SmallInt(*value),
            Value::Int(value) => row::Value::Int(*value),
            Value::BigInt(value) => row::Value::BigInt(*value),
            Value::Float(value) => row::Value::Float(*value),
            Value::Double(value) => row::Value::Double(*value),
            Value::Date(days) => row::Value::Date(*days),
            Value::Timestamp(ms) => row::Value::Timestamp(*ms),
            Value::Text(text) => match strings::decode_text(text, fallback) {
                Some(text) => row::Value::Varchar(text.into_owned()),
                None => {
                    return Err(InvalidRow::Undecodable {
                        column: column.name.clone(),
                        encoding: fallback,
                    });
                }
            },
        })
    };

    fields.map(value).collect()
}

/// Rejects a row that has no time in the first index. The cluster would reject it too, but only after storing other
/// rows of its batch.
///
/// # Errors
/// Returns an error that names the time column.
pub(super) fn check_times(table: &schema::Table, values: &[row::Value]) -> Result<(), InvalidRow> {
    if let Some((_, index)) = table.live_indexes().next()
        && let Some(column) = &index.ts
        && table.time(index, values).is_none()
    {
        return Err(InvalidRow::MissingTime { column: column.clone() });
    }
    Ok(())
}

/// Converts a row to a JSON object with its insertion time and its columns.
pub(super) fn row_to_json(
    table: &Table,
    row: &Row,
    fallback: FallbackEncoding,
) -> serde_json::Value {
    let mut fields = Map::new();
    if table.columns.is_empty() {
        fields.insert("key".into(), text(&row.key, fallback));
        fields.insert("value".into(), json!({ "base64": STANDARD.encode(&row.value) }));
    }
    for (value, column) in row.values.iter().zip(&table.columns) {
        fields.insert(column.name.clone(), field(value, fallback));
    }
    json!({ "put": row.inserted_at, "row": fields })
}

/// Converts a string to JSON, as Base64 if it cannot be decoded.
fn text(bytes: &[u8], fallback: FallbackEncoding) -> serde_json::Value {
    match strings::decode_text(bytes, fallback) {
        Some(text) => text.into(),
        None => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

fn field(value: &Value, fallback: FallbackEncoding) -> serde_json::Value {
    let number = |value: f64| match serde_json::Number::from_f64(value) {
        Some(number) => number.into(),
        None => value.to_string().into(),
    };

    match value {
        Value::Null => serde_json::Value::Null,
        Value::Bool(value) => (*value).into(),
        Value::SmallInt(value) => (*value).into(),
        Value::Int(value) => (*value).into(),
        Value::BigInt(value) | Value::Timestamp(value) => (*value).into(),
        Value::Float(value) => number(f64::from(*value)),
        Value::Double(value) => number(*value),
        Value::Date(days) => {
            date(*days).map_or_else(|| (*days).into(), |date| date.to_string().into())
        }
        Value::Text(bytes) => text(bytes, fallback),
    }
}

fn date(days: i32) -> Option<NaiveDate> {
    let epoch = NaiveDate::default();
    let distance = Days::new(days.unsigned_abs().into());
    if days < 0 { epoch.checked_sub_days(distance) } else { epoch.checked_add_days(distance) }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Column, ColumnType, Index};

    use super::*;

    #[test]
    fn row_without_a_time_in_the_first_index_is_rejected() {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let timed = Index { ts: Some("at".into()), ..Index::new("second", &["name"]) };
        let mut table = schema::Table {
            columns: vec![column("name", ColumnType::Varchar), column("at", ColumnType::BigInt)],
            indexes: vec![Index::new("first", &["name"]), timed],
            ..schema::Table::new("t", 1, 1)
        };
        assert_eq!(
            check_times(&table, &[row::Value::Varchar("a".into()), row::Value::Null]),
            Ok(())
        );
        table.indexes.reverse();
        let check = |at| check_times(&table, &[row::Value::Varchar("a".into()), at]);
        assert_eq!(check(row::Value::BigInt(0)), Ok(()));
        for invalid in [row::Value::Null, row::Value::BigInt(-1)] {
            assert!(check(invalid).unwrap_err().to_string().contains("column at"));
        }
    }
}
