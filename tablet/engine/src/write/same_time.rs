//! Finds rows by their value among many with the same key and timestamp, for conditional puts, replacements and
//! deletions.
//!
//! Comparing each write with all of these rows would take quadratic time. Their values are therefore read once, over
//! several steps, and indexed by hash until the next flush.

use super::apply::Step;
use crate::entry::Dimension;
use crate::memtable::list::RowPointer;
use crate::rows::error::ReadError;
use crate::store::Store;
use crate::store::same_time_rows::{MAX_INDEXED_ROWS, SameTimeRows, VALUES_PER_STEP, ValueMatch};

/// Up to this many rows with one key and timestamp are compared directly.
pub(super) const MAX_COMPARED_ROWS: usize = 8;

impl Store {
    /// Returns up to `limit` of the newest rows with this key and timestamp whose values match, or `None` if that takes
    /// another step. `values_read` counts the values that the current step has read for this purpose.
    pub(crate) fn find_same_time(
        &mut self,
        step: Step<'_>,
        dimension: &Dimension<'_>,
        target: ValueMatch<'_>,
        limit: usize,
        values_read: &mut usize,
    ) -> Result<Option<Vec<RowPointer>>, ReadError> {
        let mut groups = self.same_time_rows.take();
        let matches = self.find_in(&mut groups, step, dimension, target, limit, values_read);
        self.same_time_rows = groups;
        matches
    }

    /// Performs the search. The groups are outside the store meanwhile, because they change while it is borrowed.
    fn find_in(
        &self,
        groups: &mut Option<Box<SameTimeRows>>,
        step: Step<'_>,
        dimension: &Dimension<'_>,
        target: ValueMatch<'_>,
        limit: usize,
        values_read: &mut usize,
    ) -> Result<Option<Vec<RowPointer>>, ReadError> {
        let kind = target.hash_kind();
        let is_wanted = |value: &[u8]| target.matches(value);
        let mut rows = self.key_rows(step, dimension.index, dimension.key);
        if let Some(groups) = groups {
            groups.adopt_layout(target);
        }

        // Until the group is complete, each call reads its next rows.
        let rows_read = groups.as_ref().map_or(Some(0), |groups| groups.rows_read(dimension, kind));
        if let Some(rows_read) = rows_read {
            if *values_read >= VALUES_PER_STEP {
                return Ok(None);
            }

            let mut pointers = Vec::new();
            rows.collect_at_time(dimension.ts, rows_read, VALUES_PER_STEP, &mut pointers)?;
            if rows_read == 0 && pointers.len() <= MAX_COMPARED_ROWS {
                let mut matches = self.filter_by_value(step, &mut rows, &pointers, is_wanted)?;
                matches.truncate(limit);
                return Ok(Some(matches));
            }

            let groups = groups.get_or_insert_default();
            groups.adopt_layout(target);
            let mut hashed = Vec::with_capacity(pointers.len());
            self.visit_values(step, &mut rows, &pointers, |pointer, value| {
                hashed.push((groups.hash(kind, value), pointer.position));
            })?;
            *values_read += pointers.len();
            groups.extend((groups.locate(dimension), kind), hashed);
        }

        // A logged hash identifies a value by definition, but equality must be checked.
        let candidates =
            groups.as_mut().and_then(|groups| groups.candidates(&rows, dimension, target, limit));
        match (candidates, target) {
            (
                Some(candidates),
                ValueMatch::Equal(_) | ValueMatch::SameContent(_) | ValueMatch::SamePoint(..),
            ) => self.filter_by_value(step, &mut rows, &candidates, is_wanted).map(Some),
            (candidates, _) => Ok(candidates),
        }
    }

    /// Returns whether a deletion should use [`find_same_time`](Self::find_same_time) instead of a scan, to find
    /// `hash_count` hashes among `rows` rows.
    pub(crate) fn prefers_lookups(&self, hash_count: usize, rows: usize) -> bool {
        // A row of a full snapshot cannot always be located by binary search.
        let is_searchable = !self.has_full_snapshot();
        is_searchable && rows > MAX_COMPARED_ROWS * hash_count && rows <= MAX_INDEXED_ROWS
    }

    /// Ends the lookups for one row or one deletion, after which their groups may be evicted.
    #[inline]
    pub(crate) fn finish_same_time_lookups(&mut self) {
        if let Some(groups) = &mut self.same_time_rows {
            groups.finish_operation();
        }
    }
}
