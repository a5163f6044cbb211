//! Reads the data that replicas have saved for operators in `lost+found`, before they truncated it (R4) or were
//! replaced. Stela never deletes or restores these files automatically.
//!
//! [`name`] defines the file names, and [`directory`] lists and removes the files. [`tail`] reads log entries.
//! [`snapshot`] reads snapshots, and [`runs`] merges their runs. [`origin`] records what is needed to interpret a file.
//!
//! **Invariants**: a [`SavedName`] cannot refer to a file outside the directory. Files are read in pages, so their size
//! does not matter. No input causes a panic. Reading blocks on the disk, so it must not run on a thread that serves
//! requests.

pub(crate) mod directory;
mod name;
mod origin;
mod runs;
mod snapshot;
mod tail;

pub use self::name::SavedName;
pub use self::origin::{ORIGIN_LEVEL, Origin, SharedPut};
pub(crate) use self::snapshot::SavedSnapshot;
pub use self::tail::{LostEntry, TailCounts, TailFile, TailFileName, TailReadOutcome};
