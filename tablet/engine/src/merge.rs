//! Merges neighboring runs of an index into one, which omits their dead rows.
//!
//! [`merge_runs`] writes the output while writes and flushes continue. A [`Splice`] then replaces the inputs with it in
//! the current runs, for a new manifest at the same offset.
//!
//! **Invariant**: a row that is removed from an input during the merge is dead in the output.

use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use stela_runs::{DeadRows, DiskAccess};
use stela_storage::fs::Disk;
use stela_types::level::Level;
use stela_types::schema::Table;

use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyWalk, Span};
use crate::rows::run_writer::write_run;
use crate::snapshot::{IndexRuns, Layer, RunFile, files};

/// Writes the live rows of neighboring runs as one run, in the format of `level`.
///
/// # Errors
/// Fails on an I/O error, or if rows cannot be [read](ReadError::is_cause_of).
pub fn merge_runs(
    sink: &mut dyn Write,
    table: &Table,
    level: Level,
    layers: &[Layer],
) -> io::Result<()> {
    write_run(sink, table, level, None, layers)
}

/// The planned replacement of a merge's inputs with its output.
pub struct Splice<'a> {
    /// The current runs of each index.
    runs: &'a [IndexRuns],
    index: usize,
    /// The positions of the inputs among the runs of that index.
    replaced: Range<usize>,
    /// The rows of the output that were removed during the merge.
    dead: Arc<DeadRows>,
}

impl<'a> Splice<'a> {
    /// Finds the `inputs` of a merge, of which there is at least one, among the current `runs`. Returns `None` if they
    /// have been replaced meanwhile, which makes the output obsolete.
    ///
    /// # Errors
    /// Fails if rows cannot be [read](ReadError::is_cause_of).
    pub fn plan(runs: &'a [IndexRuns], index: usize, inputs: &[Layer]) -> io::Result<Option<Self>> {
        assert!(!inputs.is_empty(), "a merge must have an input");

        let Some(layers) = runs.get(index).map(IndexRuns::layers) else { return Ok(None) };
        let are_inputs =
            |current: &[Layer]| current.iter().zip(inputs).all(|(a, b)| a.file.id() == b.file.id());
        let Some(start) = layers.windows(inputs.len()).position(are_inputs) else {
            return Ok(None);
        };

        let replaced = start..start + inputs.len();
        let dead = rows_removed_during_merge(inputs, &layers[replaced.clone()])?;
        Ok(Some(Self { runs, index, replaced, dead }))
    }

    /// Gives the [output](files::merge_output) in `dir` its final name, and returns the runs for the next manifest.
    /// They omit the output if all its rows are dead.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the output is corrupt.
    pub fn apply(self, disk: &Disk, dir: &Path, output_id: u64) -> io::Result<Vec<IndexRuns>> {
        let path = files::run(dir, output_id);
        disk.rename(&files::merge_output(dir, output_id), &path)?;
        let file = Arc::new(RunFile::open(disk, &path, output_id)?);
        let output = Layer { file, dead: self.dead };

        let mut runs = self.runs.to_vec();
        let mut layers = runs[self.index].layers().to_vec();
        layers.splice(self.replaced, (output.live_rows() > 0).then_some(output));

        // The number of keys may be an estimate, as after a split, but a single run knows it exactly.
        let keys = match &layers[..] {
            [only] if only.dead.is_empty() => only.run().keys(),
            _ => runs[self.index].keys,
        };
        runs[self.index] = IndexRuns::new(layers, keys);
        Ok(runs)
    }
}

/// Returns the dead rows of a merged run: those that have died since the merge read its inputs. `inputs` are the inputs
/// as the merge saw them, and `current` the same runs now.
///
/// # Errors
/// Fails if a run is corrupt.
pub(crate) fn rows_removed_during_merge(
    inputs: &[Layer],
    current: &[Layer],
) -> Result<Arc<DeadRows>, ReadError> {
    debug_assert_eq!(inputs.len(), current.len(), "both lists must have the same runs");

    // The walk can stop once every newly dead row has been mapped to its row number in the output.
    let mut unmapped_rows: u64 =
        inputs.iter().zip(current).map(|(a, b)| b.dead.len() - a.dead.len()).sum();
    let mut dead = DeadRows::default();
    if unmapped_rows == 0 {
        return Ok(Arc::new(dead));
    }

    // Repeating the merge's walk reproduces its row numbers, without decoding any value.
    let mut walk = KeyWalk::new(std::iter::empty(), inputs, (0, &[]), DiskAccess::Wait)?;
    let mut output_row = 0;
    while unmapped_rows > 0 && walk.advance()? {
        while let Some(Span::Run(run, rows)) = walk.rows().next_span(usize::MAX.into())? {
            // The span was live during the merge, so any row of it that is dead now has been removed since.
            let current_dead = &current[run].dead;
            let mut start = rows.start;
            while start < rows.end {
                let dead_start = current_dead.first_dead(start..rows.end);
                let dead_end = current_dead.first_live(dead_start..rows.end);
                let output_start = output_row + (dead_start - rows.start);
                let output_end = output_row + (dead_end - rows.start);
                unmapped_rows -= dead.insert(output_start..output_end);
                start = dead_end;
            }
            output_row += rows.end - rows.start;
        }
    }
    Ok(Arc::new(dead))
}
