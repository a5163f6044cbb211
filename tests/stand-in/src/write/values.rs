//! Encodes rows and keys in OpenMLDB's format.

use stela_openmldb::rows::{Value, offset_width};
use stela_openmldb::survey::{Column, DataType};

/// Returns the key of a row in the index over the columns `names`.
pub(super) fn key(columns: &[Column], names: &[String], row: &[Value]) -> Vec<u8> {
    let mut key = Vec::new();
    for (i, name) in names.iter().enumerate() {
        if i > 0 {
            key.push(b'|');
        }

        let column = columns.iter().position(|column| column.name == *name);
        match column.and_then(|column| row.get(column)).unwrap_or(&Value::Null) {
            Value::Null => key.extend(b"!N@U#L$L%"),
            Value::Text(text) if text.is_empty() => key.extend(b"!@#$%"),
            Value::Text(text) => key.extend_from_slice(text),
            Value::Bool(value) => key.extend(value.to_string().bytes()),
            Value::SmallInt(value) => key.extend(value.to_string().bytes()),
            Value::Int(value) => key.extend(value.to_string().bytes()),
            Value::BigInt(value) | Value::Timestamp(value) => key.extend(value.to_string().bytes()),
            Value::Date(value) => key.extend(encode_date(*value).to_string().bytes()),
            Value::Float(value) => key.extend(value.to_string().bytes()),
            Value::Double(value) => key.extend(value.to_string().bytes()),
        }
    }
    key
}

/// Encodes a row with the first schema version.
pub(super) fn encode(columns: &[Column], values: &[Value]) -> Vec<u8> {
    // The header holds two versions and the size, which is filled in last. The bitmap of nulls follows it.
    let mut row = vec![1, 1, 0, 0, 0, 0];
    let nulls = row.len();
    row.resize(nulls + values.len().div_ceil(8), 0xff);

    let mut strings = Vec::new();
    for (i, (column, value)) in columns.iter().zip(values).enumerate() {
        if *value != Value::Null {
            row[nulls + i / 8] &= !(1 << (i % 8));
        }
        match value {
            Value::Null => match column.kind {
                DataType::Bool => row.push(0),
                DataType::SmallInt => row.extend([0; 2]),
                DataType::Int | DataType::Float | DataType::Date => row.extend([0; 4]),
                DataType::BigInt | DataType::Double | DataType::Timestamp => row.extend([0; 8]),
                DataType::Text | DataType::Other(_) => strings.push(&[][..]),
            },
            Value::Text(text) => strings.push(text),
            Value::Bool(value) => row.push((*value).into()),
            Value::SmallInt(value) => row.extend(value.to_le_bytes()),
            Value::Int(value) => row.extend(value.to_le_bytes()),
            Value::BigInt(value) | Value::Timestamp(value) => row.extend(value.to_le_bytes()),
            Value::Float(value) => row.extend(value.to_le_bytes()),
            Value::Double(value) => row.extend(value.to_le_bytes()),
            Value::Date(value) => row.extend(encode_date(*value).to_le_bytes()),
        }
    }

    // The width of a string offset depends on the size of the row, which includes the offsets.
    let length: usize = strings.iter().map(|text| text.len()).sum();
    let size = |width: usize| row.len() + strings.len() * width + length;
    let width = (1..4).find(|&width| offset_width(size(width)) == width).unwrap_or(4);
    let size = size(width) as u32;

    // Only three-byte offsets are big-endian.
    let mut start = row.len() + strings.len() * width;
    for text in &strings {
        let offset = (start as u32).to_le_bytes();
        if width == 3 {
            row.extend(offset[..3].iter().rev());
        } else {
            row.extend(&offset[..width]);
        }
        start += text.len();
    }
    for text in &strings {
        row.extend_from_slice(text);
    }

    row[2..6].copy_from_slice(&size.to_le_bytes());
    row
}

/// Converts days since the Unix epoch to OpenMLDB's date encoding, using Howard Hinnant's `civil_from_days`.
fn encode_date(days: i32) -> u32 {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let day_of_era = days.rem_euclid(146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;

    // The algorithm's years start in March, and OpenMLDB counts months from 0.
    let year = year_of_era + era * 400 + i32::from(month >= 10);
    let month = (month + 2) % 12;
    ((year - 1900) << 16 | month << 8 | day).cast_unsigned()
}
