//! Reads the data that replicas have saved in `lost+found`.

mod tail;

pub use self::tail::{LostEntry, TailCounts, TailFile, TailFileName, TailReadOutcome};
