//! The size of a store's live rows, on which storage quotas and placement are based.
//!
//! A row counts with its value, its key and its timestamp. Each index has its own estimate, and the store's size is the
//! largest of them. Every row has one entry per index somewhere in the table, so the sum over all partitions counts a
//! row about once, however many indexes the table has.

use stela_runs::DiskAccess;
use stela_storage::log::Log;
use stela_types::route::murmur64;

use super::Store;
use crate::memtable::list::RowPointer;
use crate::memtable::table::Memtable;
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, run_position};
use crate::rows::values::ValueFiles;
use crate::snapshot::IndexRuns;

const TIMESTAMP_BYTES: usize = 8;
/// The maximum number of rows in the sample of one index.
const SAMPLE_ROWS: usize = 256;
/// The rows of a sample come from about this many keys, which bounds the time for which the shard is locked.
const SAMPLE_KEYS: usize = 4096;

pub(crate) fn row_bytes(key_len: usize, value_len: usize) -> usize {
    key_len + TIMESTAMP_BYTES + value_len
}

/// Randomly chosen rows of one index, whose values have not been read yet.
pub struct RowSample {
    index: usize,
    /// The key length and the value position of each row.
    rows: Vec<(usize, u64)>,
    values: ValueFiles,
    runs: IndexRuns,
    /// The number of rows to choose from the runs.
    run_rows: usize,
}

/// The sizes of the rows in a [`RowSample`].
pub struct SampledSizes {
    index: usize,
    sizes: Vec<usize>,
}

impl RowSample {
    /// Reads the sizes of the rows. This may block on the disk, so the caller must not hold a lock.
    pub fn measure(self) -> SampledSizes {
        let size = |(key, position): &(usize, u64)| {
            Some(row_bytes(*key, self.values.value_len(*position)?))
        };
        let mut sizes: Vec<usize> = self.rows.iter().filter_map(size).collect();

        // A sample need not be complete, and the next read of a corrupt block quarantines the replica.
        _ = self.measure_runs(&mut sizes);
        SampledSizes { index: self.index, sizes }
    }

    fn measure_runs(&self, sizes: &mut Vec<usize>) -> Result<(), ReadError> {
        let mut reader = KeyRows::new(&[], None, self.runs.layers(), DiskAccess::Wait);
        let mut picks = picks(self.runs.rows() as usize, self.run_rows).peekable();
        let mut first_row = 0;

        for (run, layer) in self.runs.layers().iter().enumerate() {
            let live = layer.live_rows() as usize;
            while let Some(pick) = picks.next_if(|pick| *pick < first_row + live) {
                let row = layer.dead.skip_live(0..layer.run().rows(), (pick - first_row) as u64);
                let key = reader.read_run(run, |reader| {
                    let block = reader.block_of(row)?;
                    Ok(block.key_of_row((row - block.rows().start) as usize))
                })?;
                let pointer = RowPointer { ts: 0, position: run_position(run, row) };
                sizes.push(row_bytes(key.len(), reader.run_value(&[pointer])?.len()));
            }
            first_row += live;
        }
        Ok(())
    }
}

impl Store {
    /// Returns the estimated size of the rows that have been neither deleted nor removed by expiry.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        let sizes = self.sizes.iter().zip(&self.table.indexes);
        sizes.filter(|(_, index)| !index.deleted).map(|(size, _)| size.bytes()).max().unwrap_or(0)
    }

    /// Takes over the estimates of a store that has the same rows, apart from those that count as removed.
    pub fn inherit_sizes(&mut self, from: &Self) {
        for (size, estimate) in self.sizes.iter_mut().zip(&from.sizes) {
            *size = *estimate;
        }
        self.key_overlap = from.key_overlap.unsampled();
        self.account_for_removals();
    }

    /// Returns whether any estimate needs to be checked with a sample.
    pub fn needs_size_sample(&self) -> bool {
        self.sizes.iter().any(|size| size.needs_sample)
    }

    /// Samples the indexes whose estimates need to be checked.
    pub fn sample_rows(&mut self, log: &Log) -> Vec<RowSample> {
        let mut samples = Vec::new();
        for (index, (memtable, size)) in self.memtables.iter().zip(&mut self.sizes).enumerate() {
            if !std::mem::take(&mut size.needs_sample) {
                continue;
            }

            // The memtable and the runs contribute in proportion to their rows.
            let runs = self.runs[index].clone();
            let total = (memtable.rows() + runs.rows()).max(1);
            let share = |rows: u64| (rows * SAMPLE_ROWS as u64).div_ceil(total) as usize;
            let rows = choose_rows(memtable, share(memtable.rows()));
            let run_rows = share(runs.rows());

            let positions = rows.iter().map(|(_, position)| *position);
            let values = ValueFiles::new(log, self.snapshot.as_ref(), positions);
            samples.push(RowSample { index, rows, values, runs, run_rows });
        }
        samples
    }

    /// Corrects the estimate of an index with the result of a sample.
    pub fn correct_size(&mut self, sample: &SampledSizes) {
        if let Some(size) = self.sizes.get_mut(sample.index) {
            size.correct(&sample.sizes);
        }
    }

    /// Updates the estimates after rows may have been removed.
    pub(crate) fn account_for_removals(&mut self) {
        self.has_removed_rows = false;
        for index in 0..self.sizes.len() {
            let rows = self.rows_in(index);
            self.sizes[index].shrink_to(rows);
        }
    }

    /// Estimates the share of the bytes in an index's runs that is dead although their row counts do not show it,
    /// because the removed rows were larger than the others. The result is 0 while the estimate is being checked.
    #[must_use]
    pub fn dead_byte_share(&self, index: usize) -> f64 {
        let stored = self.runs[index].row_bytes();
        let size = &self.sizes[index];
        if size.needs_sample || stored == 0 {
            0.0
        } else {
            (1.0 - size.bytes() as f64 / stored.max(1) as f64).max(0.0)
        }
    }
}

/// Divides `total` rows into `count` equal ranges, and picks one row from each. The position within a range is
/// pseudo-random, because row sizes may follow a periodic pattern.
fn picks(total: usize, count: usize) -> impl Iterator<Item = usize> {
    let step = total.div_ceil(count.max(1)).max(1);
    (0..count).map(move |range| range * step + murmur64(&range.to_le_bytes(), 0) as usize % step)
}

/// Picks about `count` rows from some keys of a memtable.
fn choose_rows(memtable: &Memtable, count: usize) -> Vec<(usize, u64)> {
    let total: usize = memtable.sample_keys(SAMPLE_KEYS).map(|(_, list)| list.len()).sum();
    let mut picks = picks(total, count).peekable();

    let mut rows = Vec::new();
    let mut first_row = 0;
    for (key, list) in memtable.sample_keys(SAMPLE_KEYS) {
        while let Some(pick) = picks.next_if(|pick| *pick < first_row + list.len()) {
            rows.extend(
                list.iter_from(pick - first_row).next().map(|row| (key.len(), row.position)),
            );
        }
        first_row += list.len();
    }
    rows
}
