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

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_types::row;
use stela_types::time_unit::Retention;

use super::apply::Step;
use crate::entry::{Dimension, ReplaceTerms, Row};
use crate::rows::error::ReadError;
use crate::store::Store;
use crate::store::progress::SecondaryEntries;
use crate::store::same_time_rows::ValueMatch;

/// The index whose key and timestamp identify a row.
const IDENTITY_INDEX: usize = 0;

impl Store {
    /// Removes the rows that `row` replaces. Returns whether `row` should be stored, or `None` if that takes another
    /// step. In that case and on an error, only expired rows have been removed.
    pub(crate) fn remove_replaced_rows(
        &mut self,
        step: Step<'_>,
        row: &Row<'_>,
        terms: ReplaceTerms<'_>,
        values_read: &mut usize,
    ) -> Result<Option<bool>, ReadError> {
        let Some(first) = identity_dimension(row) else {
            return self.remove_copies_of_row(step, row, values_read);
        };
        self.old_row_use[IDENTITY_INDEX].note_search_from(first.ts);
        self.trim_key_at(step, &first)?;

        let mut rows = self.key_rows(step, IDENTITY_INDEX, first.key);
        let mut earlier = Vec::new();
        rows.collect_at_time(first.ts, 0, usize::MAX, &mut earlier)?;
        if earlier.is_empty() {
            return Ok(Some(true));
        }

        let mut secondaries = SecondaryEntries::new();
        if self.may_have_secondary_entries() {
            self.add_secondary_entries(
                step,
                IDENTITY_INDEX,
                &mut rows,
                &earlier,
                &mut secondaries,
            )?;
        }
        let removal = rows.removal_of_rows(&earlier)?;
        drop(rows);

        // An index that the leader did not know when it wrote the entry has no rows.
        let mut ttls: Vec<Retention> = terms.ttls().collect();
        ttls.resize(self.memtables.len(), Retention::default());
        let mut removals = Vec::new();
        for ((index, key), secondaries) in &secondaries {
            self.expire_key(step, *index, key, &ttls[*index], terms.now)?;
            let Some(removal) =
                self.find_all_secondary_entries(step, *index, key, secondaries, values_read)?
            else {
                return Ok(None);
            };
            removals.push(removal);
        }

        // Everything has been read, so the row now leaves all indexes in one step.
        for ((index, key), removal) in secondaries.keys().zip(removals) {
            self.remove(*index, key, removal);
        }
        self.remove(IDENTITY_INDEX, first.key, removal);
        self.has_replaced_row = true;
        Ok(Some(true))
    }

    /// Handles a row that arrives without its key for the first index. Such a row can replace only a copy of itself.
    fn remove_copies_of_row(
        &mut self,
        step: Step<'_>,
        row: &Row<'_>,
        values_read: &mut usize,
    ) -> Result<Option<bool>, ReadError> {
        let Some(identity_key) = self.identity_key_of(row.value) else { return Ok(Some(true)) };
        let Some(dimension) = row.dimensions.clone().next() else { return Ok(Some(false)) };
        let copy = ValueMatch::Equal(row.value);

        // If the first index no longer has the row, it has been replaced and must not come back.
        let first = Dimension { index: IDENTITY_INDEX, ts: dimension.ts, key: &identity_key };
        self.old_row_use[IDENTITY_INDEX].note_search_from(first.ts);
        self.trim_key_at(step, &first)?;
        let Some(original) = self.find_same_time(step, &first, copy, 1, values_read)? else {
            return Ok(None);
        };
        if original.is_empty() {
            return Ok(Some(false));
        }

        let mut removals = BTreeMap::new();
        for dimension in row.dimensions {
            self.trim_key_at(step, &dimension)?;
            let copies = self.find_same_time(step, &dimension, copy, usize::MAX, values_read)?;
            let Some(copies) = copies else { return Ok(None) };
            let mut rows = self.key_rows(step, dimension.index, dimension.key);
            removals.insert((dimension.index, dimension.key), rows.removal_of_rows(&copies)?);
        }

        for ((index, key), removal) in removals {
            self.remove(index, key, removal);
        }
        Ok(Some(true))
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
