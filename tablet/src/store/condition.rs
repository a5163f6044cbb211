//! Evaluates conditional puts, which require that a row is absent or that a given row is the newest.
//!
//! The wall-clock time and the TTL come from the log entry, so that all replicas reach the same result.

use stela_common::log::{Log, Position, RECORD_HEADER};
use stela_types::time_unit::Retention;

use super::Store;
use super::entry::{self, Dimension, Expected, Row, Rows};
use super::list::{List, RowPointer};
use super::values::{CorruptValue, IN_SNAPSHOT};

impl Store {
    /// Returns whether the newest row of a put's first key is the expected one at the wall-clock time `now`.
    ///
    /// # Errors
    /// Fails if the value of that row cannot be read.
    pub(super) fn newest_row_matches(
        &mut self,
        log: &Log,
        mut rows: Rows<'_>,
        expected: &Expected,
        now: u64,
    ) -> Result<bool, CorruptValue> {
        let Some(row) = rows.next() else { return Ok(true) };
        let Some(first) = row.dimensions.clone().next() else { return Ok(true) };
        let has_live_rows =
            self.expire_key(first.index, first.key, &row.ttl.unwrap_or_default(), now);
        let newest = self.indexes[first.index].get(first.key).filter(|_| has_live_rows);
        match (newest.map(List::newest), expected) {
            (None, Expected::Nothing) => Ok(true),
            (Some(newest), Expected::Row { ts, hash }) if newest.ts == *ts => {
                self.with_value(log, newest, |value| entry::hash(value) == *hash)
            }
            _ => Ok(false),
        }
    }

    /// Returns whether the row exists and has not expired at the wall-clock time `now`.
    ///
    /// # Errors
    /// Fails if a value that must be compared cannot be read.
    pub(super) fn contains_live_row(
        &mut self,
        log: &Log,
        dimension: &Dimension<'_>,
        value: &[u8],
        ttl: &Retention,
        now: u64,
    ) -> Result<bool, CorruptValue> {
        Ok(self.expire_key(dimension.index, dimension.key, ttl, now)
            && self.contains_row(log, dimension, value)?)
    }

    /// Returns whether a row with this key, timestamp and value is stored, even if it has expired.
    ///
    /// # Errors
    /// Fails if a value that must be compared cannot be read.
    pub(super) fn contains_row(
        &self,
        log: &Log,
        dimension: &Dimension<'_>,
        value: &[u8],
    ) -> Result<bool, CorruptValue> {
        for point in self.rows_at(dimension) {
            if self.with_value(log, point, |stored| stored == value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a row of the log record at `record` was stored and has not been deleted since.
    ///
    /// # Errors
    /// Fails if a value that must be compared cannot be read.
    pub fn has_stored(
        &self,
        log: &Log,
        record: Position,
        dimension: &Dimension<'_>,
        row: &Row<'_>,
    ) -> Result<bool, CorruptValue> {
        // A row in the snapshot has lost its log position, so compare its value instead.
        let in_snapshot =
            || self.rows_at(dimension).iter().any(|point| point.position & IN_SNAPSHOT != 0);
        Ok(self.contains_row_of_record(record, dimension, row)
            || (in_snapshot() && self.contains_row(log, dimension, row.value)?))
    }

    /// Returns whether an index entry still points to this row of the log record at `record`.
    #[must_use]
    pub fn contains_row_of_record(
        &self,
        record: Position,
        dimension: &Dimension<'_>,
        row: &Row<'_>,
    ) -> bool {
        let position = record.0 + (RECORD_HEADER + row.value_offset) as u64;
        self.rows_at(dimension).iter().any(|point| point.position == position)
    }

    /// Returns the rows with the key and timestamp of `dimension`.
    pub(super) fn rows_at(&self, dimension: &Dimension<'_>) -> Vec<RowPointer> {
        let index = self.indexes.get(dimension.index);
        let Some(list) = index.and_then(|index| index.get(dimension.key)) else {
            return Vec::new();
        };
        let first = list.newer_than(dimension.ts);
        list.iter_from(first).take_while(|point| point.ts == dimension.ts).collect()
    }
}
