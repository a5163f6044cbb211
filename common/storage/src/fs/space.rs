//! The capacity of a file system.

/// The available and the total space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskSpace {
    /// The bytes that this process can still write.
    pub available: u64,
    /// The size of the file system in bytes.
    pub total: u64,
}
