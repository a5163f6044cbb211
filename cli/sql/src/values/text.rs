//! PostgreSQL's text format, with the date style `ISO` and the interval style `postgres`.

use bytes::BytesMut;
use chrono::{DateTime, Datelike as _, NaiveDate, Offset as _, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::IntervalMonthDayNano;
use datafusion::arrow::util::display::array_value_to_string;
use postgres_types::Type;

use super::{Column, MICROS_PER_DAY, Values, append, check_row_size, time_out_of_range};
use crate::error::SqlError;

impl Column {
    /// Appends the text of a value that is not null.
    pub fn write_text(&self, row: usize, out: &mut BytesMut) -> Result<(), SqlError> {
        match &self.values {
            Values::Bool(values) => {
                out.extend_from_slice(if values.value(row) { b"t" } else { b"f" })
            }
            Values::Integer(values) => {
                out.extend_from_slice(itoa::Buffer::new().format(values.value(row)).as_bytes())
            }
            Values::Float(values) => write_float(values.value(row), out),
            Values::Double(values) => write_float(values.value(row), out),
            Values::Text(values) => append(values.value(row).as_bytes(), out)?,
            Values::Bytes(values) => {
                check_row_size(out.len() + 2 * values.value(row).len())?;
                out.extend_from_slice(b"\\x");
                out.extend_from_slice(hex::encode(values.value(row)).as_bytes());
            }
            Values::Date(values) => {
                let date = values.value_as_date(row).ok_or_else(time_out_of_range)?;
                write_date(date, out);
                write_era(date, out);
            }
            Values::Time(values) => write_time(values.value(row).unsigned_abs(), out),
            Values::Timestamp(values, zone) => {
                write_timestamp(values.value(row), *zone, out).ok_or_else(time_out_of_range)?;
            }
            Values::Interval(values) => write_interval(values.value(row), out),
            Values::List(offsets, elements) => {
                let is_vector = self.value_type == Type::INT2_VECTOR;
                let [open, separator, close] =
                    if is_vector { ["", " ", ""] } else { ["{", ",", "}"] };
                out.extend_from_slice(open.as_bytes());
                for index in offsets[row]..offsets[row + 1] {
                    if index > offsets[row] {
                        out.extend_from_slice(separator.as_bytes());
                    }
                    elements.write_element(index as usize, out)?;
                }
                out.extend_from_slice(close.as_bytes());
            }
            Values::Row(fields) => {
                out.extend_from_slice(b"(");
                for (position, field) in fields.iter().enumerate() {
                    out.extend_from_slice(if position > 0 { b"," } else { b"" });
                    field.write_row_field(row, out)?;
                }
                out.extend_from_slice(b")");
            }
            Values::Numeric(values) => append(values.value(row).as_bytes(), out)?,
            Values::Other(values) => append(array_value_to_string(values, row)?.as_bytes(), out)?,
        }
        Ok(())
    }

    /// Appends an element of an array, in quotes if it would otherwise be ambiguous.
    fn write_element(&self, index: usize, out: &mut BytesMut) -> Result<(), SqlError> {
        if self.is_null(index) {
            return append(b"NULL", out);
        }

        if matches!(self.values, Values::List(..)) {
            return self.write_text(index, out);
        }

        let mut text = BytesMut::new();
        self.write_text(index, &mut text)?;
        if text.eq_ignore_ascii_case(b"null") || needs_quotes(&text, b"{}") {
            return write_quoted(&text, |_| b'\\', out);
        }
        append(&text, out)
    }

    /// Appends a field of a row, in which a null is empty.
    fn write_row_field(&self, row: usize, out: &mut BytesMut) -> Result<(), SqlError> {
        if self.is_null(row) {
            return Ok(());
        }

        let mut text = BytesMut::new();
        self.write_text(row, &mut text)?;
        if needs_quotes(&text, b"()") {
            return write_quoted(&text, |doubled| doubled, out);
        }
        append(&text, out)
    }
}

fn needs_quotes(text: &[u8], brackets: &[u8; 2]) -> bool {
    let is_special = |byte: &u8| brackets.contains(byte) || b",\"\\ \t\n\r\x0b\x0c".contains(byte);
    text.is_empty() || text.iter().any(is_special)
}

/// Appends text in quotes. `escape` returns the byte that precedes a quote or a backslash.
fn write_quoted(text: &[u8], escape: fn(u8) -> u8, out: &mut BytesMut) -> Result<(), SqlError> {
    out.extend_from_slice(b"\"");
    for &byte in text {
        if matches!(byte, b'"' | b'\\') {
            out.extend_from_slice(&[escape(byte)]);
        }
        append(&[byte], out)?;
    }
    append(b"\"", out)
}

/// Writes the shortest text that reads back as the same number.
fn write_float(value: impl ryu::Float, out: &mut BytesMut) {
    let mut buffer = ryu::Buffer::new();
    let text = match buffer.format(value) {
        "inf" => "Infinity",
        "-inf" => "-Infinity",
        text => text.strip_suffix(".0").unwrap_or(text),
    };
    out.extend_from_slice(text.as_bytes());
}

/// Writes a timestamp, or returns `None` if it is outside the calendar.
fn write_timestamp(micros: i64, zone: Option<Tz>, out: &mut BytesMut) -> Option<()> {
    let utc = DateTime::from_timestamp_micros(micros)?.naive_utc();
    let offset = zone.map(|zone| zone.offset_from_utc_datetime(&utc).fix());
    let date = offset.map_or(Some(utc), |offset| utc.checked_add_offset(offset))?.date();
    let offset_seconds = offset.map_or(0, |offset| i64::from(offset.local_minus_utc()));

    write_date(date, out);
    out.extend_from_slice(b" ");
    write_time(
        (micros + offset_seconds * 1_000_000).rem_euclid(MICROS_PER_DAY).unsigned_abs(),
        out,
    );
    if offset.is_some() {
        out.extend_from_slice(if offset_seconds < 0 { b"-" } else { b"+" });
        write_time(offset_seconds.unsigned_abs() * 1_000_000, out);
        while out.ends_with(b":00") {
            out.truncate(out.len() - 3);
        }
    }
    write_era(date, out);
    Some(())
}

fn write_date(date: NaiveDate, out: &mut BytesMut) {
    let (_, year) = date.year_ce();
    write_padded(year.into(), 4, out);
    write_two_digits(b'-', date.month().into(), out);
    write_two_digits(b'-', date.day().into(), out);
}

fn write_era(date: NaiveDate, out: &mut BytesMut) {
    if date.year() < 1 {
        out.extend_from_slice(b" BC");
    }
}

fn write_time(micros: u64, out: &mut BytesMut) {
    let seconds = micros / 1_000_000;
    write_padded(seconds / 3600, 2, out);
    write_two_digits(b':', seconds / 60 % 60, out);
    write_two_digits(b':', seconds % 60, out);

    let fraction = micros % 1_000_000;
    if fraction != 0 {
        out.extend_from_slice(b".");
        write_padded(fraction, 6, out);
        while out.ends_with(b"0") {
            out.truncate(out.len() - 1);
        }
    }
}

/// Writes an interval such as `1 year -2 days +03:00:00`. A positive field has a sign only after a negative one.
fn write_interval(interval: IntervalMonthDayNano, out: &mut BytesMut) {
    let start = out.len();
    let mut positive_sign = "";
    for (count, unit) in
        [(interval.months / 12, "year"), (interval.months % 12, "mon"), (interval.days, "day")]
    {
        if count != 0 {
            let sign = if count > 0 { positive_sign } else { "" };
            let plural = if count == 1 { "" } else { "s" };
            out.extend_from_slice(format!("{sign}{count} {unit}{plural} ").as_bytes());
            positive_sign = if count < 0 { "+" } else { "" };
        }
    }

    let micros = interval.nanoseconds / 1000;
    if micros == 0 && out.len() > start {
        out.truncate(out.len() - 1);
    } else {
        let sign = if micros < 0 { "-" } else { positive_sign };
        out.extend_from_slice(sign.as_bytes());
        write_time(micros.unsigned_abs(), out);
    }
}

fn write_two_digits(separator: u8, number: u64, out: &mut BytesMut) {
    out.extend_from_slice(&[separator, b'0' + (number / 10) as u8, b'0' + (number % 10) as u8]);
}

fn write_padded(number: u64, width: usize, out: &mut BytesMut) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(number);
    for _ in digits.len()..width {
        out.extend_from_slice(b"0");
    }
    out.extend_from_slice(digits.as_bytes());
}
