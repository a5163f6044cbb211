//! Reads the blocks of runs by column. Only the selected columns are decoded, and none if the summaries suffice.

use std::ops::Range;

use stela_query::{Aggregator, BatchColumn, ColumnBatch, Condition};
use stela_runs::{DecodedColumn, DiskAccess};
use stela_types::schema::{Column, ColumnType};

use super::strings::StringCodes;
use super::{Added, STATE_COPIES};
use crate::read::block_filter::BlockFilter;
use crate::rows::error::{ReadError, ReadFailure, ReadMemory};
use crate::rows::key_rows::KeyRows;
use crate::snapshot::Layer;

#[cfg(test)]
thread_local! {
    /// The number of blocks whose columns this thread has decoded.
    pub(crate) static DECODED_BLOCKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The block of a run that was decoded last.
#[derive(Default)]
pub(crate) struct DecodedBlock {
    pub(crate) rows: Range<u64>,
    /// Whether `batch` has the columns. Otherwise it has only the times, and the rows must be decoded as a whole.
    pub(crate) has_columns: bool,
    pub(crate) batch: ColumnBatch,
    /// One entry for each column of `batch`.
    codes: Vec<StringCodes>,
}

/// Reads the runs of an index for one page.
pub(crate) struct RunColumns<'a> {
    layers: &'a [Layer],
    /// Whether each column is decoded, up to the last one that is.
    mask: &'a [bool],
    columns: &'a [Column],
    filter: Option<BlockFilter<'a>>,
    pub(crate) runs: KeyRows<'a>,
    blocks: Vec<DecodedBlock>,
    decoded: DecodedColumn<'a>,
    /// The bytes of blocks and of their strings that have been read, but not reported yet.
    pub(crate) bytes: usize,
}

impl<'a> RunColumns<'a> {
    pub(crate) fn new(
        layers: &'a [Layer],
        mask: &'a [bool],
        columns: &'a [Column],
        condition: Option<&'a Condition>,
    ) -> Self {
        Self {
            layers,
            mask,
            columns,
            filter: condition.map(|condition| BlockFilter::new(condition, columns)),
            runs: KeyRows::new(&[], None, layers, DiskAccess::Wait),
            blocks: layers.iter().map(|_| DecodedBlock::default()).collect(),
            decoded: DecodedColumn::default(),
            bytes: 0,
        }
    }

    /// Returns the time of a row, without decoding any column.
    #[inline]
    pub(crate) fn time_of(&mut self, run: usize, row: u64) -> Result<u64, ReadError> {
        self.runs.read_run(run, |reader| reader.time_of(row))
    }

    /// Skips the leading rows of a non-empty range that are in one block, if the filter excludes that block. Returns
    /// the first row that was not skipped.
    #[inline]
    pub(crate) fn skip_excluded(&mut self, run: usize, rows: Range<u64>) -> Result<u64, ReadError> {
        let Some(filter) = &mut self.filter else { return Ok(rows.start) };
        if !filter.excludes_block(&mut self.runs, run, rows.start)? {
            return Ok(rows.start);
        }

        self.runs.read_run(run, |reader| {
            let block = reader.block_of(rows.start)?;
            let end = rows.end.min(block.rows().end);
            self.bytes += block.stored_bytes() * (end - rows.start) as usize / block.times().len();
            Ok(end)
        })
    }

    /// Adds the leading rows of a non-empty range that are in one block.
    #[inline]
    pub(super) fn add(
        &mut self,
        aggregator: &mut Aggregator<'_>,
        run: usize,
        rows: Range<u64>,
        memory: &dyn ReadMemory,
    ) -> Result<Added, ReadFailure> {
        if !self.blocks[run].rows.contains(&rows.start) {
            let mut end = self.skip_excluded(run, rows.clone())?;
            if end == rows.start {
                end = self.add_summaries(aggregator, run, rows.clone(), memory)?;
            }
            if end > rows.start {
                let last_ts = self.time_of(run, end - 1)?;
                return Ok(self.report((end - rows.start) as usize, last_ts));
            }
        }

        let block = self.block_of(run, rows.start)?;
        if !block.has_columns {
            let rows: Vec<_> = self.runs.read_run_rows(run, rows)?.collect();
            return Added::by_adding(aggregator, &rows, memory);
        }

        let Range { start: first, end } = block.rows;
        let rows = (rows.start - first) as usize..(rows.end.min(end) - first) as usize;
        let count = rows.len();
        let last_ts = block.batch.times[rows.end - 1];

        memory.ensure(STATE_COPIES * aggregator.max_bytes_after_columns(&block.batch, count))?;
        aggregator.add_columns(&mut block.batch, rows);
        Ok(self.report(count, last_ts))
    }

    fn report(&mut self, rows: usize, last_ts: u64) -> Added {
        Added { rows, bytes: std::mem::take(&mut self.bytes), last_ts, outcome: Ok(()) }
    }

    /// Adds the first block of a range by its summaries, if possible. Returns the first row that was not added.
    fn add_summaries(
        &mut self,
        aggregator: &mut Aggregator<'_>,
        run: usize,
        rows: Range<u64>,
        memory: &dyn ReadMemory,
    ) -> Result<u64, ReadFailure> {
        // A range has no dead or expired rows, so the summaries apply if it covers the entire block.
        let (block_rows, key) = self.runs.read_run(run, |reader| {
            reader.block_of(rows.start).map(|block| (block.rows(), block.key_of_row(0)))
        })?;
        if block_rows.start < rows.start || block_rows.end > rows.end {
            return Ok(rows.start);
        }

        // The key is the only string that a summary can have.
        memory.ensure(STATE_COPIES * aggregator.max_bytes_after_summaries(key.len()))?;
        let end = self.runs.read_run(run, |reader| {
            let block = reader.block_of(rows.start)?;
            let count = block.times().len();
            let times = block.time_range();
            let stored_bytes = block.stored_bytes();

            let summary_of = |column: usize| reader.summary(column, self.columns.get(column)?.kind);
            if !aggregator.add_summaries(count, &times, &summary_of) {
                return Ok(rows.start);
            }
            self.bytes += stored_bytes;
            Ok(block_rows.end)
        })?;
        Ok(end)
    }

    /// Returns the decoded block of a run that contains `row`.
    #[inline]
    pub(crate) fn block_of(
        &mut self,
        run: usize,
        row: u64,
    ) -> Result<&mut DecodedBlock, ReadError> {
        if !self.blocks[run].rows.contains(&row) {
            self.decode(run, row)?;
        }
        Ok(&mut self.blocks[run])
    }

    /// Decodes the block of a run that contains `row`.
    fn decode(&mut self, run: usize, row: u64) -> Result<(), ReadError> {
        #[cfg(test)]
        DECODED_BLOCKS.set(DECODED_BLOCKS.get() + 1);

        let Self { layers, mask, columns, runs, blocks, decoded, bytes, .. } = self;
        let target = &mut blocks[run];
        let types = layers[run].run().column_types();
        target.batch.reset(mask.len());
        target.codes.resize_with(mask.len(), StringCodes::default);

        runs.read_run(run, |reader| {
            let block = reader.block_of(row)?;
            target.batch.times.extend_from_slice(block.times());
            target.batch.is_newest_first = block.has_one_key();
            target.rows = block.rows();
            target.has_columns = block.has_columns() || mask.is_empty();
            *bytes += block.stored_bytes();

            // A column with another stored type or with invalid UTF-8 makes the block fall back to entire rows.
            for (i, column) in target.batch.columns.iter_mut().enumerate().filter(|(i, _)| mask[*i])
            {
                let kind = columns[i].kind;
                target.has_columns &= types.get(i).is_none_or(|stored| *stored == kind);
                if target.has_columns {
                    reader.read_column(row, i, decoded)?;
                    copy_nulls(decoded, column);
                    if kind == ColumnType::Varchar {
                        target.has_columns = target.codes[i].translate(reader, decoded, column)?;
                        // Compressed strings can be far longer than their block.
                        if !decoded.uses_dictionary() {
                            *bytes += column.string_bytes();
                        }
                    } else {
                        copy_numbers(decoded, kind, column);
                    }
                }
            }
            Ok(())
        })
    }
}

fn copy_nulls(decoded: &DecodedColumn<'_>, column: &mut BatchColumn) {
    if decoded.has_nulls() {
        column.nulls.extend((0..decoded.values().len()).map(|row| decoded.is_null(row)));
    }
}

/// Copies the values of a numeric column, and widens the bits of each `f32` to those of an `f64`.
fn copy_numbers(decoded: &DecodedColumn<'_>, kind: ColumnType, column: &mut BatchColumn) {
    column.values.extend_from_slice(decoded.values());
    if kind == ColumnType::Float {
        for value in &mut column.values {
            *value = f64::from(f32::from_bits(*value as u32)).to_bits();
        }
    }
}
