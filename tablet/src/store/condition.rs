//! The conditions of puts: that a row is absent, or which row is the newest.
//!
//! The wall time and the time to live are those that the leader wrote down, so that all replicas decide alike.

use stela_common::log::{Log, Position, RECORD_HEADER};
use stela_types::time_unit::Retention;

use super::Store;
use super::entry::{self, Dimension, Expected, Row, Rows};
use super::list::{List, Point};
use super::values::{Damaged, IN_SNAPSHOT};

impl Store {
    /// Whether the newest row of the first key of a put is the expected one, at wall time `now`.
    ///
    /// # Errors
    /// Its value cannot be read.
    pub(super) fn has_newest(
        &mut self,
        log: &Log,
        mut rows: Rows<'_>,
        expected: &Expected,
        now: u64,
    ) -> Result<bool, Damaged> {
        let Some(row) = rows.next() else { return Ok(true) };
        let Some(first) = row.dimensions.clone().next() else { return Ok(true) };
        let some = self.settle(first.index, first.key, &row.ttl.unwrap_or_default(), now);
        let newest = self.indexes[first.index].get(first.key).filter(|_| some);
        match (newest.map(List::newest), expected) {
            (None, Expected::Nothing) => Ok(true),
            (Some(newest), Expected::Row { ts, hash }) if newest.ts == *ts => {
                self.see(log, newest, |value| entry::hash(value) == *hash)
            }
            _ => Ok(false),
        }
    }

    /// Whether the row exists and has not expired at wall time `now`.
    ///
    /// # Errors
    /// A value that has to be compared cannot be read.
    pub(super) fn is_there(
        &mut self,
        log: &Log,
        dimension: &Dimension<'_>,
        value: &[u8],
        ttl: &Retention,
        now: u64,
    ) -> Result<bool, Damaged> {
        Ok(self.settle(dimension.index, dimension.key, ttl, now)
            && self.has(log, dimension, value)?)
    }

    /// Whether a row with this key, time and value is stored, expired or not.
    ///
    /// # Errors
    /// A value that has to be compared cannot be read.
    pub(super) fn has(
        &self,
        log: &Log,
        there: &Dimension<'_>,
        value: &[u8],
    ) -> Result<bool, Damaged> {
        for point in self.at(there) {
            if self.see(log, point, |stored| stored == value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a row of the record at `record` was stored, and is not deleted since.
    ///
    /// # Errors
    /// A value that has to be compared cannot be read.
    pub fn has_stored(
        &self,
        log: &Log,
        record: Position,
        there: &Dimension<'_>,
        row: &Row<'_>,
    ) -> Result<bool, Damaged> {
        // Where a row was before it came into the snapshot is not known any more.
        let in_snapshot = || self.at(there).iter().any(|point| point.place & IN_SNAPSHOT != 0);
        Ok(self.has_from(record, there, row)
            || (in_snapshot() && self.has(log, there, row.value)?))
    }

    /// Whether a row of the record at `record` is there, and not in the snapshot.
    #[must_use]
    pub fn has_from(&self, record: Position, there: &Dimension<'_>, row: &Row<'_>) -> bool {
        let place = record.0 + (RECORD_HEADER + row.place) as u64;
        self.at(there).iter().any(|point| point.place == place)
    }

    /// The rows with this key and time.
    pub(super) fn at(&self, there: &Dimension<'_>) -> Vec<Point> {
        let index = self.indexes.get(there.index);
        let Some(list) = index.and_then(|index| index.get(there.key)) else { return Vec::new() };
        let first = list.newer_than(there.ts);
        list.from(first).take_while(|point| point.ts == there.ts).collect()
    }
}
