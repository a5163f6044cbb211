//! The description of disk operations, shared by the disk, its hooks and the recorder.

use std::path::PathBuf;

/// The purpose of a sync. It has no effect on a real disk; a test can leave out one sync by its purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The log syncs appended records before it reports them.
    Commit,
    /// The log syncs a full segment, or the directory, when it continues in a new one.
    Roll,
    /// Recovery syncs what it has rewritten or cut.
    Recover,
    /// A segment is freed.
    Purge,
    /// A spare segment is prepared.
    Prepare,
    /// A file replaces another.
    Replace,
}

/// The number of an open file in a recorded run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// One recorded operation.
#[derive(Clone, Debug)]
pub enum Op {
    /// A file was created and opened.
    Create {
        /// The number of the file in later operations.
        handle: Handle,
        /// The path.
        path: PathBuf,
    },
    /// An existing file was opened.
    Open {
        /// The number of the file in later operations.
        handle: Handle,
        /// The path at that time.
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
        /// Whether the file should already have had these bytes.
        again: bool,
    },
    /// The length was set.
    SetLen {
        /// The file.
        handle: Handle,
        /// The new length in bytes.
        len: u64,
    },
    /// A sync of a file began.
    SyncStart {
        /// The number of the sync.
        sync: u64,
        /// The file.
        handle: Handle,
        /// The purpose.
        why: Why,
    },
    /// A sync of a directory began.
    SyncDirStart {
        /// The number of the sync.
        sync: u64,
        /// The directory.
        dir: PathBuf,
        /// The purpose.
        why: Why,
    },
    /// A sync returned without an error.
    SyncDone {
        /// The number of the sync.
        sync: u64,
    },
    /// A file was renamed.
    Rename {
        /// The old path.
        from: PathBuf,
        /// The new path.
        to: PathBuf,
    },
    /// A file got another name beside the one that it has.
    Link {
        /// The name that it has.
        from: PathBuf,
        /// The other name.
        to: PathBuf,
    },
    /// A file was removed.
    Remove {
        /// The path.
        path: PathBuf,
    },
    /// A remark of the test at this moment.
    Mark {
        /// Defined by the test.
        what: u32,
        /// Defined by the test.
        value: u64,
    },
}
