//! Reads a CSV file whose header may be repeated. Loggers write a new header when their columns change, and
//! concatenated files have one per part.

use std::io;

use super::columns::Columns;
use super::csv::Csv;
use super::record::{InvalidRecord, Kind, NextRecord, Record};

/// The columns that each record is expected to have.
#[derive(Clone, Debug, Default)]
pub(super) struct Shape {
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
    shape: Shape,
    /// The number of columns in the current header.
    width: usize,
    /// The position of each original column in the current header, or `None` before the second header.
    places: Option<Vec<Option<usize>>>,
    /// The error for all rows under the current header, if it lacks an imported column.
    lacks: Option<InvalidRecord>,
    /// Whether a record had fewer fields than the header.
    short: bool,
    /// Whether a record has been read after the first header.
    begun: bool,
    read: Record,
}

impl Sections {
    pub(super) fn new(csv: Csv, shape: Shape) -> Self {
        let width = shape.columns.width();
        let read = Record::default();
        Self { csv, shape, width, places: None, lacks: None, short: false, begun: false, read }
    }

    /// Reads the next record. Returns the number of its first line and whether it is valid.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        loop {
            let Some((line, found)) = self.csv.next(record)? else { return Ok(None) };
            if found.is_err() {
                return Ok(Some((line, found)));
            }
            if self.is_header(record) {
                self.turn(line, record);
                continue;
            }
            let is_first = !std::mem::replace(&mut self.begun, true);
            if is_first && self.shape.columns.named() && has_formats(record) {
                continue;
            }
            return Ok(Some((line, self.check(record))));
        }
    }

    fn check(&mut self, record: &mut Record) -> Result<(), InvalidRecord> {
        if let Some(error) = &self.lacks {
            return Err(error.clone());
        }
        // Tolerate trailing separators, which are common.
        if record.fields().skip(self.width).any(|field| !field.bytes.is_empty()) {
            return Err(InvalidRecord::TooManyFields {
                actual: record.len(),
                expected: self.width,
            });
        }
        if record.len() < self.width {
            if !self.short && self.csv.is_cut() {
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
            self.short = true;
        }
        let short = record.len() < self.width;
        if let Some(positions) = &self.places {
            std::mem::swap(record, &mut self.read);
            record.clear();
            for position in positions {
                match position.map(|at| self.read.field(at)) {
                    Some(field) => record.push(field.bytes, field.kind),
                    None => record.end(Kind::Null),
                }
            }
        }
        record.set_short(short);
        Ok(())
    }

    /// Whether a record is a header: it names the time columns and at least two columns of the first header, and has no
    /// numeric field.
    fn is_header(&self, record: &Record) -> bool {
        let Shape { columns, times, .. } = &self.shape;
        let Some(first) = times.first().filter(|_| columns.named()) else { return false };
        let position = match &self.places {
            Some(positions) => positions.get(*first).copied().flatten(),
            None => Some(*first),
        };
        // Fast path: most records have a time field that starts with a digit.
        let time = position.map_or(&[][..], |at| record.get(at).trim_ascii_start());
        if time.first().is_some_and(u8::is_ascii_digit) {
            return false;
        }
        let names = Columns::of_header(record);
        let has = |at: &usize| names.by_name(&columns.name(*at)).is_some();
        let known = (0..columns.width()).filter(has).count();
        times.iter().all(has)
            && known >= columns.width().min(2)
            && names.names().iter().all(|name| name.parse::<f64>().is_err())
    }

    /// Switches to the columns of a new header.
    fn turn(&mut self, line: u64, header: &Record) {
        let names = Columns::of_header(header);
        let all = 0..self.shape.columns.width();
        let positions: Vec<Option<usize>> =
            all.map(|at| names.by_name(&self.shape.columns.name(at))).collect();
        let missing = self.shape.used.iter().find(|at| positions[**at].is_none());
        self.lacks = missing.map(|at| InvalidRecord::MissingColumn {
            header_line: line,
            column: self.shape.columns.name(*at),
        });
        self.width = names.width();
        self.places = Some(positions);
    }
}

/// Whether a record lists column widths and types, such as `5s` and `14n`, as RDB files do after their header.
fn has_formats(record: &Record) -> bool {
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
        let (mut csv, mut record) = (text(file), Record::default());
        csv.next(&mut record).unwrap();
        let columns = Columns::of_header(&record);
        let shape = Shape { columns, times: times.to_vec(), used: used.to_vec() };
        let (mut sections, mut rows) = (Sections::new(csv, shape), vec![]);
        while let Some((line, found)) = sections.next(&mut record).unwrap() {
            let short = if record.is_short() { " (short)" } else { "" };
            let shown = || record.texts().join("|") + short;
            rows.push(found.map_or_else(|e| format!("{line} {e}"), |()| shown()));
        }
        rows
    }

    #[test]
    fn columns_may_change_their_places() {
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
    fn a_line_of_formats_belongs_to_the_header() {
        assert_eq!(read("time,a\n20d,14n\n1,x\n2,5s\n", &[0], &[0, 1]), ["1|x", "2|5s"]);
    }

    #[test]
    fn a_text_that_is_a_name_does_not_make_a_header() {
        let file = "time,note\n1,time\n,time\n";
        assert_eq!(read(file, &[0], &[0, 1]), ["1|time", "|time"]);
    }

    #[test]
    fn fields_may_be_missing_at_the_end_unless_the_file_is_cut() {
        let file = "time,a,b\n1,x,y\n2,x\n3\n4,x,y,\n5,x,y,z\n";
        let wide = "6 4 fields instead of 3";
        let rows = ["1|x|y", "2|x (short)", "3 (short)", "4|x|y|", wide];
        assert_eq!(read(file, &[0], &[0]), rows);
        let cut = "3 the file ends in the middle of a line, after 2 of 3 fields";
        assert_eq!(read("time,a,b\n1,x,y\n2,x", &[0], &[0]), ["1|x|y", cut]);
    }
}
