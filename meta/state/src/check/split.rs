//! The invariants of partition splits (S1, S3).

use std::collections::BTreeSet;

use stela_types::ids::PartitionKey;
use stela_types::split::SPLIT_LEVEL;

use super::InvariantViolation;
use crate::state::State;

/// Checks the counts of split tables, their jobs, and that each child shares its split point with its parent.
pub(super) fn state(state: &State) -> Result<(), InvariantViolation> {
    let mut splitting = BTreeSet::new();
    for (id, split) in state.split_jobs() {
        holds!(splitting.insert(split.tid), "job {id} is the second split of table {}", split.tid);
    }

    for (tid, table) in &state.tables {
        let Some(counts) = table.split else { continue };
        let is_valid =
            counts.is_valid() && (counts.initial..=counts.target).contains(&table.partition_num);
        holds!(is_valid, "table {tid} has {} partitions and {counts:?}", table.partition_num);
        holds!(state.level >= SPLIT_LEVEL, "table {tid} has split at level {}", state.level);

        for point in state.partitions_of(*tid).flat_map(|(_, partition)| &partition.split_points) {
            let has_point = |pid| {
                state.partitions.get(&PartitionKey { tid: *tid, pid }).is_some_and(|partition| {
                    partition.split_points.contains(point) && partition.epoch > point.last.epoch
                })
            };
            let is_shared = has_point(point.child)
                && table.partitioning().parent_of(point.child).is_some_and(has_point);
            holds!(is_shared, "a half of table {tid} lacks {point:?}, or has no later epoch");
        }
    }
    Ok(())
}

/// Checks that no split is undone, and that the keys of a partition change only with its epoch.
pub(super) fn step(before: &State, after: &State) -> Result<(), InvariantViolation> {
    for (tid, old) in &before.tables {
        let Some(new) = after.tables.get(tid) else { continue };
        let is_descendant = new.partition_num >= old.partition_num
            && new.partitioning().initial() == old.partitioning().initial();
        holds!(
            is_descendant,
            "table {tid} went from {:?} to {:?}",
            old.partitioning(),
            new.partitioning()
        );
    }

    for (key, new) in after.partitions.iter().filter(|(_, new)| !new.split_points.is_empty()) {
        let Some(old) = before.partitions.get(key) else { continue };
        holds!(new.split_points.starts_with(&old.split_points), "{key} has lost a split point");
        holds!(
            new.epoch > old.epoch || new.split_points == old.split_points,
            "{key} has split within an epoch"
        );
    }
    Ok(())
}
