//! Conversion between Python objects and row values.
//!
//! A time is a `datetime` with a time zone, or an integer in ms since 1970. A date is a `date`.

use std::fmt;
use std::sync::Arc;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyBytes, PyDate, PyDateTime, PyDict, PyFloat, PyInt, PyList, PyMapping, PyString,
    PyTzInfo,
};
use serde::de::{Deserialize, Deserializer, Visitor};
use serde::ser::{Serialize, Serializer};
use stela_client::{GivenKey, Key as _, TimeUnit};

use super::time::{Instant, parse_unit};

/// The value of a column.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i64),
    /// A time that is stored as an integer in the unit of its column.
    Instant(Instant),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
}

/// A row passed by the application.
pub(crate) enum InputRow {
    /// A mapping from column names to values.
    Named(Vec<(String, Value)>),
    /// A sequence with a value for each column.
    Listed(Vec<Value>),
}

/// The values of a data frame's column, and their unit if they are times.
pub(crate) type InputColumn<'py> = (Bound<'py, PyList>, Option<String>);

/// A row that was read: the values of its fields, in order.
pub(crate) struct ReadRow(pub(crate) Vec<Value>);

impl Value {
    /// Converts a Python object.
    pub(crate) fn from_python(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        if object.is_none() {
            return Ok(Self::Null);
        }
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self::Text(text.to_cow()?.into_owned()));
        }
        if let Ok(number) = object.cast::<PyFloat>() {
            return Ok(Self::Float(number.value()));
        }

        // A `bool` is also an `int`, and a `datetime` is also a `date`, so each subclass is tested first.
        if let Ok(boolean) = object.cast::<PyBool>() {
            return Ok(Self::Bool(boolean.is_true()));
        }
        if object.is_instance_of::<PyInt>() {
            return Ok(Self::Int(object.extract()?));
        }
        if let Ok(time) = object.cast::<PyDateTime>() {
            return Instant::from_datetime(time).map(Self::Instant);
        }
        if object.is_instance_of::<PyDate>() {
            return Ok(Self::Text(object.call_method0("isoformat")?.extract()?));
        }
        if let Ok(bytes) = object.extract::<Vec<u8>>() {
            return Ok(Self::Bytes(bytes));
        }

        if object.get_type().name()? == "Decimal" {
            return Self::from_decimal(object);
        }

        // A numpy scalar converts itself with `item()`. If that returns the same type, the recursion would not end.
        if object.get_type().name()? == "datetime64" {
            return Instant::from_numpy(object).map(Self::Instant);
        }
        if let Ok(item) = object.call_method0("item")
            && !item.is_instance(&object.get_type())?
        {
            return Self::from_python(&item);
        }

        let kind = object.get_type().name()?;
        Err(PyTypeError::new_err(format!("no column takes a value of type {kind}")))
    }

    /// Converts a `decimal.Decimal` to an integer if it is one, and otherwise to the nearest float.
    fn from_decimal(decimal: &Bound<'_, PyAny>) -> PyResult<Self> {
        let number: f64 = decimal.extract()?;
        if number.abs() <= i64::MAX as f64
            && let integer = decimal.call_method0("__int__")?
            && decimal.eq(&integer)?
            && let Ok(integer) = integer.extract()
        {
            return Ok(Self::Int(integer));
        }
        Ok(Self::Float(number))
    }

    /// Converts a field of a row. As in a data frame, `pandas.NA` and `pandas.NaT` are null.
    fn from_field(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        Self::from_python(object).or_else(|error| {
            let kind = object.get_type().name()?;
            if kind == "NAType" || kind == "NaTType" { Ok(Self::Null) } else { Err(error) }
        })
    }

    /// Replaces NaN with null, because pandas uses it for a missing value of any type.
    pub(crate) fn clear_nan(&mut self) {
        if matches!(self, Self::Float(number) if number.is_nan()) {
            *self = Self::Null;
        }
    }

    /// Formats a value for use in a key. Returns `None` for null.
    fn into_key_text(self) -> PyResult<Option<String>> {
        match self {
            Self::Null => Ok(None),
            Self::Bool(boolean) => Ok(Some(boolean.to_string())),
            Self::Int(number) => Ok(Some(number.to_string())),
            Self::Instant(time) => Ok(Some(time.millis.to_string())),
            Self::Text(text) => Ok(Some(text)),
            Self::Float(_) | Self::Bytes(_) => Err(PyTypeError::new_err(
                "a key must be a string, an integer, a bool, a datetime or a date",
            )),
        }
    }

    /// Converts the value to a Python object, for a field of the given kind.
    pub(crate) fn to_python<'py>(
        &self,
        py: Python<'py>,
        kind: FieldKind,
    ) -> PyResult<Bound<'py, PyAny>> {
        Ok(match self {
            Self::Null => py.None().into_bound(py),
            Self::Int(ms) if matches!(kind, FieldKind::Time | FieldKind::RowTime) => {
                to_datetime(py, *ms)?
            }
            Self::Text(text) if kind == FieldKind::Day => {
                py.get_type::<PyDate>().call_method1("fromisoformat", (text,))?
            }
            Self::Text(text) if kind == FieldKind::Bytes => {
                PyBytes::new(py, text.as_bytes()).into_any()
            }
            Self::Bool(boolean) => PyBool::new(py, *boolean).to_owned().into_any(),
            Self::Int(number) => number.into_pyobject(py)?.into_any(),
            Self::Instant(instant) => to_datetime(py, instant.millis)?,
            Self::Float(number) => PyFloat::new(py, *number).into_any(),
            Self::Text(text) => PyString::new(py, text).into_any(),
            Self::Bytes(bytes) => PyBytes::new(py, bytes).into_any(),
        })
    }
}

/// The names and the kinds of the fields of a row.
pub(crate) type Fields = Arc<Vec<(Py<PyString>, FieldKind)>>;

/// Determines how a field is converted to Python.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FieldKind {
    /// A time in ms.
    Time,
    /// The time of a row, in ms, if it is not stored in a column.
    RowTime,
    /// A date.
    Day,
    /// Arbitrary bytes.
    Bytes,
    /// Anything else.
    Plain,
}

/// Returns a `datetime` in UTC, or an integer if the time is outside the range of `datetime`.
fn to_datetime(py: Python<'_>, ms: i64) -> PyResult<Bound<'_, PyAny>> {
    let utc = PyTzInfo::utc(py)?;
    #[allow(clippy::cast_precision_loss)] // exact for all years that a datetime has
    match PyDateTime::from_timestamp(py, ms as f64 / 1000.0, Some(&utc)) {
        Ok(time) => Ok(time.into_any()),
        Err(_) => Ok(ms.into_pyobject(py)?.into_any()),
    }
}

impl InputRow {
    /// Converts a mapping, a sequence, or an object with attributes, such as a dataclass.
    pub(crate) fn from_python(row: &Bound<'_, PyAny>) -> PyResult<Self> {
        if let Ok(fields) = row.cast::<PyDict>() {
            return fields.iter().map(named_field).collect::<PyResult<_>>().map(Self::Named);
        }
        if let Ok(fields) = row.cast::<PyMapping>() {
            let items = fields.items()?.try_iter()?;
            let items = items.map(|item| named_field(item?.extract()?));
            return items.collect::<PyResult<_>>().map(Self::Named);
        }
        if let Ok(fields) = row.getattr("__dict__")
            && !row.is_instance_of::<PyString>()
        {
            return Self::from_python(&fields);
        }

        // A string is iterable too, but its characters are not the values of a row.
        let values = row.try_iter().ok().filter(|_| !row.is_instance_of::<PyString>());
        let Some(values) = values else {
            let kind = row.get_type().name()?;
            // Applications written against released versions match on the words "and no".
            let text =
                format!("a row must be a dict, a dataclass or a tuple, and no {kind} is accepted");
            return Err(PyTypeError::new_err(text));
        };
        values.map(|value| Value::from_field(&value?)).collect::<PyResult<_>>().map(Self::Listed)
    }

    /// Converts the columns of a data frame to rows.
    pub(crate) fn from_columns(
        py: Python<'_>,
        names: &[String],
        columns: &[InputColumn<'_>],
    ) -> PyResult<Vec<Self>> {
        let row_count = columns.first().map_or(0, |(column, _)| column.len());
        let mut rows: Vec<Vec<(String, Value)>> =
            (0..row_count).map(|_| Vec::with_capacity(names.len())).collect();

        for (name, (column, unit)) in names.iter().zip(columns) {
            let unit = parse_unit(unit.as_deref())?;
            for (i, (row, value)) in rows.iter_mut().zip(column.iter()).enumerate() {
                let context = || format!("row {}: column {name}", i + 1);
                let value =
                    Value::from_python(&value).map_err(|e| with_context(py, &context(), &e))?;
                let value = match (value, unit) {
                    (Value::Int(count), Some(unit)) => {
                        Value::Instant(Instant::from_count(count, unit))
                    }
                    (value, _) => value,
                };
                row.push((name.clone(), value));
            }
        }

        Ok(rows.into_iter().map(Self::Named).collect())
    }

    /// Replaces each NaN with null.
    pub(crate) fn clear_nans(&mut self) {
        match self {
            Self::Named(values) => {
                for (_, value) in values {
                    value.clear_nan();
                }
            }
            Self::Listed(values) => {
                for value in values {
                    value.clear_nan();
                }
            }
        }
    }

    /// Returns whether one of the row's times has digits that its column lacks. `units` has the name, the position and
    /// the unit of each column that does not count in ms.
    pub(crate) fn has_rounded_time(&self, units: &[(&str, usize, TimeUnit)]) -> bool {
        let is_rounded = |value: &Value, column: Option<&(&str, usize, TimeUnit)>| {
            let unit = column.map_or(TimeUnit::Milliseconds, |(_, _, unit)| *unit);
            matches!(value, Value::Instant(instant) if instant.is_finer_than(unit))
        };
        match self {
            Self::Named(values) => values.iter().any(|(name, value)| {
                is_rounded(value, units.iter().find(|column| column.0 == name))
            }),
            Self::Listed(values) => values.iter().enumerate().any(|(position, value)| {
                is_rounded(value, units.iter().find(|column| column.1 == position))
            }),
        }
    }

    /// Returns the value of the column with this name and position.
    pub(crate) fn value_mut(&mut self, name: &str, position: usize) -> Option<&mut Value> {
        match self {
            Self::Named(values) => {
                values.iter_mut().find(|(field, _)| field == name).map(|(_, value)| value)
            }
            Self::Listed(values) => values.get_mut(position),
        }
    }

    /// Converts the row to a dict, with times as datetimes.
    pub(crate) fn to_python<'py>(
        &self,
        py: Python<'py>,
        fields: &Fields,
    ) -> PyResult<Bound<'py, PyAny>> {
        let is_field = |name: &str, field: &Py<PyString>| {
            field.bind(py).to_cow().is_ok_and(|field| field == name)
        };

        let dict = PyDict::new(py);
        match self {
            Self::Named(values) => {
                for (name, value) in values {
                    let kind = fields.iter().find(|(field, _)| is_field(name, field));
                    let kind = kind.map_or(FieldKind::Plain, |(_, kind)| *kind);
                    dict.set_item(name, value.to_python(py, kind)?)?;
                }
            }
            Self::Listed(values) => {
                for ((name, kind), value) in fields.iter().zip(values) {
                    dict.set_item(name, value.to_python(py, *kind)?)?;
                }
            }
        }
        Ok(dict.into_any())
    }

    /// Converts the rows of a request. If there are several, the error names the invalid row.
    pub(crate) fn all_from_python(rows: &Bound<'_, PyAny>) -> PyResult<Vec<Self>> {
        let mut rows = rows.try_iter()?;
        let mut input_rows = Vec::new();
        while let Some(row) = rows.next() {
            let row = row?;
            match Self::from_python(&row) {
                Ok(row) => input_rows.push(row),
                // This is the only row, so the error needs no row number.
                Err(e) if input_rows.is_empty() && rows.next().is_none() => return Err(e),
                Err(e) => {
                    return Err(with_context(
                        row.py(),
                        &format!("row {}", input_rows.len() + 1),
                        &e,
                    ));
                }
            }
        }
        Ok(input_rows)
    }
}

fn named_field((name, value): (Bound<'_, PyAny>, Bound<'_, PyAny>)) -> PyResult<(String, Value)> {
    let name: String = name.extract()?;
    match Value::from_field(&value) {
        Ok(value) => Ok((name, value)),
        Err(e) => Err(with_context(value.py(), &format!("column {name}"), &e)),
    }
}

/// Prefixes an error's message with the row or column that it refers to.
pub(crate) fn with_context(py: Python<'_>, context: &str, error: &PyErr) -> PyErr {
    PyErr::from_type(error.get_type(py), format!("{context}: {}", error.value(py)))
}

/// Converts a key: a single value, or a tuple with one value per index column. Bytes are treated as an already encoded
/// key.
pub(crate) fn key(object: &Bound<'_, PyAny>) -> PyResult<GivenKey> {
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(bytes.as_bytes().given());
    }
    if let Ok(values) = object.cast::<pyo3::types::PyTuple>() {
        let columns = values.iter().map(|value| Value::from_python(&value)?.into_key_text());
        return Ok(columns.collect::<PyResult<Vec<_>>>()?.given());
    }
    Ok(Value::from_python(object)?.into_key_text()?.given())
}

/// Replaces each `?` in a filter with the next value.
#[pyfunction]
pub(crate) fn bind(filter: &str, values: Vec<Bound<'_, PyAny>>) -> PyResult<String> {
    let literal = |object: Bound<'_, PyAny>| match Value::from_python(&object)? {
        Value::Float(number) => Ok(number.to_string()),
        Value::Bytes(_) => Err(PyTypeError::new_err(
            "a filter value must not be bytes or a list: pass each value for its own ?",
        )),
        value => value.into_key_text()?.ok_or_else(|| {
            PyValueError::new_err("cannot compare with None: write 'COLUMN is null'")
        }),
    };

    let literals = values.into_iter().map(literal).collect::<PyResult<Vec<String>>>()?;
    let literals: Vec<&dyn fmt::Display> = literals.iter().map(|text| text as _).collect();
    stela_client::bind(filter, &literals).map_err(|error| PyValueError::new_err(error.text))
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_none(),
            Self::Bool(boolean) => serializer.serialize_bool(*boolean),
            Self::Int(number) => serializer.serialize_i64(*number),
            Self::Instant(time) => serializer.serialize_i64(time.millis),
            Self::Float(number) => serializer.serialize_f64(*number),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Bytes(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

impl Serialize for InputRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Named(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
            Self::Listed(values) => serializer.collect_seq(values),
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;

        // This macro implements visitor methods that each convert their argument with the given function.
        macro_rules! visits {
            ($($method:ident($of:ty) => $value:expr),*) => {
                $(fn $method<E>(self, value: $of) -> Result<Value, E> { Ok($value(value)) })*
            };
        }

        impl Visitor<'_> for Any {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }

            visits!(
                visit_bool(bool) => Value::Bool,
                visit_i64(i64) => Value::Int,
                visit_u64(u64) => |ms| Value::Int(i64::try_from(ms).unwrap_or(i64::MAX)),
                visit_f64(f64) => Value::Float,
                visit_string(String) => Value::Text,
                visit_str(&str) => |text: &str| Value::Text(text.to_owned()),
                visit_bytes(&[u8]) => |bytes: &[u8]| Value::Bytes(bytes.to_vec())
            );

            fn visit_unit<E>(self) -> Result<Value, E> {
                Ok(Value::Null)
            }
        }

        deserializer.deserialize_any(Any)
    }
}

impl<'de> Deserialize<'de> for ReadRow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self)
    }
}
