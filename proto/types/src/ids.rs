//! Identifiers, each with a type of its own, so that an offset cannot be mistaken for an epoch.
//!
//! All are plain numbers that grow. The meta group assigns ids and epochs, and the log assigns offsets. The exception
//! is [`Incarnation`], a random number that a process chooses when it starts.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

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
    /// A table. The number is unique in the cluster and never reused (R37).
    TableId(u32)
}
id! {
    /// A partition of a table, counted from 0.
    PartitionId(u32)
}
id! {
    /// A member of the meta group, counted from 1.
    NodeId(u64)
}
id! {
    /// A tablet in the metadata, counted from 1. It belongs for ever to the endpoint that the tablet registered first.
    TabletId(u32)
}
id! {
    /// One run of a tablet process: a random number, never 0 (R14).
    Incarnation(u64)
}
id! {
    /// One term of leadership of one partition, counted from 1. 0 means "before the first" (R1).
    Epoch(u64)
}
id! {
    /// The index of an entry in one partition, counted from 1 without gaps. 0 means "before the first".
    Offset(u64)
}
id! {
    /// A recorded operation.
    OpId(u64)
}
id! {
    /// A job over many partitions, such as a scale-out.
    JobId(u64)
}
id! {
    /// The version of a metadata object: the Raft index of its last change.
    Version(u64)
}

impl Offset {
    /// The next offset.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Epoch {
    /// The next epoch.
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
    /// The partition `pid` of table `tid`.
    #[must_use]
    pub const fn new(tid: u32, pid: u32) -> Self {
        Self { tid: TableId(tid), pid: PartitionId(pid) }
    }

    /// All partitions that a table can have.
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
