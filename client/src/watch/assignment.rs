//! Assigns the keys of a watch to the partitions whose logs it reads.
//!
//! A token has a position in a child only once the watch has passed that split in the parent. Its partitions therefore
//! determine the assignment, however often the table has split since.

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_types::ids::PartitionId;
use stela_types::split::{KeySpace, Partitioning};

use super::WatchToken;

/// The keys that are watched in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum WatchedKeys {
    All(KeySpace),
    Listed(Vec<Bytes>),
}

impl WatchedKeys {
    /// Removes and returns the keys that a split has moved to `child`.
    pub(super) fn split_off(&mut self, child: KeySpace) -> Self {
        match self {
            Self::All(parent) => {
                *parent = parent.kept_half();
                Self::All(child)
            }
            Self::Listed(keys) => {
                Self::Listed(keys.extract_if(.., |key| child.contains(key)).collect())
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Listed(keys) if keys.is_empty())
    }
}

/// The watched keys by partition.
pub(super) type Assignment = BTreeMap<u32, WatchedKeys>;

/// Returns the assignment of a watch that starts now. Without `keys`, it watches the whole table.
pub(super) fn current(partitioning: Partitioning, keys: &[Bytes]) -> Assignment {
    if keys.is_empty() {
        let all_keys = |pid| (pid, WatchedKeys::All(partitioning.key_space(PartitionId(pid))));
        return (0..partitioning.count()).map(all_keys).collect();
    }
    group_keys(keys, |key| partitioning.partition_of(key))
}

/// Returns the assignment at the time of a token, or `None` if the token belongs to a watch of other keys.
pub(super) fn at_token(
    partitioning: Partitioning,
    keys: &[Bytes],
    token: &WatchToken,
) -> Option<Assignment> {
    let (last_pid, _) = token.positions.last_key_value()?;
    let partitioning = partitioning.with_count(last_pid.saturating_add(1));
    let is_watched =
        |pid: PartitionId| pid.0 < partitioning.count() && token.positions.contains_key(&pid.0);

    let assignment = if keys.is_empty() {
        divide_table(partitioning.initial(), is_watched)
    } else {
        group_keys(keys, |key| {
            let mut pid = partitioning.partition_of(key);
            while !is_watched(pid)
                && let Some(parent) = partitioning.parent_of(pid)
            {
                pid = parent;
            }
            pid
        })
    };
    assignment.keys().eq(token.positions.keys()).then_some(assignment)
}

/// Splits the initial partitions for as long as their children are watched.
fn divide_table(initial: u32, is_watched: impl Fn(PartitionId) -> bool) -> Assignment {
    let mut assignment = Assignment::new();
    let mut pending: Vec<_> =
        (0..initial).map(|pid| KeySpace { pid: PartitionId(pid), modulus: initial }).collect();
    while let Some(key_space) = pending.pop() {
        if is_watched(key_space.child_half().pid) {
            pending.extend([key_space.kept_half(), key_space.child_half()]);
        } else {
            assignment.insert(key_space.pid.0, WatchedKeys::All(key_space));
        }
    }
    assignment
}

fn group_keys(keys: &[Bytes], partition_of: impl Fn(&[u8]) -> PartitionId) -> Assignment {
    let mut groups = BTreeMap::<u32, Vec<Bytes>>::new();
    for key in keys {
        groups.entry(partition_of(key).0).or_default().push(key.clone());
    }
    groups.into_iter().map(|(pid, keys)| (pid, WatchedKeys::Listed(keys))).collect()
}
