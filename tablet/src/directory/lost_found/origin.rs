//! The facts about a replica that are needed to interpret its saved files after the replica, or its table, is gone.

use serde::{Deserialize, Serialize};
use stela_engine::entry::{Row, Rows};
use stela_engine::snapshot::skipped_puts::SkippedPuts;
use stela_types::ids::Offset;
use stela_types::level::Level;
use stela_types::schema::Table;

/// The format level from which each saved file has an [`Origin`].
pub const ORIGIN_LEVEL: Level = Level(5);

/// The state of a replica at the time when it saved a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// A random, nonzero number that all files which were saved together share.
    pub save_id: u64,
    /// The wall-clock time in ms. A snapshot is saved as a hard link, so its own time is that of its creation.
    pub saved_at: u64,
    /// The definition of the table.
    pub table: Table,
    /// The last entry that the replica had applied.
    pub applied: Offset,
    /// The outcomes of the conditional puts up to `applied`.
    pub skipped_puts: SkippedPuts,
    /// Whether the other replica is known to have had none of the rows in this file.
    pub shares_no_rows: bool,
    /// The last put that the other replica has too. It is recorded only for a table that replaces rows.
    pub shared_put: Option<SharedPut>,
}

/// Identifies a put by its offset and its first row. A log that has this put shares the history up to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedPut {
    /// The offset of the entry.
    pub offset: Offset,
    /// The [hash](stela_engine::entry::hash) of the row's key in the first index.
    pub key_hash: u64,
    /// The time of the row.
    pub ts: u64,
    /// The hash of the row's value.
    pub value_hash: u64,
}

impl Origin {
    /// Returns whether it is known which rows of a conditional put were stored.
    #[must_use]
    pub fn knows_outcome_of(&self, offset: Offset) -> bool {
        offset <= self.applied && self.skipped_puts.was_skipped(offset).is_some()
    }

    /// Returns the rows of a put, except those whose condition is known to have failed.
    pub fn stored_rows<'a>(
        origin: Option<&Self>,
        offset: Offset,
        rows: Rows<'a>,
    ) -> impl Iterator<Item = Row<'a>> + use<'a> {
        let outcomes = origin.map(|origin| &origin.skipped_puts);
        let stored_nothing = outcomes.is_some_and(|puts| puts.was_skipped(offset) == Some(true));
        let skipped: Vec<_> = outcomes.iter().flat_map(|puts| puts.skipped_rows(offset)).collect();

        (0..).zip(rows).filter_map(move |(position, row)| {
            // The ranges are sorted, so only the first one that ends after this row can contain it.
            let next = skipped.partition_point(|range| range.end <= position);
            let is_skipped = skipped.get(next).is_some_and(|range| range.contains(&position));
            (!stored_nothing && !is_skipped).then_some(row)
        })
    }
}
