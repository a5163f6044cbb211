//! The state of `mode` and `frequent`: the exact count of every value, within the query's memory limit.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use stela_types::row::Value;

use super::group::{GroupKey, values_bytes};

/// The approximate memory overhead of a counted value.
const ENTRY_BYTES: usize = 64;

/// How often each value has occurred.
#[derive(Clone, Debug, Default)]
pub(crate) struct Frequencies {
    /// Each key has one value.
    counts: BTreeMap<GroupKey, u64>,
    heap_bytes: usize,
}

impl Frequencies {
    pub(crate) fn add(&mut self, value: Value, count: u64) {
        match self.counts.entry(GroupKey(vec![value])) {
            Entry::Occupied(mut entry) => *entry.get_mut() = entry.get().saturating_add(count),
            Entry::Vacant(entry) => {
                self.heap_bytes += ENTRY_BYTES + values_bytes(&entry.key().0);
                entry.insert(count);
            }
        }
    }

    /// Returns each count with its value, in ascending order of the values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Value)> {
        self.counts
            .iter()
            .flat_map(|(GroupKey(values), count)| values.iter().map(|value| (*count, value)))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Returns the `n` most frequent values, padded with nulls. Among equally frequent values, the smallest is first.
    pub(crate) fn most_frequent(&self, n: usize) -> impl Iterator<Item = Value> {
        let mut counted: Vec<_> = self.iter().collect();
        counted.sort_by_key(|(count, _)| Reverse(*count));
        counted
            .into_iter()
            .map(|(_, value)| value.clone())
            .chain(std::iter::repeat(Value::Null))
            .take(n)
    }
}
