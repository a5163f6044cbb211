//! Counts what a put does with its rows, for the reply to its caller.
//!
//! The entries of a row may be in several partitions, so only the one in the table's first index counts. The counts
//! never affect the stored rows, and may therefore use the replica's current TTLs.

use std::cell::LazyCell;

use stela_proto::tablet::RowCounts;
use stela_types::row;

use super::apply::RowOutcome;
use crate::entry::{Dimension, Row};
use crate::store::Store;

/// The terms on which the rows of one put are counted.
#[derive(Clone, Copy)]
pub(super) struct RowCounter {
    first_index: usize,
    /// The wall-clock time of the put, or `None` if no row can have expired in the first index.
    expiry_time: Option<u64>,
}

impl Store {
    /// Returns what the last entry has done with its rows.
    pub fn take_row_counts(&mut self) -> RowCounts {
        std::mem::take(&mut self.row_counts)
    }

    /// Returns the terms for a put that was accepted at the wall-clock time `now`, which is 0 if it is unknown.
    #[inline]
    pub(super) fn row_counter(&self, now: u64) -> RowCounter {
        let first = self.table.live_indexes().next();
        let may_expire =
            self.expires && now > 0 && first.is_some_and(|(_, index)| index.ttl.abs > 0);
        let first_index = first.map_or(0, |(position, _)| position);
        RowCounter { first_index, expiry_time: may_expire.then_some(now) }
    }

    /// Counts a row whose outcome has just been decided.
    #[inline]
    pub(super) fn count_row(
        &mut self,
        counter: RowCounter,
        row: &Row<'_>,
        outcome: RowOutcome,
        counts: &mut RowCounts,
    ) {
        let has_replaced_row = std::mem::take(&mut self.has_replaced_row);
        let is_added = outcome == RowOutcome::Stored && !has_replaced_row;
        if (is_added && counter.expiry_time.is_none()) || outcome == RowOutcome::Conflict {
            return;
        }
        let mut dimensions = row.dimensions;
        let Some(first) = dimensions.find(|entry| entry.index == counter.first_index) else {
            return;
        };

        if counter.expiry_time.is_some_and(|now| self.is_too_old(&first, row.value, now)) {
            counts.expired += 1;
        } else if outcome == RowOutcome::Exists {
            counts.skipped += 1;
        } else if has_replaced_row {
            counts.replaced += 1;
        }
    }

    /// Returns whether a row would have expired in every index even if it were the newest of its key.
    fn is_too_old(&self, first: &Dimension<'_>, value: &[u8], now: u64) -> bool {
        let table = &self.table;
        let values = LazyCell::new(|| row::decode(&table.columns, value).unwrap_or_default());
        let origin = (&table.indexes[first.index], first.ts);

        table.live_indexes().all(|(position, index)| {
            let ts = if position == first.index {
                Some(first.ts)
            } else {
                table.time_beside(index, &values, origin)
            };
            ts.is_some_and(|ts| index.retention().expired(ts, 0, now))
        })
    }
}
