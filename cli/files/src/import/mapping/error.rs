//! Errors in converting a record to a row.

use stela_client::Refusal;
use stela_terminal::print;
use stela_types::row::RowError;
use stela_types::schema::{ColumnType, limits};

use super::super::record::InvalidRecord;
use super::super::time::TimeError;

/// The length to which a field is shortened when an error quotes it.
pub(super) const MAX_EXCERPT_CHARS: usize = 40;

/// The reason why a record cannot be converted to a row. The import reports it with the line number.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(in crate::import) enum InvalidRow {
    #[error(transparent)]
    Record(#[from] InvalidRecord),
    #[error(transparent)]
    Time(#[from] TimeError),
    #[error(transparent)]
    Value(#[from] InvalidValue),
    #[error(transparent)]
    Schema(#[from] RowError),
    #[error("{error} (column {column})")]
    InColumn { error: Box<Self>, column: String },
    #[error("field {number} is not UTF-8: set --encoding to the file's encoding, or to binary")]
    NotUtf8 { number: usize },
    #[error("the line looks like a remark: if it is a row, add the separators of its empty fields")]
    Remark,
    #[error("a part of the time is missing: '{text}'")]
    IncompleteTime { text: String },
    #[error("the time {text} is before 1970")]
    NegativeTime { text: String },
    #[error("the time is empty, or before 1970 (column {column})")]
    MissingIndexTime { column: String },
    #[error("{}", .0.text)]
    TimeUnit(Box<Refusal>),
    #[error("column {column} may not be null")]
    NullTime { column: String },
    #[error("a row of {bytes} bytes is too large: at most {}", limits::VALUE)]
    RowTooLarge { bytes: usize },
    #[error("the key is empty (index {index})")]
    EmptyKey { index: String },
    #[error("a key of {bytes} bytes is too large: at most {} (index {index})", limits::KEY)]
    KeyTooLarge { bytes: usize, index: String },
}

/// The reason why a field is not a valid value of its column. Each `excerpt` is safe to print.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(in crate::import) enum InvalidValue {
    #[error("column {column} would round {excerpt}: a bigint or a string keeps its digits")]
    Rounded { excerpt: String, column: String },
    #[error(transparent)]
    Schema(#[from] RowError),
    #[error("'{excerpt}' is not a {kind} (column {column})")]
    TypeMismatch { excerpt: String, kind: ColumnType, column: String },
    #[error("'{excerpt}' is not a Bool (column {column}): valid values are true and false")]
    InvalidBool { excerpt: String, column: String },
    #[error(
        "'{excerpt}' is not a {kind} (column {column}): the comma is ambiguous; give --decimal comma or --decimal point"
    )]
    AmbiguousComma { excerpt: String, kind: ColumnType, column: String },
    #[error(
        "'{}' is not a {kind} (column {column}): if it stands for null, give --null '{text}'",
        print::quoted(text, MAX_EXCERPT_CHARS)
    )]
    PossibleNullMarker { text: String, kind: ColumnType, column: String },
    #[error("'{excerpt}' has a time of day, but column {column} accepts only dates")]
    DateWithTime { excerpt: String, column: String },
    #[error("the date is out of range (column {column})")]
    DateOutOfRange { column: String },
}
