//! Decodes OpenMLDB's binary row format without copying strings.

use bytes::Bytes;
use chrono::NaiveDate;

use crate::schema::{Column, DataType};

/// A row.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// The log index of the entry that put the row.
    pub log_index: u64,
    /// The insertion time in milliseconds since 1970 UTC, by the client's clock. Releases up to 0.3 wrote 0 if an index
    /// had a time column.
    pub inserted_at: u64,
    /// The key, in tables without columns.
    pub key: Bytes,
    /// The value, in tables without columns.
    pub value: Bytes,
    /// A value for each column.
    pub values: Vec<Value>,
}

/// A value of a column.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// SQL `NULL`.
    Null,
    /// `bool`
    Bool(bool),
    /// `smallint`
    SmallInt(i16),
    /// `int`
    Int(i32),
    /// `bigint`
    BigInt(i64),
    /// `float`
    Float(f32),
    /// `double`
    Double(f64),
    /// Days since 1970-01-01.
    Date(i32),
    /// Milliseconds since 1970 UTC.
    Timestamp(i64),
    /// A string, which is UTF-8 by convention but may hold any bytes.
    Text(Bytes),
}

/// The reason why a row cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The record is not a valid log entry.
    #[error("it is not a valid entry")]
    Entry,
    /// The row has an unknown schema version, because it was written after the table was altered.
    #[error("table_meta.txt does not know version {0} of the columns, so it is too old or corrupt")]
    Version(u8),
    /// The row's bytes do not match the table's columns.
    #[error("its bytes do not fit the columns in table_meta.txt")]
    Bytes,
    /// The named column holds a date that does not exist.
    #[error("column `{0}` has no valid date")]
    Date(String),
    /// The table is compressed, but the value cannot be decompressed.
    #[error("it cannot be decompressed")]
    Compressed,
}

const FORMAT_VERSION: u8 = 1;
/// The header has one byte each for the format version and the schema version, and four for the size of the row.
const HEADER_BYTES: usize = 6;

/// Returns the schema version with which a row was written.
pub(crate) fn version(row: &[u8]) -> Result<u8, RowError> {
    match row {
        [FORMAT_VERSION, version, ..] => Ok(*version),
        _ => Err(RowError::Bytes),
    }
}

/// Decodes a row that was written with the first `count` columns. The others are null.
pub(crate) fn decode(
    columns: &[Column],
    count: usize,
    row: &Bytes,
) -> Result<Vec<Value>, RowError> {
    let size =
        row.get(2..HEADER_BYTES).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes);
    if size.map(|size| size as usize) != Some(row.len()) {
        return Err(RowError::Bytes);
    }

    // A bitmap of the null columns follows the header.
    let stored_columns = columns.get(..count).ok_or(RowError::Bytes)?;
    let mut position = HEADER_BYTES + count.div_ceil(8);
    let nulls = row.get(HEADER_BYTES..position).ok_or(RowError::Bytes)?;
    let is_null = |column: usize| nulls[column / 8] >> (column % 8) & 1 == 1;

    // The fixed-size values come next. They take up their space even if they are null.
    let mut values = Vec::with_capacity(columns.len());
    let mut string_count = 0;
    for (number, column) in stored_columns.iter().enumerate() {
        let mut bytes = |len: usize| {
            let bytes = row.get(position..position + len).ok_or(RowError::Bytes);
            position += len;
            bytes
        };
        let value = match column.kind {
            DataType::Bool => Value::Bool(bytes(1)? != [0]),
            DataType::SmallInt => Value::SmallInt(i16::from_le_bytes(array(bytes(2)?)?)),
            DataType::Int => Value::Int(i32::from_le_bytes(array(bytes(4)?)?)),
            DataType::BigInt => Value::BigInt(i64::from_le_bytes(array(bytes(8)?)?)),
            DataType::Float => Value::Float(f32::from_le_bytes(array(bytes(4)?)?)),
            DataType::Double => Value::Double(f64::from_le_bytes(array(bytes(8)?)?)),
            DataType::Timestamp => Value::Timestamp(i64::from_le_bytes(array(bytes(8)?)?)),
            DataType::Date => {
                let date = u32::from_le_bytes(array(bytes(4)?)?);
                match days(date) {
                    // The bytes of a null need not be a valid date.
                    _ if is_null(number) => Value::Null,
                    Some(days) => Value::Date(days),
                    None => return Err(RowError::Date(column.name.clone())),
                }
            }
            DataType::Text => {
                // The null is a placeholder until the strings are read below.
                string_count += 1;
                Value::Null
            }
            DataType::Other(_) => return Err(RowError::Bytes),
        };
        values.push(if is_null(number) { Value::Null } else { value });
    }

    // The rest of the row is a table of offsets, followed by the strings.
    if string_count > 0 {
        let offsets = StringOffsets { row, position, width: offset_width(row.len()), string_count };
        let numbers =
            stored_columns.iter().enumerate().filter(|(_, column)| column.kind == DataType::Text);
        for (text, (number, _)) in numbers.enumerate() {
            if !is_null(number) {
                values[number] = Value::Text(offsets.text(text)?);
            }
        }
    } else if position != row.len() {
        return Err(RowError::Bytes);
    }

    values.resize(columns.len(), Value::Null);
    Ok(values)
}

fn array<const N: usize>(bytes: &[u8]) -> Result<[u8; N], RowError> {
    bytes.try_into().map_err(|_| RowError::Bytes)
}

/// Returns the size in bytes of a string offset in a row of this size.
pub fn offset_width(row: usize) -> usize {
    match row {
        0..=0xff => 1,
        0x100..=0xffff => 2,
        0x1_0000..=0xff_ffff => 3,
        _ => 4,
    }
}

/// The table of string offsets in a row.
struct StringOffsets<'a> {
    row: &'a Bytes,
    /// The start of the table within the row.
    position: usize,
    /// The size of each offset in bytes.
    width: usize,
    string_count: usize,
}

impl StringOffsets<'_> {
    /// Returns where a string starts, and thus where the previous one ends. The last string ends with the row.
    fn start_offset(&self, string_index: usize) -> Result<usize, RowError> {
        if string_index == self.string_count {
            return Ok(self.row.len());
        }

        let position = self.position + string_index * self.width;
        let offset = match *self.row.get(position..position + self.width).ok_or(RowError::Bytes)? {
            [a] => a.into(),
            [a, b] => u16::from_le_bytes([a, b]).into(),
            // Only three-byte offsets are big-endian.
            [a, b, c] => u32::from_be_bytes([0, a, b, c]) as usize,
            [a, b, c, d] => u32::from_le_bytes([a, b, c, d]) as usize,
            _ => return Err(RowError::Bytes),
        };
        Ok(offset)
    }

    fn text(&self, text: usize) -> Result<Bytes, RowError> {
        let begin = self.start_offset(text)?;
        let end = self.start_offset(text + 1)?;
        if begin < self.position + self.string_count * self.width
            || begin > end
            || end > self.row.len()
        {
            return Err(RowError::Bytes);
        }
        Ok(self.row.slice(begin..end))
    }
}

/// Converts a stored date to days since 1970.
fn days(date: u32) -> Option<i32> {
    let year = (date >> 16) as i32 + 1900;
    let month = (date >> 8 & 0xff) + 1;
    let day = date & 0xff;
    Some(NaiveDate::from_ymd_opt(year, month, day)?.to_epoch_days())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates() {
        let date =
            |year: u32, month: u32, day: u32| days((year - 1900) << 16 | (month - 1) << 8 | day);
        assert_eq!(date(1970, 1, 1), Some(0));
        assert_eq!(date(2024, 2, 29), Some(19_782));
        assert_eq!(date(1900, 1, 1), Some(-25_567));
        assert_eq!(date(9999, 12, 31), Some(2_932_896));
        for (year, month, day) in
            [(2023, 2, 29), (1900, 2, 29), (2023, 13, 1), (2023, 4, 31), (2023, 1, 0)]
        {
            assert_eq!(date(year, month, day), None, "{year}-{month}-{day}");
        }
    }
}
