//! The address of a request in a table whose partitions may split while the request is retried.

use std::cmp::Ordering;

use stela_types::ids::PartitionId;
use stela_types::split::{KeySpace, Partitioning};

/// A partition, and the partitioning by which a request has chosen it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    pub(crate) pid: u32,
    pub(crate) partitioning: Partitioning,
}

impl Destination {
    pub(crate) fn of_key(partitioning: Partitioning, key: &[u8]) -> Self {
        Self { pid: partitioning.partition_of(key).0, partitioning }
    }

    pub(crate) fn key_space(self) -> KeySpace {
        self.partitioning.key_space(PartitionId(self.pid))
    }

    /// Returns the count that the request states (S10). It is 0 until the table splits, which takes no bytes.
    pub(crate) fn stated_count(self) -> u32 {
        if self.partitioning.has_split() { self.partitioning.count() } else { 0 }
    }
}

/// How a key space relates to the partitions that the client knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeySpaceState {
    /// One partition has exactly these keys.
    Current,
    /// Several partitions share the keys.
    Split,
    /// The keys are part of a larger partition. Either the routes are outdated, or the client has moved to a cluster
    /// that lacks the split.
    Unknown,
}

impl KeySpaceState {
    pub(crate) fn of(key_space: KeySpace, known: Partitioning) -> Self {
        if key_space.pid.0 >= known.count() {
            return Self::Unknown;
        }

        match known.key_space(key_space.pid).modulus.cmp(&key_space.modulus) {
            Ordering::Equal => Self::Current,
            Ordering::Greater => Self::Split,
            Ordering::Less => Self::Unknown,
        }
    }
}
