//! Finds the header of a text, or its first row if it has none.
//!
//! Above the header there may be titles, which have other fields than the rows or name no column of the table, and
//! comments, of which one may be the header.

use anyhow::{Result, ensure};
use stela_types::schema::Table;

use super::super::columns::Columns;
use super::super::mapping::Mapping;
use super::super::record::Record;
use super::super::time::{Column, Reading};
use super::Flags;

/// The most records above the rows among which the header is looked for.
const TITLES: usize = 20;

/// A record and its line.
pub(super) type Line = (u64, Record);

/// What a text has above its rows.
pub(super) struct Header {
    /// The line of the header or, without one, of the first row.
    pub(super) line: u64,
    /// Whether that line is a row.
    pub(super) is_row: bool,
    pub(super) columns: Columns,
    pub(super) mapping: Mapping,
    /// What was recognized and is worth saying.
    pub(super) note: Option<String>,
}

/// Looks for the header among the first records, of which most have `width` fields, and then in the comments above them.
pub(super) fn find(
    rows: &[Line],
    width: Option<usize>,
    comments: &[Line],
    table: &Table,
    flags: &Flags,
) -> Result<Header> {
    // The errors of the first record that names a column of the table, and of the last other one.
    let (mut named, mut wrong) = (None, None);
    for row in rows.iter().take(TITLES).filter(|(_, row)| Some(row.len()) == width) {
        match header(row, table, flags) {
            Ok(found) if found.is_row => return Ok(with_short_rows(found, rows, flags)),
            Ok(found) => return Ok(found),
            // Nothing below the first row is a header.
            Err(_) if has_time(&row.1) => break,
            Err(error) if row.1.texts().iter().any(|name| table.column(name).is_some()) => {
                named = named.or(Some(error))
            }
            // The lowest one is the header, if any is.
            Err(error) => wrong = Some(error),
        }
    }
    for comment in comments.iter().rev().filter(|(_, row)| Some(row.len()) == width) {
        let columns = Columns::new(comment.1.texts(), comment.1.len());
        if let Ok(mapping) = Mapping::new(table, &columns, &flags.wanted) {
            let note = Some(format!("the comment in line {} is the header", comment.0));
            return Ok(Header { line: rows[0].0, is_row: true, columns, mapping, note });
        }
    }
    let first = &rows[0];
    header(first, table, flags).map_err(|error| {
        if has_time(&first.1) && !flags.no_header && flags.columns.is_empty() {
            return error.context(
                "the file seems to have no header: name its columns with --columns, or by their numbers",
            );
        }
        named.or(wrong).unwrap_or(error)
    })
}

/// Begins earlier if the first rows lack their last fields. Unlike titles, they have a time, and the key of another row.
fn with_short_rows(mut found: Header, rows: &[Line], flags: &Flags) -> Header {
    let (above, below) = rows.split_at(rows.partition_point(|(line, _)| *line < found.line));
    let key = |record| found.mapping.key_number(record);
    let short = above.iter().rev().take_while(|(_, record)| {
        record.len() < found.columns.width()
            && has_time(record)
            && is_row(&found.mapping, record, flags)
            && below.iter().any(|(_, other)| key(other) == key(record))
    });
    if let Some((line, _)) = short.last() {
        found.line = *line;
        found.note = no_header(*line, flags);
    }
    found
}

fn no_header(line: u64, flags: &Flags) -> Option<String> {
    (!flags.no_header).then(|| format!("line {line} is a row: there is no header"))
}

/// Takes a record as the header or as the first row.
fn header((line, top): &Line, table: &Table, flags: &Flags) -> Result<Header> {
    let (line, given) = (*line, &flags.columns);
    ensure!(
        given.is_empty() || given.len() == top.len(),
        "--columns gives {} names, but line {line} has {} fields: give one for each",
        given.len(),
        top.len()
    );
    let found = |names: Vec<String>| -> Result<_> {
        let columns = Columns::new(names, top.len());
        let mapping = Mapping::new(table, &columns, &flags.wanted)?;
        Ok((columns, mapping))
    };
    // Without the names of a header, all columns are given by name or by number.
    let unnamed = found(given.clone());
    let is_row = |mapping: &Mapping| flags.no_header || is_row(mapping, top, flags);
    match unnamed {
        Ok((columns, mapping)) if is_row(&mapping) => {
            let note = no_header(line, flags);
            Ok(Header { line, is_row: true, columns, mapping, note })
        }
        Ok((columns, mapping)) if !given.is_empty() => {
            let note = Some(format!("line {line} is taken as the header, and not as a row"));
            Ok(Header { line, is_row: false, columns, mapping, note })
        }
        Err(error) if flags.no_header || !given.is_empty() => Err(error),
        _ => {
            let (columns, mapping) = found(top.texts())?;
            Ok(Header { line, is_row: false, columns, mapping, note: None })
        }
    }
}

/// Whether a record seems to be a row: it has a time.
fn has_time(record: &Record) -> bool {
    record.texts().iter().any(|text| text.len() > 4 && Reading::default().parse(text).is_ok())
}

/// Whether a record is a row and not a header: it has a time where rows have it, or a number that is no name.
fn is_row(mapping: &Mapping, top: &Record, flags: &Flags) -> bool {
    let is_number = |at: usize| {
        let text = String::from_utf8_lossy(top.get(at));
        mapping.role(at).is_some() && text.trim().parse::<f64>().is_ok()
    };
    let Some(text) = mapping.time(top) else { return false };
    let mut column = Column::default();
    column.add(&text);
    let learned = column.reading().unwrap_or_default();
    let reading = flags.times.as_ref().unwrap_or(&learned);
    // A date in either order is a date, too.
    reading.parse(&text).is_ok() || column.reading().is_err() || (0..top.len()).any(is_number)
}
