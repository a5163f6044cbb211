//! Descriptions of disk operations, shared by the disk, its hooks and the recorder.

use std::path::PathBuf;

/// The purpose of a sync. A real disk ignores it, but a test can use it to skip specific syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncReason {
    /// The log syncs appended records before it reports them as durable.
    Commit,
    /// The log syncs a full segment, or the directory, when it rolls to a new segment.
    Roll,
    /// Recovery syncs the data that it has rewritten or truncated.
    Recover,
    /// A segment is freed.
    Purge,
    /// A spare segment is prepared.
    Prepare,
    /// A file replaces another.
    Replace,
}

/// The id of an open file in a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// One recorded operation.
#[derive(Clone, Debug)]
pub enum Op {
    /// A file was created and opened.
    Create {
        /// The id of the file in later operations.
        handle: Handle,
        /// The path.
        path: PathBuf,
    },
    /// An existing file was opened.
    Open {
        /// The id of the file in later operations.
        handle: Handle,
        /// The path at the time the file was opened.
        path: PathBuf,
    },
    /// Bytes were written.
    Write {
        /// The file.
        handle: Handle,
        /// The offset.
        at: u64,
        /// The bytes.
        bytes: Box<[u8]>,
        /// Whether this rewrites bytes that the file should already contain.
        again: bool,
    },
    /// The length was set.
    SetLen {
        /// The file.
        handle: Handle,
        /// The new length in bytes.
        len: u64,
    },
    /// A sync of a file started.
    SyncStart {
        /// The id of the sync.
        sync: u64,
        /// The file.
        handle: Handle,
        /// The purpose of the sync.
        why: SyncReason,
    },
    /// A sync of a directory started.
    SyncDirStart {
        /// The id of the sync.
        sync: u64,
        /// The directory.
        dir: PathBuf,
        /// The purpose of the sync.
        why: SyncReason,
    },
    /// A sync returned without an error.
    SyncDone {
        /// The id of the sync.
        sync: u64,
    },
    /// A file was renamed.
    Rename {
        /// The old path.
        from: PathBuf,
        /// The new path.
        to: PathBuf,
    },
    /// A hard link was created.
    Link {
        /// The existing path.
        from: PathBuf,
        /// The path of the new link.
        to: PathBuf,
    },
    /// A file was removed.
    Remove {
        /// The path.
        path: PathBuf,
    },
    /// A marker that the test inserted at this point of the recording.
    Mark {
        /// The kind of the marker, defined by the test.
        what: u32,
        /// The value of the marker, defined by the test.
        value: u64,
    },
}
