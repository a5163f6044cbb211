//! Encodes a block.

use std::io;

use stela_types::schema::ColumnType;

use super::staged::range_of;
use super::summary::{ColumnHeader, MIN_SUMMARIZED_ROWS};
use super::{
    ALL_NULL, DECIMALS, DICTIONARY, HAS_NULLS, INTEGERS, KEY, MAX_BLOCK_ROWS, ROW_FORMAT, STRINGS,
    StagedRows, TIME, field_width, is_set, precision,
};
use crate::codec::decimals::DecimalEncoder;
use crate::codec::input::{Input, put_varint};
use crate::codec::integers::IntegerEncoder;
use crate::codec::packed::put_packed;
use crate::codec::strings::{StoredStrings, StringEncoder};
use crate::dictionary::DictionaryBuilder;

/// The fields of one column, split from the rows.
#[derive(Default)]
struct SplitColumn {
    /// The values that are not null. A string is its start in the staged values, shifted left by 32, plus its length.
    values: Vec<u64>,
    nulls: [u8; MAX_BLOCK_ROWS / 8],
}

/// Encodes the blocks of one run, and collects its dictionaries.
pub(crate) struct BlockEncoder {
    types: Vec<ColumnType>,
    writes_summaries: bool,
    pub(crate) dictionaries: DictionaryBuilder,
    columns: Vec<SplitColumn>,
    column_counts: Vec<u64>,
    integers: IntegerEncoder,
    decimals: DecimalEncoder,
    strings: StringEncoder,
    codes: Vec<u64>,
    body: Vec<u8>,
}

fn put_ends(out: &mut Vec<u8>, ends: &[usize]) {
    put_packed(out, &ends.iter().map(|end| *end as u64).collect::<Vec<_>>());
}

impl BlockEncoder {
    pub(crate) fn new(types: Vec<ColumnType>, writes_summaries: bool) -> io::Result<Self> {
        Ok(Self {
            dictionaries: DictionaryBuilder::new(types.len()),
            columns: types.iter().map(|_| SplitColumn::default()).collect(),
            types,
            writes_summaries,
            column_counts: Vec::new(),
            integers: IntegerEncoder::default(),
            decimals: DecimalEncoder::default(),
            strings: StringEncoder::new()?,
            codes: Vec::new(),
            body: Vec::new(),
        })
    }

    /// Appends a block without its checksum. Returns the total of the strings that are stored inside it.
    pub(crate) fn put(
        &mut self,
        out: &mut Vec<u8>,
        rows: &StagedRows,
    ) -> io::Result<StoredStrings> {
        out.extend([(rows.rows() - 1) as u8, (rows.keys() - 1) as u8]);
        put_ends(out, &rows.row_ends);
        put_ends(out, &rows.key_ends);
        out.extend_from_slice(&rows.key_bytes);
        self.integers.put(out, &rows.times, &rows.row_ends);

        // Rows that cannot be split are stored as opaque strings.
        let Some(columns) = self.split(rows) else {
            put_varint(out, 0);
            return self.strings.put(out, (0..rows.rows()).map(|row| rows.value(row)));
        };

        put_varint(out, columns as u64);
        put_packed(out, &self.column_counts);

        // The ends of the columns precede them in the block, so the columns go through a buffer.
        let mut ends = Vec::with_capacity(columns);
        let mut total = StoredStrings::default();
        self.body.clear();
        for column in 0..columns {
            let stored = self.put_column(column, rows)?;
            total.bytes += stored.bytes;
            total.is_compressed |= stored.is_compressed;
            ends.push(self.body.len());
        }

        put_ends(out, &ends);
        out.extend_from_slice(&self.body);
        if self.writes_summaries && rows.rows() >= MIN_SUMMARIZED_ROWS {
            self.put_summaries(out, &ends, rows.rows());
        }
        Ok(total)
    }

    /// Appends the summaries of the columns in `body`, unless none of them has one.
    fn put_summaries(&self, out: &mut Vec<u8>, column_ends: &[usize], rows: usize) {
        let mut summaries = Vec::new();
        let mut summary_ends = Vec::with_capacity(column_ends.len());
        for (index, column) in self.columns[..column_ends.len()].iter().enumerate() {
            let encoded = &self.body[range_of(column_ends, index)];
            if let Some(header) = ColumnHeader::parse(encoded, self.types[index], rows) {
                header.put_summary(&mut summaries, &column.values);
            }
            summary_ends.push(summaries.len());
        }

        if !summaries.is_empty() {
            put_ends(out, &summary_ends);
            out.extend_from_slice(&summaries);
        }
    }

    /// Splits the rows into columns. Returns the highest column count of any row, or `None` if the block is opaque.
    fn split(&mut self, rows: &StagedRows) -> Option<usize> {
        self.column_counts.clear();
        for column in &mut self.columns {
            column.values.clear();
            column.nulls.fill(0);
        }

        for row in 0..rows.rows() {
            // A row is split only if its columns can reproduce it byte for byte.
            let mut input = Input(rows.value(row));
            let [ROW_FORMAT, low, high] = *input.take(3)? else { return None };
            let count = usize::from(u16::from_le_bytes([low, high]));
            let nulls = input.take(count.div_ceil(8))?;
            let has_stray_bits = (count..nulls.len() * 8).any(|bit| is_set(nulls, bit));
            if count == 0 || count > self.types.len() || has_stray_bits {
                return None;
            }

            for (index, (column, kind)) in self.columns.iter_mut().zip(&self.types).enumerate() {
                if index >= count || is_set(nulls, index) {
                    column.nulls[row / 8] |= 1 << (row % 8);
                } else {
                    column.values.push(take_field(&mut input, *kind, rows.value_ends[row])?);
                }
            }

            if !input.0.is_empty() {
                return None;
            }
            self.column_counts.push(count as u64);
        }

        self.column_counts.iter().max().map(|count| *count as usize)
    }

    /// Appends one column to `body`. Returns the total of the strings that are stored inside it.
    fn put_column(&mut self, index: usize, rows: &StagedRows) -> io::Result<StoredStrings> {
        let Self { types, columns, dictionaries, integers, decimals, strings, codes, body, .. } =
            self;
        let SplitColumn { values, nulls } = &columns[index];
        if values.is_empty() {
            body.push(ALL_NULL);
            return Ok(StoredStrings::default());
        }

        let has_nulls = values.len() < rows.rows();
        let single_segment = [values.len()];
        let segment_ends = if has_nulls { &single_segment[..] } else { &rows.row_ends };
        let put_header = |body: &mut Vec<u8>, encoding: u8| {
            if has_nulls {
                body.push(encoding | HAS_NULLS);
                body.extend_from_slice(&nulls[..rows.rows().div_ceil(8)]);
            } else {
                body.push(encoding);
            }
        };

        // The first encoding that fits is used, starting with those that store no values.
        if types[index] == ColumnType::Varchar {
            let string = |value: &u64| staged_string(rows, *value);
            let equals_key = |key: usize| {
                let key_values = &values[range_of(&rows.row_ends, key)];
                key_values.iter().all(|value| string(value) == rows.key(key))
            };
            if !has_nulls && (0..rows.keys()).all(equals_key) {
                put_header(body, KEY);
            } else if dictionaries.encode(index, values.iter().map(string), codes) {
                put_header(body, DICTIONARY);
                integers.put(body, codes, segment_ends);
            } else {
                put_header(body, STRINGS);
                return strings.put(body, values.iter().map(string));
            }
        } else if *values == rows.times {
            put_header(body, TIME);
        } else if precision(types[index])
            .is_some_and(|precision| decimals.convert(precision, values))
        {
            put_header(body, DECIMALS);
            decimals.put(body, integers, segment_ends);
        } else {
            put_header(body, INTEGERS);
            integers.put(body, values, segment_ends);
        }
        Ok(StoredStrings::default())
    }
}

/// Returns the string that a value of a [`SplitColumn`] refers to.
#[inline]
fn staged_string(rows: &StagedRows, value: u64) -> &[u8] {
    let start = (value >> 32) as usize;
    let len = value as u32 as usize;
    &rows.value_bytes[start..][..len]
}

/// Reads the next field of a row that ends at `row_end` in the staged values.
#[inline]
fn take_field(input: &mut Input<'_>, kind: ColumnType, row_end: usize) -> Option<u64> {
    let number: i64 = match field_width(kind) {
        Some(1) => input.byte()?.into(),
        Some(2) => i16::from_le_bytes(*input.take(2)?.first_chunk()?).into(),
        Some(4) => i32::from_le_bytes(*input.take(4)?.first_chunk()?).into(),
        Some(_) => i64::from_le_bytes(*input.take(8)?.first_chunk()?),
        None => {
            let len = u32::from_le_bytes(*input.take(4)?.first_chunk()?);
            let start = row_end - input.0.len();
            input.take(len as usize)?;
            return Some((start as u64) << 32 | u64::from(len));
        }
    };
    Some(number.cast_unsigned())
}
