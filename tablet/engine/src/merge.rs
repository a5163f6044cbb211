//! Merges runs.

use std::io::{self, Write};
use std::sync::Arc;

use stela_runs::{DeadRows, DiskAccess};
use stela_types::schema::Table;

use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyWalk, Span};
use crate::rows::run_writer::write_run;
use crate::snapshot::Layer;

/// Writes the live rows of neighboring runs as one run.
///
/// # Errors
/// Fails on an I/O error, or if rows cannot be [read](ReadError::is_cause_of).
pub fn merge_runs(sink: &mut dyn Write, table: &Table, layers: &[Layer]) -> io::Result<()> {
    write_run(sink, table, None, layers)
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
