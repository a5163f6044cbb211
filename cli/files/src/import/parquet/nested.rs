//! Writes the structs, lists and maps of a Parquet file as JSON.

use std::io::{self, Write};

use parquet::record::Field;
use serde::de::IgnoredAny;

pub(super) fn write_json(field: &Field, out: &mut impl Write) -> io::Result<()> {
    match field {
        Field::Group(row) => sequence(*b"{}", row.get_column_iter(), out, |(name, value), out| {
            member(name, value, out)
        }),
        Field::ListInternal(list) => sequence(*b"[]", list.elements(), out, write_json),
        Field::MapInternal(map) => {
            sequence(*b"{}", map.entries(), out, |(key, value), out| match key {
                Field::Str(key) => member(key, value, out),
                key => member(&key.to_string(), value, out),
            })
        }
        Field::Str(text) => Ok(serde_json::to_writer(out, text)?),
        // Dates, times and numbers that are not finite become strings.
        scalar => {
            let formatted = scalar.to_string();
            let text = formatted.trim_end_matches('.');
            if serde_json::from_str::<IgnoredAny>(text).is_ok() {
                out.write_all(text.as_bytes())
            } else {
                Ok(serde_json::to_writer(out, text)?)
            }
        }
    }
}

/// Writes one member of a JSON object.
fn member(name: &str, value: &Field, out: &mut impl Write) -> io::Result<()> {
    serde_json::to_writer(&mut *out, name)?;
    out.write_all(b": ")?;
    write_json(value, out)
}

/// Writes the items between two brackets, separated by commas.
fn sequence<T, W: Write>(
    [open, close]: [u8; 2],
    items: impl IntoIterator<Item = T>,
    out: &mut W,
    write: impl Fn(T, &mut W) -> io::Result<()>,
) -> io::Result<()> {
    out.write_all(&[open])?;
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            out.write_all(b", ")?;
        }
        write(item, out)?;
    }
    out.write_all(&[close])
}

#[cfg(test)]
mod tests {
    use parquet::record::Row;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_struct_is_valid_json() {
        let group = |fields: Vec<(&str, Field)>| {
            Field::Group(Row::new(
                fields.into_iter().map(|(name, field)| (name.into(), field)).collect(),
            ))
        };
        let inner = group(vec![
            ("day", Field::Date(1)),
            ("ratio", Field::Double(f64::NAN)),
            ("none", Field::Null),
        ]);
        let outer = group(vec![
            ("a \"b\"", Field::Str("x\"\n\\".into())),
            ("n", Field::Double(1.5)),
            ("in", inner),
        ]);
        let mut text = Vec::new();
        write_json(&outer, &mut text).unwrap();
        let expected = json!({"a \"b\"": "x\"\n\\", "n": 1.5, "in": {"day": "1970-01-02", "ratio": "NaN", "none": null}});
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&text).unwrap(), expected);
    }
}
