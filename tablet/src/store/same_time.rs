//! Finds duplicates among many rows with the same key and timestamp, for a put-if-absent.
//!
//! Comparing each new row with all of them would take quadratic time. Their values are therefore read once per entry,
//! over several steps, and remembered as fingerprints.
//!
//! **Invariant**: a group that is complete has the fingerprints of exactly the stored rows with its key and timestamp.
//! The store reports every insertion and removal, so the outcome equals that of comparing the values.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, Hash, RandomState};

use super::Store;
use super::apply::Step;
use super::entry::Dimension;
use super::error::ReadError;

/// Up to this many rows with one key and timestamp are compared directly.
const MAX_COMPARED_ROWS: usize = 8;
/// The number of stored values after which a step ends, before it reads more.
const VALUES_PER_STEP: usize = 4096;
/// Beyond this number of fingerprints, the other groups are forgotten when a new one is read.
const MAX_FINGERPRINTS: usize = 1 << 18;

/// A 128-bit hash with a secret random key, so that no input can provoke a collision.
type Fingerprint = [u64; 2];

/// The stored rows with one key and timestamp.
#[derive(Debug, Default)]
struct Group {
    values: HashSet<Fingerprint>,
    /// The number of rows that have been read.
    rows_read: usize,
    is_complete: bool,
}

/// The groups that the current entry has read.
#[derive(Debug, Default)]
pub(super) struct SameTimeRows {
    hashers: [RandomState; 2],
    /// The groups by index and key, and then by timestamp.
    groups: HashMap<Fingerprint, HashMap<u64, Group>>,
    /// An upper bound for the number of fingerprints in the groups.
    fingerprints: usize,
}

impl SameTimeRows {
    fn fingerprint(&self, data: impl Hash) -> Fingerprint {
        self.hashers.each_ref().map(|hasher| hasher.hash_one(&data))
    }

    fn group(&mut self, dimension: &Dimension<'_>) -> Option<&mut Group> {
        let key = self.fingerprint((dimension.index, dimension.key));
        self.groups.get_mut(&key)?.get_mut(&dimension.ts)
    }

    /// Records that a row has been stored.
    pub(super) fn on_insert(&mut self, dimension: &Dimension<'_>, value: &[u8]) {
        let value = self.fingerprint(value);
        if let Some(group) = self.group(dimension) {
            group.values.insert(value);
            self.fingerprints += 1;
        }
    }

    /// Records that a key has lost rows.
    pub(super) fn on_remove(&mut self, index: usize, key: &[u8]) {
        self.groups.remove(&self.fingerprint((index, key)));
    }

    /// Adds the next values of a group.
    fn extend(&mut self, dimension: &Dimension<'_>, values: Vec<Fingerprint>, is_complete: bool) {
        if self.fingerprints > MAX_FINGERPRINTS && self.group(dimension).is_none() {
            (self.groups, self.fingerprints) = (HashMap::new(), 0);
        }
        let key = self.fingerprint((dimension.index, dimension.key));
        let group = self.groups.entry(key).or_default().entry(dimension.ts).or_default();
        self.fingerprints += values.len();
        (group.rows_read, group.is_complete) = (group.rows_read + values.len(), is_complete);
        group.values.extend(values);
    }
}

impl Store {
    /// Returns whether a row with this key, timestamp and value is stored, or `None` if that takes another step.
    /// `values_read` counts the values that the current step has read for this purpose.
    pub(super) fn find_duplicate(
        &mut self,
        step: Step<'_>,
        dimension: &Dimension<'_>,
        value: &[u8],
        values_read: &mut usize,
    ) -> Result<Option<bool>, ReadError> {
        let mut known = self.same_time_rows.take();
        let found = self.find_duplicate_in(&mut known, step, dimension, value, values_read);
        self.same_time_rows = known;
        found
    }

    fn find_duplicate_in(
        &self,
        known: &mut Option<Box<SameTimeRows>>,
        step: Step<'_>,
        dimension: &Dimension<'_>,
        value: &[u8],
        values_read: &mut usize,
    ) -> Result<Option<bool>, ReadError> {
        let group = known.as_mut().and_then(|known| known.group(dimension));
        let (rows_read, is_complete) =
            group.map_or((0, false), |group| (group.rows_read, group.is_complete));
        if !is_complete {
            if *values_read >= VALUES_PER_STEP {
                return Ok(None);
            }
            let (mut rows, mut points) =
                (self.key_rows(step, dimension.index, dimension.key), Vec::new());
            rows.collect_at_time(dimension.ts, rows_read, VALUES_PER_STEP, &mut points)?;
            if rows_read == 0 && points.len() <= MAX_COMPARED_ROWS {
                let mut is_found = false;
                if !points.is_empty() {
                    self.visit_values(step, &mut rows, &points, |_, stored| {
                        is_found |= stored == value
                    })?;
                }
                return Ok(Some(is_found));
            }
            let (known, mut values) =
                (known.get_or_insert_default(), Vec::with_capacity(points.len()));
            self.visit_values(step, &mut rows, &points, |_, stored| {
                values.push(known.fingerprint(stored))
            })?;
            *values_read += points.len();
            known.extend(dimension, values, points.len() < VALUES_PER_STEP);
        }
        Ok(known.as_mut().and_then(|known| {
            let value = known.fingerprint(value);
            let group = known.group(dimension).filter(|group| group.is_complete)?;
            Some(group.values.contains(&value))
        }))
    }
}
