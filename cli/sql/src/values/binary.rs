//! PostgreSQL's binary format.

use bytes::{BufMut as _, BytesMut};
use postgres_types::Type;

use super::{
    Column, EPOCH_DAYS, EPOCH_MICROS, Format, Values, append, check_row_size, time_out_of_range,
};
use crate::error::SqlError;

/// The sign field of a negative `numeric`.
pub(super) const NUMERIC_NEGATIVE: u16 = 0x4000;

impl Column {
    /// Appends a value that is not null.
    pub(super) fn write_binary(&self, row: usize, out: &mut BytesMut) -> Result<(), SqlError> {
        match &self.values {
            Values::Bool(values) => out.put_u8(values.value(row).into()),
            Values::Integer(values) => match self.value_type {
                Type::INT2 => out.put_i16(values.value(row) as i16),
                Type::INT4 => out.put_i32(values.value(row) as i32),
                _ => out.put_i64(values.value(row)),
            },
            Values::Float(values) => out.put_f32(values.value(row)),
            Values::Double(values) => out.put_f64(values.value(row)),
            Values::Text(_) | Values::Row(_) | Values::Other(_) => self.write_text(row, out)?,
            Values::List(..) if self.value_type == Type::TEXT => self.write_text(row, out)?,
            Values::Bytes(values) => append(values.value(row), out)?,
            Values::Date(values) => out
                .put_i32(values.value(row).checked_sub(EPOCH_DAYS).ok_or_else(time_out_of_range)?),
            Values::Time(values) => out.put_i64(values.value(row)),
            Values::Timestamp(values, _) => {
                out.put_i64(
                    values.value(row).checked_sub(EPOCH_MICROS).ok_or_else(time_out_of_range)?,
                );
            }
            Values::Interval(values) => {
                let interval = values.value(row);
                out.put_i64(interval.nanoseconds / 1000);
                out.put_i32(interval.days);
                out.put_i32(interval.months);
            }
            Values::Numeric(values) => write_numeric(values.value(row), out),
            Values::List(offsets, elements) => {
                // The header has the number of dimensions, a flag for nulls, the element type, and the length and lower
                // bound of each dimension.
                let indexes = offsets[row] as usize..offsets[row + 1] as usize;
                out.put_i32((!indexes.is_empty()).into());
                out.put_i32(indexes.clone().any(|index| elements.is_null(index)).into());
                out.put_u32(elements.value_type.oid());
                if !indexes.is_empty() {
                    out.put_i32(indexes.len() as i32);
                    out.put_i32(1);
                }

                for index in indexes {
                    elements.write_field(index, Format::Binary, out)?;
                    check_row_size(out.len())?;
                }
            }
        }
        Ok(())
    }
}

/// Writes a decimal such as `-12.50` as digits of base 10,000 that are aligned at the decimal point.
fn write_numeric(text: &str, out: &mut BytesMut) {
    let magnitude = text.trim_start_matches('-');
    let (integer, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    let integer_width = integer.len().next_multiple_of(4);
    let fraction_width = fraction.len().next_multiple_of(4);
    let padded = format!("{integer:0>integer_width$}{fraction:0<fraction_width$}");

    // Leading and trailing zeros are omitted, and the weight is the exponent of the first remaining digit.
    let parse_digit =
        |chunk: &[u8]| chunk.iter().fold(0, |sum, byte| sum * 10 + i16::from(byte - b'0'));
    let mut digits: Vec<i16> =
        padded.as_bytes().chunks(4).map(parse_digit).skip_while(|digit| *digit == 0).collect();
    let weight = digits.len() as i16 - (fraction_width / 4) as i16 - 1;
    while digits.last() == Some(&0) {
        digits.pop();
    }

    out.put_i16(digits.len() as i16);
    out.put_i16(if digits.is_empty() { 0 } else { weight });
    out.put_u16(if text.starts_with('-') { NUMERIC_NEGATIVE } else { 0 });
    out.put_i16(fraction.len() as i16);
    for digit in digits {
        out.put_i16(digit);
    }
}
