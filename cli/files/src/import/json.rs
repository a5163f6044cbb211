//! Reads JSON Lines with one object per line. Fields of nested objects are named `outer.inner`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::columns::is_same_name;
use super::lines::Lines;
use super::record::{FieldKind, InvalidRecord, NextRecord, Record};

/// The maximum number of column names that are collected.
const MAX_COLUMNS: usize = 10_000;
/// The maximum nesting depth at which object fields become columns.
const MAX_DEPTH: usize = 8;

/// The fields of an object in order, with unparsed values.
struct Object<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for Object<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = Object<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut fields = Vec::new();
                while let Some((name, value)) = map.next_entry::<Name<'de>, _>()? {
                    fields.push((name.0, value));
                }
                Ok(Object(fields))
            }
        }

        deserializer.deserialize_map(Fields)
    }
}

/// A name, which is copied only if it has escapes.
#[derive(serde::Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

/// Converts objects to records, placing each field at the position of its column.
pub(super) struct Fields {
    columns: BTreeMap<String, usize>,
    values: Vec<Option<(Vec<u8>, FieldKind)>>,
    /// The columns that get the current time. An object that has one is invalid.
    pub(super) stamped_columns: Vec<String>,
}

impl Fields {
    pub(super) fn new(columns: &[String]) -> Self {
        let positions = columns.iter().cloned().zip(0..).collect();
        Self { columns: positions, values: vec![None; columns.len()], stamped_columns: Vec::new() }
    }

    /// Reads an object into a record.
    pub(super) fn read(&mut self, object: &[u8], record: &mut Record) -> Result<(), InvalidRecord> {
        self.values.fill(None);
        let mut late_column = None;
        let validity = for_each_field(object, "", MAX_DEPTH, &mut |name, value| {
            let Some((value, kind)) = value else { return };
            if let Some(position) = self.columns.get(name) {
                self.values[*position] = Some((value.into_owned(), kind));
            } else if self.stamped_columns.iter().any(|column| is_same_name(column, name)) {
                late_column = Some(name.to_owned());
            }
        });

        // An object may have its fields in any order, whereas a record is built in column order.
        record.clear();
        for value in &self.values {
            match value {
                Some((value, kind)) => record.push(value, *kind),
                None => record.finish_field(FieldKind::Null),
            }
        }

        match late_column {
            Some(column) => Err(InvalidRecord::LateTimeColumn { column }),
            None => validity,
        }
    }
}

/// Reads records from JSON Lines.
pub(super) struct Json {
    lines: Lines,
    pub(super) fields: Fields,
}

impl Json {
    pub(super) fn new(lines: Lines, columns: &[String]) -> Self {
        Self { lines, fields: Fields::new(columns) }
    }

    /// Reads the next record. Returns its line number and whether it is valid.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        loop {
            let number = self.lines.number();
            let Some(line) = self.lines.peek_line(0)? else { return Ok(None) };
            let is_blank = line.trim_ascii().is_empty();
            let validity = if is_blank { Ok(()) } else { self.fields.read(line, record) };

            self.lines.skip_lines(1)?;
            if !is_blank {
                return Ok(Some((number, validity)));
            }
        }
    }
}

/// The text of a value and its kind.
type ValueText<'a> = (Cow<'a, [u8]>, FieldKind);

/// Calls `take` with the name and text of each field. The text is `None` for null.
fn for_each_field(
    object: &[u8],
    prefix: &str,
    depth: usize,
    take: &mut dyn FnMut(&str, Option<ValueText<'_>>),
) -> Result<(), InvalidRecord> {
    let invalid = |e: serde_json::Error| InvalidRecord::InvalidJson { reason: e.to_string() };
    for (name, value) in serde_json::from_slice::<Object<'_>>(object).map_err(invalid)?.0 {
        let name = if prefix.is_empty() { name } else { format!("{prefix}.{name}").into() };
        let text = value.get();
        match text.as_bytes().first() {
            Some(b'{') if depth > 1 => for_each_field(text.as_bytes(), &name, depth - 1, take)?,
            Some(b'"') => {
                let text: String = serde_json::from_str(text).map_err(invalid)?;
                take(&name, Some((text.into_bytes().into(), FieldKind::Exact)));
            }
            Some(b'n') => take(&name, None),
            Some(b'-' | b'0'..=b'9') => {
                take(&name, Some((text.as_bytes().into(), FieldKind::Number)))
            }
            _ => take(&name, Some((text.as_bytes().into(), FieldKind::Plain))),
        }
    }
    Ok(())
}

/// The names of the fields of objects, in the order in which they first appear.
#[derive(Default)]
pub(super) struct Names {
    names: Vec<String>,
    name_set: BTreeSet<String>,
}

impl Names {
    pub(super) fn add(&mut self, object: &[u8]) {
        // An invalid object is reported later, when it is read as a row.
        let _ = for_each_field(object, "", MAX_DEPTH, &mut |name, _| {
            if self.names.len() < MAX_COLUMNS && self.name_set.insert(name.to_owned()) {
                self.names.push(name.to_owned());
            }
        });
    }

    pub(super) fn into_vec(self) -> Vec<String> {
        self.names
    }

    /// Collects the field names of all lines.
    pub(super) fn from_lines(mut lines: Lines) -> io::Result<Self> {
        let mut names = Self::default();
        while let Some(line) = lines.peek_line(0)? {
            names.add(line);
            lines.skip_lines(1)?;
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Lines {
        Lines::new(Box::new(io::Cursor::new(text.as_bytes().to_vec())), b'\n')
    }

    #[test]
    fn objects_become_records_whatever_the_order_of_their_fields() {
        let text = "{\"ts\":5,\"tags\":{\"host\":\"a\\n\\u00e9\"},\"v\":1.10}\n\n{\"v\":null,\"x\":[1, 2],\"ts\":12345678901234567890}\nnope\n{\"v\":true}";
        let columns = Names::from_lines(lines(text)).unwrap().into_vec();
        assert_eq!(columns, ["ts", "tags.host", "v", "x"]);

        let mut json = Json::new(lines(text), &columns);
        let mut record = Record::default();
        let mut read = || {
            let (line, result) = json.next(&mut record).unwrap()?;
            Some((line, result.map(|()| record.texts())))
        };
        let row = |fields: [&str; 4]| Ok(fields.map(Into::into).to_vec());

        assert_eq!(read(), Some((1, row(["5", "a\né", "1.10", ""]))));
        assert_eq!(read(), Some((3, row(["12345678901234567890", "", "", "[1, 2]"]))));
        assert!(read().unwrap().1.unwrap_err().to_string().starts_with("not a JSON object"));
        assert_eq!(read(), Some((5, row(["", "", "true", ""]))));
        assert_eq!(read(), None);
    }
}
