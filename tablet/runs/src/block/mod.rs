//! Blocks, which hold up to 256 rows, either of several keys or of a part of one key.
//!
//! ```text
//! block:    rows - 1 u8 | keys - 1 u8 | packed end row of each key | packed end byte of each key | the keys
//!           | times (integers) | columns (varint) | body | checksum
//! body:     if `columns` is 0: the values (strings)
//!           otherwise: packed column count of each row | packed end byte of each column | each column
//!           | optional summaries
//! column:   encoding u8, plus 128 if a null bitmap follows | the values that are not null
//! ```
//!
//! A block is *opaque*, with 0 columns, if the table has no schema or any row is not a well-formed row of it. A column
//! that was added after a row was written is null in that row.
//!
//! Delta encoding restarts at each *segment*, which is normally the rows of one key. In a column with nulls, all stored
//! values form a single segment.
//!
//! | Encoding | Values |
//! |---|---|
//! | 0 | None, because every row is null |
//! | 1 | Integers, or the bits of floating-point numbers |
//! | 2 | Decimals |
//! | 3 | None, because each value equals the row's time |
//! | 4 | None, because each value equals the row's key |
//! | 5 | Integers that are codes in the column's dictionary |
//! | 6 | Strings |
//!
//! From level 5 on, a block with many rows stores a [`summary`] of each numeric column.

mod column;
mod decode;
mod encode;
#[cfg(test)]
pub(crate) mod encodings;
mod rows;
mod staged;
mod summary;

use stela_types::schema::ColumnType;

pub use self::column::DecodedColumn;
pub use self::decode::Block;
pub(crate) use self::encode::BlockEncoder;
pub use self::rows::RowBuffer;
pub(crate) use self::staged::StagedRows;
use crate::codec::decimals::Precision;

pub(crate) const MAX_BLOCK_ROWS: usize = 256;

const ALL_NULL: u8 = 0;
const INTEGERS: u8 = 1;
const DECIMALS: u8 = 2;
const TIME: u8 = 3;
const KEY: u8 = 4;
const DICTIONARY: u8 = 5;
const STRINGS: u8 = 6;
const HAS_NULLS: u8 = 128;

/// The first byte of the rows that are split into columns. See [`stela_types::row`].
const ROW_FORMAT: u8 = 2;

/// Returns the size of a field in a row, or `None` for a string.
#[inline]
fn field_width(kind: ColumnType) -> Option<usize> {
    match kind {
        ColumnType::Bool => Some(1),
        ColumnType::SmallInt => Some(2),
        ColumnType::Int | ColumnType::Date | ColumnType::Float => Some(4),
        ColumnType::BigInt | ColumnType::Timestamp | ColumnType::Double => Some(8),
        ColumnType::Varchar => None,
    }
}

fn precision(kind: ColumnType) -> Option<Precision> {
    match kind {
        ColumnType::Float => Some(Precision::Single),
        ColumnType::Double => Some(Precision::Double),
        _ => None,
    }
}

#[inline]
fn is_set(bitmap: &[u8], index: usize) -> bool {
    bitmap.get(index / 8).is_some_and(|byte| byte >> (index % 8) & 1 == 1)
}
