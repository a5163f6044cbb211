//! A map from partitions to their state, whose lookups take the same time however many partitions there are.
//!
//! A write looks its replica up dozens of times on its way through a tablet, so a search tree would make every write
//! slower as partitions are added.
//!
//! **Invariants**: `positions` and `order` both map exactly the keys of `entries` to their positions. No result depends
//! on the order of the hash table, so a simulation is reproducible.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Index, RangeBounds};

use foldhash::fast::FixedState;
use stela_types::ids::PartitionKey;

/// A map with the interface of a `BTreeMap`, except that mutable iteration is not sorted.
#[derive(Debug)]
pub struct PartitionMap<V> {
    entries: Vec<(PartitionKey, V)>,
    /// The position of each key in `entries`. The nameservers assign the keys, so no client can make them collide.
    positions: HashMap<PartitionKey, usize, FixedState>,
    order: BTreeMap<PartitionKey, usize>,
}

impl<V> Default for PartitionMap<V> {
    fn default() -> Self {
        Self { entries: Vec::new(), positions: HashMap::default(), order: BTreeMap::new() }
    }
}

/// This function is not generic, so that it is compiled once, with the optimization level of this crate.
fn position_of(
    positions: &HashMap<PartitionKey, usize, FixedState>,
    key: PartitionKey,
) -> Option<usize> {
    positions.get(&key).copied()
}

impl<V> PartitionMap<V> {
    /// Returns the number of partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there is no partition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether the map has a partition.
    #[must_use]
    pub fn contains_key(&self, key: &PartitionKey) -> bool {
        position_of(&self.positions, *key).is_some()
    }

    /// Returns the value of a partition.
    #[inline]
    #[must_use]
    pub fn get(&self, key: &PartitionKey) -> Option<&V> {
        Some(&self.entries[position_of(&self.positions, *key)?].1)
    }

    /// Returns the value of a partition for modification.
    #[inline]
    pub fn get_mut(&mut self, key: &PartitionKey) -> Option<&mut V> {
        Some(&mut self.entries[position_of(&self.positions, *key)?].1)
    }

    /// Sets the value of a partition, and returns the previous one.
    pub fn insert(&mut self, key: PartitionKey, value: V) -> Option<V> {
        if let Some(previous) = self.get_mut(&key) {
            return Some(std::mem::replace(previous, value));
        }

        self.positions.insert(key, self.entries.len());
        self.order.insert(key, self.entries.len());
        self.entries.push((key, value));
        None
    }

    /// Removes a partition, and returns its value.
    pub fn remove(&mut self, key: &PartitionKey) -> Option<V> {
        let position = self.positions.remove(key)?;
        self.order.remove(key);

        let (_, value) = self.entries.swap_remove(position);
        if let Some((moved, _)) = self.entries.get(position) {
            self.positions.insert(*moved, position);
            self.order.insert(*moved, position);
        }

        // A dropped table must not keep the memory of its replicas allocated.
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
            self.positions.shrink_to(2 * self.entries.len());
        }
        Some(value)
    }

    /// Iterates over the partitions in ascending order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &PartitionKey> {
        self.order.keys()
    }

    /// Iterates over a range of partitions and their values, in ascending order.
    pub fn range(
        &self,
        range: impl RangeBounds<PartitionKey>,
    ) -> impl Iterator<Item = (&PartitionKey, &V)> {
        self.order.range(range).map(|(key, position)| (key, &self.entries[*position].1))
    }

    /// Iterates over the partitions and their values, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (&PartitionKey, &V)> {
        self.range(..)
    }

    /// Iterates over the values, in ascending order of their partitions.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Iterates over the partitions and their values, in an order that only the insertions and removals determine.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&PartitionKey, &mut V)> {
        self.entries.iter_mut().map(|(key, value)| (&*key, value))
    }

    /// Iterates over the values, in the order of [`iter_mut`](Self::iter_mut).
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<V> Index<&PartitionKey> for PartitionMap<V> {
    type Output = V;

    fn index(&self, key: &PartitionKey) -> &V {
        &self.entries[self.positions[key]].1
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use stela_types::ids::TableId;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_sorted_map(steps in vec((any::<bool>(), 0..3_u32, 0..12_u32), 0..200)) {
            check_against_sorted_map(steps);
        }
    }

    fn check_against_sorted_map(steps: Vec<(bool, u32, u32)>) {
        let mut map = PartitionMap::default();
        let mut model = BTreeMap::new();
        for (value, (is_insertion, tid, pid)) in steps.into_iter().enumerate() {
            let key = PartitionKey::new(tid, pid);
            if is_insertion {
                assert_eq!(map.insert(key, value), model.insert(key, value));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }

            let table = PartitionKey::all_of(TableId(tid));
            assert_eq!((map.get(&key), map.len()), (model.get(&key), model.len()));
            assert!(map.iter().eq(&model));
            assert!(map.range(table.clone()).eq(model.range(table)));

            let unsorted = map.iter_mut().map(|(key, value)| (*key, *value));
            assert_eq!(unsorted.collect::<BTreeMap<_, _>>(), model);
        }
    }

    #[test]
    fn removals_free_the_memory() {
        let keys = (0..1000).map(|pid| PartitionKey::new(1, pid));
        let mut map = PartitionMap::default();
        keys.clone().for_each(|key| _ = map.insert(key, ()));
        keys.skip(10).for_each(|key| _ = map.remove(&key));

        assert!(map.entries.capacity() < 50 && map.positions.capacity() < 100);
    }
}
