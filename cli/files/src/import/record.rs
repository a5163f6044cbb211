//! The fields of a record.

use std::io;

/// The reason why a part of the input cannot be split into the fields of a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidRecord {
    #[error("a quote is opened and not closed: {excerpt}")]
    UnclosedQuote { excerpt: String },
    #[error("not a JSON object: {reason}")]
    InvalidJson { reason: String },
    #[error("the header in line {header_line} has no column {column}")]
    MissingColumn { header_line: u64, column: String },
    #[error("{actual} fields instead of {expected}")]
    TooManyFields { actual: usize, expected: usize },
    #[error("the file ends in the middle of a line, after {actual} of {expected} fields")]
    Truncated { actual: usize, expected: usize },
    #[error(
        "{actual} fields instead of {expected}, and blanks do not show which is missing: write \\N there"
    )]
    AmbiguousMissingField { actual: usize, expected: usize },
    #[error("it has bytes that are not {}", encoding.name().to_lowercase())]
    Undecodable { encoding: &'static encoding_rs::Encoding },
}

/// A record that was read: its line, or its row in a file without lines, and the mistake in it.
pub(super) type NextRecord = (u64, Result<(), InvalidRecord>);

/// What the bytes of a field are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Kind {
    /// A text as it stands in the file. Without any bytes it is no value.
    #[default]
    Plain,
    /// Exactly the value: a text in quotes, or of a format that has types.
    Exact,
    /// Like `Exact`, but not necessarily text.
    Bytes,
    /// No value.
    Null,
    /// A number as programs write it.
    Number,
    /// A moment, as the digits of its milliseconds since 1970.
    Moment,
    /// The same of a clock on the wall, whose time zone is not known.
    Wall,
    /// The number of days since 1970.
    Day,
}

/// One field of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Field<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) kind: Kind,
}

impl Field<'_> {
    /// The number of a field that is one.
    pub(super) fn number(&self) -> Option<i64> {
        std::str::from_utf8(self.bytes).ok()?.parse().ok()
    }
}

/// The fields of a record, in one buffer that is used again for the next record.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Record {
    bytes: Vec<u8>,
    /// The end of each field, and what it is.
    ends: Vec<(usize, Kind)>,
    /// Its last fields are missing in the file.
    short: bool,
}

impl Record {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.short = false;
    }

    pub(super) fn is_short(&self) -> bool {
        self.short
    }

    pub(super) fn set_short(&mut self, short: bool) {
        self.short = short;
    }

    /// Adds bytes to the field that is being written.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Ends the field.
    pub(super) fn end(&mut self, kind: Kind) {
        self.ends.push((self.bytes.len(), kind));
    }

    /// Adds a whole field.
    pub(super) fn push(&mut self, field: &[u8], kind: Kind) {
        self.add(field);
        self.end(kind);
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// A field, or no value if the record is shorter.
    pub(super) fn field(&self, at: usize) -> Field<'_> {
        let Some((end, kind)) = self.ends.get(at) else {
            return Field { bytes: &[], kind: Kind::Null };
        };
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before].0);
        Field { bytes: &self.bytes[start..*end], kind: *kind }
    }

    /// The bytes of a field, or nothing if the record is shorter.
    pub(super) fn get(&self, at: usize) -> &[u8] {
        self.field(at).bytes
    }

    pub(super) fn fields(&self) -> impl DoubleEndedIterator<Item = Field<'_>> {
        (0..self.len()).map(|at| self.field(at))
    }

    /// The bytes of all fields.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether no field has more than blanks.
    pub(super) fn is_blank(&self) -> bool {
        self.bytes.iter().all(u8::is_ascii_whitespace)
    }

    /// The fields as text, for names and messages.
    pub(super) fn texts(&self) -> Vec<String> {
        self.fields().map(|field| String::from_utf8_lossy(field.bytes).trim().to_owned()).collect()
    }
}

impl io::Write for Record {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.add(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for Record {
    fn from_iter<I: IntoIterator<Item = T>>(fields: I) -> Self {
        let mut record = Self::default();
        fields.into_iter().for_each(|field| record.push(field.as_ref(), Kind::Plain));
        record
    }
}
