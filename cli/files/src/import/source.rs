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
