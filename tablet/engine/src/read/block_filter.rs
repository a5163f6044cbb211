//! Finds the blocks of runs whose summaries show that no row matches a filter.
//!
//! A summary also covers dead and expired rows. These can only keep a block from being skipped.

use std::ops::Range;

use stela_query::{Condition, RowFilter};
use stela_types::schema::Column;

use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, is_in_run, run_and_row};

/// Skipped rows do not count towards the size of a page, but their blocks are verified. A read of rows therefore skips
/// no more once it has tested blocks of this total size, so that its page fills up.
const MAX_TESTED_BYTES: usize = 16 << 20;

/// The block of a run that was tested last.
#[derive(Clone, Default)]
struct TestedBlock {
    rows: Range<u64>,
    is_excluded: bool,
}

/// Tests a filter against the blocks of an index.
pub(crate) struct BlockFilter<'a> {
    condition: &'a Condition,
    columns: &'a [Column],
    /// One entry for each run, up to the last one that was read.
    tested: Vec<TestedBlock>,
    tested_bytes: usize,
}

impl<'a> BlockFilter<'a> {
    pub(crate) fn new(condition: &'a Condition, columns: &'a [Column]) -> Self {
        Self { condition, columns, tested: Vec::new(), tested_bytes: 0 }
    }

    pub(crate) fn of(filter: &'a RowFilter) -> Self {
        Self::new(filter.condition(), filter.table_columns())
    }

    /// Returns whether no row matches in the block of a run that contains `row`.
    #[inline]
    pub(crate) fn excludes_block(
        &mut self,
        runs: &mut KeyRows<'_>,
        run: usize,
        row: u64,
    ) -> Result<bool, ReadError> {
        if self.tested.len() <= run {
            self.tested.resize(run + 1, TestedBlock::default());
        }

        if !self.tested[run].rows.contains(&row) {
            self.tested[run] = runs.read_run(run, |reader| {
                let block = reader.block_of(row)?;
                let rows = block.rows();
                self.tested_bytes += block.stored_bytes();

                let summary_of =
                    |column: usize| reader.summary(column, self.columns.get(column)?.kind);
                let is_excluded = self.condition.holds_in_block(&summary_of) == Some(false);
                Ok(TestedBlock { rows, is_excluded })
            })?;
        }
        Ok(self.tested[run].is_excluded)
    }

    /// Returns whether the row at a pointer's position is known not to match.
    #[inline]
    pub(crate) fn excludes(
        &mut self,
        runs: &mut KeyRows<'_>,
        position: u64,
    ) -> Result<bool, ReadError> {
        if !is_in_run(position) || self.tested_bytes > MAX_TESTED_BYTES {
            return Ok(false);
        }
        let (run, row) = run_and_row(position);
        self.excludes_block(runs, run, row)
    }
}
