//! Finds the end of a page again, if it lies between two rows with the same key and timestamp.
//!
//! Such rows are ordered from the latest insert to the earliest, and a position counts those that follow it. Inserts do
//! not change that count, but a removal among the following rows does. The position therefore has an *anchor*, which
//! identifies the rows on both sides by their content. The next page starts beside whichever of them still exists.

use std::ops::Range;

use stela_storage::log::Log;
use stela_types::code::{Code, Refusal};

use super::query;
use super::view::{IndexView, KeyView};
use crate::entry;
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::KeyRows;

/// The maximum number of rows that are searched for an anchor.
const MAX_SEARCHED_ROWS: usize = 65_536;
/// The number of rows that are read at a time during that search.
const SEARCH_STEP_ROWS: usize = 8;

/// The hashes of two adjacent rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Anchor {
    before: u32,
    after: u32,
}

impl Anchor {
    pub(crate) fn new(before: u32, after: u32) -> Self {
        Self { before, after }
    }

    pub(crate) fn hash(value: &[u8]) -> u32 {
        entry::hash(value) as u32
    }
}

impl From<u64> for Anchor {
    fn from(bits: u64) -> Self {
        Self { before: (bits >> 32) as u32, after: bits as u32 }
    }
}

impl From<Anchor> for u64 {
    fn from(anchor: Anchor) -> Self {
        Self::from(anchor.before) << 32 | Self::from(anchor.after)
    }
}

/// A position between two rows of a key that have the same timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Boundary {
    /// The timestamp of the rows.
    pub ts: u64,
    /// The number of rows with that timestamp that follow the position.
    pub left: u32,
    /// The rows on both sides.
    pub anchor: Anchor,
}

impl IndexView {
    /// Returns the positions of a key's rows with a timestamp.
    fn positions_at(&self, rows: &mut KeyRows<'_>, ts: u64) -> Result<Range<usize>, ReadError> {
        Ok(rows.newer_than(ts)?..rows.end_of_time(ts, &self.removed)?)
    }

    fn hashes(
        &self,
        log: &Log,
        rows: &mut KeyRows<'_>,
        positions: Range<usize>,
    ) -> Result<Vec<u32>, ReadError> {
        let pointers = rows.rows_at(positions)?;
        let files = self.pin(log, &pointers);
        let mut values = files.reader();
        (0..pointers.len()).map(|row| values.with_value(&pointers[row..], Anchor::hash)).collect()
    }

    /// Returns the anchor before the last `left` rows with a timestamp, unless these are all or none of them.
    pub(crate) fn anchor_at(
        &self,
        log: &Log,
        rows: &mut KeyRows<'_>,
        ts: u64,
        left: usize,
    ) -> Result<Option<Anchor>, ReadError> {
        let positions = self.positions_at(rows, ts)?;
        if left == 0 || left >= positions.len() {
            return Ok(None);
        }

        let position = positions.end - left;
        Ok(match self.hashes(log, rows, position - 1..position + 1)?[..] {
            [before, after] => Some(Anchor { before, after }),
            _ => None,
        })
    }

    /// Returns the number of rows with the boundary's timestamp that follow it now.
    pub(crate) fn rows_after(
        &self,
        log: &Log,
        rows: &mut KeyRows<'_>,
        Boundary { ts, left, anchor }: Boundary,
    ) -> Result<u32, ReadFailure> {
        let positions = self.positions_at(rows, ts)?;
        if positions.is_empty() {
            return Ok(0);
        }

        // The count can only have decreased, so the boundary is not before this position.
        let earliest = positions.end.saturating_sub(left as usize).max(positions.start);
        let first = earliest.saturating_sub(1).max(positions.start);
        let end = positions.end.min(first + MAX_SEARCHED_ROWS);

        for step in (first..end).step_by(SEARCH_STEP_ROWS) {
            let hashes = self.hashes(log, rows, step..end.min(step + SEARCH_STEP_ROWS))?;
            for (position, hash) in (step..).zip(hashes) {
                if hash == anchor.after && position >= earliest {
                    return Ok((positions.end - position) as u32);
                }
                if hash == anchor.before {
                    return Ok((positions.end - position - 1) as u32);
                }
            }
        }

        let text = "the rows at which the previous page ended have been removed, and others have the same key and time: read again from the first page";
        Err(Refusal::new(Code::HistoryGone, text).into())
    }
}

impl KeyView {
    /// Returns the range that continues at a boundary. A boundary that is not at the start of the range is ignored.
    ///
    /// # Errors
    /// Fails if the rows on both sides have been removed, or if data is corrupt.
    pub fn resume_at(
        &self,
        log: &Log,
        range: query::Range,
        boundary: Boundary,
    ) -> Result<query::Range, ReadFailure> {
        let start = if range.oldest_first { range.oldest } else { range.newest };
        if boundary.ts != start || (start == 0 && !range.oldest_first) {
            return Ok(range);
        }

        let mut rows = self.rows();
        let left = self.index.rows_after(log, &mut rows, boundary)?;
        if !range.oldest_first {
            return Ok(query::Range { skip: 0, left: Some(left), ..range });
        }

        let expired = self.expired_rows_at(&mut rows, boundary.ts)?;
        let skip = (left as usize).saturating_sub(expired) as u32;
        Ok(query::Range { skip, ..range })
    }

    /// Returns the boundary after a page that has ended with `examined` rows with the timestamp `ts`. `left` is the
    /// count of its [remainder](query::ScanRemainder).
    ///
    /// # Errors
    /// Fails if data is corrupt.
    pub fn boundary_after(
        &self,
        log: &Log,
        range: &query::Range,
        (ts, examined): (u64, u32),
        left: usize,
    ) -> Result<Option<Boundary>, ReadError> {
        if range.distinct || (left == 0 && !range.oldest_first) {
            return Ok(None);
        }

        // An ascending page has covered the rows that follow the boundary.
        let mut rows = self.rows();
        let left = if range.oldest_first {
            let skipped = if ts == range.oldest { range.skip as usize } else { 0 };
            self.expired_rows_at(&mut rows, ts)? + skipped + examined as usize
        } else {
            left
        };

        let anchor = self.index.anchor_at(log, &mut rows, ts, left)?;
        let left = u32::try_from(left).ok();
        Ok(anchor.zip(left).map(|(anchor, left)| Boundary { ts, left, anchor }))
    }

    /// Counts the rows with a timestamp that have expired, but do not count as removed yet.
    fn expired_rows_at(&self, rows: &mut KeyRows<'_>, ts: u64) -> Result<usize, ReadError> {
        let end = rows.end_of_time(ts, &self.index.removed)?;
        Ok(end.saturating_sub(rows.count_live(&self.index.expiry)?))
    }
}
