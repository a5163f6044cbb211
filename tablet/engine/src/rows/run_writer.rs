//! Writes the rows of an index as one run, for a flush or a merge.
//!
//! Dead rows are omitted. Expired rows are kept unless they have been trimmed, because only the log can remove them (R42).

use std::io::{self, Write};

use stela_runs::{DiskAccess, RunWriter};
use stela_types::schema::Table;

use super::error::ReadError;
use super::key_rows::{KeyWalk, Span};
use super::values::ValueFiles;
use crate::memtable::list::RowPointer;
use crate::memtable::table::Memtable;
use crate::snapshot::Layer;

/// The number of memtable rows whose values are prefetched together.
const PREFETCHED_ROWS: usize = 4096;

/// Writes the live rows of a memtable, if any, and of neighboring runs to `sink`.
pub(crate) fn write_run(
    sink: &mut dyn Write,
    table: &Table,
    memtable: Option<(&Memtable, &ValueFiles)>,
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
