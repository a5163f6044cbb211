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
    #[error(
        "the row has the time column {column}, which the first rows lack: import it without --time-now"
    )]
    LateTimeColumn { column: String },
    #[error("{actual} fields instead of {expected}")]
    TooManyFields { actual: usize, expected: usize },
    #[error("the file ends in the middle of a line, after {actual} of {expected} fields")]
    Truncated { actual: usize, expected: usize },
    #[error(
        "{actual} fields instead of {expected}, and with spaces as separators the missing one is unknown: write \\N there"
    )]
    AmbiguousMissingField { actual: usize, expected: usize },
    #[error("the record has bytes that are not {}", encoding.name().to_lowercase())]
    Undecodable { encoding: &'static encoding_rs::Encoding },
}

/// The result of reading a record: its line number (its row number in a format without lines), and whether it is valid.
pub(super) type NextRecord = (u64, Result<(), InvalidRecord>);

/// How the bytes of a field are interpreted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum FieldKind {
    /// Unquoted text. An empty field is null.
    #[default]
    Plain,
    /// The exact value: quoted text, or a string from a typed format.
    Exact,
    /// Like `Exact`, but not necessarily text.
    Bytes,
    /// A null value.
    Null,
    /// A number in machine format, to which `--decimal` does not apply.
    Number,
    /// A UTC timestamp, as decimal milliseconds since 1970.
    Timestamp,
    /// A local timestamp in an unknown time zone, as decimal milliseconds since 1970.
    LocalTimestamp,
    /// A date, as the number of days since 1970.
    Day,
}

/// One field of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Field<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) kind: FieldKind,
}

impl Field<'_> {
    /// Returns the days or the milliseconds of a typed time.
    pub(super) fn number(&self) -> Option<i64> {
        std::str::from_utf8(self.bytes).ok()?.split('+').next()?.parse().ok()
    }

    /// Returns the nanoseconds of a typed timestamp, which follow its milliseconds after a `+` unless they are 0.
    pub(super) fn sub_millisecond_nanos(&self) -> u32 {
        let parts = std::str::from_utf8(self.bytes).ok().and_then(|text| text.split_once('+'));
        parts.and_then(|(_, nanos)| nanos.parse().ok()).unwrap_or(0)
    }
}

/// The fields of a record, in a buffer that is reused for the next record.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Record {
    bytes: Vec<u8>,
    /// The end offset and kind of each field.
    ends: Vec<(usize, FieldKind)>,
    /// Whether trailing fields were missing in the file.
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

    /// Appends bytes to the current field.
    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Completes the current field.
    pub(super) fn finish_field(&mut self, kind: FieldKind) {
        self.ends.push((self.bytes.len(), kind));
    }

    /// Appends a complete field.
    pub(super) fn push(&mut self, field: &[u8], kind: FieldKind) {
        self.append(field);
        self.finish_field(kind);
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the field at `position`, or null if the record is shorter.
    pub(super) fn field(&self, position: usize) -> Field<'_> {
        let Some((end, kind)) = self.ends.get(position) else {
            return Field { bytes: &[], kind: FieldKind::Null };
        };
        let start = position.checked_sub(1).map_or(0, |previous| self.ends[previous].0);
        Field { bytes: &self.bytes[start..*end], kind: *kind }
    }

    /// Returns the bytes of the field at `position`, which are empty if the record is shorter.
    pub(super) fn get(&self, position: usize) -> &[u8] {
        self.field(position).bytes
    }

    pub(super) fn fields(&self) -> impl DoubleEndedIterator<Item = Field<'_>> {
        (0..self.len()).map(|position| self.field(position))
    }

    /// Returns the concatenated bytes of all fields.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether all fields are empty or whitespace.
    pub(super) fn is_blank(&self) -> bool {
        self.bytes.iter().all(u8::is_ascii_whitespace)
    }

    /// Returns the fields as trimmed strings, for column names and messages.
    pub(super) fn texts(&self) -> Vec<String> {
        self.fields().map(|field| String::from_utf8_lossy(field.bytes).trim().to_owned()).collect()
    }
}

impl io::Write for Record {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for Record {
    fn from_iter<I: IntoIterator<Item = T>>(fields: I) -> Self {
        let mut record = Self::default();
        for field in fields {
            record.push(field.as_ref(), FieldKind::Plain);
        }
        record
    }
}
