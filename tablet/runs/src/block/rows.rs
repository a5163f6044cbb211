//! Reassembles the rows of a block from its columns.

use std::ops::Range;

use stela_types::schema::{ColumnType, limits};

use super::staged::range_of;
use super::{Block, DecodedColumn, ROW_FORMAT, field_width};
use crate::RunError;
use crate::codec::input::Input;
use crate::codec::strings::Strings;
use crate::dictionary::Dictionaries;

/// An upper bound on the rows of a block, which keeps a malformed block from exhausting the memory.
const MAX_DECODED_BYTES: usize = 2 * limits::REQUEST;
/// The format byte and the column count precede the null bitmap of a row.
const ROW_HEADER_BYTES: usize = 3;
/// The capacity that is reserved for each field of a single row.
const ESTIMATED_FIELD_BYTES: usize = 16;

/// The values of consecutive rows of one block. It keeps its buffers when it is reused.
#[derive(Default)]
pub struct RowBuffer<'a> {
    /// The numbers of the rows in the run.
    rows: Range<u64>,
    is_opaque: bool,
    opaque: Strings<'a>,
    bytes: Vec<u8>,
    ends: Vec<usize>,
    columns: Vec<DecodedColumn<'a>>,
}

impl<'a> RowBuffer<'a> {
    /// Decodes at least the rows in `row_range`, which are indexes in the block.
    pub(crate) fn decode(
        &mut self,
        block: &Block<'a>,
        types: &[ColumnType],
        dictionaries: &impl Dictionaries,
        row_range: Range<usize>,
    ) -> Result<(), RunError> {
        // The buffer offers no rows until decoding has succeeded.
        self.rows = 0..0;
        self.is_opaque = !block.has_columns();
        if self.is_opaque {
            let decoded = self.opaque.read(&mut Input(block.body), block.times().len());
            decoded.ok_or_else(|| block.corrupt())?;
            self.rows = block.rows();
            return Ok(());
        }

        let types = types.get(..block.columns).ok_or_else(|| block.corrupt())?;
        let is_single_row = row_range.len() == 1;
        if !is_single_row {
            self.columns.resize_with(types.len(), DecodedColumn::default);
            for (index, (column, kind)) in self.columns.iter_mut().zip(types).enumerate() {
                column
                    .decode(block, index, *kind, row_range.clone())
                    .ok_or_else(|| block.corrupt())?;
            }
        }

        self.bytes.clear();
        self.ends.clear();
        for row in row_range.clone() {
            if is_single_row {
                self.push_row::<true>(block, types, dictionaries, row)?;
            } else {
                self.push_row::<false>(block, types, dictionaries, row)?;
            }
            if self.bytes.len() > MAX_DECODED_BYTES {
                return Err(block.corrupt());
            }
            self.ends.push(self.bytes.len());
        }

        self.rows =
            block.first_row + row_range.start as u64..block.first_row + row_range.end as u64;
        Ok(())
    }

    /// Appends a row in the format in which it was written.
    ///
    /// The columns must have been decoded, unless the row `IS_SINGLE`. Its fields are then decoded one at a time into
    /// the same buffer, so that a wide row needs no allocation for each column.
    #[inline]
    fn push_row<const IS_SINGLE: bool>(
        &mut self,
        block: &Block<'a>,
        types: &[ColumnType],
        dictionaries: &impl Dictionaries,
        row: usize,
    ) -> Result<(), RunError> {
        let count = block.column_counts.get(row) as usize;
        let types = types.get(..count).ok_or_else(|| block.corrupt())?;
        if IS_SINGLE {
            self.bytes.reserve(ROW_HEADER_BYTES + count * ESTIMATED_FIELD_BYTES);
            if self.columns.is_empty() {
                self.columns.push(DecodedColumn::default());
            }
        }

        // The null bitmap starts empty, and its bits are set as the fields are appended.
        let bytes = &mut self.bytes;
        let [low, high] = (count as u16).to_le_bytes();
        bytes.extend_from_slice(&[ROW_FORMAT, low, high]);
        let nulls_start = bytes.len();
        bytes.extend(std::iter::repeat_n(0, count.div_ceil(8)));

        for (index, kind) in types.iter().enumerate() {
            let column = &mut self.columns[if IS_SINGLE { 0 } else { index }];
            if IS_SINGLE {
                column.decode(block, index, *kind, row..row + 1).ok_or_else(|| block.corrupt())?;
            }
            if column.is_null(row) {
                bytes[nulls_start + index / 8] |= 1 << (index % 8);
                continue;
            }

            let value = column.values()[row];
            if let Some(width) = field_width(*kind) {
                // A copy of a constant size is faster than one of the field's size.
                bytes.extend_from_slice(&value.to_le_bytes());
                bytes.truncate(bytes.len() - (8 - width));
            } else if bytes.len() <= MAX_DECODED_BYTES {
                // Strings beyond the size limit are skipped, and the caller then reports the block as corrupt.
                let string = column.string(block, dictionaries, value)?;
                bytes.extend_from_slice(&(string.len() as u32).to_le_bytes());
                bytes.extend_from_slice(string);
            }
        }
        Ok(())
    }

    /// Returns the value of a row by its number in the run, or `None` if the buffer does not have it.
    #[inline(always)]
    #[must_use]
    pub fn get(&self, row: u64) -> Option<&[u8]> {
        if !self.rows.contains(&row) {
            return None;
        }

        let index = (row - self.rows.start) as usize;
        if self.is_opaque {
            self.opaque.get(index)
        } else {
            Some(&self.bytes[range_of(&self.ends, index)])
        }
    }
}
