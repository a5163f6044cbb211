//! Decodes the keys and times of a block.

use std::ops::{Range, RangeInclusive};

use super::staged::range_of;
use crate::RunError;
use crate::codec::input::Input;
use crate::codec::integers::read_integers;
use crate::codec::packed::Packed;

/// A verified block, with its keys and times decoded. Row indexes count from the start of the block.
#[derive(Default)]
pub struct Block<'a> {
    /// The byte offset of the block in the run.
    pub(crate) offset: usize,
    /// The stored size in bytes.
    pub(crate) len: usize,
    /// The number of the block's first row in the run.
    pub(crate) first_row: u64,
    /// For each key, the index after its last row.
    pub(super) row_ends: Vec<usize>,
    /// For each key, the offset in `key_bytes` at which it ends.
    key_ends: Packed<'a>,
    /// The keys, concatenated.
    key_bytes: &'a [u8],
    /// The time of each row.
    times: Vec<u64>,
    /// The highest column count of any row, or 0 if the block is opaque.
    pub(super) columns: usize,
    /// The column count of each row. An opaque block does not use it.
    pub(super) column_counts: Packed<'a>,
    /// For each column, the offset in `body` at which it ends. An opaque block does not use it.
    pub(super) column_ends: Packed<'a>,
    /// The columns and their summaries, or the opaque values, followed by the checksum and padding.
    pub(super) body: &'a [u8],
}

impl<'a> Block<'a> {
    /// Replaces the content with the block at the start of `padded`, which must be followed by the padding that packed
    /// numbers need. Returns `None` if the block is malformed. The [module overview](super) shows the layout.
    pub(crate) fn parse(&mut self, padded: &'a [u8]) -> Option<()> {
        // A block is never empty, so both counts are stored minus one, which lets 256 fit into a byte.
        let mut input = Input(padded);
        let rows = usize::from(input.byte()?) + 1;
        let keys = usize::from(input.byte()?) + 1;

        // The decoders index by these ends, so every key must have rows, and the keys must cover all rows.
        let row_ends = Packed::read(&mut input, keys)?;
        self.row_ends.clear();
        self.row_ends.extend((0..keys).map(|key| row_ends.get(key) as usize));
        let ascends = self.row_ends.is_sorted_by(|earlier, later| earlier < later);
        if !ascends || self.row_ends[0] == 0 || self.row_ends[keys - 1] != rows {
            return None;
        }

        self.key_ends = Packed::read(&mut input, keys)?;
        self.key_bytes = input.take(self.key_ends.get(keys - 1) as usize)?;
        self.times.resize(rows, 0);
        read_integers(&mut input, &self.row_ends, 0..rows, &mut self.times)?;

        // The columns are only located here, and decoded on demand.
        self.columns = input.size().filter(|columns| *columns <= usize::from(u16::MAX))?;
        if self.columns > 0 {
            self.column_counts = Packed::read(&mut input, rows)?;
            self.column_ends = Packed::read(&mut input, self.columns)?;
        }
        self.body = input.0;
        Some(())
    }

    /// Returns the numbers of the block's rows in the run.
    #[inline]
    #[must_use]
    pub fn rows(&self) -> Range<u64> {
        self.first_row..self.first_row + self.times.len() as u64
    }

    /// Returns the time of each row.
    #[inline]
    #[must_use]
    pub fn times(&self) -> &[u64] {
        &self.times
    }

    /// Returns whether all rows have the same key, so that their times descend.
    #[inline]
    #[must_use]
    pub fn has_one_key(&self) -> bool {
        self.key_count() == 1
    }

    /// Returns the times of the oldest and the newest row.
    #[must_use]
    pub fn time_range(&self) -> RangeInclusive<u64> {
        let mut oldest = u64::MAX;
        let mut newest = 0;
        for key in 0..self.key_count() {
            let rows = self.rows_of_key(key);
            oldest = oldest.min(self.times[rows.end - 1]);
            newest = newest.max(self.times[rows.start]);
        }
        oldest..=newest
    }

    /// Returns whether the rows are split into columns, as opposed to being opaque values.
    #[must_use]
    pub fn has_columns(&self) -> bool {
        self.columns > 0
    }

    /// Returns the stored size in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.len
    }

    /// Returns the key of a row.
    #[must_use]
    pub fn key_of_row(&self, row: usize) -> &'a [u8] {
        self.key(self.row_ends.partition_point(|end| *end <= row))
    }

    #[inline]
    pub(crate) fn key_count(&self) -> usize {
        self.row_ends.len()
    }

    #[inline]
    pub(crate) fn key(&self, index: usize) -> &'a [u8] {
        self.key_bytes.get(self.key_ends.range(index)).unwrap_or_default()
    }

    #[inline]
    pub(crate) fn rows_of_key(&self, index: usize) -> Range<usize> {
        range_of(&self.row_ends, index)
    }

    pub(crate) fn corrupt(&self) -> RunError {
        RunError::corrupt("block", self.offset)
    }
}
