//! Decodes one column of a block.

use std::ops::Range;

use stela_types::schema::ColumnType;

use super::{
    ALL_NULL, Block, DECIMALS, DICTIONARY, HAS_NULLS, INTEGERS, KEY, STRINGS, TIME, is_set,
    precision,
};
use crate::RunError;
use crate::codec::decimals::read_decimals;
use crate::codec::input::Input;
use crate::codec::integers::read_integers;
use crate::codec::strings::Strings;
use crate::dictionary::Dictionaries;

/// The values of one column of a block. It keeps its buffers when it is reused.
#[derive(Default)]
pub struct DecodedColumn<'a> {
    index: usize,
    encoding: u8,
    values: Vec<u64>,
    /// The null bitmap, which is empty if no row or every row is null.
    nulls: &'a [u8],
    strings: Strings<'a>,
}

/// Counts the rows before `row` that are not null.
fn values_before(nulls: &[u8], row: usize) -> usize {
    let in_full_bytes: u32 = nulls.iter().take(row / 8).map(|byte| byte.count_ones()).sum();
    let mask = (1u8 << (row % 8)) - 1;
    let in_last_byte = nulls.get(row / 8).map_or(0, |byte| (*byte & mask).count_ones());
    row - (in_full_bytes + in_last_byte) as usize
}

impl<'a> DecodedColumn<'a> {
    /// Decodes at least the rows in `row_range` of the column with this index and type.
    pub(crate) fn decode(
        &mut self,
        block: &Block<'a>,
        index: usize,
        kind: ColumnType,
        row_range: Range<usize>,
    ) -> Option<()> {
        self.index = index;
        self.encoding = ALL_NULL;
        self.nulls = &[];

        // A column that was added after the block was written is null in every row.
        let mut tag = ALL_NULL;
        let mut input = Input(&[]);
        if index < block.columns {
            input = Input(block.body.get(block.column_ends.range(index).start..)?);
            tag = input.byte()?;
        }
        if tag == ALL_NULL {
            self.values.clear();
            return Some(());
        }

        let rows = block.times().len();
        self.encoding = tag & !HAS_NULLS;
        self.values.resize(rows, 0);
        if tag & HAS_NULLS == 0 {
            return self.decode_values(&mut input, block, kind, &block.row_ends, row_range);
        }

        // Nulls are not stored, and the other values form a single segment.
        self.nulls = input.take(rows.div_ceil(8))?;
        let count = values_before(self.nulls, rows);
        if count == 0 || matches!(self.encoding, TIME | KEY) {
            return None;
        }
        let stored =
            values_before(self.nulls, row_range.start)..values_before(self.nulls, row_range.end);
        self.decode_values(&mut input, block, kind, &[count], stored.clone())?;

        // Moving the values to their rows from the back overwrites none that is still needed.
        let rows_with_values = row_range.rev().filter(|row| !is_set(self.nulls, *row));
        for (row, position) in rows_with_values.zip(stored.rev()) {
            self.values[row] = self.values[position];
        }
        Some(())
    }

    /// Decodes the values that are not null into the start of `values`.
    fn decode_values(
        &mut self,
        input: &mut Input<'a>,
        block: &Block<'a>,
        kind: ColumnType,
        segment_ends: &[usize],
        row_range: Range<usize>,
    ) -> Option<()> {
        let out = &mut self.values[..*segment_ends.last()?];
        match (self.encoding, kind == ColumnType::Varchar) {
            (INTEGERS, false) | (DICTIONARY, true) => {
                read_integers(input, segment_ends, row_range, out)?;
            }
            (DECIMALS, false) => {
                read_decimals(input, precision(kind)?, segment_ends, row_range, out)?
            }
            (TIME, false) => out[row_range.clone()].copy_from_slice(&block.times()[row_range]),
            (KEY, true) => {
                let first = block.row_ends.partition_point(|end| *end <= row_range.start);
                let keys = first..block.key_count();
                for key in keys.take_while(|key| block.rows_of_key(*key).start < row_range.end) {
                    out[block.rows_of_key(key)].fill(key as u64);
                }
            }
            (STRINGS, true) => {
                self.strings.read(input, out.len())?;
                for (value, code) in out.iter_mut().zip(0..) {
                    *value = code;
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the value of each row, or nothing if every row is null. Integers and the bits of an `f32` are
    /// sign-extended. A string is a code for [`RunReader::string`](crate::RunReader::string).
    #[inline]
    #[must_use]
    pub fn values(&self) -> &[u64] {
        &self.values
    }

    /// Returns whether the strings are in the run's dictionary, so that a code means the same in each such block.
    #[inline]
    #[must_use]
    pub fn uses_dictionary(&self) -> bool {
        self.encoding == DICTIONARY
    }

    /// Returns whether any row is null.
    #[inline]
    #[must_use]
    pub fn has_nulls(&self) -> bool {
        self.values.is_empty() || !self.nulls.is_empty()
    }

    /// Returns whether a row is null, in which case its value is unspecified.
    #[inline]
    #[must_use]
    pub fn is_null(&self, row: usize) -> bool {
        self.values.is_empty() || is_set(self.nulls, row)
    }

    #[inline(always)]
    pub(crate) fn string<'s>(
        &'s self,
        block: &Block<'a>,
        dictionaries: &'s impl Dictionaries,
        code: u64,
    ) -> Result<&'s [u8], RunError> {
        match self.encoding {
            KEY => Ok(block.key(code as usize)),
            DICTIONARY => dictionaries.string(self.index, code),
            _ => self.strings.get(code as usize).ok_or_else(|| block.corrupt()),
        }
    }
}
