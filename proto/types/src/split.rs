//! The keys of each partition in a table whose partitions split (S1).
//!
//! Partitions split in ascending order, as in linear hashing: partition *i* of *n*, the *parent*, gives half of its keys
//! to partition *i + n*, its *child*. The IDs therefore have no gaps, and the initial and the current number of
//! partitions describe even a partly split table.

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;

use crate::eligibility::EntryId;
use crate::ids::{Epoch, Offset, PartitionId};
use crate::level::Level;
use crate::route::partition_of;
use crate::schema::{Table, limits};

/// The format level from which partitions can split.
pub const SPLIT_LEVEL: Level = Level(5);

/// The format level from which a split can be canceled between its doublings, and from which only a table that can split
/// accepts `split_size_mb`.
pub const BOUNDED_SPLIT_LEVEL: Level = Level(6);

/// The table in which a migration from OpenMLDB keeps its checkpoints. No split starts while it exists.
pub const MIGRATION_TABLE: &str = "openmldb_import";

/// The keys whose hash leaves the remainder `pid` when it is divided by `modulus`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct KeySpace {
    /// The partition that has these keys.
    pub pid: PartitionId,
    /// The divisor, which doubles with each split of the partition.
    pub modulus: u32,
}

impl KeySpace {
    /// Returns whether the key belongs to this key space.
    #[inline]
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        partition_of(key, self.modulus) == self.pid
    }

    /// Returns the keys that the parent keeps in its next split.
    #[must_use]
    pub fn kept_half(self) -> Self {
        Self { pid: self.pid, modulus: self.modulus.saturating_mul(2) }
    }

    /// Returns the keys that the child of the next split receives.
    #[must_use]
    pub fn child_half(self) -> Self {
        Self { pid: PartitionId(self.pid.0.saturating_add(self.modulus)), ..self.kept_half() }
    }
}

/// The assignment of a table's keys to its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partitioning {
    initial: u32,
    count: u32,
    /// The modulus of the partitions that have yet to split in the current doubling.
    modulus: u32,
}

impl Partitioning {
    /// Describes a table that was created with `initial` partitions and now has `count`. Values that no table can have
    /// are clamped, so a `count` of 0 stands for the initial one.
    #[inline]
    #[must_use]
    pub fn new(initial: u32, count: u32) -> Self {
        let initial = initial.clamp(1, limits::PARTITIONS);
        let count = count.clamp(initial, limits::PARTITIONS);
        let doublings = if count == initial { 0 } else { (count / initial).ilog2() };
        Self { initial, count, modulus: initial << doublings }
    }

    /// Returns the partitioning of the same table at the time when it has `count` partitions.
    #[must_use]
    pub fn with_count(self, count: u32) -> Self {
        Self::new(self.initial, count)
    }

    /// Returns the number of partitions with which the table was created.
    #[must_use]
    pub fn initial(self) -> u32 {
        self.initial
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn count(self) -> u32 {
        self.count
    }

    /// Returns whether any partition has split.
    #[inline]
    #[must_use]
    pub fn has_split(self) -> bool {
        self.count > self.initial
    }

    /// Returns whether all partitions have split equally often, so that keys map by `hash % count`.
    #[inline]
    #[must_use]
    pub fn is_uniform(self) -> bool {
        self.count == self.modulus
    }

    /// Returns the count at the end of the current doubling, which is the current count between two doublings.
    #[must_use]
    pub fn end_of_doubling(self) -> u32 {
        if self.is_uniform() { self.count } else { 2 * self.modulus }
    }

    /// Returns the partition of a key.
    #[inline]
    #[must_use]
    pub fn partition_of(self, key: &[u8]) -> PartitionId {
        let pid = partition_of(key, 2 * self.modulus);
        if pid.0 < self.count { pid } else { PartitionId(pid.0 - self.modulus) }
    }

    /// Returns the keys of a partition. For one that does not exist yet, they are those with which it will begin.
    #[inline]
    #[must_use]
    pub fn key_space(self, pid: PartitionId) -> KeySpace {
        if pid.0 >= self.count {
            return self.first_key_space(pid);
        }

        let is_unsplit = (self.count - self.modulus..self.modulus).contains(&pid.0);
        KeySpace { pid, modulus: if is_unsplit { self.modulus } else { 2 * self.modulus } }
    }

    /// Returns the keys with which a partition begins.
    #[must_use]
    pub fn first_key_space(self, pid: PartitionId) -> KeySpace {
        let is_child = pid.0 >= self.initial;
        let modulus = if is_child { 2 * self.with_count(pid.0).modulus } else { self.initial };
        KeySpace { pid, modulus }
    }

    /// Returns the keys of the partition that splits next. The ID of its child is the current count.
    #[must_use]
    pub fn next_parent(self) -> KeySpace {
        KeySpace { pid: PartitionId(self.count - self.modulus), modulus: self.modulus }
    }

    /// Returns the partition whose split creates `child`, or `None` if the table was created with it.
    #[must_use]
    pub fn parent_of(self, child: PartitionId) -> Option<PartitionId> {
        (child.0 >= self.initial).then(|| self.with_count(child.0).next_parent().pid)
    }

    /// Returns the partitions that now share an earlier key space, in ascending order.
    pub fn partitions_within(self, earlier: KeySpace) -> impl Iterator<Item = PartitionId> {
        (earlier.pid.0..self.count).step_by(earlier.modulus.max(1) as usize).map(PartitionId)
    }
}

impl Table {
    /// Returns the assignment of keys to partitions.
    #[inline]
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        let initial = self.split.map_or(self.partition_num, |split| split.initial);
        Partitioning::new(initial, self.partition_num)
    }

    /// Returns the reason why the table can never split, if there is one.
    #[must_use]
    pub fn reason_against_splits(&self) -> Option<&'static str> {
        if self.needs_single_partition() {
            return Some("replace=time with several indexes needs a single partition");
        }
        let is_at_limit = self.partition_num > limits::PARTITIONS / 2;
        is_at_limit.then_some("a doubling would exceed the limit on its partitions")
    }

    /// Returns whether the table is partly split.
    #[must_use]
    pub fn is_splitting(&self) -> bool {
        self.split.is_some_and(|split| self.partition_num < split.target)
    }
}

/// The position at which the log of a child branches off that of its parent (S3).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SplitPoint {
    /// The partition that the split has created.
    pub child: PartitionId,
    /// The last entry that both partitions share. It is committed.
    pub last: EntryId,
}

impl From<SplitPoint> for pb::SplitPoint {
    fn from(point: SplitPoint) -> Self {
        Self { child: point.child.0, epoch: point.last.epoch.0, offset: point.last.offset.0 }
    }
}

impl From<pb::SplitPoint> for SplitPoint {
    fn from(point: pb::SplitPoint) -> Self {
        let last = EntryId { epoch: Epoch(point.epoch), offset: Offset(point.offset) };
        Self { child: PartitionId(point.child), last }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partitionings() -> impl Iterator<Item = Partitioning> {
        [1, 3, 4].into_iter().flat_map(|initial| {
            (initial..=8 * initial).map(move |count| Partitioning::new(initial, count))
        })
    }

    fn keys() -> impl Iterator<Item = [u8; 4]> {
        (0..200_u32).map(u32::to_le_bytes)
    }

    #[test]
    fn every_key_is_in_exactly_one_key_space() {
        for partitioning in partitionings() {
            for key in keys() {
                let pids = (0..partitioning.count()).map(PartitionId);
                let owners: Vec<_> =
                    pids.filter(|pid| partitioning.key_space(*pid).contains(&key)).collect();
                assert_eq!(owners, [partitioning.partition_of(&key)]);

                if partitioning.is_uniform() {
                    assert_eq!(owners, [partition_of(&key, partitioning.count())]);
                }
            }
        }
    }

    #[test]
    fn a_split_moves_keys_only_from_the_parent_to_its_child() {
        for before in partitionings() {
            let after = before.with_count(before.count() + 1);
            let parent = before.next_parent();
            let child = parent.child_half();
            assert_eq!(child.pid.0, before.count());
            assert_eq!(after.key_space(parent.pid), parent.kept_half());
            assert_eq!(after.first_key_space(child.pid), child);
            assert_eq!(after.parent_of(child.pid), Some(parent.pid));
            assert!(after.partitions_within(parent).eq([parent.pid, child.pid]));

            for key in keys() {
                let has_moved = before.partition_of(&key) != after.partition_of(&key);
                assert_eq!(has_moved, child.contains(&key));
            }
        }
    }

    #[test]
    fn impossible_counts_are_clamped() {
        assert_eq!(Partitioning::new(4, 0), Partitioning::new(4, 4));
        assert_eq!(Partitioning::new(0, u32::MAX), Partitioning::new(1, limits::PARTITIONS));
    }
}
