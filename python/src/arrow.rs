//! Converts between column values and the buffers of Arrow arrays, which avoids a Python object for each value.
//!
//! The first buffer of an array is its validity bitmap, with a set bit for each non-null value. Numbers follow in one
//! buffer, where a null also takes a slot, and booleans in a second bitmap. Strings need offsets and bytes: `ab` and
//! `c` have the offsets 0, 2 and 3 into `abc`.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use stela_client::{ColumnType, Value};

/// Returns the buffers of an array with these values. A string column is a `large_string` array.
pub(crate) fn to_buffers<'py>(
    py: Python<'py>,
    kind: ColumnType,
    values: &[Value],
) -> Vec<Bound<'py, PyBytes>> {
    let validity = bitmap(values, |value| !matches!(value, Value::Null));
    let width = match kind {
        ColumnType::Bool | ColumnType::Varchar => 0,
        ColumnType::SmallInt => 2,
        ColumnType::Int | ColumnType::Date | ColumnType::Float => 4,
        ColumnType::BigInt | ColumnType::Timestamp | ColumnType::Double => 8,
    };

    let mut data = Vec::with_capacity(width * values.len());
    let mut offsets = Vec::from(0_i64.to_ne_bytes());
    for value in values {
        match value {
            Value::Null | Value::Bool(_) => data.resize(data.len() + width, 0),
            Value::SmallInt(number) => data.extend(number.to_ne_bytes()),
            Value::Int(number) | Value::Date(number) => data.extend(number.to_ne_bytes()),
            Value::BigInt(number) | Value::Timestamp(number) => data.extend(number.to_ne_bytes()),
            Value::Float(number) => data.extend(number.to_ne_bytes()),
            Value::Double(number) => data.extend(number.to_ne_bytes()),
            Value::Varchar(text) => data.extend_from_slice(text.as_bytes()),
        }
        if kind == ColumnType::Varchar {
            offsets.extend((data.len() as i64).to_ne_bytes());
        }
    }

    let buffers = match kind {
        ColumnType::Bool => vec![validity, bitmap(values, |value| *value == Value::Bool(true))],
        ColumnType::Varchar => vec![validity, offsets, data],
        _ => vec![validity, data],
    };
    buffers.iter().map(|buffer| PyBytes::new(py, buffer)).collect()
}

/// Packs one bit for each value, starting at the lowest bit of each byte.
fn bitmap(values: &[Value], is_set: impl Fn(&Value) -> bool) -> Vec<u8> {
    let byte = |chunk: &[Value]| {
        chunk.iter().rfold(0, |bits, value| (bits << 1) | u8::from(is_set(value)))
    };
    values.chunks(8).map(byte).collect()
}

/// An `int64`, `double` or `large_string` array without an offset: its type, its length and its buffers. The validity
/// buffer is empty if no value is null.
#[derive(FromPyObject)]
pub(crate) struct Array<'py>(String, usize, Vec<Bound<'py, PyBytes>>);

/// A value of an [`Array`].
pub(crate) enum Element<'a> {
    Null,
    Int(i64),
    Float(f64),
    Text(&'a str),
}

impl Array<'_> {
    /// Converts each element, which is passed with its position.
    pub(crate) fn convert(
        &self,
        convert: impl Fn(usize, Element<'_>) -> PyResult<Value>,
    ) -> PyResult<Vec<Value>> {
        let Self(kind, length, buffers) = self;
        let [validity, words, text] =
            [0, 1, 2].map(|i| buffers.get(i).map_or(&[][..], |buffer| buffer.as_bytes()));
        let (words, _) = words.as_chunks::<8>();

        let mut values = Vec::with_capacity(words.len());
        for i in 0..*length {
            let is_null = validity.get(i / 8).is_some_and(|bits| (bits >> (i % 8)) & 1 == 0);
            let element =
                if is_null { Some(Element::Null) } else { read_element(kind, words, text, i) };
            let Some(element) = element else {
                let message = format!("value {} of a {kind} array is invalid", i + 1);
                return Err(PyValueError::new_err(message));
            };
            values.push(convert(i, element)?);
        }
        Ok(values)
    }
}

/// Reads the non-null element `i`, or returns `None` if the array is invalid. `words` holds the numbers, or the offsets
/// of the strings in `text`.
fn read_element<'a>(
    kind: &str,
    words: &[[u8; 8]],
    text: &'a [u8],
    i: usize,
) -> Option<Element<'a>> {
    let word = *words.get(i)?;
    match kind {
        "int64" => Some(Element::Int(i64::from_ne_bytes(word))),
        "double" => Some(Element::Float(f64::from_ne_bytes(word))),
        "large_string" => {
            let next_word = *words.get(i + 1)?;
            let start = usize::try_from(i64::from_ne_bytes(word)).ok()?;
            let end = usize::try_from(i64::from_ne_bytes(next_word)).ok()?;
            let bytes = text.get(start..end)?;
            std::str::from_utf8(bytes).ok().map(Element::Text)
        }
        _ => None,
    }
}
