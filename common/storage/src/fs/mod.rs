//! Disk access. This is the only code in the workspace that opens, writes, syncs, renames or removes files.
//!
//! **Invariants**
//! * Everything that must survive a crash goes through [`Disk`], so that crash tests can record it and simulate a crash
//!   at any point. [`replace`] is the only way to change a small file durably.
//! * Free functions that take a [`Disk`] are durable when they return. The others serve tools, diagnostic logs and
//!   files of other libraries. They are read-only, or durable only after [`sync_dir`].
//! * A failed sync is never retried. The caller must stop, because the kernel may have marked the pages clean although
//!   they are not on disk.
//!
//! All crates use this module. It does not depend on logs, snapshots or nodes.
#![allow(clippy::disallowed_methods)]

mod disk;
mod hook;
mod lock;
mod operation;
mod paced;
mod plain;
mod record;
mod space;
mod uncached;

pub use disk::{Disk, File};
pub use hook::{Hook, Synced, install_hook};
pub use lock::{DirLock, LockError, check_accessible, check_writable, lock_dir};
pub use operation::{Handle, Op, SyncReason};
pub use plain::{
    LOST_AND_FOUND, append_line, canonicalize, create, create_dir_all, exists, free_bytes,
    keep_private, mode, open_append, open_read, read, read_dir, read_to_string, remove,
    remove_dir_all, remove_file, rename, replace, set_mode, share_owner, sync_dir, write,
};
pub use record::{Recorder, Skip};
pub use space::DiskSpace;

#[cfg(test)]
mod tests;
