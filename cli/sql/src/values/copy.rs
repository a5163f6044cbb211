//! The formats of `COPY ... TO STDOUT`.

use bytes::{BufMut as _, BytesMut};
use datafusion::arrow::datatypes::Schema;

use super::{Column, Format, append, check_row_size};
use crate::error::SqlError;

/// The signature of the binary format, followed by empty flags and an empty extension.
const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// A line that a reader would take for the end of the data.
const END_MARKER: &[u8] = b"\\.\n";

/// How rows are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyFormat {
    Binary,
    Lines(LineFormat),
}

/// The formats `text` and `csv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LineFormat {
    pub is_csv: bool,
    pub delimiter: u8,
    pub null: String,
    pub has_header: bool,
}

impl CopyFormat {
    /// Returns the encoding of the values.
    pub fn encoding(&self) -> Format {
        if *self == Self::Binary { Format::Binary } else { Format::Text }
    }

    /// Appends what precedes the rows.
    pub fn write_header(&self, schema: &Schema, out: &mut BytesMut) -> Result<(), SqlError> {
        match self {
            Self::Binary => out.extend_from_slice(BINARY_HEADER),
            Self::Lines(lines) if lines.has_header => {
                for (position, field) in schema.fields().iter().enumerate() {
                    lines.write_field(position, Some(field.name().as_bytes()), out)?;
                }
                out.put_u8(b'\n');
            }
            Self::Lines(_) => {}
        }
        Ok(())
    }

    /// Appends one row of the columns.
    pub fn write_row(
        &self,
        columns: &[Column],
        row: usize,
        out: &mut BytesMut,
    ) -> Result<(), SqlError> {
        let Self::Lines(lines) = self else {
            out.put_i16(columns.len() as i16);
            return columns
                .iter()
                .try_for_each(|column| column.write_field(row, Format::Binary, out));
        };

        let start = out.len();
        let mut text = BytesMut::new();
        for (position, column) in columns.iter().enumerate() {
            text.clear();
            if !column.is_null(row) {
                column.write_text(row, &mut text)?;
            }
            lines.write_field(position, (!column.is_null(row)).then_some(&text[..]), out)?;
        }
        out.put_u8(b'\n');

        if lines.is_csv && out[start..] == *END_MARKER {
            out.truncate(start);
            out.extend_from_slice(b"\"\\.\"\n");
        }
        Ok(())
    }

    /// Appends what follows the rows.
    pub fn write_trailer(&self, out: &mut BytesMut) {
        if *self == Self::Binary {
            out.put_i16(-1);
        }
    }
}

impl LineFormat {
    fn write_field(
        &self,
        position: usize,
        text: Option<&[u8]>,
        out: &mut BytesMut,
    ) -> Result<(), SqlError> {
        if position > 0 {
            out.put_u8(self.delimiter);
        }
        match text {
            None => return append(self.null.as_bytes(), out),
            Some(text) if self.is_csv => self.write_quoted(text, out),
            Some(text) => self.write_escaped(text, out),
        }
        check_row_size(out.len())
    }

    fn write_quoted(&self, text: &[u8], out: &mut BytesMut) {
        let is_special =
            |byte: &u8| *byte == self.delimiter || matches!(byte, b'"' | b'\n' | b'\r');
        if !(text == self.null.as_bytes() || text.iter().any(is_special)) {
            return out.extend_from_slice(text);
        }

        out.put_u8(b'"');
        for &byte in text {
            out.put_bytes(byte, if byte == b'"' { 2 } else { 1 });
        }
        out.put_u8(b'"');
    }

    fn write_escaped(&self, text: &[u8], out: &mut BytesMut) {
        for &byte in text {
            match byte {
                // These are the control characters from backspace to carriage return.
                0x08..=0x0d => out.extend_from_slice(&[b'\\', b"btnvfr"[usize::from(byte - 0x08)]]),
                _ if byte == b'\\' || byte == self.delimiter => {
                    out.extend_from_slice(&[b'\\', byte])
                }
                _ => out.put_u8(byte),
            }
        }
    }
}
