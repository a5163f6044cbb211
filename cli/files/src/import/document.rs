//! Reads rows from a JSON document: either the objects of an array at any depth, as in web API responses, or a sequence
//! of multi-line objects.

use std::fmt;
use std::io::{self, BufReader, Read};
use std::sync::mpsc::{Receiver, sync_channel};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::json::Fields;
use super::record::{NextRecord, Record};

/// The number of parsed rows that may wait in the channel.
const MAX_QUEUED_ROWS: usize = 64;

/// The location of the rows in a document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum RowLocation {
    /// The document is a sequence of objects, and each is a row.
    Top,
    /// The rows are in the array at this `jq` path, such as `.data`. The root is `.`.
    List(String),
}

/// Reads the rows of a document, which a background thread parses.
pub(super) struct Document {
    rows: Receiver<io::Result<Box<RawValue>>>,
    pub(super) fields: Fields,
    /// The 1-based number of the next row.
    number: u64,
}

impl Document {
    pub(super) fn new(
        text: Box<dyn Read + Send>,
        location: RowLocation,
        columns: &[String],
    ) -> io::Result<Self> {
        let (sender, rows) = sync_channel(MAX_QUEUED_ROWS);
        let parse = move || {
            let mut take = |path: &str, row: Box<RawValue>| match &location {
                RowLocation::List(list) if path != list => true,
                // If the receiver is gone, the remaining rows are not needed.
                _ => sender.send(Ok(row)).is_ok(),
            };
            if let Err(error) = self::rows(text, &location, &mut take) {
                let _ = sender.send(Err(error));
            }
        };

        std::thread::Builder::new().name("stela-document".into()).spawn(parse)?;
        Ok(Self { rows, fields: Fields::new(columns), number: 1 })
    }

    /// Reads the next record. Returns its number and whether it is valid.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        let Ok(row) = self.rows.recv() else { return Ok(None) };
        let validity = self.fields.read(row?.get().as_bytes(), record);
        self.number += 1;
        Ok(Some((self.number - 1, validity)))
    }
}

/// Calls `take` with the array path and the text of each row until it returns `false`. For `RowLocation::List`, it
/// receives the elements of the other arrays too, and must select by path.
pub(super) fn rows(
    text: Box<dyn Read + Send>,
    location: &RowLocation,
    take: &mut dyn FnMut(&str, Box<RawValue>) -> bool,
) -> io::Result<()> {
    let text = BufReader::with_capacity(256 << 10, text);
    if *location == RowLocation::Top {
        for row in serde_json::Deserializer::from_reader(text).into_iter() {
            if !take("", row?) {
                break;
            }
        }
        return Ok(());
    }

    let mut deserializer = serde_json::Deserializer::from_reader(text);
    let mut callbacks = ElementCallbacks { take, other: None };
    NodeVisitor { path: String::new(), callbacks: &mut callbacks }
        .deserialize(&mut deserializer)?;
    Ok(deserializer.end()?)
}

/// The arrays found in a document.
#[derive(Default, Debug)]
pub(super) struct Contents {
    /// The path and object count of each array that contains objects.
    pub(super) lists: Vec<(String, u64)>,
    /// The path of the first array with non-object elements, and whether those are arrays.
    pub(super) other: Option<(String, bool)>,
}

/// Records the arrays of a document in `contents`, and calls `row` with each object in them.
///
/// # Errors
/// Fails if the text is not JSON or is truncated. `contents` keeps what was found before the error.
pub(super) fn scan_arrays(
    text: Box<dyn Read + Send>,
    contents: &mut Contents,
    row: &mut dyn FnMut(&str, &RawValue),
) -> io::Result<()> {
    let Contents { lists, other } = contents;
    let mut deserializer = serde_json::Deserializer::from_reader(BufReader::new(text));
    let mut take = |path: &str, object: Box<RawValue>| {
        row(path, &object);
        match lists.last_mut().filter(|(last, _)| last == path) {
            Some((_, count)) => *count += 1,
            None => lists.push((path.to_owned(), 1)),
        }
        true
    };
    let mut callbacks = ElementCallbacks {
        take: &mut take,
        other: Some(&mut |path, is_list| {
            other.get_or_insert_with(|| (path.to_owned(), is_list));
        }),
    };

    NodeVisitor { path: String::new(), callbacks: &mut callbacks }
        .deserialize(&mut deserializer)?;
    Ok(deserializer.end()?)
}

/// Whether `head`, which may be a prefix of the input, contains several consecutive objects.
pub(super) fn is_sequence(head: &[u8]) -> bool {
    let values = serde_json::Deserializer::from_slice(head).into_iter::<&RawValue>();
    let objects = values.take(2).flatten().filter(|value| value.get().starts_with('{'));
    objects.count() == 2
}

/// A callback that receives the path of an array with a non-object element, and whether that element is an array.
type NonObjectCallback<'a> = dyn FnMut(&str, bool) + 'a;

/// The callbacks for the array elements of a document.
struct ElementCallbacks<'a> {
    take: &'a mut dyn FnMut(&str, Box<RawValue>) -> bool,
    /// Receives non-object elements. If `None`, they are passed to `take` and become bad rows.
    other: Option<&'a mut NonObjectCallback<'a>>,
}

/// Visits the value at `path` in a document.
struct NodeVisitor<'a, 'b> {
    path: String,
    callbacks: &'a mut ElementCallbacks<'b>,
}

impl<'de> DeserializeSeed<'de> for NodeVisitor<'_, '_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NodeVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        while let Some(name) = map.next_key::<String>()? {
            let path = field_path(&self.path, &name);
            map.next_value_seed(NodeVisitor { path, callbacks: &mut *self.callbacks })?;
        }
        Ok(())
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<(), S::Error> {
        let path = if self.path.is_empty() { "." } else { &self.path };
        while let Some(element) = list.next_element::<Box<RawValue>>()? {
            if let Some(other) = self.callbacks.other.as_mut()
                && !element.get().starts_with('{')
            {
                other(path, element.get().starts_with('['));
            } else if !(self.callbacks.take)(path, element) {
                // An error is the way to stop the deserializer before the end of the document.
                return Err(serde::de::Error::custom("the rest is not needed"));
            }
        }
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// Returns the `jq` path of a field of the object at `parent`. A name that is not an identifier needs brackets and
/// quotes.
fn field_path(parent: &str, name: &str) -> String {
    let is_identifier = !name.is_empty()
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
        && !name.starts_with(|c: char| c.is_ascii_digit());
    if is_identifier {
        return format!("{parent}.{name}");
    }

    let parent = if parent.is_empty() { "." } else { parent };
    format!("{parent}[{name:?}]")
}

/// Suggests a `jq` command that extracts rows from a document that has no array of objects.
pub(super) fn suggest_jq_command(contents: &Contents, file: &str) -> String {
    let rest = format!("{file} | stela import ... -");
    match &contents.other {
        Some((list, true)) => format!("jq -r '{list}[] | @csv' {rest}"),
        // `{"hourly": {"time": [...], "celsius": [...]}}`
        Some((list, false)) if list.len() > 1 && !list.contains('[') => {
            let (table, column) = list.rsplit_once('.').unwrap_or_default();
            let table = if table.is_empty() { "." } else { table };
            format!("jq -c '{table} | range(.{column} | length) as $i | map_values(.[$i])' {rest}")
        }
        _ => format!("jq -c . {rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(text: &str) -> Box<dyn Read + Send> {
        Box::new(io::Cursor::new(text.as_bytes().to_vec()))
    }

    fn contents(text: &str) -> io::Result<Contents> {
        let mut contents = Contents::default();
        scan_arrays(reader(text), &mut contents, &mut |_, _| {}).map(|()| contents)
    }

    fn rows(text: &str, location: RowLocation) -> Vec<String> {
        let mut document =
            Document::new(reader(text), location, &["t".into(), "v".into()]).unwrap();
        let mut record = Record::default();
        let mut rows = vec![];
        loop {
            match document.next(&mut record) {
                Ok(Some((number, Ok(())))) => {
                    rows.push(format!("{number} {}", record.texts().join("|")))
                }
                Ok(Some((_, Err(error)))) => rows.push(error.to_string()),
                Ok(None) => return rows,
                Err(error) => {
                    rows.push(format!("cannot read: {error}"));
                    return rows;
                }
            }
        }
    }

    #[test]
    fn rows_are_objects_in_a_list() {
        let text = "{\"meta\":{\"n\":2,\"x\":null},\"data\":[\n{\"t\":1,\"v\":[{\"a\":1}]},\n{\"v\":\"x\",\"t\":2}],\"ok\":true}";
        let document = contents(text).unwrap();
        assert_eq!(document.lists, [(".data".to_owned(), 2)]);
        assert_eq!(rows(text, RowLocation::List(".data".into())), ["1 1|[{\"a\":1}]", "2 2|x"]);
        assert_eq!(rows("[{\"t\":1},{\"t\":2}]", RowLocation::List(".".into())), ["1 1|", "2 2|"]);

        let mixed = rows("[{\"t\":1},7,{\"t\":2}]", RowLocation::List(".".into()));
        assert!(mixed.len() == 3 && mixed[1].starts_with("not a JSON object"), "{mixed:?}");

        let broken = rows("[{\"t\":1},{\"t\":", RowLocation::List(".".into()));
        assert!(broken[0] == "1 1|" && broken[1].starts_with("cannot read"), "{broken:?}");
    }

    #[test]
    fn objects_may_follow_each_other() {
        let text = "{\n \"t\": 1\n}\n{\n \"t\": 2\n}\n";
        assert!(is_sequence(text.as_bytes()) && !is_sequence(b"{\"data\":[{},{}]}"));
        assert_eq!(rows(text, RowLocation::Top), ["1 1|", "2 2|"]);
    }

    #[test]
    fn document_without_rows_gets_a_jq_suggestion() {
        let suggestion = |text| suggest_jq_command(&contents(text).unwrap(), "x.json");
        let columns = suggestion("{\"hourly\":{\"time\":[1,2],\"celsius\":[3,4]}}");
        assert!(columns.contains("jq -c '.hourly | range(.time | length) as $i"), "{columns}");
        assert!(
            suggestion("{\"prices\":[[1,2],[3,4]]}").contains("jq -r '.prices[] | @csv' x.json")
        );
        assert!(contents("{\"a\":").is_err());
    }
}
