//! What a put has done with its rows.

use stela_proto::tablet as pb;
use stela_types::schema::Table;

use super::{PartitionWrite, PutMode};

/// What a put has done with its rows. Each row is counted once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct RowCounts {
    /// The rows that are new.
    pub added: usize,
    /// The rows that have replaced one with the same key and time, in a table with `replace=time`. That may have been
    /// an earlier row of the same put.
    pub replaced: usize,
    /// The rows that were stored already, according to `if_absent` or to the idempotency key.
    pub skipped: usize,
    /// The rows that are too old for the TTL of every index, and so cannot be read.
    pub expired: usize,
}

impl RowCounts {
    /// Returns the counts of a partition's part of a put, which has `rows` rows in the table's first index.
    pub(super) fn of_reply(reply: &pb::PutReply, rows: usize) -> Option<Self> {
        if reply.repeated {
            let expired = reply.counts.map_or(0, |counts| counts.expired as usize);
            return Some(Self {
                skipped: rows.saturating_sub(expired),
                expired,
                ..Self::default()
            });
        }

        let pb::RowCounts { replaced, skipped, expired } = reply.counts?;
        let [replaced, skipped, expired] = [replaced, skipped, expired].map(|count| count as usize);
        let added = rows.saturating_sub(replaced + skipped + expired);
        Some(Self { added, replaced, skipped, expired })
    }

    /// Counts at least `existing` rows as skipped. The first index takes a row for new once it has expired there.
    pub(super) fn with_existing(self, existing: usize) -> Self {
        let mistaken = existing.saturating_sub(self.skipped).min(self.added);
        Self { added: self.added - mistaken, skipped: self.skipped + mistaken, ..self }
    }

    /// Adds the counts of two parts of a put. The sum is unknown if one of them is.
    #[must_use]
    pub fn sum(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        let (first, second) = first.zip(second)?;
        Some(Self {
            added: first.added + second.added,
            replaced: first.replaced + second.replaced,
            skipped: first.skipped + second.skipped,
            expired: first.expired + second.expired,
        })
    }
}

/// Counts the skipped rows of a put-if-absent in the index that keeps rows longest, unless that is the first one.
/// `skipped` has the start and the end of each range of skipped rows, and `None` stands for all rows.
pub(super) fn count_in_longest_index(
    table: &Table,
    part: &PartitionWrite,
    skipped: Option<&[u32]>,
) -> usize {
    let PartitionWrite::Rows { rows, mode: PutMode::IfAbsent, newest: None, merge: None, .. } =
        part
    else {
        return 0;
    };
    let longer = table.indexes_with_other_rows(table.first_index().unwrap_or_default(), false);
    let longest = longer.into_iter().max_by_key(|position| {
        let ttl = table.indexes[*position].ttl;
        (ttl.lat == 0, ttl.abs == 0, ttl.abs)
    });
    let Some(longest) = longest else { return 0 };

    // A position is within a range if an odd number of bounds are at or before it.
    let is_skipped = |position: u32| {
        skipped.is_none_or(|bounds| bounds.partition_point(|bound| *bound <= position) % 2 == 1)
    };
    let skipped_rows = (0..).zip(rows.iter()).filter(|(position, _)| is_skipped(*position));
    let keys = skipped_rows.flat_map(|(_, row)| row.dimensions);
    keys.filter(|key| key.index as usize == longest).count()
}
