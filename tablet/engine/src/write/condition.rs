//! Evaluates conditional puts, which require that a row is absent or that a given row is the newest.
//!
//! The wall-clock time and the TTL come from the log entry, so that all replicas reach the same result.

use stela_shard::replica::Applied;
use stela_storage::log::{Log, Position, RECORD_HEADER};
use stela_types::ids::Offset;

use super::apply::Step;
use crate::entry::{self, Dimension, Expected, Row, Rows};
use crate::expiry::ttl::ExpiryRules;
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::Key;
use crate::read::view::KeyView;
use crate::rows::error::ReadError;
use crate::rows::key_rows::position_in_list;
use crate::rows::values::IN_SNAPSHOT;
use crate::snapshot::skipped_puts::SkippedPuts;
use crate::store::Store;

impl Store {
    /// Returns whether the newest row of a put's first key is the expected one at the wall-clock time `now`.
    pub(crate) fn newest_row_matches(
        &mut self,
        step: Step<'_>,
        mut rows: Rows<'_>,
        expected: &Expected,
        now: u64,
    ) -> Result<bool, ReadError> {
        let Some(row) = rows.next() else { return Ok(true) };
        let Some(first) = row.dimensions.clone().next() else { return Ok(true) };

        // The newest row may be of any age, but must not have expired.
        self.old_row_use[first.index].note_search_from(0);
        self.expire_key(step, first.index, first.key, &row.ttl.unwrap_or_default(), now)?;

        let mut rows = self.key_rows(step, first.index, first.key);
        match (rows.next_row()?, expected) {
            (None, Expected::Nothing) => Ok(true),
            (Some(newest), Expected::Row { ts, hash }) if newest.ts == *ts => {
                let is_expected = |value: &[u8]| entry::hash(value) == *hash;
                Ok(!self.filter_by_value(step, &mut rows, &[newest], is_expected)?.is_empty())
            }
            _ => Ok(false),
        }
    }

    /// Returns whether the memtable still points to this row of the log record at `record`.
    #[must_use]
    pub fn contains_row_of_record(
        &self,
        record: Position,
        dimension: &Dimension<'_>,
        row: &Row<'_>,
    ) -> bool {
        let position = record.0 + (RECORD_HEADER + row.value_offset) as u64;
        let pointer = RowPointer { ts: dimension.ts, position };
        let list =
            self.memtables.get(dimension.index).and_then(|memtable| memtable.get(dimension.key));
        list.is_some_and(|list| position_in_list(list, pointer).is_some())
    }

    /// Captures the snapshot's rows with the key and timestamp of `dimension`, for [`KeyView::contains`].
    #[must_use]
    pub fn view_snapshot_rows(&self, dimension: &Dimension<'_>) -> Option<KeyView> {
        if dimension.index >= self.runs.len() {
            return None;
        }
        let index = self.view_with(dimension.index, ExpiryRules::default());

        let in_snapshot =
            self.memtable_rows_at(dimension).filter(|pointer| pointer.position & IN_SNAPSHOT != 0);
        let memtable = List::ordered(in_snapshot.collect::<Vec<_>>().into_iter());
        Some(KeyView { key: Key::from_slice(dimension.key), memtable, index })
    }

    pub(super) fn memtable_rows_at(
        &self,
        dimension: &Dimension<'_>,
    ) -> impl Iterator<Item = RowPointer> {
        let list =
            self.memtables.get(dimension.index).and_then(|memtable| memtable.get(dimension.key));
        let ts = dimension.ts;
        let from_ts = list.into_iter().flat_map(move |list| list.iter_from(list.newer_than(ts)));
        from_ts.take_while(move |pointer| pointer.ts == ts)
    }
}

impl KeyView {
    /// Returns whether the view has a row with this timestamp and value.
    ///
    /// # Errors
    /// Fails if a value that must be compared cannot be read.
    pub fn contains(&self, log: &Log, ts: u64, value: &[u8]) -> Result<bool, ReadError> {
        let mut pointers = Vec::new();
        self.rows().collect_at_time(ts, 0, usize::MAX, &mut pointers)?;

        let files = self.index.pin(log, &pointers);
        let mut reader = files.reader();
        for i in 0..pointers.len() {
            if reader.with_value(&pointers[i..], |stored| stored == value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl SkippedPuts {
    /// Records the outcome of the entry at `offset`, which `store` has just applied.
    pub fn record(&mut self, offset: Offset, applied: Applied, store: &mut Store) {
        match applied {
            Applied::Existed => self.record_entry(offset),
            Applied::Done => self.record_rows(offset, store.take_skipped_rows()),
            Applied::NotYet | Applied::AwaitsSeed | Applied::Partly => {}
        }
    }
}
