//! Reads a CSV file whose header may be repeated. Loggers write a new header when their columns change, and
//! concatenated files have one per part.

use std::io;

use super::columns::Columns;
use super::csv::Csv;
use super::record::{FieldKind, InvalidRecord, NextRecord, Record};

/// The columns that each record is expected to have.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpectedColumns {
    /// The columns of the first header. They are unnamed if the file has no header.
    pub(super) columns: Columns,
    /// The columns that hold the row's timestamp. Every header must name them.
    pub(super) times: Vec<usize>,
    /// The columns that are imported.
    pub(super) used: Vec<usize>,
}

/// Reads records and rearranges their fields into the column order of the first header.
pub(super) struct Sections {
    csv: Csv,
    expected: ExpectedColumns,
    /// The number of columns in the current header.
    width: usize,
    /// The position of each original column in the current header, or `None` before the second header.
    positions: Option<Vec<Option<usize>>>,
    /// The error for all rows under the current header, if it lacks an imported column.
    header_error: Option<InvalidRecord>,
    /// Whether a record had fewer fields than the header.
    seen_short_record: bool,
    /// Whether a record has been read after the first header.
    seen_record: bool,
    scratch: Record,
    /// The columns that get the current time. The rows under a header that has one are invalid.
    pub(super) stamped_columns: Vec<String>,
}

impl Sections {
    pub(super) fn new(csv: Csv, expected: ExpectedColumns) -> Self {
        let width = expected.columns.width();
        Self {
            csv,
            expected,
            width,
            positions: None,
            header_error: None,
            seen_short_record: false,
            seen_record: false,
            scratch: Record::default(),
            stamped_columns: Vec::new(),
        }
    }

    /// Reads the next record. Returns the number of its first line and whether it is valid.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        loop {
            let Some((line, validity)) = self.csv.next(record)? else { return Ok(None) };
            if validity.is_err() {
                return Ok(Some((line, validity)));
            }

            if self.is_header(record) {
                self.switch_header(line, record);
                continue;
            }
            let is_first = !std::mem::replace(&mut self.seen_record, true);
            if is_first && self.expected.columns.has_names() && is_rdb_format_line(record) {
                continue;
            }
            return Ok(Some((line, self.check(record))));
        }
    }

    /// Validates a record against the current header, and rearranges its fields.
    fn check(&mut self, record: &mut Record) -> Result<(), InvalidRecord> {
        if let Some(error) = &self.header_error {
            return Err(error.clone());
        }

        // Tolerate trailing separators, which are common.
        if record.fields().skip(self.width).any(|field| !field.bytes.is_empty()) {
            return Err(InvalidRecord::TooManyFields {
                actual: record.len(),
                expected: self.width,
            });
        }

        // Trailing fields may be missing, unless the file seems truncated or the gap could be anywhere in the line.
        if record.len() < self.width {
            if !self.seen_short_record && self.csv.is_truncated() {
                return Err(InvalidRecord::Truncated {
                    actual: record.len(),
                    expected: self.width,
                });
            }
            if self.csv.hides_empty_fields() {
                return Err(InvalidRecord::AmbiguousMissingField {
                    actual: record.len(),
                    expected: self.width,
                });
            }
            self.seen_short_record = true;
        }

        // The mapping knows only the column order of the first header.
        let short = record.len() < self.width;
        if let Some(positions) = &self.positions {
            std::mem::swap(record, &mut self.scratch);
            record.clear();
            for position in positions {
                match position.map(|i| self.scratch.field(i)) {
                    Some(field) => record.push(field.bytes, field.kind),
                    None => record.finish_field(FieldKind::Null),
                }
            }
        }
        record.set_short(short);
        Ok(())
    }

    /// Whether a record is a header: it names the time columns and at least two columns of the first header, and has no
    /// numeric field. In a file without times, it must name all columns.
    fn is_header(&self, record: &Record) -> bool {
        let ExpectedColumns { columns, times, .. } = &self.expected;
        if times.is_empty() && columns.has_names() && columns.width() > 1 {
            let is_named = |name: &String| {
                record.fields().any(|field| field.bytes.trim_ascii() == name.as_bytes())
            };
            return columns.names().iter().all(is_named);
        }

        let Some(first) = times.first().filter(|_| columns.has_names()) else { return false };
        let position = match &self.positions {
            Some(positions) => positions.get(*first).copied().flatten(),
            None => Some(*first),
        };

        // Fast path: most records have a time field that starts with a digit.
        let time = position.map_or(&[][..], |i| record.get(i).trim_ascii_start());
        if time.first().is_some_and(u8::is_ascii_digit) {
            return false;
        }

        let names = Columns::from_header(record);
        let is_named = |i: &usize| names.by_name(&columns.name(*i)).is_some();
        let named_columns = (0..columns.width()).filter(is_named).count();
        times.iter().all(is_named)
            && named_columns >= columns.width().min(2)
            && names.names().iter().all(|name| name.parse::<f64>().is_err())
    }

    /// Switches to the columns of a new header.
    fn switch_header(&mut self, line: u64, header: &Record) {
        let names = Columns::from_header(header);
        let columns = 0..self.expected.columns.width();
        let positions: Vec<Option<usize>> =
            columns.map(|i| names.by_name(&self.expected.columns.name(i))).collect();

        let missing = self.expected.used.iter().find(|i| positions[**i].is_none());
        self.header_error = missing.map(|i| InvalidRecord::MissingColumn {
            header_line: line,
            column: self.expected.columns.name(*i),
        });
        if let Some(column) = self.stamped_columns.iter().find(|column| names.contains(column)) {
            self.header_error = Some(InvalidRecord::LateTimeColumn { column: column.clone() });
        }

        self.width = names.width();
        self.positions = Some(positions);
    }
}

/// Whether a record lists column widths and types, such as `5s` and `14n`, as RDB files do after their header.
fn is_rdb_format_line(record: &Record) -> bool {
    let is_format = |field: super::record::Field<'_>| match field.bytes.split_last() {
        Some((b's' | b'n' | b'd', width)) => {
            !width.is_empty() && width.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    };
    record.len() > 0 && record.fields().all(is_format)
}

#[cfg(test)]
mod tests {
    use super::super::csv::tests::text;
    use super::*;

    fn read(file: &str, times: &[usize], used: &[usize]) -> Vec<String> {
        let mut csv = text(file);
        let mut record = Record::default();
        csv.next(&mut record).unwrap();
        let columns = Columns::from_header(&record);
        let shape = ExpectedColumns { columns, times: times.to_vec(), used: used.to_vec() };
        let mut sections = Sections::new(csv, shape);
        let mut rows = vec![];
        while let Some((line, found)) = sections.next(&mut record).unwrap() {
            let short = if record.is_short() { " (short)" } else { "" };
            let shown = || record.texts().join("|") + short;
            rows.push(found.map_or_else(|e| format!("{line} {e}"), |()| shown()));
        }
        rows
    }

    #[test]
    fn later_header_may_reorder_columns() {
        let file = "time,a,b\n1,x,y\ntime,b,a\n2,y,x\ntime,a,b\n3,x,y\n";
        assert_eq!(read(file, &[0], &[0, 1, 2]), ["1|x|y", "2|x|y", "3|x|y"]);
        let file = "time,a,b\n1,x,y\ntime,b,a\n2,y\n";
        assert_eq!(read(file, &[0], &[0]), ["1|x|y", "2||y (short)"]);
        let file = "# host,time,a\nh,1,x\n# host,time,c,d\nh,2,y,z\n";
        let lacks = "4 the header in line 3 has no column a";
        assert_eq!(read(file, &[1], &[0, 1, 2]), ["h|1|x", lacks]);
        assert_eq!(read(file, &[1], &[0, 1]), ["h|1|x", "h|2|"], "it is not needed");
    }

    #[test]
    fn rdb_format_line_is_skipped() {
        assert_eq!(read("time,a\n20d,14n\n1,x\n2,5s\n", &[0], &[0, 1]), ["1|x", "2|5s"]);
    }

    #[test]
    fn value_equal_to_a_column_name_is_not_a_header() {
        let file = "time,note\n1,time\n,time\n";
        assert_eq!(read(file, &[0], &[0, 1]), ["1|time", "|time"]);
    }

    #[test]
    fn trailing_fields_may_be_missing_unless_the_file_is_truncated() {
        let file = "time,a,b\n1,x,y\n2,x\n3\n4,x,y,\n5,x,y,z\n";
        let wide = "6 4 fields instead of 3";
        let rows = ["1|x|y", "2|x (short)", "3 (short)", "4|x|y|", wide];
        assert_eq!(read(file, &[0], &[0]), rows);
        let cut = "3 the file ends in the middle of a line, after 2 of 3 fields";
        assert_eq!(read("time,a,b\n1,x,y\n2,x", &[0], &[0]), ["1|x|y", cut]);
    }
}
