//! Get, scan and count. Each works on a [view](super::view) of the key, without the shard's lock.

use std::ops::RangeInclusive;

use bytes::Bytes;
use stela_query::RowFilter;
use stela_storage::log::Log;
use stela_types::code::{Code, Refusal};

use super::block_filter::BlockFilter;
use super::view::{KeyView, RowFiles};
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::Key;
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::{KeyRows, is_in_run};
use crate::store::{ROW_OVERHEAD_BYTES, Store};

/// The maximum number of rows located for one request. A scan may exceed it to finish the rows of one timestamp.
const MAX_ROWS_PER_SCAN: usize = 16_384;
/// A scan may exceed its limits on rows and bytes by this factor to finish the rows of one timestamp.
const MAX_OVERSHOOT_FACTOR: usize = 4;
/// The capacity for which a scan allocates before it knows how many rows exist.
const INITIAL_SCAN_ROWS: usize = 1024;
/// The number of rows by which prefetching runs ahead of reading.
const PREFETCHED_ROWS: usize = 12;

/// The comparison between a row's timestamp and the requested one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Match {
    /// Equal.
    Eq,
    /// Not newer.
    Le,
    /// Older.
    Lt,
    /// Newer.
    Gt,
    /// Not older.
    Ge,
}

/// The parameters of a lookup of one row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Get {
    /// The requested timestamp. 0 selects the newest row, regardless of `kind`.
    pub ts: u64,
    /// The comparison with `ts`. The newest matching row is returned.
    pub kind: Match,
    /// A lower bound that the row's timestamp must also satisfy.
    pub oldest: u64,
    /// The comparison with `oldest`: [`Match::Eq`], [`Match::Gt`] or [`Match::Ge`].
    pub oldest_kind: Match,
}

impl Get {
    /// Selects the row with timestamp `ts`, or the newest row if `ts` is 0.
    #[must_use]
    pub fn at(ts: u64) -> Self {
        Self { ts, kind: Match::Eq, oldest: 0, oldest_kind: Match::Ge }
    }
}

/// A range of rows of one key, newest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Range {
    /// The newest timestamp, inclusive. 0 means no upper bound.
    pub newest: u64,
    /// The oldest timestamp, exclusive.
    pub oldest: u64,
    /// The maximum number of rows. 0 means no limit.
    pub limit: u32,
    /// The minimum number of rows, which may include rows older than `oldest`.
    pub at_least: u32,
    /// The number of rows with timestamp `newest` to skip.
    pub skip: u32,
    /// The maximum number of rows with timestamp `newest` to return, counted from the earliest insert.
    pub left: Option<u32>,
    /// Whether to return the oldest rows, in ascending order. `oldest` is then inclusive, and `skip` applies to rows
    /// with that timestamp.
    pub oldest_first: bool,
    /// Whether to return only the latest insert for each timestamp.
    pub distinct: bool,
    /// The approximate size limit of the result.
    pub bytes: usize,
}

impl Range {
    /// Returns whether the range asks for one row without an upper bound, which is normally the key's newest.
    #[must_use]
    pub fn is_newest_only(&self) -> bool {
        self.limit == 1 && upper_bound(self.newest) == u64::MAX && !self.oldest_first
    }
}

/// Selects the rows of a key to count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CountFilter {
    /// The newest timestamp. 0 means no upper bound.
    pub newest: u64,
    /// The comparison with `newest`: [`Match::Le`] or [`Match::Lt`]. [`Match::Eq`] is treated as [`Match::Le`].
    pub newest_kind: Match,
    /// The oldest timestamp. 0 means no lower bound.
    pub oldest: u64,
    /// The comparison with `oldest`: [`Match::Gt`] or [`Match::Ge`].
    pub oldest_kind: Match,
    /// Whether rows with the same timestamp count once.
    pub distinct: bool,
}

/// The result of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scanned {
    /// The time and value of each row.
    pub rows: Vec<(u64, Bytes)>,
    /// Whether the range has no more rows.
    pub finished: bool,
}

/// The part of a range that a scan has not returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanRemainder {
    /// Whether there are no more rows.
    pub finished: bool,
    /// The number of remaining rows with the same timestamp as the last returned row.
    pub left: usize,
}

/// Rows whose values must still be read.
#[derive(Debug)]
pub struct FoundRows {
    pub(super) pointers: Vec<RowPointer>,
    /// The value of the only row, if it has been [read through the cache](KeyView::read_through_cache).
    pub(super) only_value: Option<Bytes>,
    /// The remainder of the range after `pointers`.
    rest: ScanRemainder,
    oldest_first: bool,
    bytes: usize,
    files: RowFiles,
}

impl FoundRows {
    /// Reads the values, up to the size limit. Rows with the same timestamp are split only if they far exceed that
    /// limit, so a client that continues below the last timestamp misses none.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn read(self) -> Result<Scanned, ReadError> {
        let mut rows = Vec::with_capacity(self.pointers.len());
        let rest = self.visit(|ts, value| rows.push((ts, Bytes::copy_from_slice(value))))?;
        Ok(Scanned { rows, finished: rest.finished })
    }

    /// Like [`read`](Self::read), but passes each timestamp and value to `row` without copying. Returns the remainder
    /// of the range.
    ///
    /// # Errors
    /// Fails if a value is corrupt. The caller must then discard the rows that it has received.
    pub fn visit(self, mut row: impl FnMut(u64, &[u8])) -> Result<ScanRemainder, ReadError> {
        self.visit_while(|ts, value| {
            row(ts, value);
            true
        })
    }

    /// Like [`visit`](Self::visit), but stops when `row` returns `false`.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn visit_while(
        self,
        mut row: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<ScanRemainder, ReadError> {
        self.visit_matching(None, |ts, value| value.is_none_or(|value| row(ts, value)))
    }

    /// Like [`visit_while`](Self::visit_while), but passes no value for a row that does not match the filter. Blocks
    /// whose summaries exclude a match are not decoded.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    #[inline(always)]
    pub fn visit_matching(
        self,
        filter: Option<&RowFilter>,
        mut row: impl FnMut(u64, Option<&[u8]>) -> bool,
    ) -> Result<ScanRemainder, ReadError> {
        let passes = |value: &[u8]| filter.is_none_or(|filter| filter.passes(value));
        if let (Some(value), [pointer]) = (&self.only_value, &self.pointers[..]) {
            row(pointer.ts, passes(&value[..]).then_some(&value[..]));
            return Ok(self.rest);
        }

        let mut bytes = 0;
        let mut last_ts = None;
        let mut wants_more = true;
        let mut blocks = filter.map(BlockFilter::of);
        let mut values = self.files.reader();

        for (i, pointer) in self.pointers.iter().enumerate() {
            let is_new_timestamp = last_ts.is_some_and(|last_ts| last_ts != pointer.ts);
            let is_full = bytes > self.bytes
                && (is_new_timestamp || bytes > self.bytes.saturating_mul(MAX_OVERSHOOT_FACTOR));
            if !wants_more || is_full {
                return Ok(self.remainder_from(i, last_ts));
            }

            last_ts = Some(pointer.ts);
            if let Some(blocks) = &mut blocks
                && blocks.excludes(&mut values.runs, pointer.position)?
            {
                wants_more = row(pointer.ts, None);
                continue;
            }

            if let Some(upcoming) = self.pointers.get(i + PREFETCHED_ROWS)
                && !is_in_run(upcoming.position)
            {
                values.values.prefetch_head(upcoming.position);
            }

            let value_len = values.with_value(&self.pointers[i..], |value| {
                wants_more = row(pointer.ts, passes(value).then_some(value));
                value.len()
            })?;
            bytes += ROW_OVERHEAD_BYTES + value_len;
        }
        Ok(self.rest)
    }

    /// Returns the remainder of a scan that stops before the row at `position`, after one with the timestamp `last_ts`.
    fn remainder_from(&self, position: usize, last_ts: Option<u64>) -> ScanRemainder {
        let unread = &self.pointers[position..];
        let mut same_time_rows =
            unread.iter().take_while(|pointer| last_ts == Some(pointer.ts)).count();

        // The timestamp may continue beyond the rows that were located.
        if same_time_rows > 0 && same_time_rows == unread.len() {
            same_time_rows += self.rest.left;
        }
        ScanRemainder { finished: false, left: same_time_rows }
    }

    /// Prefetches the first values into the CPU cache, and estimates the size of all values. Values in the log
    /// are scattered, so each is requested while earlier ones are still being verified and copied.
    #[must_use]
    pub fn prefetch(&self) -> usize {
        let values = self.files.values.reader();
        let first = &self.pointers[..self.pointers.len().min(PREFETCHED_ROWS)];
        let in_memtable = || {
            first.iter().map(|pointer| pointer.position).filter(|position| !is_in_run(*position))
        };
        for position in in_memtable() {
            values.prefetch_head(position);
        }

        // The estimate assumes the average row of the newest run, or without runs, the length of the first value.
        let run = self.files.runs.layers().first().map(|layer| layer.run());
        let average_len = run.map(|run| (run.row_bytes() / run.rows().max(1)) as usize);
        let newest_len =
            in_memtable().next().and_then(|position| self.files.values.value_len(position));
        average_len.or(newest_len).unwrap_or(0).saturating_mul(self.pointers.len()).min(self.bytes)
    }

    /// Returns whether the rows are in ascending order.
    #[must_use]
    pub fn oldest_first(&self) -> bool {
        self.oldest_first
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pointers.len()
    }

    /// Whether there is nothing to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pointers.is_empty()
    }
}

fn invalid(text: &str) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

const INVALID_MATCH_KIND: &str = "st/et sub key type is invalid";
const INVALID_ARGS: &str = "invalid args";

/// Returns the newest timestamp that a request's upper bound allows, where 0 means no bound.
fn upper_bound(newest: u64) -> u64 {
    if newest == 0 { u64::MAX } else { newest }
}

impl Store {
    /// Captures the rows of a key that [`KeyView::get`] needs for a lookup.
    ///
    /// # Errors
    /// Fails if the index does not exist or is being backfilled.
    pub fn view_for_get(
        &self,
        index: u32,
        key: &[u8],
        get: &Get,
        now: u64,
    ) -> Result<KeyView, Refusal> {
        let (memtable, mut index) = self.view_index(index, now)?;
        let list = memtable.get(key);
        let ts = get.newest_candidate();
        let candidate = list.and_then(|list| list.iter_from(list.newer_than(ts)).next());
        let memtable = if index.expiry.depend_on_position() {
            // The position of the row determines whether it has expired.
            list.map(|list| list.copy_newest(list.newer_than(ts) + 1).0)
        } else {
            candidate.map(List::new)
        };

        // The runs need not be read if none can have a newer row than the memtable.
        let is_newest = |pointer: RowPointer| {
            index.runs.layers().iter().all(|layer| *layer.run().times().end() <= pointer.ts)
        };
        if candidate.is_some_and(is_newest) {
            index.runs = Default::default();
        }
        Ok(KeyView { key: Key::from_slice(key), memtable, index })
    }
}

impl Get {
    /// Rejects bounds that are invalid or contradict each other.
    pub(super) fn validate(&self) -> Result<(), Refusal> {
        let Self { ts, kind, oldest, oldest_kind } = *self;
        if matches!(oldest_kind, Match::Le | Match::Lt) {
            return Err(invalid(INVALID_MATCH_KIND));
        }

        let is_exact = kind == Match::Eq && oldest_kind == Match::Eq;
        let contradicts_bound = ts < oldest || (is_exact && ts != oldest);
        if ts != 0 && contradicts_bound {
            return Err(invalid(INVALID_ARGS));
        }
        Ok(())
    }

    /// Returns the newest timestamp that the row can have.
    pub(super) fn newest_candidate(&self) -> u64 {
        match self.kind {
            _ if self.ts == 0 => u64::MAX,
            Match::Eq | Match::Le => self.ts,
            Match::Lt => self.ts - 1,
            Match::Gt | Match::Ge => u64::MAX,
        }
    }

    pub(super) fn matches(&self, row_ts: u64) -> bool {
        let is_at_time = match self.kind {
            _ if self.ts == 0 => true,
            Match::Eq => row_ts == self.ts,
            Match::Le => row_ts <= self.ts,
            Match::Lt => row_ts < self.ts,
            Match::Gt => row_ts > self.ts,
            Match::Ge => row_ts >= self.ts,
        };
        let is_within_bound = match self.oldest_kind {
            Match::Eq => row_ts == self.oldest,
            Match::Gt => row_ts > self.oldest,
            Match::Ge | Match::Le | Match::Lt => row_ts >= self.oldest,
        };
        is_at_time && is_within_bound
    }
}

impl KeyView {
    /// Returns the number of rows newer than `ts` if the TTL depends on it, and otherwise 0 without reading anything.
    pub(super) fn position_for_ttl(
        &self,
        rows: &mut KeyRows<'_>,
        ts: u64,
    ) -> Result<u64, ReadError> {
        Ok(if self.index.expiry.depend_on_position() { rows.newer_than(ts)? as u64 } else { 0 })
    }

    /// Finds the rows in `(oldest, newest]`, newest first.
    ///
    /// # Errors
    /// Fails if the request is invalid or a run is corrupt.
    pub fn find_range(&self, log: &Log, range: Range) -> Result<FoundRows, ReadFailure> {
        if range.newest != 0 && range.newest < range.oldest {
            return Err(Code::StartBeforeEnd.into());
        }
        if range.limit != 0 && range.at_least > range.limit {
            return Err(invalid(INVALID_ARGS).into());
        }

        let (pointers, rest) = if range.oldest_first {
            self.find_oldest_first(&range)?
        } else {
            self.find_newest_first(&range)?
        };
        let files = self.index.pin(log, &pointers);
        Ok(FoundRows {
            only_value: None,
            pointers,
            rest,
            oldest_first: range.oldest_first,
            bytes: range.bytes,
            files,
        })
    }

    /// Returns the oldest unexpired rows in `[oldest, newest]`, in ascending order.
    fn find_oldest_first(
        &self,
        range: &Range,
    ) -> Result<(Vec<RowPointer>, ScanRemainder), ReadFailure> {
        let mut rows = self.rows();
        if (range.distinct || range.at_least != 0) && rows.count_live(&self.index.removed)? > 0 {
            return Err(invalid(INVALID_ARGS).into());
        }

        let from = rows.newer_than(upper_bound(range.newest))?;
        let live = rows.count_live(&self.index.expiry)?;
        let to = rows.not_older_than(range.oldest)?.min(live);

        // `skip` only applies to rows with the oldest timestamp.
        let oldest_rows = to.saturating_sub(rows.newer_than(range.oldest)?);
        let to = to - oldest_rows.min(range.skip as usize);

        let limit = match range.limit {
            0 => MAX_ROWS_PER_SCAN,
            limit => MAX_ROWS_PER_SCAN.min(limit as usize),
        };
        let begin = to.saturating_sub(limit).max(from);
        let mut pointers = rows.rows_at(begin..to)?;
        pointers.reverse();
        Ok((pointers, ScanRemainder { finished: begin <= from, left: 0 }))
    }

    /// Returns the newest unexpired rows of a range, in descending order.
    fn find_newest_first(
        &self,
        range: &Range,
    ) -> Result<(Vec<RowPointer>, ScanRemainder), ReadError> {
        let mut rows = self.rows();
        let newest = upper_bound(range.newest);
        let limit = range.limit as usize;
        let at_least = range.at_least as usize;
        let mut skip = match range.left {
            // Since the previous page, rows may have been inserted at the front and removed at the back.
            Some(left) if range.newest != 0 => {
                let same_time_rows = self.count_unremoved(&mut rows, newest..=newest)?;
                same_time_rows.saturating_sub(left as usize).max(range.skip as usize)
            }
            _ => range.skip as usize,
        };

        // `passed_rows` counts the returned rows and those that `skip` omits. The callback returns `false` to stop.
        let mut pointers = Vec::with_capacity(limit.min(INITIAL_SCAN_ROWS));
        let mut finished = true;
        let mut last_ts = None;
        let mut passed_rows = 0;
        let mut position = self.position_for_ttl(&mut rows, newest)?;
        rows.seek(newest);
        rows.visit(usize::MAX, |pointer| {
            if self.index.expiry.is_expired(pointer.ts, position) {
                return false;
            }
            position += 1;
            if pointer.ts <= range.oldest && pointers.len() >= at_least {
                // A client that wants rows with timestamp 0 sets `at_least` to its limit.
                let wants_time_zero = range.oldest == 0 && limit != 0 && at_least == limit;
                finished = !wants_time_zero;
                return false;
            }

            let same_timestamp = last_ts == Some(pointer.ts);
            if range.distinct && same_timestamp {
                return true;
            }

            // Unlike the client's limit, the server's yields a little to keep the rows of one timestamp together.
            let is_full = pointers.len() >= MAX_ROWS_PER_SCAN
                && (!same_timestamp || pointers.len() >= MAX_ROWS_PER_SCAN * MAX_OVERSHOOT_FACTOR);
            let is_at_client_limit = limit != 0 && pointers.len() >= limit;
            if is_at_client_limit || is_full {
                finished = false;
                return false;
            }

            passed_rows += 1;
            if skip > 0 && range.newest != 0 && pointer.ts == range.newest {
                skip -= 1;
            } else {
                last_ts = Some(pointer.ts);
                pointers.push(pointer);
            }
            true
        })?;

        // The client continues with the unreturned rows of the last timestamp, so it needs their number.
        let up_to_last =
            last_ts.map_or(Ok(0), |last_ts| self.count_unremoved(&mut rows, last_ts..=newest))?;
        Ok((pointers, ScanRemainder { finished, left: up_to_last.saturating_sub(passed_rows) }))
    }

    /// Counts the rows in a range of time that do not count as removed.
    fn count_unremoved(
        &self,
        rows: &mut KeyRows<'_>,
        times: RangeInclusive<u64>,
    ) -> Result<usize, ReadError> {
        // A rule by age removes all rows of a timestamp or none, and a scan returns none of those.
        if !self.index.removed.depend_on_position() {
            return rows.count_between(times);
        }
        let end = rows.end_of_time(*times.start(), &self.index.removed)?;
        Ok(end.saturating_sub(rows.newer_than(*times.end())?))
    }

    /// Counts the rows. Without a filter, expired rows are included until the log removes them. With one, only matching
    /// unexpired rows count.
    ///
    /// # Errors
    /// Fails if the request is invalid or a run is corrupt.
    pub fn count(&self, filter: Option<&CountFilter>) -> Result<u64, ReadFailure> {
        let mut rows = self.rows();
        let Some(filter) = filter else { return Ok(rows.count_live(&self.index.removed)? as u64) };

        if matches!(filter.newest_kind, Match::Gt | Match::Ge)
            || !matches!(filter.oldest_kind, Match::Gt | Match::Ge)
        {
            return Err(invalid(INVALID_MATCH_KIND).into());
        }
        if filter.newest != 0 && filter.newest < filter.oldest {
            return Err(invalid(INVALID_ARGS).into());
        }

        let from = match (filter.newest, filter.newest_kind) {
            (0, _) => 0,
            (newest, Match::Lt) => rows.not_older_than(newest)?,
            (newest, _) => rows.newer_than(newest)?,
        };
        let to = match (filter.oldest, filter.oldest_kind) {
            (0, _) | (_, Match::Ge) => rows.not_older_than(filter.oldest)?,
            (oldest, _) => rows.newer_than(oldest)?,
        };
        let count = to.min(rows.count_live(&self.index.expiry)?).saturating_sub(from);
        if !filter.distinct {
            return Ok(count as u64);
        }

        // Distinct timestamps can only be counted by visiting the rows.
        let mut last_ts = None;
        let mut distinct = 0;
        rows.seek_position(from)?;
        rows.visit(count, |pointer| {
            distinct += u64::from(last_ts != Some(pointer.ts));
            last_ts = Some(pointer.ts);
            true
        })?;
        Ok(distinct)
    }

    /// Returns whether the read may wait for the disk, because it involves runs.
    #[must_use]
    pub fn has_runs(&self) -> bool {
        !self.index.runs.is_empty()
    }

    /// Counts the rows from `start` up to but excluding `end`, including expired ones.
    ///
    /// # Errors
    /// Fails if a run is corrupt.
    pub fn count_between(&self, start: u64, end: Option<u64>) -> Result<usize, ReadError> {
        let newest = match end {
            None => u64::MAX,
            Some(0) => return Ok(0),
            Some(end) => end - 1,
        };
        self.rows().count_between(start..=newest)
    }
}
