//! Finds the end of a page again, if it lies between two rows with the same key and timestamp.
//!
//! Such rows are ordered from the latest insert to the earliest, and a position counts those that follow it. Inserts do
//! not change that count, but a removal among the following rows does. The position therefore has an *anchor*, which
//! identifies the rows on both sides by their content. If the following rows have changed, the next page starts beside
//! whichever of the two still exists. It fails rather than guess among equal rows.

use std::ops::Range;

use stela_storage::log::Log;
use stela_types::code::{Code, Refusal};

use super::query;
use super::view::{IndexView, KeyView};
use crate::entry;
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::KeyRows;

/// The limits on the rows and bytes whose hash shows whether the rows after a position have changed.
const SAMPLE: (usize, usize) = (256, 1 << 20);
/// The limits on the rows and bytes that are searched for an anchor.
const SEARCH: (usize, usize) = (65_536, 64 << 20);

const POSITION_LOST: &str = "rows with the key and time at which the previous page ended have been removed, and the rest do not show where it ended: read again from the first page";

/// The hashes of the rows around a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Anchor {
    before: u32,
    after: u32,
    /// The hash of the first rows after the position.
    sample: u32,
}

impl Anchor {
    /// The length of an encoded anchor.
    pub const BYTES: usize = 12;

    /// Decodes an anchor.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&[before, after, sample], []) = bytes.as_chunks() else { return None };
        let [before, after, sample] = [before, after, sample].map(u32::from_le_bytes);
        Some(Self { before, after, sample })
    }

    /// Encodes the anchor.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        [self.before, self.after, self.sample].map(u32::to_le_bytes).concat()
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

    /// Returns the hashes of the first rows at these positions, up to a number of rows and about a number of bytes.
    fn hashes(
        &self,
        log: &Log,
        rows: &mut KeyRows<'_>,
        positions: Range<usize>,
        (max_rows, max_bytes): (usize, usize),
    ) -> Result<Vec<u32>, ReadError> {
        let pointers =
            rows.rows_at(positions.start..positions.end.min(positions.start + max_rows))?;
        let files = self.pin(log, &pointers);
        let mut values = files.reader();

        let mut hashes = Vec::new();
        let mut bytes = 0;
        while hashes.len() < pointers.len() && bytes < max_bytes {
            let hash = values.with_value(&pointers[hashes.len()..], |value| {
                bytes += value.len();
                entry::hash(value) as u32
            })?;
            hashes.push(hash);
        }
        Ok(hashes)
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
        let before = self.hashes(log, rows, position - 1..position, SAMPLE)?;
        let following = self.hashes(log, rows, position..positions.end, SAMPLE)?;
        let (Some(&before), Some(&after)) = (before.first(), following.first()) else {
            return Ok(None);
        };

        let sample: Vec<u8> = following.into_iter().flat_map(u32::to_le_bytes).collect();
        Ok(Some(Anchor { before, after, sample: entry::hash(&sample) as u32 }))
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

        if self.anchor_at(log, rows, ts, left as usize)? == Some(anchor) {
            return Ok(left);
        }

        // The count can only have decreased, so neither neighbour is among the earlier rows.
        let first = positions.end.saturating_sub(left as usize + 1).max(positions.start);
        let hashes = self.hashes(log, rows, first..positions.end, SEARCH)?;
        let find = |wanted: u32| -> Vec<usize> {
            (first..)
                .zip(&hashes)
                .filter(|(_, hash)| **hash == wanted)
                .map(|(row, _)| row)
                .collect()
        };

        // Equal rows are deleted together, and expire from the last one, so a single match is the neighbour itself.
        let position = match (&find(anchor.before)[..], &find(anchor.after)[..]) {
            (&[before], _) => before + 1,
            ([], &[after]) => after,
            _ => return Err(Refusal::new(Code::HistoryGone, POSITION_LOST).into()),
        };
        Ok((positions.end - position) as u32)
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
