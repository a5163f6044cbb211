//! The identifier of a partition in an OpenMLDB cluster.

use std::fmt;

/// Identifies a partition in an OpenMLDB cluster. It is displayed as `TID_PID`, the name of the partition's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The table id.
    pub tid: u32,
    /// The number of the partition within its table.
    pub pid: u32,
}

impl PartitionId {
    /// Identifies partition `pid` of table `tid`.
    #[must_use]
    pub const fn new(tid: u32, pid: u32) -> Self {
        Self { tid, pid }
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.tid, self.pid)
    }
}
