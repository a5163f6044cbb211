//! Orders the uploads of a pass so that a new child continues the backup of its parent.
//!
//! A pass consists of *waves*. A child without chunks of its own waits for the wave of its parent, and joins the pass
//! as soon as any leader reports it.
//!
//! Invariant: a backup that has a parent's split entry also has the child.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::PartitionId;
use stela_types::split::SplitPoint;

use super::{PartitionKey, PartitionTask, TableKey, table_key};
use crate::chunk::BackupChunk;
use crate::manifest::PartitionBackup;

/// The splits that a partition's leader knew of when it chose the entries to upload.
#[derive(Default)]
pub(super) struct KnownSplits {
    /// The table's partition count.
    pub(super) count: u32,
    /// The split points that are in the partition's log.
    pub(super) points: Vec<SplitPoint>,
}

/// The relation of an upload to the earlier chunks of its partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Continuation {
    /// The upload continues the earlier chunks, or there are none.
    InOwnLog,
    /// The upload continues the chunks of a child at its split point. The leader cannot verify their history,
    /// because only the parent's log has that entry.
    AtSplitPoint,
    /// The upload has replaced the earlier chunks.
    StartedOver,
}

/// The tasks of one pass.
#[derive(Default)]
pub(super) struct Waves {
    pending: Vec<PartitionTask>,
    finished: BTreeMap<PartitionKey, PartitionTask>,
    /// The tables, in the order of the manifest.
    tables: Vec<TableKey>,
    /// The number of tasks of each table.
    counts: BTreeMap<TableKey, u32>,
    is_first_pass: bool,
}

impl Waves {
    /// Starts a pass. The tasks of a table must be adjacent.
    pub(super) fn new(tasks: Vec<PartitionTask>, is_first_pass: bool) -> Self {
        let mut waves = Self { is_first_pass, ..Self::default() };
        for task in tasks {
            let table = table_key(&task.table);
            waves.tables.push(table);
            *waves.counts.entry(table).or_default() += 1;
            waves.pending.push(PartitionTask { known_splits: None, precedes_split: false, ..task });
        }
        waves.tables.dedup();
        waves
    }

    /// Returns the number of partitions that the pass has so far.
    pub(super) fn partitions(&self) -> usize {
        self.counts.values().map(|count| *count as usize).sum()
    }

    /// Returns the tasks that can run once the previous wave has finished, or `None` at the end of the pass.
    pub(super) fn next_wave(&mut self) -> Option<Vec<PartitionTask>> {
        let unfinished: BTreeSet<PartitionKey> =
            self.pending.iter().map(PartitionTask::key).collect();
        let mut wave = Vec::new();
        for mut task in std::mem::take(&mut self.pending) {
            let parent = task.parent_to_continue();
            if parent.is_some_and(|parent| unfinished.contains(&parent)) {
                self.pending.push(task);
                continue;
            }

            if let Some(parent) = parent.and_then(|parent| self.finished.get(&parent)) {
                task.inherit(parent);
            }
            wave.push(task);
        }
        (!wave.is_empty()).then_some(wave)
    }

    /// Records a finished task, and adds the new partitions that its leader has reported.
    pub(super) fn finish(&mut self, task: PartitionTask) {
        let reported = task.known_splits.as_ref().map_or(0, |known| known.count);
        let reported = task.table.partitioning().with_count(reported).count();
        let count = self.counts.entry(table_key(&task.table)).or_default();
        for pid in *count..reported {
            let child = PartitionTask::new(&task.table, pid);
            self.pending.push(PartitionTask { needs_snapshot: self.is_first_pass, ..child });
        }

        *count = reported.max(*count);
        self.finished.insert(task.key(), task);
    }

    /// Returns the tasks by table and partition. A table that lacks a partition, because it was dropped during the
    /// pass, is omitted entirely.
    pub(super) fn into_finished(mut self) -> Vec<PartitionTask> {
        let mut tasks = Vec::new();
        for table in self.tables {
            let pids = 0..self.counts[&table];
            let partitions: Option<Vec<PartitionTask>> =
                pids.map(|pid| self.finished.remove(&(table, pid))).collect();
            tasks.extend(partitions.unwrap_or_default());
        }
        tasks
    }
}

impl PartitionTask {
    fn key(&self) -> PartitionKey {
        (table_key(&self.table), self.pid)
    }

    fn parent(&self) -> Option<PartitionKey> {
        let parent = self.table.partitioning().parent_of(PartitionId(self.pid))?;
        Some((table_key(&self.table), parent.0))
    }

    /// Returns the parent of a child that has no chunks of its own yet.
    fn parent_to_continue(&self) -> Option<PartitionKey> {
        self.parent().filter(|_| self.stored.chunks.iter().all(|chunk| chunk.ancestor.is_some()))
    }

    /// Builds on the backup of the parent, if that has the history up to the split.
    fn inherit(&mut self, parent: &Self) {
        let Some(known) = &parent.known_splits else { return };
        self.previous_time = parent.previous_time;
        self.parent_runs.extend(parent.stored.runs().into_iter().cloned());

        let point = known.points.iter().find(|point| point.child.0 == self.pid);
        let inherited = parent.stored.copy_for_child(parent.pid);
        self.precedes_split = self.pid >= known.count
            || point.is_some_and(|point| inherited.last < point.last.offset.0);

        if self.precedes_split {
            // The pass then also precedes the splits of this partition.
            self.known_splits = Some(KnownSplits::default());
            self.stored = inherited;
        } else if let Some(stored) = point.and_then(|point| inherited.truncate_at(point.last)) {
            self.stored = stored;
        } else if parent.continuation == Continuation::StartedOver {
            // The chunks that an earlier backup has inherited may have another history.
            self.stored = PartitionBackup::default();
        }
    }
}

/// Discards the chunks of each child that may have another history, because the backup of its parent has started over.
/// The next pass treats it as a new child. Parents must precede their children.
pub(super) fn restart_unverified(tasks: &mut [PartitionTask]) {
    let mut restarted = BTreeSet::new();
    for task in tasks {
        let has_restarted_parent = task.parent().is_some_and(|parent| restarted.contains(&parent));
        let is_unverified =
            task.continuation == Continuation::AtSplitPoint || task.parent_to_continue().is_some();
        if has_restarted_parent && is_unverified {
            // Runs have random IDs, so they are valid in any history.
            let discarded = std::mem::take(&mut task.stored);
            task.parent_runs.extend(discarded.runs().into_iter().cloned());
            task.continuation = Continuation::StartedOver;
        }

        if task.continuation == Continuation::StartedOver {
            restarted.insert(task.key());
        }
    }
}

/// Requests a snapshot of each partition whose latest state needs a file that another partition needs too. A restore
/// reads such a file once for each of them, which a snapshot avoids once merges have separated their runs.
pub(super) fn replace_shared_chunks(tasks: &mut [PartitionTask]) {
    let mut first_readers: BTreeMap<String, usize> = BTreeMap::new();
    let mut sharers = BTreeSet::new();
    for (position, task) in tasks.iter().enumerate().filter(|(_, task)| task.table.split.is_some())
    {
        let required = task.stored.required_chunks(None).unwrap_or_default();
        for chunk in required.iter().flat_map(BackupChunk::with_runs) {
            let first_reader = *first_readers.entry(chunk.path.clone()).or_insert(position);
            if first_reader != position {
                sharers.extend([first_reader, position]);
            }
        }
    }

    for position in sharers {
        tasks[position].needs_snapshot = true;
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::Table;

    use super::*;
    use crate::split::set_partition_count;
    use crate::split::tests::{extend, point};

    /// Starts a pass over one partition, whose leader uploads chunks with these ends. It reports `count` partitions,
    /// and that it has split at offset 10.
    fn upload_parent(chunk_ends: &[u64], count: u32) -> Waves {
        let mut waves = Waves::new(vec![PartitionTask::new(&Table::new("t", 1, 1), 0)], false);
        let mut parent = waves.next_wave().unwrap().remove(0);
        for last in chunk_ends {
            extend(&mut parent.stored, 0, *last);
        }

        let points = vec![SplitPoint { child: PartitionId(1), last: point(10) }];
        parent.known_splits = Some(KnownSplits { count, points });
        waves.finish(parent);
        waves
    }

    fn finish_pass(mut waves: Waves) -> Vec<PartitionTask> {
        while let Some(wave) = waves.next_wave() {
            for task in wave {
                waves.finish(task);
            }
        }
        waves.into_finished()
    }

    #[test]
    fn reported_child_continues_its_parent_at_the_split_point() {
        let tasks = finish_pass(upload_parent(&[10, 20], 2));
        let stored = &tasks[1].stored;
        assert_eq!((stored.last, stored.epoch, stored.chunks.len()), (10, 3, 1));
        assert!(!tasks[1].precedes_split);
    }

    #[test]
    fn descendants_upload_nothing_if_the_pass_ends_before_the_split() {
        let tasks = finish_pass(upload_parent(&[8], 4));
        for pid in [1, 3] {
            assert!(tasks[pid].precedes_split);
            assert_eq!(tasks[pid].stored, tasks[0].stored.copy_for_child(0));
        }
    }

    #[test]
    fn table_without_one_of_its_children_is_omitted() {
        let mut waves = upload_parent(&[10, 20], 2);
        assert_eq!(waves.next_wave().unwrap().len(), 1);
        assert!(finish_pass(waves).is_empty());
    }

    #[test]
    fn child_that_continues_at_its_split_point_starts_over_with_its_parent() {
        for (parent, kept_chunks) in [(Continuation::InOwnLog, 2), (Continuation::StartedOver, 0)] {
            let mut tasks = finish_pass(upload_parent(&[10, 20], 2));
            extend(&mut tasks[1].stored, 1, 15);
            tasks[0].continuation = parent;
            tasks[1].continuation = Continuation::AtSplitPoint;

            restart_unverified(&mut tasks);
            assert_eq!(tasks[1].stored.chunks.len(), kept_chunks);
        }
    }

    #[test]
    fn partitions_that_share_chunks_get_snapshots() {
        let mut tasks = finish_pass(upload_parent(&[10, 20], 3));
        for task in &mut tasks {
            set_partition_count(&mut task.table, 3);
        }

        replace_shared_chunks(&mut tasks);
        assert!(tasks.iter().map(|task| task.needs_snapshot).eq([true, true, false]));
    }
}
