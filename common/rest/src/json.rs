//! Converts rows to and from JSON. In both directions, bytes that are not UTF-8 are written as `{"base64": ".."}`, and
//! non-finite numbers as `"NaN"`, `"Infinity"` and `"-Infinity"`. A 64-bit integer may also be a string, because
//! JavaScript rounds large numbers, and a request may have a timestamp in RFC 3339.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde::ser::{Error as _, Serialize, SerializeMap as _, SerializeSeq as _, Serializer};
use serde_json::{Value, json};
use stela_types::row;
use stela_types::schema::{Column, ColumnType, Table};
use stela_types::time_unit::sub_millisecond_nanos;

const BASE64: &str = "base64";

/// The string forms of the numbers that JSON cannot represent.
const NOT_FINITE: [(&str, f64); 3] =
    [("NaN", f64::NAN), ("Infinity", f64::INFINITY), ("-Infinity", f64::NEG_INFINITY)];

/// A row from a request: an object keyed by column name, or an array in column order.
pub(crate) struct InputRow<'a> {
    row: &'a Value,
    table: &'a Table,
}

/// The value of one column, and the column's type if the column exists.
struct Field<'a>(&'a Value, Option<ColumnType>);

impl<'a> InputRow<'a> {
    pub(crate) fn new(row: &'a Value, table: &'a Table) -> Self {
        Self { row, table }
    }

    /// Returns whether one of the row's times in RFC 3339 has digits beyond the millisecond.
    pub(crate) fn has_rounded_time(&self) -> bool {
        let table = self.table;
        let is_rounded = |value: Option<&Value>| {
            value.and_then(Value::as_str).is_some_and(|text| sub_millisecond_nanos(text) > 0)
        };

        let columns = table.columns.iter().enumerate();
        let mut times = columns.filter(|(_, column)| column.kind == ColumnType::Timestamp);
        times.any(|(position, column)| {
            is_rounded(self.row.get(&column.name).or(self.row.get(position)))
        }) || (is_rounded(self.row.get("time")) && table.column("time").is_none())
    }
}

impl Serialize for InputRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let table = self.table;
        let type_at = |position: usize| table.columns.get(position).map(|column| column.kind);

        match self.row {
            Value::Object(fields) => {
                let mut map = serializer.serialize_map(Some(fields.len()))?;
                for (name, value) in fields {
                    let is_row_time =
                        name == "time" && value.as_str().and_then(parse_rfc3339).is_some();
                    let kind = match table.column(name).and_then(type_at) {
                        None if is_row_time => Some(ColumnType::Timestamp),
                        kind => kind,
                    };
                    map.serialize_entry(name, &Field(value, kind))?;
                }
                map.end()
            }
            Value::Array(values) => {
                let mut list = serializer.serialize_seq(Some(values.len()))?;
                for (position, value) in values.iter().enumerate() {
                    list.serialize_element(&Field(value, type_at(position)))?;
                }
                list.end()
            }
            other => other.serialize(serializer),
        }
    }
}

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // A string may stand for a number or a time, depending on the type of its column.
        if let Self(Value::String(text), Some(kind)) = *self {
            match kind {
                ColumnType::Float | ColumnType::Double => {
                    if let Some((_, number)) = NOT_FINITE.iter().find(|(name, _)| name == text) {
                        return serializer.serialize_f64(*number);
                    }
                }
                ColumnType::BigInt | ColumnType::Timestamp => {
                    if let Ok(number) = text.parse::<i64>() {
                        return serializer.serialize_i64(number);
                    }
                    if kind == ColumnType::Timestamp
                        && let Some(millis) = parse_rfc3339(text)
                    {
                        return serializer.serialize_i64(millis);
                    }
                }
                _ => {}
            }
        }

        // An object whose only field is `base64` stands for bytes.
        let bytes = match self.0 {
            Value::Object(fields) if fields.len() == 1 => {
                fields.get(BASE64).and_then(Value::as_str)
            }
            _ => None,
        };
        match bytes.map(|text| BASE64_STANDARD.decode(text)) {
            None => self.0.serialize(serializer),
            Some(Ok(bytes)) => serializer.serialize_bytes(&bytes),
            Some(Err(e)) => Err(S::Error::custom(format!("invalid base64: {e}"))),
        }
    }
}

/// Parses an RFC 3339 time into ms since 1970, rounding down.
fn parse_rfc3339(text: &str) -> Option<i64> {
    chrono::DateTime::parse_from_rfc3339(text).ok().map(|time| time.timestamp_millis())
}

/// Returns a column of a row that JavaScript may have rounded: a 64-bit integer of magnitude 2^53 or more.
pub(crate) fn possibly_rounded_column<'a>(row: &Value, table: &'a Table) -> Option<&'a str> {
    let is_long = |value: &Value| value.as_i64().is_some_and(|n| n.unsigned_abs() >= 1 << 53);
    let mut columns = table.columns.iter().enumerate();
    let value = |position: usize, name: &str| row.get(name).or_else(|| row.get(position));
    columns
        .find(|(position, column)| {
            column.kind == ColumnType::BigInt && value(*position, &column.name).is_some_and(is_long)
        })
        .map(|(_, column)| column.name.as_str())
}

/// Converts the value of a `bigint` column to a string, and leaves nulls and other columns unchanged.
fn convert_bigint_to_text(value: &mut Value, column: &Column) {
    if value.is_number() && column.kind == ColumnType::BigInt {
        *value = Value::String(value.to_string());
    }
}

/// A row for a response, with its columns in schema order.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct OutputRow(Vec<(String, Value)>);

impl OutputRow {
    /// Returns the approximate size of the row in bytes.
    pub(crate) fn size(&self) -> usize {
        let size = |(name, value): &(String, Value)| match value {
            Value::String(text) => name.len() + text.len(),
            _ => name.len() + 8,
        };
        self.0.iter().map(size).sum()
    }

    /// Converts 64-bit integers to strings.
    pub(crate) fn with_numbers_as_text(mut self, table: &Table) -> Self {
        for (name, value) in &mut self.0 {
            if let Some(position) = table.column(name) {
                convert_bigint_to_text(value, &table.columns[position]);
            }
        }
        self
    }
}

impl Serialize for OutputRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for OutputRow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = OutputRow;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a row")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OutputRow, A::Error> {
                let mut fields = Vec::new();
                while let Some((name, StoredValue(value))) = map.next_entry()? {
                    fields.push((name, value));
                }
                Ok(OutputRow(fields))
            }
        }

        deserializer.deserialize_map(Fields)
    }
}

/// A result row, which serializes as an object with the names in `fields`.
pub(crate) struct NamedValues<'a> {
    pub(crate) fields: &'a [&'a str],
    pub(crate) values: &'a [row::Value],
    /// The time, which follows the values if there is a field for it.
    pub(crate) time: Option<u64>,
    /// Whether 64-bit integers become strings.
    pub(crate) numbers_as_text: bool,
}

impl Serialize for NamedValues<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in self.fields.iter().zip(self.values) {
            match value {
                row::Value::BigInt(number) if self.numbers_as_text => {
                    map.serialize_entry(name, &number.to_string())?
                }
                _ => map.serialize_entry(name, &ResultValue(value))?,
            }
        }

        if let Some((name, time)) = self.fields.get(self.values.len()).zip(self.time) {
            map.serialize_entry(name, &time)?;
        }
        map.end()
    }
}

/// A value of a result row. It has the same JSON form as a [`StoredValue`].
struct ResultValue<'a>(&'a row::Value);

impl Serialize for ResultValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let number = match self.0 {
            row::Value::Null => return serializer.serialize_unit(),
            row::Value::Bool(flag) => return flag.serialize(serializer),
            row::Value::SmallInt(number) => return number.serialize(serializer),
            row::Value::Int(number) => return number.serialize(serializer),
            row::Value::BigInt(number) | row::Value::Timestamp(number) => {
                return number.serialize(serializer);
            }
            row::Value::Varchar(text) => return text.serialize(serializer),
            row::Value::Date(_) => return self.0.text().serialize(serializer),
            // The decimal form keeps 21.1 from becoming 21.100000381469727.
            row::Value::Float(number) => number.to_string().parse().unwrap_or(f64::from(*number)),
            row::Value::Double(number) => *number,
        };

        match non_finite_name(number) {
            Some(name) => serializer.serialize_str(name),
            None => serializer.serialize_f64(number),
        }
    }
}

/// Returns the string form of a number that JSON cannot represent.
fn non_finite_name(number: f64) -> Option<&'static str> {
    let is_same = |special: &f64| *special == number || special.is_nan() && number.is_nan();
    NOT_FINITE.iter().find(|(_, special)| is_same(special)).map(|(name, _)| *name)
}

/// A stored column value, converted to JSON.
struct StoredValue(Value);

impl<'de> Deserialize<'de> for StoredValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;

        // This macro defines the visitor methods for the types that JSON represents directly.
        macro_rules! visits {
            ($($method:ident($of:ty)),*) => {
                $(fn $method<E>(self, value: $of) -> Result<StoredValue, E> { Ok(StoredValue(json!(value))) })*
            };
        }
        impl Visitor<'_> for Any {
            type Value = StoredValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }

            visits!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_str(&str));

            fn visit_f64<E>(self, number: f64) -> Result<StoredValue, E> {
                Ok(StoredValue(non_finite_name(number).map_or_else(|| json!(number), Value::from)))
            }

            fn visit_unit<E>(self) -> Result<StoredValue, E> {
                Ok(StoredValue(Value::Null))
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<StoredValue, E> {
                Ok(StoredValue(json!({ BASE64: BASE64_STANDARD.encode(bytes) })))
            }
        }

        deserializer.deserialize_any(Any)
    }
}
