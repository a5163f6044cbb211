//! The rows that a writer has collected for its next block.

use std::ops::Range;

/// Rows in run order. Every key has at least one row.
#[derive(Default)]
pub(crate) struct StagedRows {
    pub(crate) key_hashes: Vec<u64>,
    pub(crate) key_bytes: Vec<u8>,
    pub(crate) key_ends: Vec<usize>,
    /// The end of the rows of each key.
    pub(crate) row_ends: Vec<usize>,
    pub(crate) times: Vec<u64>,
    pub(crate) value_bytes: Vec<u8>,
    pub(crate) value_ends: Vec<usize>,
}

/// Returns one of the adjacent ranges that have these ends. For example, the ends `[2, 5]` describe `0..2` and `2..5`.
#[inline]
pub(super) fn range_of(ends: &[usize], index: usize) -> Range<usize> {
    index.checked_sub(1).map_or(0, |before| ends[before])..ends[index]
}

impl StagedRows {
    pub(crate) fn rows(&self) -> usize {
        self.times.len()
    }

    pub(crate) fn keys(&self) -> usize {
        self.key_hashes.len()
    }

    /// Returns the size of the keys and values.
    pub(crate) fn bytes(&self) -> usize {
        self.key_bytes.len() + self.value_bytes.len()
    }

    pub(crate) fn key(&self, index: usize) -> &[u8] {
        &self.key_bytes[range_of(&self.key_ends, index)]
    }

    pub(crate) fn value(&self, row: usize) -> &[u8] {
        &self.value_bytes[range_of(&self.value_ends, row)]
    }

    /// Starts a key. The caller must add a row next.
    pub(crate) fn push_key(&mut self, hash: u64, key: &[u8]) {
        self.key_hashes.push(hash);
        self.key_bytes.extend_from_slice(key);
        self.key_ends.push(self.key_bytes.len());
        self.row_ends.push(self.times.len());
    }

    /// Adds a row to the last key.
    pub(crate) fn push_row(&mut self, time: u64, value: &[u8]) {
        self.times.push(time);
        self.value_bytes.extend_from_slice(value);
        self.value_ends.push(self.value_bytes.len());
        if let Some(end) = self.row_ends.last_mut() {
            *end += 1;
        }
    }

    /// Moves the last key and its rows to `target`.
    pub(crate) fn move_last_key(&mut self, target: &mut Self) {
        let Some(last) = self.keys().checked_sub(1) else { return };
        target.push_key(self.key_hashes[last], self.key(last));
        for row in range_of(&self.row_ends, last) {
            target.push_row(self.times[row], self.value(row));
        }
        self.truncate(last);
    }

    /// Keeps only the first `keys` keys.
    pub(crate) fn truncate(&mut self, keys: usize) {
        self.key_hashes.truncate(keys);
        self.key_ends.truncate(keys);
        self.row_ends.truncate(keys);

        let last = |ends: &[usize]| ends.last().copied().unwrap_or(0);
        self.key_bytes.truncate(last(&self.key_ends));
        self.times.truncate(last(&self.row_ends));
        self.value_ends.truncate(self.times.len());
        self.value_bytes.truncate(last(&self.value_ends));
    }
}
