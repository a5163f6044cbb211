//! The reasons why a line of a request is not stored. Their messages are part of the response.

use std::fmt;

use stela_client::{Code, ColumnType, Refusal};

/// The start of a string from the request, which is displayed in quotes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Excerpt(Box<str>);

impl Excerpt {
    pub(super) fn of(text: &str) -> Self {
        const MAX_CHARACTERS: usize = 60;
        let start: String = text.chars().take(MAX_CHARACTERS).collect();
        let ellipsis = if start.len() < text.len() { "..." } else { "" };
        Self(format!("'{}{ellipsis}'", start.escape_debug()).into())
    }
}

impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The reason why a line is not valid line protocol.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("the line is not valid UTF-8")]
    NotUtf8,
    #[error("{0} is empty")]
    Empty(&'static str),
    #[error("the {kind} {name} has no '=' and value")]
    NoValue { kind: &'static str, name: Excerpt },
    #[error("the value of the tag {0} must escape '=' as '\\=', and must not end with a backslash")]
    EqualsInTagValue(Excerpt),
    #[error("the tag {0} is given twice")]
    DuplicateTag(Excerpt),
    #[error("there is no field, such as value=1")]
    NoField,
    #[error("a line must have at most {0} tags and fields")]
    TooManyColumns(usize),
    #[error(
        "field {name}: {value} is not a finite number, an integer below 2^63 such as 7i, a boolean or a string in double quotes"
    )]
    InvalidValue { name: Excerpt, value: Excerpt },
    #[error("field {0}: the string has no closing quote")]
    UnclosedString(Excerpt),
    #[error("the timestamp {0} is not a 64-bit integer")]
    InvalidTime(Excerpt),
    #[error("the timestamp {0} is before 1970")]
    TimeTooEarly(i64),
    #[error("the timestamp {0} is after the year 2262: check the parameter 'precision'")]
    TimeTooLate(i64),
    #[error("there is text after the timestamp")]
    TrailingText,
}

/// The reason why a line is not stored. Unless its [cause](Self::cause) is temporary, sending it again does not help.
#[derive(Debug, thiserror::Error)]
pub(super) enum DropReason {
    #[error("unable to parse: {0}")]
    Syntax(#[from] SyntaxError),
    #[error("a request must have at most {0} measurements")]
    TooManyMeasurements(usize),
    #[error("{0} is reserved for the series or the time, and cannot be a tag or a field")]
    ReservedName(Excerpt),
    #[error("the name {0} is too long")]
    NameTooLong(Excerpt),
    #[error(
        "the measurement and the tags have {0} bytes, but must have at most {max}: send long values as fields",
        max = stela_types::schema::limits::KEY
    )]
    SeriesTooLong(usize),
    #[error("too many other tags or fields differ from {0} only in spaces and slashes")]
    AmbiguousName(Excerpt),
    #[error(
        "cannot create column {0}, because the table has too many columns: use another measurement"
    )]
    TooManyColumns(Excerpt),
    #[error("this line or a later one of its measurement would make its point larger than 8 MiB")]
    PointTooLarge,
    /// Telegraf recognizes the first words, and discards the batch.
    #[error(
        "points beyond retention policy: this line or a later one of its measurement is older than the table's TTL; check the parameter 'precision'"
    )]
    Expired,
    #[error(
        "field type conflict: {name} is a {}, which does not fit its {} column",
        type_name(*.given),
        type_name(*.expected)
    )]
    TypeConflict { name: Excerpt, given: ColumnType, expected: ColumnType },
    #[error("{}", .0.text)]
    InvalidRow(Refusal),
    #[error("cannot create table {table}: {}", .cause.text)]
    TableNotCreated { table: Excerpt, cause: Refusal },
    #[error("cannot create column {column} of table {table}: {}", .cause.text)]
    ColumnNotCreated { table: Excerpt, column: Excerpt, cause: Refusal },
}

impl DropReason {
    /// Returns whether the caller lacks the role to create the table or the column.
    pub(super) fn is_forbidden(&self) -> bool {
        self.cause().is_some_and(|cause| cause.code == Code::NotAllowed)
    }

    /// Returns the error with which the creation of the table or the column has failed.
    pub(super) fn cause(&self) -> Option<&Refusal> {
        match self {
            Self::TableNotCreated { cause, .. } | Self::ColumnNotCreated { cause, .. } => {
                Some(cause)
            }
            _ => None,
        }
    }
}

fn type_name(kind: ColumnType) -> String {
    if kind == ColumnType::Varchar { "string".to_owned() } else { kind.to_string().to_lowercase() }
}
