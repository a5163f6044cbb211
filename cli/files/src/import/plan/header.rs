//! Finds the header of a CSV file, or its first row if it has none.
//!
//! The header may be preceded by comments and by title lines, which differ from the rows in their field count or name
//! no column of the table. One of the comments may itself be the header.

use anyhow::{Result, ensure};
use stela_types::schema::Table;

use super::super::columns::Columns;
use super::super::mapping::Mapping;
use super::super::record::Record;
use super::super::time::{TimeColumnStats, TimeParser};
use super::Flags;

/// The number of leading records that are searched for the header.
const MAX_HEADER_CANDIDATES: usize = 20;

/// A line number and the record on that line.
pub(super) type NumberedRecord = (u64, Record);

/// The result of header detection.
pub(super) struct Header {
    /// The line number of the header, or of the first row if there is no header.
    pub(super) line: u64,
    /// Whether that line is a row.
    pub(super) is_row: bool,
    pub(super) columns: Columns,
    pub(super) mapping: Mapping,
    /// A note for the user about what was detected.
    pub(super) note: Option<String>,
}

/// Searches for the header among the first records, most of which have `width` fields, and then in the comments above
/// them.
pub(super) fn find(
    rows: &[NumberedRecord],
    width: Option<usize>,
    comments: &[NumberedRecord],
    table: &Table,
    flags: &Flags,
) -> Result<Header> {
    // The error of the first record that names a table column, and the last error of any other record.
    let mut named_error = None;
    let mut last_error = None;
    for row in rows.iter().take(MAX_HEADER_CANDIDATES).filter(|(_, row)| Some(row.len()) == width) {
        match interpret_record(row, table, flags) {
            Ok(header) if header.is_row => return Ok(with_short_rows(header, rows, flags)),
            Ok(header) => return Ok(header),
            // The header cannot come after the first row.
            Err(_) if has_time(&row.1) => break,
            Err(error) if row.1.texts().iter().any(|name| is_column(table, name)) => {
                named_error = named_error.or(Some(error))
            }
            // The last candidate is the most likely to be the header.
            Err(error) => last_error = Some(error),
        }
    }

    // The comment nearest to the rows is tried first.
    for (line, comment) in comments.iter().rev().filter(|(_, row)| Some(row.len()) == width) {
        let columns = Columns::new(comment.texts(), comment.len());
        if let Ok(mapping) = Mapping::new(table, &columns, &flags.mapping_options) {
            let note = Some(format!("the comment in line {line} is the header"));
            return Ok(Header { line: rows[0].0, is_row: true, columns, mapping, note });
        }
    }

    // The first record is the last resort, whatever its width. If it fails too, the most specific error is reported.
    let first = &rows[0];
    interpret_record(first, table, flags).map_err(|error| {
        if has_time(&first.1) && !flags.no_header && flags.columns.is_empty() {
            return error.context(
                "the file seems to have no header: name its columns with --columns, or by their numbers",
            );
        }
        named_error.or(last_error).unwrap_or(error)
    })
}

fn is_column(table: &Table, name: &str) -> bool {
    if table.has_schema() { table.column(name).is_some() } else { ["key", "value"].contains(&name) }
}

/// Moves the first row up if the rows before it merely lack trailing fields. Unlike titles, such rows have a time and
/// share their key with a later row.
fn with_short_rows(mut header: Header, rows: &[NumberedRecord], flags: &Flags) -> Header {
    let (above, below) = rows.split_at(rows.partition_point(|(line, _)| *line < header.line));
    let key = |record| header.mapping.key_hash(record);
    let short_rows = above.iter().rev().take_while(|(_, record)| {
        record.len() < header.columns.width()
            && has_time(record)
            && is_row(&header.mapping, record, flags)
            && below.iter().any(|(_, other)| key(other) == key(record))
    });

    if let Some((line, _)) = short_rows.last() {
        header.line = *line;
        header.note = no_header_note(*line, flags);
    }
    header
}

fn no_header_note(line: u64, flags: &Flags) -> Option<String> {
    (!flags.no_header).then(|| format!("line {line} is a row: there is no header"))
}

/// Interprets a record as the header or as the first row.
fn interpret_record(
    (line, record): &NumberedRecord,
    table: &Table,
    flags: &Flags,
) -> Result<Header> {
    let line = *line;
    let flag_names = &flags.columns;
    ensure!(
        flag_names.is_empty() || flag_names.len() == record.len(),
        "--columns gives {} names, but line {line} has {} fields: give one for each",
        flag_names.len(),
        record.len()
    );

    let map_columns = |names: Vec<String>| -> Result<_> {
        let columns = Columns::new(names, record.len());
        let mapping = Mapping::new(table, &columns, &flags.mapping_options)?;
        Ok((columns, mapping))
    };

    // Try without header names first, which works if `--columns` or column numbers identify all columns.
    let unnamed = map_columns(flag_names.clone());
    let is_first_row = |mapping: &Mapping| {
        let is_untimed_row =
            mapping.time_fields().is_empty() && !names_columns(mapping, record, table, flags);
        flags.no_header || is_untimed_row || is_row(mapping, record, flags)
    };

    match unnamed {
        Ok((columns, mapping)) if is_first_row(&mapping) => {
            let note = no_header_note(line, flags);
            Ok(Header { line, is_row: true, columns, mapping, note })
        }
        Ok((columns, mapping)) if !flag_names.is_empty() => {
            let note = Some(format!("line {line} is taken as the header, and not as a row"));
            Ok(Header { line, is_row: false, columns, mapping, note })
        }
        Err(error) if flags.no_header || !flag_names.is_empty() => Err(error),
        _ => {
            let (columns, mapping) = map_columns(record.texts())?;
            Ok(Header { line, is_row: false, columns, mapping, note: None })
        }
    }
}

/// Whether every imported field of a record is the name of a column. Without times, nothing else identifies a header.
fn names_columns(mapping: &Mapping, record: &Record, table: &Table, flags: &Flags) -> bool {
    let header = Columns::from_header(record);
    let table_names = table.columns.iter().map(|column| &column.name);
    let names = table_names.chain(&flags.columns).map(String::as_str).chain(["key", "value"]);
    let named_fields: Vec<usize> = names.filter_map(|name| header.by_name(name)).collect();
    (0..record.len()).all(|i| mapping.role(i).is_none() || named_fields.contains(&i))
}

/// Whether a record contains a time, which suggests that it is a row.
fn has_time(record: &Record) -> bool {
    // Any integer parses as a time, so texts as short as a year are not accepted as evidence.
    record.texts().iter().any(|text| text.len() > 4 && TimeParser::default().parse(text).is_ok())
}

/// Whether a record is a row rather than a header: its time field parses, or one of its mapped fields is a number.
fn is_row(mapping: &Mapping, record: &Record, flags: &Flags) -> bool {
    let is_number = |i: usize| {
        let text = String::from_utf8_lossy(record.get(i));
        mapping.role(i).is_some() && text.trim().parse::<f64>().is_ok()
    };

    let Some(text) = mapping.row_time_text(record) else { return false };
    let mut column = TimeColumnStats::default();
    column.observe(&text);
    let inferred_parser = column.infer_parser().unwrap_or_default();
    let parser = flags.times.as_ref().unwrap_or(&inferred_parser);

    // A date with an ambiguous day and month order also counts as a time.
    parser.parse(&text).is_ok()
        || column.infer_parser().is_err()
        || (0..record.len()).any(is_number)
}
