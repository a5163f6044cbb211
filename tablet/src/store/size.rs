//! The size of a store's live rows, on which storage quotas and placement are based.
//!
//! A row counts with its value, its key and its timestamp. Each index has its own estimate, and the store's size is the
//! largest of them. Every row has one entry per index somewhere in the table, so the sum over all partitions counts a
//! row about once, however many indexes the table has.

use stela_common::log::Log;
use stela_types::route::murmur64;

use super::Store;
use super::index::Index;
use super::values::ValueFiles;

const TIMESTAMP_BYTES: usize = 8;
/// The maximum number of rows in the sample of one index.
const SAMPLE_ROWS: usize = 256;
/// The rows of a sample come from about this many keys, which bounds the time for which the shard is locked.
const SAMPLE_KEYS: usize = 4096;

pub(super) fn row_bytes(key: usize, value: usize) -> usize {
    key + TIMESTAMP_BYTES + value
}

/// Randomly chosen rows of one index, whose values have not been read yet.
pub(crate) struct RowSample {
    index: usize,
    /// The key length and the value position of each row.
    rows: Vec<(usize, u64)>,
    values: ValueFiles,
}

/// The sizes of the rows in a [`RowSample`].
pub(crate) struct SampledSizes {
    index: usize,
    sizes: Vec<usize>,
}

impl RowSample {
    /// Reads the sizes of the rows. This may block on the disk, so the caller must not hold a lock.
    pub(crate) fn measure(self) -> SampledSizes {
        let size = |(key, position): &(usize, u64)| {
            Some(row_bytes(*key, self.values.value_len(*position)?))
        };
        SampledSizes { index: self.index, sizes: self.rows.iter().filter_map(size).collect() }
    }
}

impl Store {
    /// Returns the estimated size of the rows that have been neither deleted nor removed by expiry.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        let sizes = self.sizes.iter().zip(&self.table.indexes);
        sizes.filter(|(_, index)| !index.deleted).map(|(size, _)| size.bytes()).max().unwrap_or(0)
    }

    /// Takes over the estimates of a store that has the same rows.
    pub(crate) fn inherit_sizes(&mut self, from: &Self) {
        self.sizes.iter_mut().zip(&from.sizes).for_each(|(size, known)| *size = *known);
    }

    /// Returns whether any estimate needs to be checked with a sample.
    pub(crate) fn needs_size_sample(&self) -> bool {
        self.sizes.iter().any(|size| size.needs_sample)
    }

    /// Samples the indexes whose estimates need to be checked.
    pub(crate) fn sample_rows(&mut self, log: &Log) -> Vec<RowSample> {
        let mut samples = Vec::new();
        for (at, (index, size)) in self.indexes.iter().zip(&mut self.sizes).enumerate() {
            if std::mem::take(&mut size.needs_sample) {
                let rows = choose_rows(index);
                let positions = rows.iter().map(|(_, position)| *position);
                let values = ValueFiles::new(log, self.snapshot.as_ref(), positions);
                samples.push(RowSample { index: at, rows, values });
            }
        }
        samples
    }

    /// Corrects the estimate of an index with the result of a sample.
    pub(crate) fn correct_size(&mut self, sample: &SampledSizes) {
        if let Some(size) = self.sizes.get_mut(sample.index) {
            size.correct(&sample.sizes);
        }
    }

    /// Updates the estimates after rows may have been removed.
    pub(super) fn account_for_removals(&mut self) {
        for (size, index) in self.sizes.iter_mut().zip(&self.indexes) {
            size.shrink_to(index.rows());
        }
    }
}

/// Divides the rows of some keys into equal ranges, and picks one row from each. The position within a range is
/// pseudo-random, because row sizes may follow a periodic pattern.
fn choose_rows(index: &Index) -> Vec<(usize, u64)> {
    let total: usize = index.sample_keys(SAMPLE_KEYS).map(|(_, list)| list.len()).sum();
    let step = total.div_ceil(SAMPLE_ROWS).max(1);
    let pick = |range: usize| range * step + murmur64(&range.to_le_bytes(), 0) as usize % step;
    let mut picks = (0..SAMPLE_ROWS).map(pick).peekable();
    let (mut rows, mut first) = (Vec::new(), 0);
    for (key, list) in index.sample_keys(SAMPLE_KEYS) {
        while let Some(at) = picks.next_if(|at| *at < first + list.len()) {
            rows.extend(list.iter_from(at - first).next().map(|row| (key.len(), row.position)));
        }
        first += list.len();
    }
    rows
}
