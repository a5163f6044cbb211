//! Reads the records of an input, whatever its format.

use std::io;

use super::document::Document;
use super::json::Json;
use super::parquet::Parquet;
use super::record::{NextRecord, Record};
use super::sections::Sections;

/// Reads records in one of the supported formats.
pub(super) enum Source {
    Csv(Sections),
    Json(Json),
    Document(Document),
    Parquet(Parquet),
}

impl Source {
    /// Rejects the records that have one of these columns, because the current time would replace their own.
    pub(super) fn with_stamped_columns(mut self, columns: Vec<String>) -> Self {
        match &mut self {
            Self::Csv(csv) => csv.stamped_columns = columns,
            Self::Json(json) => json.fields.stamped_columns = columns,
            Self::Document(document) => document.fields.stamped_columns = columns,
            Self::Parquet(_) => {}
        }
        self
    }

    /// Reads the next record. Returns `None` at the end of the input.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        match self {
            Self::Csv(csv) => csv.next(record),
            Self::Json(json) => json.next(record),
            Self::Document(document) => document.next(record),
            Self::Parquet(rows) => Ok(rows.next(record)?.map(|number| (number, Ok(())))),
        }
    }
}
