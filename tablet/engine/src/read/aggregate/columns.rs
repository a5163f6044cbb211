//! Feeds the rows of runs to an aggregator, decoding only the columns that the query reads.

use std::ops::Range;

use stela_query::{Aggregator, BatchColumn, ColumnBatch, Query};
use stela_runs::{DecodedColumn, DiskAccess};
use stela_types::schema::{Column, ColumnType};

use super::strings::StringCodes;
use super::{Added, STATE_COPIES};
use crate::rows::error::{ReadError, ReadFailure, ReadMemory};
use crate::rows::key_rows::KeyRows;
use crate::snapshot::Layer;

/// The block of a run that was decoded last.
#[derive(Default)]
struct DecodedBlock {
    rows: Range<u64>,
    /// Whether `batch` has the columns. Otherwise it has only the times, and the rows must be decoded as a whole.
    has_columns: bool,
    batch: ColumnBatch,
    /// One entry for each column of `batch`.
    codes: Vec<StringCodes>,
}

/// Reads the runs of an index for one page of a query.
pub(super) struct RunFeed<'a> {
    layers: &'a [Layer],
    query: &'a Query,
    columns: &'a [Column],
    runs: KeyRows<'a>,
    blocks: Vec<DecodedBlock>,
    decoded: DecodedColumn<'a>,
    /// The stored bytes that have been decoded but not reported yet.
    bytes: usize,
}

impl<'a> RunFeed<'a> {
    pub(super) fn new(layers: &'a [Layer], query: &'a Query, columns: &'a [Column]) -> Self {
        let runs = KeyRows::new(&[], None, layers, DiskAccess::Wait);
        let blocks = layers.iter().map(|_| DecodedBlock::default()).collect();
        Self { layers, query, columns, runs, blocks, decoded: DecodedColumn::default(), bytes: 0 }
    }

    #[inline]
    pub(super) fn time_of(&mut self, run: usize, row: u64) -> Result<u64, ReadError> {
        let block = self.block_of(run, row)?;
        Ok(block.batch.times[(row - block.rows.start) as usize])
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
        Ok(Added { rows: count, bytes: std::mem::take(&mut self.bytes), last_ts, outcome: Ok(()) })
    }

    #[inline]
    fn block_of(&mut self, run: usize, row: u64) -> Result<&mut DecodedBlock, ReadError> {
        if !self.blocks[run].rows.contains(&row) {
            self.decode(run, row)?;
        }
        Ok(&mut self.blocks[run])
    }

    /// Decodes the block of a run that contains `row`.
    fn decode(&mut self, run: usize, row: u64) -> Result<(), ReadError> {
        let Self { layers, query, columns, runs, blocks, decoded, bytes } = self;
        let target = &mut blocks[run];
        let mask = query.column_mask();
        let types = layers[run].run().column_types();
        target.batch.reset(mask.len());
        target.codes.resize_with(mask.len(), StringCodes::default);

        runs.read_run(run, |reader| {
            let block = reader.block_of(row)?;
            target.batch.times.extend_from_slice(block.times());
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
