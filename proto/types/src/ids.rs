//! Identifier newtypes, which prevent mistakes such as passing an offset as an epoch.
//!
//! All identifiers are increasing integers. The meta group assigns IDs and epochs, and the log assigns offsets. The
//! exception is [`Incarnation`], a random number that a process chooses when it starts.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// Defines an integer newtype that is formatted and serialized like the integer itself.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

id! {
    /// The ID of a table. It is unique in the cluster and never reused (R37).
    TableId(u32)
}
id! {
    /// The ID of a table in replication between clusters. It is the same in all of them, and never 0.
    StreamId(u64)
}
id! {
    /// The number of a partition within its table, starting at 0.
    PartitionId(u32)
}
id! {
    /// The ID of a Raft member in the meta group, starting at 1.
    NodeId(u64)
}
id! {
    /// The ID of a tablet in the metadata, starting at 1. It is permanently bound to the endpoint that the tablet first
    /// registered with.
    TabletId(u32)
}
id! {
    /// Identifies a tablet process from start to exit (R14). The value is random and never 0.
    Incarnation(u64)
}
id! {
    /// A leadership term of one partition (R1). Epochs start at 1, and 0 precedes the first epoch.
    Epoch(u64)
}
id! {
    /// The index of an entry in its partition. Offsets start at 1 and have no gaps, and 0 precedes the first entry.
    Offset(u64)
}
id! {
    /// The ID of a recorded operation.
    OpId(u64)
}
id! {
    /// The ID of a job that spans many partitions, such as a scale-out.
    JobId(u64)
}
id! {
    /// The version of a metadata object: the Raft index of its last change.
    Version(u64)
}

impl Offset {
    /// Returns the next offset.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Epoch {
    /// Returns the next epoch.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The unit of storage, replication and leadership: one partition of one table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct PartitionKey {
    /// The table.
    pub tid: TableId,
    /// The partition of the table.
    pub pid: PartitionId,
}

impl PartitionKey {
    /// Creates the key of partition `pid` of table `tid`.
    #[must_use]
    pub const fn new(tid: u32, pid: u32) -> Self {
        Self { tid: TableId(tid), pid: PartitionId(pid) }
    }

    /// Returns the range that covers all possible partitions of a table.
    #[must_use]
    pub const fn all_of(tid: TableId) -> RangeInclusive<Self> {
        Self { tid, pid: PartitionId(0) }..=Self { tid, pid: PartitionId(u32::MAX) }
    }
}

impl fmt::Display for PartitionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.tid, self.pid)
    }
}

impl fmt::Debug for PartitionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl StreamId {
    /// Creates the stream ID of a table. The upper half is the table's ID in this cluster, which the tokens of earlier
    /// watches contain, and the lower half comes from `hash`.
    #[must_use]
    pub fn of_origin(tid: TableId, hash: u64) -> Self {
        Self(u64::from(tid.0) << 32 | (hash & u64::from(u32::MAX)).max(1))
    }

    /// Returns the table ID that [`of_origin`](Self::of_origin) was given. It is random below format level 6.
    #[must_use]
    pub fn origin(self) -> TableId {
        TableId((self.0 >> 32) as u32)
    }
}
