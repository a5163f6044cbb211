//! Writes the rows of an index as one run, for a flush or a merge.
//!
//! Dead rows are omitted. Expired rows are kept unless they have been trimmed, because only the log can remove them
//! (R42).

use std::io::{self, Write};
use std::ops::Range;

use stela_runs::{DiskAccess, RunWriter};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::error::ReadError;
use super::key_rows::{KeyRows, KeyWalk, Span};
use super::values::{ValueFiles, ValueReader};
use crate::memtable::list::RowPointer;
use crate::memtable::table::Memtable;
use crate::snapshot::Layer;

/// The number of memtable rows whose values are prefetched together.
const PREFETCHED_ROWS: usize = 4096;

/// Writes the live rows of a memtable, if any, and of neighboring runs to `sink`.
pub(crate) fn write_run(
    sink: &mut dyn Write,
    table: &Table,
    level: Level,
    memtable: Option<(&Memtable, &ValueFiles)>,
    layers: &[Layer],
) -> io::Result<()> {
    let mut writer =
        RunWriter::new(sink, table.columns.iter().map(|column| column.kind).collect(), level)?;
    let keys = || memtable.into_iter().flat_map(|(memtable, _)| memtable.iter_from(b""));
    let mut walk = KeyWalk::new(keys(), layers, (0, &[]), DiskAccess::Wait)?;

    let no_files = ValueFiles::default();
    let mut memtable_rows = MemtableRows {
        values: memtable.map_or(&no_files, |(_, files)| files).reader().with_read_ahead(),
        upcoming: keys().flat_map(|(_, list)| list.iter_from(0)),
        batch: Vec::new(),
        written_rows: 0,
    };

    while walk.advance()? {
        let rows = walk.rows();
        writer.start_key(rows.key())?;

        while let Some(span) = rows.next_span(usize::MAX.into())? {
            match span {
                Span::Memtable(_, positions) => memtable_rows.copy(positions.len(), &mut writer)?,
                Span::Run(run, range) => copy_run_rows(rows, run, range, &mut writer)?,
            }
        }
    }
    writer.finish().map(drop)
}

/// Copies a range of rows of a run, one block at a time.
fn copy_run_rows(
    rows: &mut KeyRows<'_>,
    run: usize,
    mut range: Range<u64>,
    writer: &mut RunWriter<impl Write>,
) -> io::Result<()> {
    while !range.is_empty() {
        let block_rows = rows.read_run_rows(run, range.clone())?;
        range.start += block_rows.len() as u64;
        for (ts, value) in block_rows {
            writer.push(ts, value)?;
        }
    }
    Ok(())
}

/// The rows of a memtable, in the order in which the walk yields them. Their values are scattered, so they are read
/// ahead across keys.
struct MemtableRows<'a, I> {
    values: ValueReader<'a>,
    /// The rows after `batch`.
    upcoming: I,
    batch: Vec<RowPointer>,
    /// The number of rows of `batch` that have been written.
    written_rows: usize,
}

impl<I: Iterator<Item = RowPointer>> MemtableRows<'_, I> {
    /// Copies the next `count` rows.
    fn copy(&mut self, mut count: usize, writer: &mut RunWriter<impl Write>) -> io::Result<()> {
        while count > 0 {
            if self.written_rows == self.batch.len() {
                self.batch.clear();
                self.batch.extend(self.upcoming.by_ref().take(PREFETCHED_ROWS));
                self.written_rows = 0;
                debug_assert!(!self.batch.is_empty(), "the walk must yield each row only once");
            }

            let outcome = self.values.with_batch(&self.batch[self.written_rows..], count, |rows| {
                for (ts, value) in rows {
                    writer.push(*ts, value)?;
                }
                io::Result::Ok(rows.len())
            });
            let write_outcome = outcome.map_err(ReadError::from)?;
            let copied_rows = write_outcome?;
            self.written_rows += copied_rows;
            count -= copied_rows;
        }
        Ok(())
    }
}
