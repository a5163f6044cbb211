//! Removes the rows that a put replaces in a table with `replace=time`.
//!
//! A row is identified by its key and timestamp in the first index, which is never deleted. All indexes of such a table
//! use the same timestamp source, so a row has the same timestamp in each of them. All index entries of a row are in
//! one partition ([`Table::check`](stela_types::schema::Table::check)).
//!
//! **Invariants**
//! * The first index has at most one row per key and timestamp. When a new row arrives, the old row is removed from all
//!   indexes of the partition in the same step, including indexes in which the new row has a different key.
//! * A row that arrives without its key for the first index is stored only if the first index already contains it. A
//!   late backfill of an added index therefore cannot resurrect a replaced row.
//! * As with deletions, the log entry carries the wall-clock time and the TTLs to use. Rows that have expired according
//!   to these are removed first.

use bytes::Bytes;
use stela_common::log::Log;
use stela_types::row;
use stela_types::time_unit::Retention;

use super::Store;
use super::delete::remove_row;
use super::entry::{Dimension, ReplaceTerms, Row};
use super::values::CorruptValue;

/// The index whose key and timestamp identify a row.
const IDENTITY_INDEX: usize = 0;

impl Store {
    /// Removes the rows that `row` replaces. Returns whether `row` should be stored.
    ///
    /// # Errors
    /// Fails if a value cannot be read.
    pub(super) fn remove_replaced_rows(
        &mut self,
        log: &Log,
        row: &Row<'_>,
        terms: ReplaceTerms<'_>,
    ) -> Result<bool, CorruptValue> {
        let Some(first) = identity_dimension(row) else {
            return self.remove_copies_of_row(log, row);
        };
        let earlier = self.rows_at(&first);
        if earlier.is_empty() {
            return Ok(true);
        }
        if self.table.has_schema() && self.indexes.len() > 1 {
            // An index that the leader did not know when it wrote the entry has no rows.
            let mut ttls: Vec<Retention> = terms.ttls().collect();
            ttls.resize(self.indexes.len(), Retention::default());
            self.delete_from_other_indexes(log, IDENTITY_INDEX, &earlier, &ttls, terms.now)?;
        }
        earlier
            .into_iter()
            .for_each(|point| remove_row(&mut self.indexes[IDENTITY_INDEX], first.key, point));
        Ok(true)
    }

    /// Handles a row that arrives without its key for the first index. Such a row can replace only a copy of itself.
    fn remove_copies_of_row(&mut self, log: &Log, row: &Row<'_>) -> Result<bool, CorruptValue> {
        let Some(identity_key) = self.identity_key_of(row.value) else { return Ok(true) };
        let Some(any) = row.dimensions.clone().next() else { return Ok(false) };
        let first = Dimension { index: IDENTITY_INDEX, ts: any.ts, key: &identity_key };
        if !self.contains_row(log, &first, row.value)? {
            return Ok(false);
        }
        for dimension in row.dimensions {
            for point in self.rows_at(&dimension) {
                if self.with_value(log, point, |value| value == row.value)? {
                    remove_row(&mut self.indexes[dimension.index], dimension.key, point);
                }
            }
        }
        Ok(true)
    }

    /// Returns the key of a row in the first index, or `None` if `value` is not a valid row.
    fn identity_key_of(&self, value: &[u8]) -> Option<Bytes> {
        let values = row::decode(&self.table.columns, value).ok()?;
        Some(self.table.key(self.table.indexes.get(IDENTITY_INDEX)?, &values))
    }
}

/// Returns the key and timestamp that identify a row, if the put includes them.
fn identity_dimension<'a>(row: &Row<'a>) -> Option<Dimension<'a>> {
    row.dimensions.clone().find(|dimension| dimension.index == IDENTITY_INDEX)
}
