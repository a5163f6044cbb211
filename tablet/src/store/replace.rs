//! Rows that take the place of earlier ones, in a table with `replace=time`.
//!
//! A row is known by its key and its time in the first index, which is never deleted. All indexes of such a table take
//! the time of a row from the same place, so it has the same time in each of them. A row has its entries in one partition
//! ([`Table::check`](stela_types::schema::Table::check)). **Invariants**
//! * The first index has one row for a key and a time. When another one comes, the entries of the earlier row are
//!   removed from all indexes of the partition, in the same step, also where the new row has another key.
//! * A row that comes without its key in the first index is stored only if the first index has it. So a row that is
//!   brought late to an added index does not come back after it was replaced.
//! * As for deletions, the entry has the wall time and the times to live that count: rows that have expired by them are
//!   removed first.

use bytes::Bytes;
use stela_common::log::Log;
use stela_types::row;
use stela_types::time_unit::Retention;

use super::Store;
use super::delete::take;
use super::entry::{Dimension, Row, Terms};
use super::values::Damaged;

/// The index by which rows are known.
const FIRST: usize = 0;

impl Store {
    /// Removes what a row takes the place of. Returns whether the row is to be stored.
    ///
    /// # Errors
    /// A value cannot be read.
    pub(super) fn make_place(
        &mut self,
        log: &Log,
        row: &Row<'_>,
        terms: Terms<'_>,
    ) -> Result<bool, Damaged> {
        let Some(first) = first(row) else { return self.make_place_beside(log, row) };
        let earlier = self.at(&first);
        if earlier.is_empty() {
            return Ok(true);
        }
        if self.table.has_schema() && self.indexes.len() > 1 {
            // An index that the leader did not know yet has no rows.
            let mut ttls: Vec<Retention> = terms.ttls().collect();
            ttls.resize(self.indexes.len(), Retention::default());
            self.delete_elsewhere(log, FIRST, &earlier, &ttls, terms.now)?;
        }
        earlier.into_iter().for_each(|point| take(&mut self.indexes[FIRST], first.key, point));
        Ok(true)
    }

    /// The same for a row that comes without its key in the first index. It takes the place of itself at most.
    fn make_place_beside(&mut self, log: &Log, row: &Row<'_>) -> Result<bool, Damaged> {
        let Some(known_by) = self.known_by(row.value) else { return Ok(true) };
        let Some(any) = row.dimensions.clone().next() else { return Ok(false) };
        let first = Dimension { index: FIRST, ts: any.ts, key: &known_by };
        if !self.has(log, &first, row.value)? {
            return Ok(false);
        }
        for there in row.dimensions {
            for point in self.at(&there) {
                if self.see(log, point, |value| value == row.value)? {
                    take(&mut self.indexes[there.index], there.key, point);
                }
            }
        }
        Ok(true)
    }

    /// The key of a row in the first index; `None`: the bytes are not a row.
    fn known_by(&self, value: &[u8]) -> Option<Bytes> {
        let values = row::decode(&self.table.columns, value).ok()?;
        Some(self.table.key(self.table.indexes.get(FIRST)?, &values))
    }
}

/// The key and time by which a row is known, if it comes with them.
fn first<'a>(row: &Row<'a>) -> Option<Dimension<'a>> {
    row.dimensions.clone().find(|dimension| dimension.index == FIRST)
}
