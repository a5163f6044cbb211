//! Determines how to read an input before anything is stored: its format, its columns and its time formats. A file is
//! scanned completely for this, a stream only as far as it has arrived.

mod header;
mod objects;
mod survey;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use stela_common::infinite::NonFiniteQuoter;
use stela_types::schema::Table;

use self::header::{Header, NumberedRecord};
use super::batch::RowReader;
use super::columns::Columns;
use super::csv::{Csv, Delimiter};
use super::document::{Document, RowLocation};
use super::input::{self, Input, TextEncoding};
use super::json::Json;
use super::lines::Lines;
use super::mapping::{Mapping, MappingOptions};
use super::parquet::Parquet;
use super::record::Record;
use super::sections::{ExpectedColumns, Sections};
use super::source::Source;
use super::time::TimeParser;

/// The number of records from which the delimiter and header are detected.
const SAMPLE_RECORDS: usize = 1000;
/// The delimiters that are detected. The first wins a tie; the comma is last because it may also be a decimal
/// separator.
const DELIMITERS: [u8; 4] = *b"\t;|,";

/// The flags that control how files are parsed.
#[derive(Clone, Debug)]
pub(super) struct Flags {
    pub(super) mapping_options: MappingOptions,
    /// Whether the file name is the key of its rows.
    pub(super) key_from_name: bool,
    /// Column names that replace those in the header.
    pub(super) columns: Vec<String>,
    pub(super) no_header: bool,
    /// The number of lines to skip before the header.
    pub(super) skip: Option<u64>,
    pub(super) delimiter: Option<Delimiter>,
    pub(super) text_encoding: TextEncoding,
    pub(super) times: Option<TimeParser>,
    /// The time zone for times without one.
    pub(super) zone: Option<super::time::Tz>,
    /// Whether every record must be a valid row.
    pub(super) strict: bool,
}

/// Describes how to read one input.
pub(super) struct Plan {
    /// The name of the input, for messages.
    pub(super) name: String,
    pub(super) columns: Columns,
    pub(super) mapping: Mapping,
    /// Notes for the user about what was detected.
    pub(super) notes: Vec<String>,
    /// The totals and remarks at the end of the file, if any.
    pub(super) totals: Option<Totals>,
    input: Input,
    text_encoding: TextEncoding,
    format: Format,
}

#[derive(Clone, Debug)]
enum Format {
    /// `end` is the line terminator, `skip` the number of lines before the header or first row, and `header` whether
    /// there is a header.
    Csv {
        end: u8,
        delimiter: Delimiter,
        skip: u64,
        header: bool,
    },
    /// JSON Lines.
    Json {
        end: u8,
    },
    Document(RowLocation),
    Parquet,
}

/// The lines at the end of a file that hold totals and remarks instead of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) first_line: u64,
    /// The number of records among these lines that are totals.
    pub(super) records: u64,
}

/// The result of format detection, before the time formats are known.
struct DetectedFormat {
    format: Format,
    columns: Columns,
    mapping: Mapping,
    notes: Vec<String>,
}

impl Plan {
    /// Inspects the file at `path`, or standard input if it is `None`.
    ///
    /// # Errors
    /// Fails if the input cannot be imported. The message states the cause and the remedy.
    pub(super) fn new(path: Option<&Path>, table: &Table, flags: &Flags) -> Result<Self> {
        let name = path.map_or_else(|| "standard input".into(), |path| path.display().to_string());
        let mut flags = flags.clone();
        if flags.key_from_name {
            let stem = path.and_then(|path| {
                input::stem(path).or_else(|| Some(path.file_stem()?.to_string_lossy().into_owned()))
            });
            flags.mapping_options.key_value =
                Some(stem.context("standard input has no name for the key")?);
        }

        let input = Input::open(path, flags.text_encoding)?;
        let detection = if let Some(file) = input.open_parquet()? {
            let rows = Parquet::open(file, None).with_context(|| format!("cannot read {name}"))?;
            let names = rows.columns();
            let columns = Columns::new(names.clone(), names.len());
            let mapping = Mapping::new(table, &columns, &flags.mapping_options)?;
            DetectedFormat { format: Format::Parquet, columns, mapping, notes: Vec::new() }
        } else {
            detect_text_format(&name, &input, table, &flags)?
        };

        let DetectedFormat { format, columns, mapping, notes } = detection;
        let has_csv_flags = flags.skip.is_some_and(|lines| lines > 0) || !flags.columns.is_empty();
        anyhow::ensure!(
            !has_csv_flags || matches!(format, Format::Csv { .. }),
            "--skip and --columns apply only to delimited text, which {name} is not"
        );

        let mut plan = Self {
            name,
            columns,
            mapping,
            notes,
            totals: None,
            input,
            text_encoding: flags.text_encoding,
            format,
        };

        plan.survey(&flags)?;
        if plan.mapping.uses_current_time() {
            plan.notes.push(super::current_time::note(table));
        }
        Ok(plan)
    }

    /// Returns the names of the file columns that are not imported.
    pub(super) fn unused_columns(&self) -> Vec<String> {
        let unused = |i: &usize| self.mapping.role(*i).is_none();
        (0..self.columns.width()).filter(unused).map(|i| self.columns.name(i)).collect()
    }

    /// Returns the positions of the file columns that are imported.
    fn used_columns(&self) -> Vec<usize> {
        (0..self.columns.width()).filter(|i| self.mapping.role(*i).is_some()).collect()
    }

    /// Opens the records for a scan that does not consume the input. For a stream, only the buffered head is scanned.
    fn scan_records(&self) -> Result<Source> {
        match self.format {
            Format::Parquet => self.parquet_source(),
            Format::Csv { .. } | Format::Json { .. } | Format::Document(_) => {
                self.text_source(self.input.reread(self.text_encoding)?)
            }
        }
    }

    /// Opens all records, starting at the first row.
    pub(super) fn open_records(&mut self) -> Result<Source> {
        match self.format {
            Format::Parquet => self.parquet_source(),
            Format::Csv { .. } | Format::Json { .. } | Format::Document(_) => {
                let text = self.input.full_reader(self.text_encoding)?;
                self.text_source(text)
            }
        }
    }

    /// Returns the reader of the rows to import.
    pub(super) fn into_rows(mut self) -> Result<RowReader> {
        let encoding = match self.text_encoding {
            TextEncoding::Other(encoding) => Some(encoding),
            TextEncoding::Unicode | TextEncoding::Utf8 | TextEncoding::Binary => None,
        };
        let end = self.totals.map(|totals| totals.first_line);
        Ok(RowReader { source: self.open_records()?, mapping: self.mapping, end, encoding })
    }

    fn parquet_source(&self) -> Result<Source> {
        let file =
            self.input.open_parquet()?.with_context(|| format!("{} has changed", self.name))?;
        let used: Vec<String> = self.used_columns().iter().map(|i| self.columns.name(*i)).collect();
        let rows = Parquet::open(file, Some(&used));
        Ok(Source::Parquet(rows.with_context(|| format!("cannot read {}", self.name))?))
    }

    fn text_source(&self, text: Box<dyn Read + Send>) -> Result<Source> {
        let source = match &self.format {
            Format::Csv { end, delimiter, skip, header } => {
                let mut lines = Lines::new(text, *end);
                lines.skip_lines(*skip)?;
                let mut csv = Csv::new(lines, *delimiter);
                if *header {
                    csv.next(&mut Record::default())?;
                }

                let expected = ExpectedColumns {
                    columns: self.columns.clone(),
                    times: self.mapping.time_fields().to_vec(),
                    used: self.used_columns(),
                };
                Source::Csv(Sections::new(csv, expected))
            }
            Format::Json { end } => {
                let lines = Lines::new(Box::new(NonFiniteQuoter::new(text)), *end);
                Source::Json(Json::new(lines, self.columns.names()))
            }
            Format::Document(location) => {
                let text = Box::new(NonFiniteQuoter::new(text));
                Source::Document(Document::new(text, location.clone(), self.columns.names())?)
            }
            Format::Parquet => bail!("{} has changed", self.name),
        };
        Ok(source.with_stamped_columns(self.mapping.stamped_columns.clone()))
    }
}

/// Detects whether a text is JSON or CSV, and how its records map to the table.
fn detect_text_format(
    name: &str,
    input: &Input,
    table: &Table,
    flags: &Flags,
) -> Result<DetectedFormat> {
    let head = input.head(flags.text_encoding)?;
    ensure!(
        flags.text_encoding == TextEncoding::Binary || is_text(&head),
        "{name} is not text: give CSV, JSON Lines or Parquet"
    );

    // Only a text without any line feed has lines that end with a carriage return.
    let end = if head.contains(&b'\n') || !head.contains(&b'\r') { b'\n' } else { b'\r' };
    if objects::looks_like_json(&head, end) {
        survey::check_lines(name, flags.text_encoding, &head)?;
        return objects::find(name, input, &head, end, table, flags);
    }
    detect_csv_format(name, &head, end, table, flags)
}

/// Detects the delimiter and the header from the start of a CSV file, whose lines end with `end`.
fn detect_csv_format(
    name: &str,
    head: &[u8],
    end: u8,
    table: &Table,
    flags: &Flags,
) -> Result<DetectedFormat> {
    let lines = || Lines::new(Box::new(std::io::Cursor::new(head.to_vec())), end);
    let leading_lines = count_leading_lines(lines(), flags)?;
    let sample = |delimiter| sample(lines(), delimiter, leading_lines);
    let delimiter = match flags.delimiter {
        Some(delimiter) => delimiter,
        None => detect_delimiter(sample)?,
    };

    let rows = sample(delimiter)?;
    let Some(first_line) = rows.first().map(|(line, _)| *line) else {
        bail!("{name} is empty: give a file with rows")
    };

    // With `--skip`, the user has chosen the first line. Passing no width turns off the search for the header.
    let width = most_common_width(&rows).map(|(width, _)| width).filter(|_| flags.skip.is_none());

    // One of the leading comments may be the header.
    let mut comments = self::sample(lines(), delimiter, 0)?;
    comments.retain(|(line, _)| *line <= leading_lines && flags.skip.is_none());
    for (_, comment) in &mut comments {
        *comment = uncommented(comment);
    }
    let header = header::find(&rows, width, &comments, table, flags).map_err(|error| {
        objects::first_non_json_line(head).map_or(error, |line| {
            anyhow!("{name} has lines of JSON, and others such as line {line}: remove those")
        })
    })?;
    let Header { line, is_row, columns, mapping, note } = header;

    // Whatever was skipped or inferred is reported, so that the user can override it.
    let mut notes = Vec::new();
    let has_header =
        !is_row || comments.iter().any(|(_, comment)| comment.texts() == columns.names());
    if !has_header && comments.iter().any(|(_, comment)| comment.len() == columns.width()) {
        notes.push(format!(
            "the # lines above line {first_line} are skipped: if they are rows, give --skip 0"
        ));
    }
    if line != first_line {
        notes.push(format!(
            "the text above line {line} is skipped: it is neither a header nor a row"
        ));
    }
    if flags.delimiter.is_none() && delimiter != Delimiter::byte(b',') {
        notes.push(format!("fields are separated by {}", delimiter.name()));
    }
    notes.extend(note);

    let format = Format::Csv { end, delimiter, skip: line - 1, header: !is_row };
    Ok(DetectedFormat { format, columns, mapping, notes })
}

/// Returns the number of lines before the header: the value of `--skip`, or else the leading comments.
fn count_leading_lines(mut lines: Lines, flags: &Flags) -> Result<u64> {
    if let Some(skip) = flags.skip {
        return Ok(skip);
    }
    while lines.peek_line(0)?.is_some_and(|line| line.starts_with(b"#")) {
        lines.skip_lines(1)?;
    }
    // If there is nothing but comment lines, they are not skipped, because one may be the header.
    Ok(if lines.peek_line(0)?.is_none() { 0 } else { lines.number() - 1 })
}

/// Whether `head` looks like text: at most 8 bytes, or 5% of it, are control characters other than whitespace.
fn is_text(head: &[u8]) -> bool {
    let control = head.iter().filter(|c| matches!(c, 0..=8 | 14..=31)).count();
    control <= 8 || control * 20 <= head.len()
}

/// Returns the fields of a comment line without the leading `#`.
fn uncommented(comment: &Record) -> Record {
    let mut fields = comment.texts();
    if let Some(first) = fields.first_mut() {
        *first = first.trim_start_matches('#').trim_start().to_owned();
    }

    // A `#` that stood alone, as in `# time value` with spaces as separators, is not a column.
    fields.iter().skip(usize::from(fields[0].is_empty())).collect()
}

/// Returns the first records with their line numbers.
fn sample(mut lines: Lines, delimiter: Delimiter, skip: u64) -> Result<Vec<NumberedRecord>> {
    lines.skip_lines(skip)?;
    let mut csv = Csv::new(lines, delimiter);

    let mut rows = Vec::new();
    let mut record = Record::default();
    while rows.len() < SAMPLE_RECORDS
        && let Some((line, validity)) = csv.next(&mut record)?
    {
        if validity.is_ok() {
            rows.push((line, record.clone()));
        }
    }
    Ok(rows)
}

/// Returns the most common field count above one, and the number of records that have it.
fn most_common_width(rows: &[(u64, Record)]) -> Option<(usize, usize)> {
    let mut counts = BTreeMap::new();
    for (_, row) in rows.iter().filter(|(_, row)| row.len() > 1) {
        *counts.entry(row.len()).or_insert(0) += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count)
}

/// Returns the delimiter with which the most records have the same number of fields.
fn detect_delimiter(sample: impl Fn(Delimiter) -> Result<Vec<(u64, Record)>>) -> Result<Delimiter> {
    let mut best_delimiter = Delimiter::byte(b',');
    let mut best_count = 0;
    for delimiter in DELIMITERS.map(Delimiter::byte) {
        let count = most_common_width(&sample(delimiter)?).map_or(0, |(_, count)| count);
        if count > best_count {
            best_delimiter = delimiter;
            best_count = count;
        }
    }

    // Spaces also occur within fields, so they must win by a wide margin.
    let rows = sample(Delimiter::BLANKS)?;
    let aligned =
        most_common_width(&rows).filter(|(width, count)| *width > 2 && *count > rows.len() / 2);
    match aligned {
        Some((_, count)) if best_count * 2 < count => Ok(Delimiter::BLANKS),
        _ => Ok(best_delimiter),
    }
}

#[cfg(test)]
mod tests;
