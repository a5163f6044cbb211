//! The binary encoding of rows.
//!
//! ```text
//! format u8 = 2 | number of columns n u16 | null bitmap ceil(n/8) | each non-null column in order
//! bool 1, smallint 2, int and date 4, bigint and timestamp 8, float 4, double 8 bytes, little endian;
//! varchar: length u32, bytes
//! ```
//! Columns are only ever appended. A column that was added after a row was written reads as null. If a row was written
//! with a newer table definition, only the known columns are decoded.
//!
//! Rows of format 1 (`1 | schema version u8 | null bitmap | columns`) do not record their number of columns. The
//! decoder tries the table's number first, and then smaller ones until the bytes fit.
//!
//! Decoding never panics, whatever the input.

mod value;

pub use self::value::{Field, Value};
use crate::schema::{Column, ColumnType};

const FORMAT: u8 = 2;
/// The legacy format, which does not record the number of columns.
const LEGACY_FORMAT: u8 = 1;
/// The size of the format and the number of columns.
const HEADER_BYTES: usize = 3;

/// The reason why a value cannot be parsed, or a row cannot be encoded or decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RowError {
    /// The string is not a valid value for the column's type.
    #[error("'{text}' is not a {kind} (column {column}){}", text_remedy(text, *kind))]
    Text {
        /// The rejected string.
        text: String,
        /// The column's type.
        kind: ColumnType,
        /// The column's name.
        column: String,
    },
    /// The value of this `NOT NULL` column is null.
    #[error("column {0} may not be null")]
    Null(String),
    /// The number of values differs from the number of columns.
    #[error("{got} values for {want} columns")]
    Count {
        /// The number of values.
        got: usize,
        /// The number of columns.
        want: usize,
    },
    /// The value of this column has the wrong type.
    #[error("the value for column {0} has the wrong type")]
    Kind(String),
    /// The bytes are not a valid row of this table.
    #[error("invalid value")]
    Bytes,
    /// The row is in this unknown format, which a newer version wrote.
    #[error("row format {0} requires a newer version of Stela")]
    Newer(u8),
}

/// Returns the remedy for a string that looks like a valid value.
fn text_remedy(text: &str, kind: ColumnType) -> &'static str {
    if kind == ColumnType::Date && crate::date::has_short_year(text) {
        ": start with a year of four digits, as in 2026-02-03"
    } else {
        ""
    }
}

/// Encodes a row from one value per column.
///
/// # Errors
/// [`RowError::Count`], [`RowError::Null`], [`RowError::Kind`].
pub fn encode(columns: &[Column], values: &[Value]) -> Result<Vec<u8>, RowError> {
    let value_bytes: usize = values.iter().map(Value::encoded_len).sum();
    let mut out = Vec::with_capacity(HEADER_BYTES + values.len().div_ceil(8) + value_bytes);
    encode_into(columns, values, &mut out).map(|()| out)
}

/// Like [`encode`], but appends the row to `out`. After an error, `out` may end with a part of the row.
///
/// # Errors
/// See [`encode`].
pub fn encode_into(
    columns: &[Column],
    values: &[Value],
    out: &mut Vec<u8>,
) -> Result<(), RowError> {
    if columns.len() != values.len() {
        return Err(RowError::Count { got: values.len(), want: columns.len() });
    }
    let count = u16::try_from(columns.len())
        .map_err(|_| RowError::Count { got: values.len(), want: usize::from(u16::MAX) })?;

    // The null bitmap starts empty, and its bits are set as the values are written.
    out.push(FORMAT);
    out.extend_from_slice(&count.to_le_bytes());
    let bitmap_start = out.len();
    out.resize(bitmap_start + columns.len().div_ceil(8), 0);

    for (position, (column, value)) in columns.iter().zip(values).enumerate() {
        if value.kind().is_some_and(|kind| kind != column.kind) {
            return Err(RowError::Kind(column.name.clone()));
        }
        match value {
            Value::Null if column.not_null => return Err(RowError::Null(column.name.clone())),
            Value::Null => out[bitmap_start + position / 8] |= 1 << (position % 8),
            Value::Bool(value) => out.push(u8::from(*value)),
            Value::SmallInt(value) => out.extend_from_slice(&value.to_le_bytes()),
            Value::Int(value) | Value::Date(value) => out.extend_from_slice(&value.to_le_bytes()),
            Value::BigInt(value) | Value::Timestamp(value) => {
                out.extend_from_slice(&value.to_le_bytes())
            }
            Value::Float(value) => out.extend_from_slice(&value.to_le_bytes()),
            Value::Double(value) => out.extend_from_slice(&value.to_le_bytes()),
            Value::Varchar(value) => {
                out.extend_from_slice(
                    &u32::try_from(value.len()).map_err(|_| RowError::Bytes)?.to_le_bytes(),
                );
                out.extend(value.as_bytes());
            }
        }
    }
    Ok(())
}

/// Returns the number of columns that the table had when the row was written, or `None` if the row does not record it.
#[must_use]
pub fn columns_of(row: &[u8]) -> Option<usize> {
    match row {
        [FORMAT, low, high, ..] => Some(u16::from_le_bytes([*low, *high]).into()),
        _ => None,
    }
}

/// The values of a row, whatever number of columns its table had when it was written.
#[derive(PartialEq, Eq, Hash, Debug)]
pub enum Content<'a> {
    /// The positions of the columns that are not null, and their encoded values.
    Columns(Vec<usize>, &'a [u8]),
    /// A row that does not record its number of columns.
    Legacy(&'a [u8]),
}

impl<'a> Content<'a> {
    /// Returns the content of an encoded row.
    #[must_use]
    pub fn of(row: &'a [u8]) -> Self {
        let Some((count, nulls, values)) = split(row) else { return Self::Legacy(row) };
        let is_present = |position: &usize| nulls[position / 8] & (1 << (position % 8)) == 0;
        Self::Columns((0..count).filter(is_present).collect(), values)
    }
}

/// Returns the number of columns, the null bitmap and the values of a row in the current format.
#[inline]
pub(crate) fn split(row: &[u8]) -> Option<(usize, &[u8], &[u8])> {
    let count = columns_of(row)?;
    let (nulls, values) = row[HEADER_BYTES..].split_at_checked(count.div_ceil(8))?;
    Some((count, nulls, values))
}

/// Decodes a row into one value per column. Columns that were added after it was written are null.
///
/// # Errors
/// [`RowError::Bytes`], [`RowError::Newer`].
pub fn decode(columns: &[Column], bytes: &[u8]) -> Result<Vec<Value>, RowError> {
    let mut values = Vec::with_capacity(columns.len());
    decode_with(columns, bytes, |column, field| {
        values.push(field.value(column.kind).ok_or(RowError::Bytes)?);
        Ok(())
    })?;
    Ok(values)
}

/// Validates a row like [`decode`], but passes each column and its field to `visit` instead of copying them.
///
/// # Errors
/// [`RowError::Bytes`], [`RowError::Newer`], or the error of `visit`.
#[inline]
pub fn decode_with<'a>(
    columns: &[Column],
    bytes: &'a [u8],
    visit: impl FnMut(&Column, Field<'a>) -> Result<(), RowError>,
) -> Result<(), RowError> {
    let mut rest = bytes;
    let [format, next] = array(&mut rest)?;
    let count = match format {
        FORMAT => {
            let [high] = array(&mut rest)?;
            u16::from_le_bytes([next, high]).into()
        }
        LEGACY_FORMAT => legacy_column_count(columns, rest).ok_or(RowError::Bytes)?,
        newer if newer > FORMAT => return Err(RowError::Newer(newer)),
        _ => return Err(RowError::Bytes),
    };
    decode_columns(columns, count, rest, visit)
}

/// Infers the number of columns of a row in the legacy format.
fn legacy_column_count(columns: &[Column], rest: &[u8]) -> Option<usize> {
    // Try the highest number of columns first, which is correct unless columns were added after the row was written.
    let min_count = usize::from(!columns.is_empty());
    let fits = |count: &usize| decode_columns(columns, *count, rest, |_, _| Ok(())).is_ok();
    (min_count..=columns.len()).rev().find(fits)
}

/// Decodes a row that was written with `count` columns.
#[inline]
fn decode_columns<'a>(
    columns: &[Column],
    count: usize,
    mut rest: &'a [u8],
    mut visit: impl FnMut(&Column, Field<'a>) -> Result<(), RowError>,
) -> Result<(), RowError> {
    // The row may lack columns that were added later, but only if they can be null.
    let (stored_columns, added_columns) = columns.split_at(count.min(columns.len()));
    let lacks_all_columns = stored_columns.is_empty() && !columns.is_empty();
    if lacks_all_columns || added_columns.iter().any(|column| column.not_null) {
        return Err(RowError::Bytes);
    }

    // The unused bits of the null bitmap must be zero.
    let nulls = take(&mut rest, count.div_ceil(8))?;
    let padding_bits = count.div_ceil(8) * 8 - count;
    if nulls.last().is_some_and(|last| u32::from(*last) >> (8 - padding_bits) != 0) {
        return Err(RowError::Bytes);
    }

    for (position, column) in stored_columns.iter().enumerate() {
        visit(column, read_field(column.kind, is_null(nulls, position), &mut rest)?)?;
    }

    // Unknown columns may hold any bytes, so they cannot be checked.
    if count <= columns.len() && !rest.is_empty() {
        return Err(RowError::Bytes);
    }
    added_columns.iter().try_for_each(|column| visit(column, Field::Null))
}

#[inline]
pub(crate) fn is_null(nulls: &[u8], position: usize) -> bool {
    nulls[position / 8] >> (position % 8) & 1 == 1
}

/// Decodes the next field of a row and advances `rest` past it.
#[inline(always)]
fn read_field<'a>(
    kind: ColumnType,
    is_null: bool,
    rest: &mut &'a [u8],
) -> Result<Field<'a>, RowError> {
    if is_null {
        return Ok(Field::Null);
    }

    Ok(match kind {
        ColumnType::Bool => Field::Bool(take(rest, 1)? != [0]),
        ColumnType::SmallInt => Field::Whole(i16::from_le_bytes(array(rest)?).into()),
        ColumnType::Int | ColumnType::Date => Field::Whole(i32::from_le_bytes(array(rest)?).into()),
        ColumnType::BigInt | ColumnType::Timestamp => {
            Field::Whole(i64::from_le_bytes(array(rest)?))
        }
        ColumnType::Float => Field::Real(f32::from_le_bytes(array(rest)?).into()),
        ColumnType::Double => Field::Real(f64::from_le_bytes(array(rest)?)),
        ColumnType::Varchar => {
            Field::Text(std::str::from_utf8(take_string(rest)?).map_err(|_| RowError::Bytes)?)
        }
    })
}

/// Calls `visit` with each of the first `column_mask.len()` fields of a row, without copying them. The rest of the row
/// is not examined.
///
/// A string whose entry in `column_mask` is false is skipped and reported as null. Columns that were added after the
/// row was written are also null.
///
/// # Errors
/// [`RowError::Bytes`], [`RowError::Newer`].
#[inline]
pub fn first<'a>(
    columns: &[Column],
    column_mask: &[bool],
    bytes: &'a [u8],
    visit: impl FnMut(Field<'a>),
) -> Result<(), RowError> {
    visit_fields(columns, column_mask.iter().copied(), bytes, visit)
}

/// Implements [`first`] for a mask that need not be stored.
#[inline]
fn visit_fields<'a>(
    columns: &[Column],
    column_mask: impl Iterator<Item = bool>,
    bytes: &'a [u8],
    mut visit: impl FnMut(Field<'a>),
) -> Result<(), RowError> {
    let (count, mut rest) = match bytes {
        [FORMAT, low, high, rest @ ..] => (u16::from_le_bytes([*low, *high]).into(), rest),
        [LEGACY_FORMAT, _, rest @ ..] => {
            (legacy_column_count(columns, rest).ok_or(RowError::Bytes)?, rest)
        }
        [newer, _, _, ..] if *newer > FORMAT => return Err(RowError::Newer(*newer)),
        _ => return Err(RowError::Bytes),
    };

    let nulls = take(&mut rest, count.div_ceil(8))?;
    for (position, (column, is_selected)) in columns.iter().zip(column_mask).enumerate() {
        let is_null = position >= count || is_null(nulls, position);
        if column.kind == ColumnType::Varchar && !is_selected && !is_null {
            take_string(&mut rest)?;
            visit(Field::Null);
        } else {
            visit(read_field(column.kind, is_null, &mut rest)?);
        }
    }
    Ok(())
}

/// Extracts one column from many rows. The offsets that depend only on the schema are precomputed.
#[derive(Clone, Debug)]
pub struct Locator<'a> {
    columns: &'a [Column],
    position: usize,
    /// For each string column before the target column, the size of the fixed-width columns between the previous string
    /// and this one.
    bytes_before_strings: Vec<usize>,
    /// The size of the fixed-width columns between the last such string and the target column.
    bytes_before_column: usize,
}

/// The offset of a column in all rows that start with the same bytes, as the rows of one key usually do.
#[derive(Clone, Copy, Debug)]
pub struct KnownOffset {
    /// The bits of a row's first 16 bytes that determine the offset, and their values.
    mask: u128,
    prefix: u128,
    offset: usize,
}

impl KnownOffset {
    /// Returns the column's value, or `None` if the row starts differently.
    #[inline(always)]
    #[must_use]
    pub fn value<const BYTES: usize>(&self, row: &[u8]) -> Option<[u8; BYTES]> {
        if u128::from_le_bytes(*row.first_chunk()?) & self.mask != self.prefix {
            return None;
        }
        row.get(self.offset..)?.first_chunk().copied()
    }
}

/// Returns the encoded size of a value, or `None` for a string.
pub(crate) fn fixed_size(kind: ColumnType) -> Option<u8> {
    match kind {
        ColumnType::Varchar => None,
        ColumnType::Bool => Some(1),
        ColumnType::SmallInt => Some(2),
        ColumnType::Int | ColumnType::Date | ColumnType::Float => Some(4),
        ColumnType::BigInt | ColumnType::Timestamp | ColumnType::Double => Some(8),
    }
}

impl<'a> Locator<'a> {
    /// Creates a locator for the column at `position`, which must exist.
    #[must_use]
    pub fn new(columns: &'a [Column], position: usize) -> Self {
        let mut bytes_before_strings = Vec::new();
        let mut bytes = 0;
        for column in &columns[..position] {
            match fixed_size(column.kind) {
                Some(size) => bytes += usize::from(size),
                None => bytes_before_strings.push(std::mem::take(&mut bytes)),
            }
        }
        Self { columns, position, bytes_before_strings, bytes_before_column: bytes }
    }

    /// Returns the type of the column.
    #[inline]
    #[must_use]
    pub fn kind(&self) -> ColumnType {
        self.columns[self.position].kind
    }

    /// Returns the bytes of the row starting at the column's value. This fast path requires that the column and all
    /// earlier ones are present and not null. If it returns `None`, use [`field`](Self::field).
    #[inline(always)]
    #[must_use]
    pub fn bytes<'r>(&self, row: &'r [u8]) -> Option<&'r [u8]> {
        let [FORMAT, low, high, rest @ ..] = row else { return None };
        let count = usize::from(u16::from_le_bytes([*low, *high]));
        let (nulls, mut rest) = rest.split_at_checked(count.div_ceil(8))?;

        // A null takes no space, so it would invalidate the precomputed offsets. The shift drops later columns.
        let (last, earlier) = nulls.get(..=self.position / 8)?.split_last()?;
        if self.position >= count
            || last << (7 - self.position % 8) != 0
            || earlier.iter().any(|bits| *bits != 0)
        {
            return None;
        }

        for before in &self.bytes_before_strings {
            let (len, text) = rest.get(*before..)?.split_first_chunk()?;
            rest = text.get(u32::from_le_bytes(*len) as usize..)?;
        }
        rest.get(self.bytes_before_column..)
    }

    /// Returns the offset of the column in this row, if the row's first 16 bytes determine it.
    #[must_use]
    pub fn known_offset(&self, row: &[u8]) -> Option<KnownOffset> {
        let offset = row.len() - self.bytes(row)?.len();

        // The offset depends on everything up to the length of the last string before the column.
        let (_, _, mut rest) = split(row)?;
        let mut prefix_bytes = row.len() - rest.len();
        for before in &self.bytes_before_strings {
            rest = rest.get(*before..)?;
            prefix_bytes = row.len() - rest.len() + size_of::<u32>();
            take_string(&mut rest).ok()?;
        }

        let mask = u128::MAX >> (8 * size_of::<u128>().checked_sub(prefix_bytes)?);
        Some(KnownOffset { mask, prefix: u128::from_le_bytes(*row.first_chunk()?) & mask, offset })
    }

    /// Returns the value of the column, with the same result as [`first`].
    ///
    /// # Errors
    /// [`RowError::Bytes`], [`RowError::Newer`].
    #[inline]
    pub fn field<'r>(&self, row: &'r [u8]) -> Result<Field<'r>, RowError> {
        match self.bytes(row) {
            Some(mut rest) => read_field(self.kind(), false, &mut rest),
            None => self.field_among_nulls(row),
        }
    }

    /// The slow path of [`field`](Self::field), which walks over all earlier columns.
    fn field_among_nulls<'r>(&self, row: &'r [u8]) -> Result<Field<'r>, RowError> {
        let mut last_field = Field::Null;
        let column_mask = (0..=self.position).map(|position| position == self.position);
        visit_fields(self.columns, column_mask, row, |field| last_field = field)?;
        Ok(last_field)
    }
}

#[inline]
fn take_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RowError> {
    let len = u32::from_le_bytes(array(rest)?) as usize;
    take(rest, len)
}

#[inline]
fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], RowError> {
    let Some(head) = rest.get(..len) else { return Err(RowError::Bytes) };
    *rest = &rest[len..];
    Ok(head)
}

#[inline]
fn array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], RowError> {
    let Some(head) = rest.first_chunk() else { return Err(RowError::Bytes) };
    *rest = &rest[N..];
    Ok(*head)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn columns() -> Vec<Column> {
        use ColumnType::*;
        [Bool, SmallInt, Int, BigInt, Float, Double, Varchar, Date, Timestamp, Varchar]
            .into_iter()
            .enumerate()
            .map(|(at, kind)| Column { name: format!("c{at}"), kind, not_null: false })
            .collect()
    }

    fn values() -> impl Strategy<Value = Vec<Value>> {
        let null = |s: BoxedStrategy<Value>| prop_oneof![1 => Just(Value::Null), 4 => s];
        (
            null(any::<bool>().prop_map(Value::Bool).boxed()),
            null(any::<i16>().prop_map(Value::SmallInt).boxed()),
            null(any::<i32>().prop_map(Value::Int).boxed()),
            null(any::<i64>().prop_map(Value::BigInt).boxed()),
            null((-1e9f32..1e9).prop_map(Value::Float).boxed()),
            null((-1e9f64..1e9).prop_map(Value::Double).boxed()),
            null(".{0,40}".prop_map(Value::Varchar).boxed()),
            null((0..40_000i32).prop_map(Value::Date).boxed()),
            null(any::<i64>().prop_map(Value::Timestamp).boxed()),
            null(".{0,40}".prop_map(Value::Varchar).boxed()),
        )
            .prop_map(|(a, b, c, d, e, f, g, h, i, j)| vec![a, b, c, d, e, f, g, h, i, j])
    }

    proptest! {
        #[test]
        fn rows_round_trip(values in values()) {
            let bytes = encode(&columns(), &values).unwrap();
            prop_assert_eq!(decode(&columns(), &bytes).unwrap(), values);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = decode(&columns(), &bytes);
        }

        #[test]
        fn truncated_row_is_rejected(values in values(), at in 0usize..1000) {
            let bytes = encode(&columns(), &values).unwrap();
            prop_assert!(decode(&columns(), &bytes[..at % bytes.len()]).is_err());
        }

        #[test]
        fn row_is_readable_with_older_and_newer_schemas(values in values(), count in 1usize..10) {
            let all = columns();
            let some = &columns()[..count];
            let mut padded = values[..count].to_vec();
            padded.resize(all.len(), Value::Null);
            prop_assert_eq!(decode(&all, &encode(some, &values[..count]).unwrap()).unwrap(), padded);
            prop_assert_eq!(decode(some, &encode(&all, &values).unwrap()).unwrap(), &values[..count]);
        }

        #[test]
        fn locator_agrees_with_decode(
            values in values(), written in 1usize..=10, cut in 0usize..200,
        ) {
            let all = columns();
            let bytes = encode(&all[..written], &values[..written]).unwrap();
            for (at, value) in decode(&all, &bytes).unwrap().iter().enumerate() {
                let column = Locator::new(&all, at);
                prop_assert_eq!(column.field(&bytes), Ok(value.into()));
                let is_plain = at < written && !values[..=at].contains(&Value::Null);
                prop_assert_eq!(column.bytes(&bytes).is_some(), is_plain);
                let short = &bytes[..cut.min(bytes.len())];
                prop_assert_eq!(column.field(short), column.field_among_nulls(short));
            }
        }

        #[test]
        fn first_fields_agree_with_decode(
            values in values(), written in 1usize..=10, number in 0usize..=10, old in any::<bool>(),
        ) {
            let all = columns();
            let mut bytes = encode(&all[..written], &values[..written]).unwrap();
            if old {
                bytes.splice(..3, [LEGACY_FORMAT, 1]);
            }

            // Rows in the legacy format can be ambiguous.
            if let Ok(decoded) = decode(&all, &bytes) {
                let mut fields = Vec::new();
                first(&all, &vec![true; number], &bytes, |field| fields.push(field)).unwrap();
                let expected: Vec<_> = decoded[..number].iter().map(Field::from).collect();
                prop_assert_eq!(&fields, &expected);
                let copies = fields.iter().zip(&all).map(|(field, column)| field.value(column.kind).unwrap());
                prop_assert_eq!(copies.collect::<Vec<_>>(), &decoded[..number]);
            }
        }

        #[test]
        fn visiting_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = first(&columns(), &[true; 10], &bytes, |_| {});
        }

        #[test]
        fn legacy_rows_without_a_column_count_are_decoded(values in values(), count in 1usize..=10) {
            let all = columns();
            let some = &columns()[..count];
            let counted = encode(some, &values[..count]).unwrap();
            let bytes: Vec<u8> = [LEGACY_FORMAT, 1].into_iter().chain(counted[3..].iter().copied()).collect();
            prop_assert_eq!(decode(some, &bytes).unwrap(), &values[..count]);
            // The row is unambiguous if both schemas have null bitmaps of the same length.
            let same = &all[..if count <= 8 { 8 } else { 10 }];
            let mut padded = values[..count].to_vec();
            padded.resize(same.len(), Value::Null);
            prop_assert_eq!(decode(same, &bytes).unwrap(), padded);
        }
    }

    #[test]
    fn missing_column_reads_as_null_only_if_nullable() {
        let mut columns = columns();
        let row = encode(&columns[..1], &[Value::Bool(true)]).unwrap();
        assert_eq!(decode(&columns[..2], &row), Ok(vec![Value::Bool(true), Value::Null]));
        columns[1].not_null = true;
        assert_eq!(decode(&columns[..2], &row), Err(RowError::Bytes));
        // A row without columns is invalid for a table that has columns.
        assert_eq!(decode(&columns[..1], &encode(&[], &[]).unwrap()), Err(RowError::Bytes));
        assert_eq!(decode(&columns[..1], &[3, 0, 0]), Err(RowError::Newer(3)));
    }

    /// Checks the test vectors that are published for clients in other languages.
    #[test]
    fn published_vectors() {
        #[derive(serde::Deserialize)]
        struct Vectors {
            partitions: Vec<Key>,
            rows: Vec<Row>,
        }
        #[derive(serde::Deserialize)]
        struct Key {
            key: String,
            of_8: u32,
            of_1000: u32,
        }
        #[derive(serde::Deserialize)]
        struct Row {
            columns: Vec<Typed>,
            bytes: String,
        }
        #[derive(serde::Deserialize)]
        struct Typed {
            r#type: String,
            value: serde_json::Value,
        }
        let vectors: Vectors = serde_json::from_str(include_str!("../../../vectors.json")).unwrap();
        assert!(vectors.partitions.len() > 5 && vectors.rows.len() > 3);
        for Key { key, of_8, of_1000 } in vectors.partitions {
            let of = |count| crate::route::partition_of(key.as_bytes(), count).0;
            assert_eq!((of(8), of(1000)), (of_8, of_1000), "{key}");
        }
        for Row { columns, bytes } in vectors.rows {
            let column = |typed: &Typed| Column {
                name: "c".into(),
                kind: ColumnType::parse(&typed.r#type).unwrap(),
                not_null: false,
            };
            let value = |typed: &Typed| match (&typed.value, column(typed)) {
                (serde_json::Value::String(text), _) => Value::Varchar(text.clone()),
                (serde_json::Value::Number(days), Column { kind: ColumnType::Date, .. }) => {
                    Value::Date(days.as_i64().unwrap().try_into().unwrap())
                }
                (value, column) => Value::parse(&value.to_string(), &column).unwrap(),
            };
            let schema: Vec<Column> = columns.iter().map(column).collect();
            let values: Vec<Value> = columns.iter().map(value).collect();
            let encoded = encode(&schema, &values).unwrap();
            assert_eq!(encoded.iter().map(|b| format!("{b:02x}")).collect::<String>(), bytes);
            assert_eq!(decode(&schema, &encoded), Ok(values));
        }
    }

    #[test]
    fn overflow_is_rejected_but_explicit_infinity_is_accepted() {
        let parse =
            |kind, text| Value::parse(text, &Column { name: "f".into(), kind, not_null: false });
        assert_eq!(parse(ColumnType::Double, "-inf"), Ok(Value::Double(f64::NEG_INFINITY)));
        assert!(parse(ColumnType::Double, "1e999").is_err());
        assert!(parse(ColumnType::Float, "1e39").is_err());
    }

    #[test]
    fn dates() {
        let column = Column { name: "d".into(), kind: ColumnType::Date, not_null: false };
        for text in ["1970-01-01", "2024-02-29", "1999-12-31", "0001-01-01"] {
            assert_eq!(Value::parse(text, &column).unwrap().text(), text);
        }
        assert_eq!(Value::parse("1970-01-02", &column).unwrap(), Value::Date(1));
        for text in ["2023-02-29", "2023-13-01", "x", "2023-1", ""] {
            assert!(Value::parse(text, &column).is_err(), "{text}");
        }

        let error = Value::parse("26-02-03", &column).unwrap_err().to_string();
        assert!(error.ends_with("a year of four digits, as in 2026-02-03"), "{error}");
    }
}
