//! One column of a batch, in Apache Arrow's memory layout.

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::row::{Field, Value};
use stela_types::schema::ColumnType;
use stela_types::wire::Malformed;

pub(super) const OFFSET_BYTES: usize = size_of::<i32>();

/// The type of a column of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldType {
    /// The type of a table's column.
    Column(ColumnType),
    /// Arbitrary bytes: an encoded key, or a value of a schemaless table.
    Binary,
}

/// The way in which the values of a type are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Bitmap,
    /// Each value has this many bytes.
    Fixed(usize),
    /// The values are delimited by offsets.
    Variable,
}

impl FieldType {
    #[inline]
    pub(super) fn layout(self) -> Layout {
        let Self::Column(kind) = self else { return Layout::Variable };
        match kind {
            ColumnType::Bool => Layout::Bitmap,
            ColumnType::SmallInt => Layout::Fixed(2),
            ColumnType::Int | ColumnType::Date | ColumnType::Float => Layout::Fixed(4),
            ColumnType::BigInt | ColumnType::Timestamp | ColumnType::Double => Layout::Fixed(8),
            ColumnType::Varchar => Layout::Variable,
        }
    }
}

/// The buffers of an Arrow array. They are little endian and not aligned, and bitmaps start at the lowest bit.
///
/// The methods may panic if the row does not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColumnBuffers {
    /// The type of the values.
    pub kind: FieldType,
    /// A bitmap of the rows that are not null. It is empty if no row is null.
    pub validity: Bytes,
    /// For strings and binary values, a 32-bit 0 and then the offset in `values` at which each row ends.
    pub offsets: Bytes,
    /// One number or bit for each row, including nulls, or the concatenated strings.
    pub values: Bytes,
}

impl ColumnBuffers {
    /// Returns whether a row is null.
    #[inline]
    #[must_use]
    pub fn is_null(&self, row: usize) -> bool {
        !self.validity.is_empty() && !is_set(&self.validity, row)
    }

    /// Returns the bytes of a row in a string or binary column.
    #[inline]
    #[must_use]
    pub fn bytes(&self, row: usize) -> &[u8] {
        &self.values[self.offset(row)..self.offset(row + 1)]
    }

    /// Returns the value of a row without copying it. A binary column yields null: use [`bytes`](Self::bytes) for it.
    #[inline]
    #[must_use]
    pub fn field(&self, row: usize) -> Field<'_> {
        let FieldType::Column(kind) = self.kind else { return Field::Null };
        if self.is_null(row) {
            return Field::Null;
        }

        let values = &self.values[..];
        match kind {
            ColumnType::Bool => Field::Bool(is_set(values, row)),
            ColumnType::SmallInt => Field::Whole(i16::from_le_bytes(element(values, row)).into()),
            ColumnType::Int | ColumnType::Date => {
                Field::Whole(i32::from_le_bytes(element(values, row)).into())
            }
            ColumnType::BigInt | ColumnType::Timestamp => {
                Field::Whole(i64::from_le_bytes(element(values, row)))
            }
            ColumnType::Float => Field::Real(f32::from_le_bytes(element(values, row)).into()),
            ColumnType::Double => Field::Real(f64::from_le_bytes(element(values, row))),
            ColumnType::Varchar => {
                std::str::from_utf8(self.bytes(row)).map_or(Field::Null, Field::Text)
            }
        }
    }

    /// Like [`field`](Self::field), but returns an owned value.
    #[must_use]
    pub fn value(&self, row: usize) -> Value {
        let FieldType::Column(kind) = self.kind else { return Value::Null };
        self.field(row).value(kind).unwrap_or(Value::Null)
    }

    #[inline]
    fn offset(&self, number: usize) -> usize {
        u32::from_le_bytes(element(&self.offsets, number)) as usize
    }

    /// Decodes a column, and checks that each of its rows can be read.
    pub(super) fn from_wire(
        message: pb::ColumnBuffers,
        kind: FieldType,
        rows: u32,
    ) -> Result<Self, Malformed> {
        let pb::ColumnBuffers { validity, offsets, values } = message;
        let mut column = Self { kind, validity, offsets, values };
        let rows = rows as usize;

        let non_null_rows = match column.validity.len() {
            0 => rows,
            bytes if bytes == rows.div_ceil(8) => set_bits(&column.validity, rows).count(),
            _ => return Err(Malformed("columns")),
        };
        let has_values = match kind.layout() {
            Layout::Bitmap => column.values.len() == rows.div_ceil(8),
            Layout::Fixed(width) => column.values.len() == non_null_rows.saturating_mul(width),
            Layout::Variable => column.has_valid_offsets(non_null_rows),
        };
        if !has_values {
            return Err(Malformed("columns"));
        }

        if non_null_rows < rows {
            column.insert_nulls(rows);
        }
        Ok(column)
    }

    /// Inserts the slots that Arrow requires for nulls. A message omits them, because a column may be mostly null.
    fn insert_nulls(&mut self, rows: usize) {
        match self.kind.layout() {
            Layout::Bitmap => {}
            Layout::Fixed(width) => {
                let mut values = vec![0; rows * width];
                for (row, value) in set_bits(&self.validity, rows).zip(self.values.chunks(width)) {
                    values[row * width..][..width].copy_from_slice(value);
                }
                self.values = values.into();
            }
            Layout::Variable => {
                let mut offsets = vec![[0; OFFSET_BYTES]; rows + 1];
                let mut non_null_rows = 0;
                for (row, end) in offsets[1..].iter_mut().enumerate() {
                    non_null_rows += usize::from(is_set(&self.validity, row));
                    *end = element(&self.offsets, non_null_rows);
                }
                self.offsets = offsets.into_flattened().into();
            }
        }
    }

    /// Returns whether the offsets divide all of `values` into this many rows, which for strings must be valid UTF-8.
    fn has_valid_offsets(&self, rows: usize) -> bool {
        let offsets = || (0..rows).map(|row| self.offset(row + 1));
        let divides_values = self.offsets.len()
            == rows.saturating_add(1).saturating_mul(OFFSET_BYTES)
            && self.offset(0) == 0
            && self.offset(rows) == self.values.len()
            && offsets().is_sorted();

        let splits_characters = |text: &str| offsets().any(|offset| !text.is_char_boundary(offset));
        let is_text =
            || std::str::from_utf8(&self.values).is_ok_and(|text| !splits_characters(text));
        divides_values && (self.kind == FieldType::Binary || is_text())
    }
}

#[inline]
fn is_set(bitmap: &[u8], row: usize) -> bool {
    (bitmap[row / 8] >> (row % 8)) & 1 == 1
}

/// Returns the rows whose bits are set.
fn set_bits(bitmap: &[u8], rows: usize) -> impl Iterator<Item = usize> {
    (0..rows).filter(move |row| is_set(bitmap, *row))
}

#[inline]
fn element<const WIDTH: usize>(buffer: &[u8], number: usize) -> [u8; WIDTH] {
    buffer.as_chunks::<WIDTH>().0[number]
}
