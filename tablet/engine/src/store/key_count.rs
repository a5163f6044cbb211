//! Counts the keys of a store's first index.
//!
//! The keys in the runs are counted exactly, and so are those in the memtable. Finding the keys that are in both would
//! cost each put a lookup in the runs, so a background sample measures their share instead. The sample is complete for
//! a small memtable, and a flush makes the count exact.
//!
//! A run that expires as a whole is not read, so the keys of the other runs are then counted again, or estimated if
//! there are many.

use stela_runs::{DiskAccess, key_hash};

use super::Store;
use crate::memtable::table::Key;
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, KeyWalk};
use crate::snapshot::IndexRuns;

const SAMPLE_KEYS: usize = 4096;
/// The number of keys of the runs after which their count is extrapolated.
const MAX_COUNTED_KEYS: u64 = 1 << 16;

/// The measured overlap between the keys of the memtable and of the runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyOverlap {
    /// The share of the memtable's keys that have no live row in a run.
    new_share: f64,
    /// The state of the store that was sampled.
    sampled: SampledState,
}

impl KeyOverlap {
    /// Keeps the share as a first guess for another memtable.
    pub(crate) fn unsampled(self) -> Self {
        Self { sampled: SampledState::default(), ..self }
    }
}

/// An index, and its number of keys in the memtable and in the runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct SampledState {
    index: usize,
    in_memtable: u64,
    in_runs: u64,
}

/// Keys of a memtable that have not been looked up in the runs yet.
pub struct KeySample {
    state: SampledState,
    keys: Vec<Key>,
    runs: IndexRuns,
}

impl KeySample {
    /// Looks the keys up. This may block on the disk, so the caller must not hold a lock.
    pub fn measure(mut self) -> KeyOverlap {
        self.keys.sort_by_cached_key(|key| key_hash(key));

        // The next read of a corrupt run quarantines the replica.
        let new_keys = count_new_keys(self.keys.iter().map(Key::as_slice), &self.runs).unwrap_or(0);
        KeyOverlap {
            new_share: new_keys as f64 / self.keys.len().max(1) as f64,
            sampled: self.state,
        }
    }
}

/// Counts those of `keys` that have no live row in the runs.
pub(crate) fn count_new_keys<'a>(
    keys: impl Iterator<Item = &'a [u8]>,
    runs: &'a IndexRuns,
) -> Result<u64, ReadError> {
    let mut rows = KeyRows::new(&[], None, runs.layers(), DiskAccess::Wait);
    let mut new_keys = 0;
    for key in keys {
        rows.select(key, None);
        new_keys += u64::from(!rows.has_more_in_runs(0)?);
    }
    Ok(new_keys)
}

/// Counts the keys that have a live row in the runs. If there are many, the first ones stand for the rest, because keys
/// are ordered by their hash.
pub(crate) fn estimate_keys(runs: &IndexRuns) -> Result<u64, ReadError> {
    let mut walk = KeyWalk::new(std::iter::empty(), runs.layers(), (0, &[]), DiskAccess::Wait)?;
    let mut live_keys = 0;
    for _ in 0..MAX_COUNTED_KEYS {
        if !walk.advance()? {
            return Ok(live_keys);
        }
        live_keys += u64::from(walk.rows().count()? > 0);
    }

    let counted_share = walk.hash() as f64 / u64::MAX as f64;
    Ok(((live_keys as f64 / counted_share) as u64).min(runs.rows()))
}

impl Store {
    fn key_counts(&self) -> Option<SampledState> {
        let index = self.table.first_index()?;
        Some(SampledState {
            index,
            in_memtable: self.memtables[index].keys(),
            in_runs: self.runs[index].keys,
        })
    }

    /// Returns the number of keys in the first index that is not deleted.
    #[must_use]
    pub fn keys(&self) -> u64 {
        let Some(SampledState { in_memtable, in_runs, .. }) = self.key_counts() else { return 0 };
        let new_keys = (in_memtable as f64 * self.key_overlap.new_share).round() as u64;
        (in_runs + new_keys).max(in_memtable)
    }

    /// Returns whether the overlap must be measured again.
    pub fn needs_key_sample(&self) -> bool {
        let Some(state) = self.key_counts() else { return false };
        state.in_memtable > 0 && state.in_runs > 0 && state != self.key_overlap.sampled
    }

    /// Captures a sample of keys, whose overlap with the runs can be measured without the lock.
    pub fn sample_keys(&self) -> Option<KeySample> {
        if !self.needs_key_sample() {
            return None;
        }

        let state = self.key_counts()?;
        let keys = self.memtables[state.index]
            .sample_keys(SAMPLE_KEYS)
            .map(|(key, _)| Key::from_slice(key));
        Some(KeySample { state, keys: keys.collect(), runs: self.runs[state.index].clone() })
    }

    /// Adopts the measured overlap between the keys of the memtable and those of the runs.
    pub fn set_key_overlap(&mut self, overlap: KeyOverlap) {
        self.key_overlap = overlap;
    }
}
