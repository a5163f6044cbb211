//! The formats in which entries and snapshots are written, and the levels that introduce them.

use stela_types::level::Level;

/// The format in which entries and snapshots are written. Every format can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// The format of version 0.1, for a cluster that may have to roll back to it. Values have no checksum of their own,
    /// and a deletion removes an entire key from one index.
    Plain,
    /// The current format, with a checksum for each value.
    Summed,
}

/// The format level from which log entries determine which rows expire.
pub const LOGGED_EXPIRY_LEVEL: Level = Level(2);

/// The format level from which every entry records when its leader accepted it.
pub(crate) const TIMED_ENTRIES_LEVEL: Level = Level(2);

/// The format level from which a put can use a single-request session.
pub const SINGLE_REQUEST_LEVEL: Level = Level(2);

/// The format level from which a put can be conditional on the newest row.
pub const CONDITIONAL_PUT_LEVEL: Level = Level(2);

/// The format level from which rows are flushed to runs.
pub const RUNS_LEVEL: Level = Level(4);

/// The format level from which the log sets rules by which rows expire, instead of naming their keys.
pub const EXPIRY_RULES_LEVEL: Level = Level(5);

/// The format level from which a put-if-absent finds a row that was stored before a column was added.
pub(crate) const CONTENT_COMPARISON_LEVEL: Level = Level(6);

/// The first format level at which a snapshot records the times of entries.
pub const ENTRY_TIMES_LEVEL: Level = Level(6);

/// The first format level at which the position of a page can have an [anchor](crate::read::anchor).
pub const ANCHOR_LEVEL: Level = Level(6);

/// The first format level at which a copied replica [inherits](crate::recovery::history) the log before its snapshot,
/// and at which markers carry the tokens of readers across clusters.
pub const INHERITED_LOG_LEVEL: Level = Level(6);
