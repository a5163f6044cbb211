//! Determines which rows of the memtable and of each run a removal affects.
//!
//! Planning a removal may read runs, and applying it never does. An entry that has to wait for the disk therefore
//! changes nothing until it has all that it needs.

use std::cmp::Reverse;
use std::ops::Range;

use smallvec::SmallVec;

use super::{KeyRows, is_in_run, run_and_row};
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::Memtable;
use crate::rows::error::ReadError;
use crate::rows::values::{IN_SNAPSHOT, NO_CHECKSUM};
use crate::snapshot::IndexRuns;

/// A binary search in a list costs about as much as a scan of this many rows.
const SEARCH_COST_ROWS: usize = 128;

/// Rows to remove from one key. It is valid until the key changes.
#[derive(Debug, Default)]
pub(crate) struct Removal {
    /// Positions in the memtable's list, ascending.
    memtable: SmallVec<[Range<usize>; 1]>,
    /// The numbers of runs, and rows of them.
    runs: SmallVec<[(usize, Range<u64>); 2]>,
    /// Whether the key loses its last live row in the runs.
    empties_runs: bool,
}

impl Removal {
    /// Returns whether no row is removed.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.memtable.is_empty() && self.runs.is_empty()
    }

    /// Removes the rows from an index.
    pub(crate) fn apply(self, key: &[u8], memtable: &mut Memtable, runs: &mut IndexRuns) {
        if !self.memtable.is_empty() {
            // Removing the last range first keeps the positions of the earlier ones valid.
            let mut ranges = self.memtable.into_iter().rev();
            memtable.change(key, |list| ranges.all(|positions| list.remove(positions)));
        }

        for (run, rows) in self.runs {
            runs.remove(run, rows);
        }
        runs.keys = runs.keys.saturating_sub(self.empties_runs.into());
    }
}

impl KeyRows<'_> {
    /// Plans the removal of ranges of positions, which must be ascending and disjoint.
    pub(crate) fn removal_of_ranges(
        &mut self,
        ranges: &[Range<usize>],
    ) -> Result<Removal, ReadError> {
        debug_assert!(
            ranges.iter().filter(|range| !range.is_empty()).is_sorted_by(|a, b| a.end <= b.start),
            "the ranges must be ascending and disjoint"
        );

        let mut removal = Removal::default();
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            let (first, starts) = self.split_at(range.start)?;
            let (last, ends) = self.split_at(range.end)?;
            if first < last {
                removal.memtable.push(first..last);
            }

            let rows = starts.into_iter().zip(ends).map(|(start, end)| start..end);
            removal.runs.extend(rows.enumerate().filter(|(_, rows)| !rows.is_empty()));
        }
        self.complete(removal)
    }

    /// Returns the first row at or after a position, in the memtable and in each run.
    fn split_at(&mut self, position: usize) -> Result<(usize, SmallVec<[u64; 8]>), ReadError> {
        let is_end = position >= self.count()?;
        if !is_end {
            self.seek_position(position)?;
        }

        let mut rows = SmallVec::new();
        for run in &mut self.runs {
            let remaining = if is_end { 0..0 } else { run.remaining(self.key, self.cursor_ts)? };
            rows.push(if remaining.is_empty() {
                run.locate(self.key)?.end
            } else {
                remaining.start
            });
        }

        let in_memtable = self.memtable.map_or(0, |list| list.len());
        Ok((if is_end { in_memtable } else { self.memtable_position }, rows))
    }

    /// Returns whether a row that the key once had has not been removed.
    #[must_use]
    pub(crate) fn contains(&self, pointer: RowPointer) -> bool {
        if !is_in_run(pointer.position) {
            return self.memtable.is_some_and(|list| position_in_list(list, pointer).is_some());
        }
        let (run, row) = run_and_row(pointer.position);
        self.runs.get(run).is_some_and(|run| run.layer.dead.count_live(row..row + 1) == 1)
    }

    /// Plans the removal of distinct rows of the key.
    pub(crate) fn removal_of_rows(
        &mut self,
        pointers: &[RowPointer],
    ) -> Result<Removal, ReadError> {
        let mut removal = Removal::default();
        let (in_runs, mut in_memtable): (Vec<RowPointer>, Vec<_>) =
            pointers.iter().partition(|pointer| is_in_run(pointer.position));
        let rows = in_runs.iter().map(|pointer| run_and_row(pointer.position));
        removal.runs.extend(rows.map(|(run, row)| (run, row..row + 1)));

        // Sorting the rows newest first yields ascending positions, of which adjacent ones form one range.
        in_memtable.sort_unstable_by_key(|pointer| (Reverse(pointer.ts), pointer.position));
        for same_ts in in_memtable.chunk_by(|a, b| a.ts == b.ts) {
            let Some(list) = self.memtable else { break };
            for position in positions_in_list(list, same_ts) {
                match removal.memtable.last_mut() {
                    Some(last) if last.end == position => last.end += 1,
                    _ => removal.memtable.push(position..position + 1),
                }
            }
        }
        self.complete(removal)
    }

    /// Completes a plan by determining whether the key loses its last live row in the runs.
    fn complete(&mut self, mut removal: Removal) -> Result<Removal, ReadError> {
        let live =
            |(run, rows): &(usize, Range<u64>)| self.runs[*run].layer.dead.count_live(rows.clone());
        let removed: u64 = removal.runs.iter().map(live).sum();
        removal.empties_runs = removed > 0 && !self.has_more_in_runs(removed)?;
        Ok(removal)
    }
}

/// Returns the ascending positions of rows in a list. The rows have one timestamp, and are sorted by value position.
fn positions_in_list(list: &List, pointers: &[RowPointer]) -> SmallVec<[usize; 4]> {
    let ts = pointers[0].ts;
    let same_time = list.newer_than(ts)..list.not_older_than(ts);

    // A few rows among many are found faster by binary search than by a scan.
    let are_in_log = pointers.iter().all(|pointer| pointer.position & IN_SNAPSHOT == 0);
    if are_in_log && same_time.len() > pointers.len() * SEARCH_COST_ROWS {
        let positions = pointers.iter().filter_map(|pointer| position_in_list(list, *pointer));
        let mut positions: SmallVec<[usize; 4]> = positions.collect();
        positions.sort_unstable();
        return positions;
    }

    let is_selected = |position: u64| {
        pointers.binary_search_by_key(&position, |pointer| pointer.position).is_ok()
    };
    let candidates = same_time.clone().zip(list.iter_from(same_time.start));
    let matches = candidates.filter(|(_, pointer)| is_selected(pointer.position));
    matches.take(pointers.len()).map(|(position, _)| position).collect()
}

/// Returns the position of a row in a list, or `None` if the list does not have it.
#[must_use]
pub(crate) fn position_in_list(list: &List, pointer: RowPointer) -> Option<usize> {
    // Among equal timestamps, the rows in the log come first, from its end backwards. Those of a full snapshot follow.
    // In the sort key, `false` puts the log first, and inverting the bits of a position reverses the order.
    let order = |position: u64| match position & IN_SNAPSHOT {
        0 => (false, !(position & !NO_CHECKSUM)),
        _ => (true, position),
    };
    let same_time = list.newer_than(pointer.ts)..list.not_older_than(pointer.ts);

    let mut unsearched = same_time.clone();
    while !unsearched.is_empty() {
        let middle = unsearched.start + unsearched.len() / 2;
        let probed = list.iter_from(middle).next()?;
        if probed == pointer {
            return Some(middle);
        }
        if order(probed.position) < order(pointer.position) {
            unsearched.start = middle + 1;
        } else {
            unsearched.end = middle;
        }
    }

    // The values of a full snapshot are in order only for the first index that refers to them.
    if pointer.position & IN_SNAPSHOT == 0 {
        return None;
    }
    let mut rows = list.iter_from(same_time.start).take(same_time.len());
    rows.position(|row| row == pointer).map(|offset| same_time.start + offset)
}
