//! Searches the runs for the rows of a put-if-absent, for a whole step at a time.
//!
//! The rows are looked up in the order of the runs and with one reader per run, so rows that share a block verify and
//! decode it once. Runs only lose rows during a step, so a result stays valid unless its row has died since.

use std::cmp::Reverse;

use stela_runs::{DiskAccess, RowBuffer, RunError, RunReader, key_hash};

use super::same_time::MAX_COMPARED_ROWS;
use crate::entry::{Dimension, Rows};
use crate::snapshot::Layer;
use crate::store::Store;
use crate::store::same_time_rows::ValueMatch;

/// Whether the runs have a live row with the same key, timestamp and value as a row of a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum DuplicateInRuns {
    /// The row needs a [search of its own](Store::find_same_time).
    #[default]
    Unknown,
    Absent,
    /// The run at the position `layer` has the duplicate as its row number `row`.
    Present {
        layer: usize,
        row: u64,
    },
}

/// A row to search for.
struct Lookup<'a> {
    /// The position of the row in the step.
    position: usize,
    hash: u64,
    dimension: Dimension<'a>,
    duplicate: ValueMatch<'a>,
}

/// The reader of one run, and the rows that it decoded last.
struct RunSearch<'a> {
    layer: &'a Layer,
    reader: RunReader<'a>,
    values: RowBuffer<'a>,
}

impl<'a> RunSearch<'a> {
    fn new(layer: &'a Layer, access: DiskAccess) -> Self {
        Self { layer, reader: layer.run().reader(access), values: RowBuffer::default() }
    }

    /// Returns whether a row has the value of the first lookup.
    fn has_value(&mut self, row: u64, lookups: &[Lookup<'_>]) -> Result<bool, RunError> {
        if self.values.get(row).is_none() {
            // The rows of a retried put are often adjacent, and are then decoded together.
            let block = self.reader.block_of(row)?;
            let times = &block.times()[(row - block.rows().start) as usize..];
            let adjacent = lookups
                .iter()
                .zip(times)
                .take_while(|(next, ts)| next.hash == lookups[0].hash && next.dimension.ts == **ts);
            let end = row + adjacent.count().max(1) as u64;
            self.reader.read_rows(row..end, &mut self.values)?;
        }
        Ok(self.values.get(row).is_some_and(|value| lookups[0].duplicate.matches(value)))
    }
}

/// Searches for the first of `lookups`. The others tell which rows to decode along with it.
fn find_first(
    runs: &mut [RunSearch<'_>],
    lookups: &[Lookup<'_>],
) -> Result<DuplicateInRuns, RunError> {
    let Lookup { hash, dimension, .. } = lookups[0];
    let mut same_time_rows = 0;

    for (layer, run) in runs.iter_mut().enumerate() {
        if !run.layer.run().times().contains(&dimension.ts) {
            continue;
        }

        let rows = run.reader.rows_at(hash, dimension.key, dimension.ts)?;
        same_time_rows += rows.end.saturating_sub(rows.start);
        if same_time_rows > MAX_COMPARED_ROWS as u64 {
            return Ok(DuplicateInRuns::Unknown);
        }

        for row in rows {
            if !run.layer.is_dead(row) && run.has_value(row, lookups)? {
                return Ok(DuplicateInRuns::Present { layer, row });
            }
        }
    }
    Ok(DuplicateInRuns::Absent)
}

impl Store {
    /// Searches the runs for the next `limit` rows, each under its first key. The results are valid only in the current step.
    pub(super) fn find_duplicates_in_runs<'a>(
        &self,
        put: Rows<'a>,
        limit: usize,
        access: DiskAccess,
    ) -> Vec<DuplicateInRuns> {
        let is_in_time_range = |dimension: &Dimension<'_>| {
            let layers = self.runs[dimension.index].layers();
            layers.iter().any(|layer| layer.run().times().contains(&dimension.ts))
        };

        let mut duplicates = Vec::new();
        let mut lookups = Vec::new();
        for (position, mut row) in put.take(limit).enumerate() {
            let Some(dimension) = row.dimensions.next().filter(is_in_time_range) else {
                duplicates.push(DuplicateInRuns::Absent);
                continue;
            };
            duplicates.push(DuplicateInRuns::Unknown);
            lookups.push(Lookup {
                position,
                hash: key_hash(dimension.key),
                dimension,
                duplicate: ValueMatch::duplicate_of(put, row.value),
            });
        }
        lookups.sort_unstable_by_key(|lookup| {
            (lookup.dimension.index, lookup.hash, Reverse(lookup.dimension.ts))
        });

        for of_index in lookups.chunk_by(|a, b| a.dimension.index == b.dimension.index) {
            let layers = self.runs[of_index[0].dimension.index].layers();
            let mut runs: Vec<_> =
                layers.iter().map(|layer| RunSearch::new(layer, access)).collect();
            for (number, lookup) in of_index.iter().enumerate() {
                // After an error, the remaining rows get their own searches, which report missing or corrupt data.
                let Ok(duplicate) = find_first(&mut runs, &of_index[number..]) else {
                    return duplicates;
                };
                duplicates[lookup.position] = duplicate;
            }
        }
        duplicates
    }

    /// Returns whether the index has a duplicate of a row now, or `None` if that takes a search.
    pub(super) fn has_duplicate(
        &self,
        dimension: &Dimension<'_>,
        in_runs: DuplicateInRuns,
    ) -> Option<bool> {
        match in_runs {
            DuplicateInRuns::Unknown => None,
            DuplicateInRuns::Absent => {
                self.memtable_rows_at(dimension).next().is_none().then_some(false)
            }
            DuplicateInRuns::Present { layer, row } => {
                let is_live = !self.runs[dimension.index].layers()[layer].is_dead(row);
                is_live.then_some(true)
            }
        }
    }
}
