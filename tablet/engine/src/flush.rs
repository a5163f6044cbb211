//! Writes runs: from a memtable in a flush, and from other runs in a merge. Both omit dead rows. They keep expired
//! ones, which only the log can remove (R42), unless these have been trimmed (see `trim`).

use std::io::{self, Write};
use std::sync::Arc;

use stela_runs::{DeadRows, DiskAccess, RunWriter};
use stela_storage::log::Log;
use stela_types::schema::Table;

use crate::memtable::list::RowPointer;
use crate::memtable::table::Index;
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyWalk, Span};
use crate::rows::values::ValueFiles;
use crate::snapshot::{IndexRuns, Layer, RunFile};
use crate::store::Store;
use crate::store::key_count::count_new_keys;

/// The number of memtable rows whose values are prefetched together.
const PREFETCHED_ROWS: usize = 4096;

/// Writes one run, whose content `fill` produces, and opens it.
pub type CreateRun<'a> =
    dyn FnMut(&mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<RunFile> + 'a;

impl Store {
    /// Writes each memtable to a new run, and returns the resulting runs of each index. Runs without live rows are
    /// dropped. The newest runs are merged into the new one as long as they total at most `max_merged_bytes`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if rows cannot be [read](ReadError::is_cause_of).
    pub fn flush(
        &self,
        log: &Log,
        max_merged_bytes: u64,
        create_run: &mut CreateRun<'_>,
    ) -> io::Result<Vec<IndexRuns>> {
        let flush_index = |(memtable, runs): (&Index, &IndexRuns)| {
            let mut layers = runs.layers().to_vec();
            layers.retain(|layer| layer.live_rows() > 0);
            if memtable.rows() == 0 {
                return Ok(IndexRuns::new(layers, runs.keys));
            }
            let new_keys = count_new_keys(memtable.iter_from(b"").map(|(key, _)| key), runs)?;
            let mut bytes = 0;
            let fits = |layer: &&Layer| {
                bytes += layer.file.file().bytes();
                bytes <= max_merged_bytes
            };
            let merged = layers.iter().take_while(fits).count();
            let points = memtable.iter_from(b"").flat_map(|(_, list)| list.iter_from(0));
            let values = ValueFiles::new(log, self.snapshot.as_ref(), points.map(|p| p.position));
            let file = create_run(&mut |sink| {
                write_run(sink, &self.table, Some((memtable, &values)), &layers[..merged])
            })?;
            layers.splice(..merged, [Layer::new(file)]);
            Ok(IndexRuns::new(layers, runs.keys + new_keys))
        };
        self.indexes.iter().zip(&self.runs).map(flush_index).collect()
    }

    /// Empties the memtables and continues with `runs`, which a [flush](Self::flush) of this store has just returned.
    pub fn adopt_flushed_runs(&mut self, runs: Vec<IndexRuns>) {
        self.indexes.fill_with(Index::default);
        self.runs = runs;
        self.same_time_rows = None;
    }
}

/// Writes the live rows of neighboring runs as one run.
///
/// # Errors
/// Fails on an I/O error, or if rows cannot be [read](ReadError::is_cause_of).
pub fn merge_runs(sink: &mut dyn Write, table: &Table, layers: &[Layer]) -> io::Result<()> {
    write_run(sink, table, None, layers)
}

fn write_run(
    sink: &mut dyn Write,
    table: &Table,
    memtable: Option<(&Index, &ValueFiles)>,
    layers: &[Layer],
) -> io::Result<()> {
    let mut writer = RunWriter::new(sink, table.columns.iter().map(|c| c.kind).collect())?;
    let keys = || memtable.into_iter().flat_map(|(memtable, _)| memtable.iter_from(b""));
    let mut walk = KeyWalk::new(keys(), layers, (0, &[]), DiskAccess::Wait)?;
    let no_files = ValueFiles::default();
    let mut values = memtable.map_or(&no_files, |(_, files)| files).reader().with_read_ahead();
    // The walk yields the memtable's rows in this same order. Their values are scattered, so they are read ahead.
    let mut upcoming = keys().flat_map(|(_, list)| list.iter_from(0));
    let (mut points, mut next) = (Vec::<RowPointer>::new(), 0);
    while walk.advance()? {
        let rows = walk.rows();
        writer.start_key(rows.key())?;
        while let Some(span) = rows.next_span(usize::MAX.into())? {
            let mut left = span.rows();
            while left > 0 {
                left -= match &span {
                    Span::Run(run, range) => {
                        let mut read =
                            rows.read_run_rows(*run, range.end - left as u64..range.end)?;
                        let count = read.len();
                        read.try_for_each(|(ts, value)| writer.push(ts, value)).map(|()| count)?
                    }
                    Span::Memtable(..) => {
                        if next == points.len() {
                            points.clear();
                            points.extend(upcoming.by_ref().take(PREFETCHED_ROWS));
                            next = 0;
                        }
                        let written = values.with_batch(&points[next..], left, |batch| {
                            let pushed = batch.iter().try_for_each(|(ts, v)| writer.push(*ts, v));
                            pushed.map(|()| batch.len())
                        });
                        let count = written.map_err(ReadError::from)??;
                        next += count;
                        count
                    }
                };
            }
        }
    }
    writer.finish().map(drop)
}

/// Returns the dead rows of a merged run: those that have died since the merge read its inputs. `read` are the inputs as
/// the merge saw them, and `current` the same runs now.
///
/// # Errors
/// Fails if a run is corrupt.
pub fn rows_removed_during_merge(
    read: &[Layer],
    current: &[Layer],
) -> Result<Arc<DeadRows>, ReadError> {
    let mut missing: u64 = read.iter().zip(current).map(|(a, b)| b.dead.len() - a.dead.len()).sum();
    let mut dead = DeadRows::default();
    if missing == 0 {
        return Ok(Arc::new(dead));
    }
    // Repeating the merge's walk reproduces its row numbers, without decoding any value.
    let mut walk = KeyWalk::new(std::iter::empty(), read, (0, &[]), DiskAccess::Wait)?;
    let mut first = 0;
    while missing > 0 && walk.advance()? {
        while let Some(Span::Run(run, rows)) = walk.rows().next_span(usize::MAX.into())? {
            let (now, mut start) = (&current[run].dead, rows.start);
            while start < rows.end {
                let from = now.first_dead(start..rows.end);
                start = now.first_live(from..rows.end);
                missing -= dead.insert(first + (from - rows.start)..first + (start - rows.start));
            }
            first += rows.end - rows.start;
        }
    }
    Ok(Arc::new(dead))
}
