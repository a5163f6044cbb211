//! Decides whether a row replaces the stored version of its [point].
//!
//! A memtable refers to values in the log, so a replica cannot store a merged row that the log lacks. It reports a
//! conflict instead, and the writer sends the merged row together with the version that it has read.
//!
//! **Invariant**: a row replaces at most one row, which is the newest with its identity. Plain puts and version 0.4 may
//! have stored others.

use stela_proto::tablet::MergeMode;
use stela_types::point;

use super::apply::{RowOutcome, Step};
use crate::entry::{MergeTerms, ReplaceTerms, Row};
use crate::rows::error::ReadError;
use crate::store::Store;
use crate::store::same_time_rows::ValueMatch;

impl Store {
    /// Evaluates the condition of the row at `position` in its put, and removes the version that it replaces. Returns
    /// `None` if that takes another step.
    pub(crate) fn prepare_point(
        &mut self,
        step: Step<'_>,
        (merge, terms): (MergeTerms<'_>, ReplaceTerms<'_>),
        row: &Row<'_>,
        position: usize,
        values_read: &mut usize,
    ) -> Result<Option<RowOutcome>, ReadError> {
        let Some(first) = row.dimensions.clone().next() else {
            return Ok(Some(RowOutcome::Exists));
        };
        self.old_row_use[first.index].note_search_from(first.ts);
        self.expire_key(step, first.index, first.key, &row.ttl.unwrap_or_default(), terms.now)?;

        // Two versions are enough: the newest is compared, and a second shows that it is not the only one.
        let same_point = ValueMatch::SamePoint(merge.layout, row.value);
        let Some(versions) = self.find_same_time(step, &first, same_point, 2, values_read)? else {
            return Ok(None);
        };

        // This outcome holds if no version is stored. It is a conflict if the writer expects one (0 means none),
        // because a point that was deleted since the writer read it must not get its old fields back.
        let expected = merge.expected_version(position);
        let mut outcome = if expected == 0 { RowOutcome::Stored } else { RowOutcome::Conflict };
        if let Some(newest) = versions.get(..1) {
            let mut rows = self.key_rows(step, first.index, first.key);
            self.visit_values(step, &mut rows, newest, |_, stored| {
                outcome = compare(merge.mode, expected, row.value, stored, versions.len());
            })?;

            if outcome == RowOutcome::Stored && !merge.replaces {
                let removal = rows.removal_of_rows(newest)?;
                drop(rows);
                self.remove(first.index, first.key, removal);
            }
        }

        if outcome == RowOutcome::Stored && merge.replaces {
            let is_stored = self.remove_replaced_rows(step, row, terms, values_read)?;
            return Ok(is_stored.map(RowOutcome::stored_if));
        }
        Ok(Some(outcome))
    }
}

/// Compares a row with the newest of the `count` stored rows of its point.
fn compare(mode: MergeMode, expected: u64, new: &[u8], stored: &[u8], count: usize) -> RowOutcome {
    if new == stored {
        return RowOutcome::Exists;
    }

    let is_allowed = match mode {
        MergeMode::Expected => false,
        MergeMode::Covered => count == 1 && point::covers(new, stored),
        MergeMode::Any => true,
    };
    if is_allowed || point::version(stored) == expected {
        RowOutcome::Stored
    } else {
        RowOutcome::Conflict
    }
}
