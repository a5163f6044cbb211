//! Chooses the write that is rejected when the inbox is full.

use std::collections::BTreeMap;

use stela_types::ids::{PartitionKey, TableId};

/// Returns the partition that must give up its newest write, or `None` if the arriving write is rejected.
///
/// The loser is the largest partition of the largest table, counting the `arriving` write. `backlogs` holds the queued
/// bytes of each partition.
pub(super) fn choose_victim(
    mut backlogs: BTreeMap<PartitionKey, usize>,
    (arriving, bytes): (PartitionKey, usize),
) -> Option<PartitionKey> {
    *backlogs.entry(arriving).or_default() += bytes;
    let mut tables: BTreeMap<TableId, usize> = BTreeMap::new();
    for (key, bytes) in &backlogs {
        *tables.entry(key.tid).or_default() += bytes;
    }

    // The arriving write loses ties.
    let (table, _) =
        tables.into_iter().max_by_key(|(tid, bytes)| (*bytes, *tid == arriving.tid))?;
    let partitions = backlogs.into_iter().filter(|(key, _)| key.tid == table);
    let (victim, _) = partitions.max_by_key(|(key, bytes)| (*bytes, *key == arriving))?;
    (victim != arriving).then_some(victim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_partition_of_the_largest_table_loses() {
        let key = PartitionKey::new;
        let backlogs = BTreeMap::from([(key(1, 0), 30), (key(1, 1), 20), (key(2, 0), 40)]);
        let victim = |arriving, bytes| choose_victim(backlogs.clone(), (arriving, bytes));
        assert_eq!(victim(key(3, 0), 1), Some(key(1, 0)));
        assert_eq!(victim(key(1, 1), 1), Some(key(1, 0)));
        assert_eq!(victim(key(1, 0), 1), None);
        assert_eq!(victim(key(1, 1), 10), None);
        assert_eq!(victim(key(2, 0), 10), None);
        assert_eq!(victim(key(3, 0), 99), None);
    }
}
