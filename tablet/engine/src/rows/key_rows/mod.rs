//! The rows of one key across the memtable and the runs of an index, as a single list.
//!
//! The list is ordered newest first, and its positions count live rows from 0. Among rows with equal timestamps, those
//! in the memtable come first, followed by those of newer runs. That is the order of a memtable that was never flushed,
//! so nothing that is built on this list depends on where a row is stored.
//!
//! Runs are searched lazily: a run whose time range cannot affect a result is not read. [`cursor`] iterates over the
//! list, [`removal`] translates positions into rows to remove, and [`walk`] visits the keys of an index in order.

mod cursor;
mod removal;
mod walk;

use std::ops::{Range, RangeInclusive};

use smallvec::SmallVec;
use stela_runs::{DiskAccess, KeyEntry, MAX_ROWS, RowBuffer, RunError, RunReader, key_hash};

use super::error::ReadError;
use crate::expiry::ttl::ExpiryRules;
use crate::memtable::list::{List, RowPointer};
use crate::snapshot::Layer;

pub(crate) use self::cursor::{Span, SpanLimit};
pub(crate) use self::removal::{Removal, position_in_list};
pub(crate) use self::walk::KeyWalk;

/// The flag of a [`RowPointer`] whose position is `IN_RUN + run * MAX_ROWS + row`.
const IN_RUN: u64 = 1 << 61;
/// The number of upcoming rows that are examined to decide which rows of a block to decode.
const DECODE_AHEAD_ROWS: usize = 256;

/// Returns whether a row pointer's position refers to a run.
#[inline]
#[must_use]
pub(crate) fn is_in_run(position: u64) -> bool {
    // `IN_RUN` must be set, and the two flags above it, `IN_SNAPSHOT` and `NO_CHECKSUM`, must be clear.
    position >> 61 == 1
}

/// Returns the number of the run and of the row that a position refers to.
#[inline]
pub(crate) fn run_and_row(position: u64) -> (usize, u64) {
    (((position - IN_RUN) / MAX_ROWS) as usize, position % MAX_ROWS)
}

/// Returns the position of a row pointer that refers to a run.
#[inline]
pub(crate) fn run_position(run: usize, row: u64) -> u64 {
    IN_RUN + run as u64 * MAX_ROWS + row
}

/// Whether a run has the selected key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Unknown,
    Absent,
    Present,
}

/// The reader of one run, and what it knows about the selected key.
struct RunRows<'a> {
    layer: &'a Layer,
    reader: RunReader<'a>,
    values: RowBuffer<'a>,
    presence: Presence,
    /// The selected key if it is present. During a walk, it is otherwise the run's next key.
    entry: Option<KeyEntry<'a>>,
    /// The rows after the cursor, starting with a live one, or `None` if the cursor has not reached this run yet.
    remaining: Option<Range<u64>>,
}

impl<'a> RunRows<'a> {
    #[inline]
    fn read<R>(
        &mut self,
        read: impl FnOnce(&mut RunReader<'a>) -> Result<R, RunError>,
    ) -> Result<R, ReadError> {
        read(&mut self.reader).map_err(|error| ReadError::in_run(&self.layer.file, error))
    }

    /// Returns the rows of the key, including dead ones.
    #[inline]
    fn locate(&mut self, key: &[u8]) -> Result<Range<u64>, ReadError> {
        if self.presence == Presence::Unknown {
            self.entry = self.read(|reader| reader.find(key_hash(key), key))?;
            self.presence = if self.entry.is_some() { Presence::Present } else { Presence::Absent };
        }
        Ok(self.present().map_or(0..0, |entry| entry.rows.clone()))
    }

    #[inline]
    fn present(&self) -> Option<&KeyEntry<'a>> {
        self.entry.as_ref().filter(|_| self.presence == Presence::Present)
    }

    /// Returns the located key's first row with a timestamp of at most `ts`.
    #[inline]
    fn first_row_up_to(&mut self, ts: u64) -> Result<u64, ReadError> {
        let Some(entry) = self.entry.as_ref().filter(|_| self.presence == Presence::Present) else {
            return Ok(0);
        };
        self.reader
            .first_row_up_to(entry, ts)
            .map_err(|error| ReadError::in_run(&self.layer.file, error))
    }

    /// Counts the key's live rows in a range of time.
    #[inline]
    fn count(&mut self, key: &[u8], times: &RangeInclusive<u64>) -> Result<usize, ReadError> {
        let covered = self.layer.run().times();
        if covered.end() < times.start() || covered.start() > times.end() {
            return Ok(0);
        }

        let rows = self.locate(key)?;
        if rows.is_empty() {
            return Ok(0);
        }

        let start = self.first_row_up_to(*times.end())?;
        let end = match times.start().checked_sub(1) {
            Some(before) => self.first_row_up_to(before)?,
            None => rows.end,
        };
        Ok(self.layer.dead.count_live(start..end) as usize)
    }
}

/// The rows of the selected key.
///
/// Methods fail if a run is corrupt, or if data is not in memory and [`DiskAccess::NoWait`] is in effect.
pub(crate) struct KeyRows<'a> {
    key: &'a [u8],
    memtable: Option<&'a List>,
    runs: Vec<RunRows<'a>>,
    /// The timestamp at which the cursor was placed, and its position in the memtable.
    cursor_ts: u64,
    memtable_position: usize,
    /// Known pairs of a timestamp and the number of newer rows, from which a position is reached quickly.
    anchors: SmallVec<[(u64, usize); 4]>,
}

impl<'a> KeyRows<'a> {
    /// Creates the list of a key whose rows in the memtable are `memtable`. Nothing is read yet.
    #[must_use]
    pub(crate) fn new(
        key: &'a [u8],
        memtable: Option<&'a List>,
        layers: &'a [Layer],
        access: DiskAccess,
    ) -> Self {
        let run = |layer: &'a Layer| RunRows {
            layer,
            reader: layer.run().reader(access),
            values: RowBuffer::default(),
            presence: Presence::Unknown,
            entry: None,
            remaining: None,
        };
        let runs = layers.iter().map(run).collect();
        let anchors = SmallVec::new();
        Self { key, memtable, runs, cursor_ts: u64::MAX, memtable_position: 0, anchors }
    }

    /// Selects another key, and keeps the blocks that have been read.
    pub(crate) fn select(&mut self, key: &'a [u8], memtable: Option<&'a List>) {
        for run in &mut self.runs {
            run.presence = Presence::Unknown;
        }
        self.reset(key, memtable);
    }

    #[inline]
    fn reset(&mut self, key: &'a [u8], memtable: Option<&'a List>) {
        self.key = key;
        self.memtable = memtable;
        self.anchors.clear();
        self.seek(u64::MAX);
    }

    /// Returns the selected key.
    #[must_use]
    pub(crate) fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Returns the number of rows with a timestamp in this range.
    #[inline]
    pub(crate) fn count_between(&mut self, times: RangeInclusive<u64>) -> Result<usize, ReadError> {
        if times.is_empty() {
            return Ok(0);
        }

        let in_memtable =
            |list: &List| list.not_older_than(*times.start()) - list.newer_than(*times.end());
        let mut count = self.memtable.map_or(0, in_memtable);
        for run in &mut self.runs {
            count += run.count(self.key, &times)?;
        }
        Ok(count)
    }

    /// Returns the number of rows.
    #[inline]
    pub(crate) fn count(&mut self) -> Result<usize, ReadError> {
        let mut count = self.memtable.map_or(0, List::len);
        for run in &mut self.runs {
            let rows = run.locate(self.key)?;
            count += run.layer.dead.count_live(rows) as usize;
        }
        Ok(count)
    }

    /// Returns the number of rows newer than `ts`, which is also the position of the first other row.
    #[inline]
    pub(crate) fn newer_than(&mut self, ts: u64) -> Result<usize, ReadError> {
        let Some(next) = ts.checked_add(1) else { return Ok(0) };
        let count = self.count_between(next..=u64::MAX)?;
        if self.anchors.len() < self.anchors.inline_size() {
            self.anchors.push((ts, count));
        }
        Ok(count)
    }

    /// Returns the number of rows with a timestamp of at least `ts`.
    #[inline]
    pub(crate) fn not_older_than(&mut self, ts: u64) -> Result<usize, ReadError> {
        match ts.checked_sub(1) {
            Some(before) => self.newer_than(before),
            None => self.count(),
        }
    }

    /// Returns the number of rows that have not expired. These are the newest ones.
    pub(crate) fn count_live(&mut self, rules: &ExpiryRules) -> Result<usize, ReadError> {
        rules.count_live(self.count()?, |ts| self.newer_than(ts))
    }

    /// Like [`not_older_than`](Self::not_older_than), but omits the rows that `removed` selects. Cursors count back
    /// from this position, so it must not depend on whether a replica has freed those rows.
    #[inline]
    pub(crate) fn end_of_time(
        &mut self,
        ts: u64,
        removed: &ExpiryRules,
    ) -> Result<usize, ReadError> {
        let end = self.not_older_than(ts)?;
        if removed.is_empty() {
            return Ok(end);
        }
        Ok(end.min(self.count_live(removed)?))
    }

    /// Returns whether the runs have more than `count` live rows of the key. Runs that have been searched already are
    /// considered first.
    pub(crate) fn has_more_in_runs(&mut self, count: u64) -> Result<bool, ReadError> {
        let located_rows =
            |run: &RunRows<'_>| Some(run.layer.dead.count_live(run.present()?.rows.clone()));
        let mut live_rows: u64 = self.runs.iter().filter_map(located_rows).sum();

        for run in self.runs.iter_mut().filter(|run| run.presence == Presence::Unknown) {
            if live_rows > count {
                break;
            }
            let rows = run.locate(self.key)?;
            live_rows += run.layer.dead.count_live(rows);
        }
        Ok(live_rows > count)
    }

    /// Returns all rows of the key, if they are known to be consecutive live rows of a single run.
    #[inline]
    #[must_use]
    pub(crate) fn as_single_span(&self) -> Option<Span<'a>> {
        if self.memtable.is_some() {
            return None;
        }

        let mut holders =
            self.runs.iter().enumerate().filter(|(_, run)| run.presence != Presence::Absent);
        let (number, run) = holders.next()?;
        let rows = run.present()?.rows.clone();
        let is_single =
            holders.next().is_none() && run.layer.dead.first_dead(rows.clone()) == rows.end;
        is_single.then_some(Span::Run(number, rows))
    }

    /// Calls `read` with the reader of a run.
    #[inline]
    pub(crate) fn read_run<R>(
        &mut self,
        run: usize,
        read: impl FnOnce(&mut RunReader<'a>) -> Result<R, RunError>,
    ) -> Result<R, ReadError> {
        self.runs[run].read(read)
    }

    /// Decodes the leading rows of a non-empty range of a run. Returns their timestamps and values.
    pub(crate) fn read_run_rows(
        &mut self,
        run: usize,
        rows: Range<u64>,
    ) -> Result<impl ExactSizeIterator<Item = (u64, &[u8])>, ReadError> {
        let RunRows { layer, reader, values, .. } = &mut self.runs[run];
        let to_read_error = |error| ReadError::in_run(&layer.file, error);
        let block = reader.block_of(rows.start).map_err(to_read_error)?.rows();
        let rows = rows.start..rows.end.min(block.end);

        // The other rows of the block are usually needed next, so it is decoded to its end.
        if values.get(rows.start).is_none() || values.get(rows.end - 1).is_none() {
            reader.read_rows(rows.start..block.end, values).map_err(to_read_error)?;
        }

        let times = reader.block_of(rows.start).map_err(to_read_error)?.times();
        let times = &times[(rows.start - block.start) as usize..(rows.end - block.start) as usize];
        let values = &*values;
        let row = move |(i, ts): (usize, &u64)| {
            (*ts, values.get(rows.start + i as u64).unwrap_or_default())
        };
        Ok(times.iter().enumerate().map(row))
    }

    /// Returns the value of the first of `pointers`, which must be [in a run](is_in_run). It may belong to any key. The
    /// other pointers tell which rows to decode along with it.
    #[inline(always)]
    pub(crate) fn run_value(&mut self, pointers: &[RowPointer]) -> Result<&[u8], ReadError> {
        debug_assert!(is_in_run(pointers[0].position), "the row must be in a run");

        let (number, row) = run_and_row(pointers[0].position);
        let missing = || ReadError::Corrupt("a row refers to a run that does not exist".into());
        let run = self.runs.get_mut(number).ok_or_else(missing)?;

        if run.values.get(row).is_none() {
            run.decode_ahead(pointers)?;
        }
        run.values.get(row).ok_or_else(missing)
    }
}

impl RunRows<'_> {
    /// Decodes the first of `pointers`, which must be in this run, and the next ones that are in its block.
    fn decode_ahead(&mut self, pointers: &[RowPointer]) -> Result<(), ReadError> {
        let Self { layer, reader, values, .. } = self;
        let (number, row) = run_and_row(pointers[0].position);
        let to_read_error = |error| ReadError::in_run(&layer.file, error);
        let block = reader.block_of(row).map_err(to_read_error)?.rows();
        let in_block = run_position(number, block.start)..run_position(number, block.end);

        let upcoming = pointers.iter().take(DECODE_AHEAD_ROWS).map(|pointer| pointer.position);
        let upcoming = upcoming
            .filter(|position| in_block.contains(position))
            .map(|position| position % MAX_ROWS);
        let (first, last) =
            upcoming.fold((row, row), |(first, last), row| (first.min(row), last.max(row)));
        reader.read_rows(first..last + 1, values).map_err(to_read_error)?;
        Ok(())
    }
}
