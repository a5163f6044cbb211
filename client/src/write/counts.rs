//! What a put has done with its rows.

use stela_proto::tablet as pb;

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
