//! Relates the chunks of a split partition to those of its parent.
//!
//! A child's log continues its parent's after the split point (S5). The child therefore *inherits* the parent's chunks
//! up to there, and can be restored on its own: the tablet replays them, and keeps the child's keys.
//!
//! Invariant: no log chunk spans a split point.

use stela_types::eligibility::EntryId;
use stela_types::ids::PartitionId;
use stela_types::schema::{SplitCounts, Table};

use crate::manifest::PartitionBackup;

impl PartitionBackup {
    /// Returns the start of a child's backup, which has all chunks of this partition, `parent`.
    pub(crate) fn copy_for_child(&self, parent: u32) -> Self {
        let mut child = Self { rows: None, ..self.clone() };
        for chunk in &mut child.chunks {
            chunk.ancestor.get_or_insert(parent);
        }
        child
    }

    /// Returns the backup up to a split point, or `None` if it cannot restore that point.
    pub(crate) fn truncate_at(mut self, point: EntryId) -> Option<Self> {
        self.chunks.retain(|chunk| chunk.last <= point.offset.0);
        self.last = point.offset.0;
        self.epoch = point.epoch.0;
        self.required_chunks(None).is_some().then_some(self)
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.chunks.iter().map(|chunk| chunk.path.as_str())
    }
}

/// Gives a table the definition that it had with `count` partitions. If it was partly split then, it will finish that
/// doubling.
pub(crate) fn set_partition_count(table: &mut Table, count: usize) {
    let partitioning = table.partitioning().with_count(u32::try_from(count).unwrap_or(u32::MAX));
    if partitioning.count() == table.partition_num {
        return;
    }

    // The first partition begins each doubling.
    let target = partitioning.key_space(PartitionId(0)).modulus;
    let counts = SplitCounts { initial: partitioning.initial(), target };
    table.partition_num = partitioning.count();
    table.split = partitioning.has_split().then_some(counts);
}

/// Undoes the splits after a point in time, for which `partitions` have exactly the required chunks. A child that needs
/// the same chunks as its parent has no entries of its own, and the parent still has its rows.
pub(crate) fn undo_later_splits(table: &mut Table, partitions: &mut Vec<PartitionBackup>) {
    let partitioning = table.partitioning();
    for child in (partitioning.initial()..partitioning.count()).rev() {
        let parent = partitioning.parent_of(PartitionId(child));
        let parent = parent.and_then(|parent| partitions.get(parent.0 as usize));
        let halves = parent.zip(partitions.get(child as usize));
        let is_later = halves.is_some_and(|(parent, child)| parent.paths().eq(child.paths()));
        if !is_later {
            return;
        }

        partitions.truncate(child as usize);
        set_partition_count(table, partitions.len());
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use stela_types::ids::{Epoch, Offset};

    use super::*;
    use crate::chunk::BackupChunk;

    /// Appends a chunk of partition `pid` with the entries up to `last`. The time of an entry is its offset.
    pub(crate) fn extend(backup: &mut PartitionBackup, pid: u32, last: u64) {
        let first = backup.last + 1;
        let path = format!("{pid}_{last}");
        let chunk =
            BackupChunk { path, first, last, since: first, until: last, ..BackupChunk::default() };
        backup.chunks.push(chunk);
        backup.last = last;
    }

    pub(crate) fn point(offset: u64) -> EntryId {
        EntryId { epoch: Epoch(3), offset: Offset(offset) }
    }

    #[test]
    fn restored_table_has_the_partitions_of_the_requested_time() {
        let mut partitions = vec![PartitionBackup::default()];
        for (parent, offset) in [(0_u32, 10), (0, 20), (1, 30)] {
            let backup = &mut partitions[parent as usize];
            extend(backup, parent, offset);
            let child = backup.copy_for_child(parent);
            partitions.push(child);
        }

        // The last child stays idle, but its parent has a split entry.
        for (pid, backup) in (0..3).zip(&mut partitions) {
            extend(backup, pid, 40);
        }
        assert!(partitions[3].chunks.iter().map(|chunk| chunk.ancestor).eq([Some(0), Some(1)]));

        let counts_at = |time| {
            let split = Some(SplitCounts { initial: 1, target: 8 });
            let mut table = Table { split, ..Table::new("t", 4, 1) };
            let mut required = partitions.clone();
            for backup in &mut required {
                backup.chunks = backup.required_chunks(Some(time)).unwrap();
            }

            undo_later_splits(&mut table, &mut required);
            assert_eq!(required.len(), table.partition_num as usize);
            (table.partition_num, table.split.map(|split| split.target))
        };
        assert_eq!(
            [10, 11, 30, 31].map(counts_at),
            [(1, None), (2, Some(2)), (3, Some(4)), (4, Some(8))]
        );
    }

    #[test]
    fn child_cannot_inherit_a_log_with_a_gap() {
        let mut parent = PartitionBackup { last: 5, ..PartitionBackup::default() };
        extend(&mut parent, 0, 10);
        assert_eq!(parent.truncate_at(point(10)), None);
    }
}
