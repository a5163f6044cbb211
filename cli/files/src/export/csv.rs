//! Writes CSV with a header, commas, and quotes where needed. Null is an empty field, and the empty string is `""`. In
//! a string column of a key, null is `\N`, because the import treats an empty key field as missing rather than null.

use std::io::{self, BufWriter, Write};

use flate2::write::GzEncoder;
use stela_common::spreadsheet;
use stela_types::row::Value;
use stela_types::schema::ColumnType;

use super::{Column, ColumnKind, Field, RowWriter};
use crate::import::time::format_exact;

pub(super) struct Csv<W: Write> {
    out: BufWriter<W>,
    /// For each column, whether it is a string column of a key.
    keys: Vec<bool>,
    for_spreadsheet: bool,
    /// The text for null in all columns, instead of the default ones.
    null: Option<Vec<u8>>,
}

/// The marker for null in a key column.
const NULL_KEY: &[u8] = br"\N";

/// Adds `.0` to a float that is an integer. Programs that infer types from the first rows would otherwise round the
/// column.
fn with_decimal_point(number: String) -> String {
    if number.bytes().all(|b| b.is_ascii_digit() || b == b'-') { number + ".0" } else { number }
}

impl<W: Write> Csv<W> {
    /// Writes the header. `keys` states for each column whether it belongs to a key.
    pub(super) fn new(
        out: W,
        columns: &[Column],
        mut keys: Vec<bool>,
        for_spreadsheet: bool,
    ) -> io::Result<Self> {
        for (key, column) in keys.iter_mut().zip(columns) {
            *key &= column.kind == ColumnKind::Value(ColumnType::Varchar);
        }
        let out = BufWriter::with_capacity(1 << 16, out);
        let mut csv = Self { out, keys, for_spreadsheet, null: None };

        let header: Vec<_> =
            columns.iter().map(|column| Field::Bytes(column.name.as_bytes())).collect();
        csv.write_row(&header)?;
        Ok(csv)
    }

    pub(super) fn with_null(self, null: Option<&str>) -> Self {
        Self { null: null.map(Into::into), ..self }
    }

    fn write_field(&mut self, column: usize, field: &Field<'_>) -> io::Result<()> {
        let text = match field {
            Field::Value(Value::Null) => return self.write_null(column),
            Field::Value(Value::Varchar(text)) => return self.write_string(text.as_bytes()),
            Field::Bytes(bytes) => return self.write_string(bytes),
            Field::Value(Value::Timestamp(ms)) => format_exact(*ms),
            Field::Value(value @ (Value::Float(_) | Value::Double(_))) => {
                with_decimal_point(value.text())
            }
            Field::Value(value) => value.text(),
        };
        self.write_text(text.as_bytes())
    }

    /// Writes a string, which unlike a number may contain a formula.
    fn write_string(&mut self, text: &[u8]) -> io::Result<()> {
        if self.for_spreadsheet {
            self.write_text(&spreadsheet::escape_formulas(text))
        } else {
            self.write_text(text)
        }
    }

    fn write_text(&mut self, text: &[u8]) -> io::Result<()> {
        if self.needs_quotes(text) { self.write_quoted(text) } else { self.out.write_all(text) }
    }

    /// Writes the null marker of a column, if it has one.
    fn write_null(&mut self, column: usize) -> io::Result<()> {
        match &self.null {
            Some(null) => self.out.write_all(null),
            None if self.keys.get(column) == Some(&true) => self.out.write_all(NULL_KEY),
            None => Ok(()),
        }
    }

    /// Returns whether a reader could split, trim or misinterpret the field if it had no quotes.
    fn needs_quotes(&self, field: &[u8]) -> bool {
        let is_special = |byte: &u8| matches!(byte, b',' | b'"' | b'\n' | b'\r');

        // An empty field counts as blank, so it is quoted and differs from null.
        let is_blank = |byte: Option<&u8>| byte.is_none_or(u8::is_ascii_whitespace);

        // An unquoted `#` in the first line would start a comment.
        let is_ambiguous =
            field == NULL_KEY || self.null.as_deref() == Some(field) || field.starts_with(b"#");
        let may_split = self.for_spreadsheet && spreadsheet::needs_quotes(field);
        is_ambiguous
            || may_split
            || field.iter().any(is_special)
            || is_blank(field.first())
            || is_blank(field.last())
    }

    /// Writes a field in quotes, doubling the quotes within it.
    fn write_quoted(&mut self, field: &[u8]) -> io::Result<()> {
        self.out.write_all(b"\"")?;
        for (i, part) in field.split(|byte| *byte == b'"').enumerate() {
            if i > 0 {
                self.out.write_all(b"\"\"")?;
            }
            self.out.write_all(part)?;
        }
        self.out.write_all(b"\"")
    }
}

impl<W: Write> RowWriter for Csv<W> {
    fn write_row(&mut self, row: &[Field<'_>]) -> io::Result<()> {
        for (column, field) in row.iter().enumerate() {
            if column > 0 {
                self.out.write_all(b",")?;
            }
            self.write_field(column, field)?;
        }
        self.out.write_all(b"\n")
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.out.flush()
    }
}

/// Writes CSV that is compressed with gzip.
pub(super) struct GzipCsv<W: Write>(pub(super) Csv<GzEncoder<W>>);

impl<W: Write> RowWriter for GzipCsv<W> {
    fn write_row(&mut self, row: &[Field<'_>]) -> io::Result<()> {
        self.0.write_row(row)
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.0.out.flush()?;
        // Dropping the encoder would also write the gzip trailer, but would ignore errors.
        self.0.out.get_mut().try_finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer that fails like a full disk.
    struct SmallDisk {
        free_bytes: usize,
    }

    impl Write for SmallDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.free_bytes =
                self.free_bytes.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn gzip_fails_unless_every_byte_is_written() {
        fn export(out: impl Write) -> io::Result<()> {
            let encoder = GzEncoder::new(out, flate2::Compression::fast());
            Box::new(GzipCsv(Csv::new(encoder, &[], vec![], false)?)).finish()
        }

        let mut complete = Vec::new();
        export(&mut complete).unwrap();
        for free_bytes in 0..complete.len() {
            assert!(export(SmallDisk { free_bytes }).is_err(), "{free_bytes} bytes are free");
        }
    }

    #[test]
    fn special_characters_are_quoted() {
        let mut out = Vec::new();
        let column =
            |name: &str| Column { name: name.into(), kind: ColumnKind::Value(ColumnType::Varchar) };
        let mut csv =
            Csv::new(&mut out, &[column("a"), column("b,c")], vec![true, false], false).unwrap();
        let text = |text: &str| Field::Value(Value::Varchar(text.into()));
        csv.write_row(&[text("x y"), text("say \"no\"")]).unwrap();
        csv.write_row(&[Field::Value(Value::Null), text("")]).unwrap();
        csv.write_row(&[Field::Value(Value::Double(0.5)), text(" two\nlines")]).unwrap();
        csv.write_row(&[text("#1"), text(r"\N")]).unwrap();
        Box::new(csv).finish().unwrap();
        let expected =
            "a,\"b,c\"\nx y,\"say \"\"no\"\"\"\n\\N,\"\"\n0.5,\" two\nlines\"\n\"#1\",\"\\N\"\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn spreadsheet_formulas_are_escaped() {
        let mut out = Vec::new();
        let column = Column { name: "=a".into(), kind: ColumnKind::Bytes };
        let mut csv = Csv::new(&mut out, &[column], vec![false], true).unwrap();
        csv.write_row(&[Field::Bytes(b"x;=1")]).unwrap();
        csv.write_row(&[Field::Value(Value::Varchar("x\t=1".into()))]).unwrap();
        drop(csv);
        assert_eq!(out, b"'=a\n\"x;'=1\"\n\"x\t'=1\"\n");
    }

    #[test]
    fn floats_never_look_like_integers() {
        let written = [0.0, -3.0, 2.5, 1e17, f64::NAN]
            .map(|number| with_decimal_point(Value::Double(number).text()));
        assert_eq!(written, ["0.0", "-3.0", "2.5", "100000000000000000.0", "NaN"]);
    }

    #[test]
    fn a_chosen_null_differs_from_the_same_string() {
        let mut out = Vec::new();
        let mut csv = Csv::new(&mut out, &[], vec![], false).unwrap().with_null(Some("null"));
        csv.write_row(&[Field::Value(Value::Null), Field::Bytes(b"null"), Field::Bytes(b"")])
            .unwrap();
        drop(csv);
        assert_eq!(out, b"\nnull,\"null\",\"\"\n");
    }
}
