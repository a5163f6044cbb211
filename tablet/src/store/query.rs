//! Get, scan and count. Rows are located under the shard's lock, and their values are read after it is released
//! ([`FoundRows::read`]).

use bytes::Bytes;
use stela_common::log::Log;
use stela_types::code::{Code, Refusal};

use super::list::{List, RowPointer};
use super::values::{CorruptValue, ValueFiles};
use super::{ROW_OVERHEAD_BYTES, Store};

/// The maximum number of rows located while the lock is held. A scan may exceed it to finish the rows of one timestamp.
const MAX_ROWS_PER_SCAN: usize = 16_384;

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
    points: Vec<RowPointer>,
    /// The remainder of the range after `points`.
    rest: ScanRemainder,
    oldest_first: bool,
    bytes: usize,
    values: ValueFiles,
}

impl FoundRows {
    /// Reads the values, up to the size limit. Rows with the same timestamp are split only if they far exceed that
    /// limit, so a client that continues below the last timestamp misses none.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn read(self) -> Result<Scanned, CorruptValue> {
        let mut rows = Vec::with_capacity(self.points.len());
        let rest = self.visit(|ts, value| rows.push((ts, Bytes::copy_from_slice(value))))?;
        Ok(Scanned { rows, finished: rest.finished })
    }

    /// Like [`read`](Self::read), but passes each timestamp and value to `row` without copying. Returns the remainder
    /// of the range.
    ///
    /// # Errors
    /// Fails if a value is corrupt. The caller must then discard the rows that it has received.
    pub fn visit(self, mut row: impl FnMut(u64, &[u8])) -> Result<ScanRemainder, CorruptValue> {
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
    ) -> Result<ScanRemainder, CorruptValue> {
        let (mut bytes, mut last, mut wanted) = (0, None, true);
        let mut values = self.values.reader();
        for (at, point) in self.points.iter().enumerate() {
            let is_new_timestamp = last.is_some_and(|last| last != point.ts);
            if !wanted
                || bytes > self.bytes && (is_new_timestamp || bytes > self.bytes.saturating_mul(4))
            {
                let same = self.points[at..].iter().take_while(|p| last == Some(p.ts)).count();
                let to_end = at + same == self.points.len();
                let left = same + if to_end && same > 0 { self.rest.left } else { 0 };
                return Ok(ScanRemainder { finished: false, left });
            }
            bytes += ROW_OVERHEAD_BYTES
                + values.with_value(point.position, |value| {
                    wanted = row(point.ts, value);
                    value.len()
                })?;
            last = Some(point.ts);
        }
        Ok(self.rest)
    }

    /// Prefetches the values into the CPU cache, and returns their approximate size. They are scattered across the
    /// files, so requesting them together avoids a serial cache miss for each one.
    #[must_use]
    pub fn prefetch(&self) -> usize {
        let mut values = self.values.reader();
        for point in &self.points {
            values.prefetch_head(point.position);
        }
        let lens = self.points.iter().map(|p| values.prefetch_rest(p.position));
        lens.sum::<usize>().min(self.bytes)
    }

    /// Returns whether the rows are in ascending order.
    #[must_use]
    pub fn oldest_first(&self) -> bool {
        self.oldest_first
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.points.len()
    }

    /// Whether there is nothing to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.points.is_empty()
    }
}

/// The remainder of a range that was returned completely.
const NO_REMAINDER: ScanRemainder = ScanRemainder { finished: true, left: 0 };

fn invalid(text: &str) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

const INVALID_MATCH_KIND: &str = "st/et sub key type is invalid";
const INVALID_ARGS: &str = "invalid args";

/// Returns the oldest unexpired rows of a key in `[oldest, newest]`, in ascending order.
fn find_oldest_first(
    list: &List,
    live: usize,
    range: &Range,
) -> Result<(Vec<RowPointer>, ScanRemainder), Refusal> {
    if range.distinct || range.at_least != 0 {
        return Err(invalid(INVALID_ARGS));
    }
    let from = if range.newest == 0 { 0 } else { list.newer_than(range.newest) };
    let to = list.not_older_than(range.oldest).min(live);
    // `skip` only applies to rows with the oldest timestamp.
    let of_oldest = to.saturating_sub(list.newer_than(range.oldest));
    let to = to - of_oldest.min(range.skip as usize);
    let limit = if range.limit == 0 {
        MAX_ROWS_PER_SCAN
    } else {
        MAX_ROWS_PER_SCAN.min(range.limit as usize)
    };
    let begin = to.saturating_sub(limit).max(from);
    let mut points: Vec<RowPointer> =
        list.iter_from(begin).take(to.saturating_sub(begin)).collect();
    points.reverse();
    Ok((points, ScanRemainder { finished: begin <= from, left: 0 }))
}

impl Store {
    /// Finds one row of a key.
    ///
    /// # Errors
    /// Fails if the index or the row does not exist, or the request is invalid.
    pub fn find(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        get: &Get,
        now: u64,
    ) -> Result<FoundRows, Refusal> {
        let (index, ttl) = self.index(index)?;
        let Get { ts, kind, oldest, oldest_kind } = *get;
        if matches!(oldest_kind, Match::Le | Match::Lt) {
            return Err(invalid(INVALID_MATCH_KIND));
        }
        let one = kind == Match::Eq && oldest_kind == Match::Eq;
        if ts != 0 && (ts < oldest || (one && ts != oldest)) {
            return Err(invalid(INVALID_ARGS));
        }
        let list = index.get(key).ok_or(Code::KeyNotFound)?;
        let position = match kind {
            _ if ts == 0 => 0,
            Match::Eq | Match::Le => list.newer_than(ts),
            Match::Lt => list.newer_than(ts - 1),
            Match::Gt | Match::Ge => 0,
        };
        let matches = |found: u64| match kind {
            _ if ts == 0 => true,
            Match::Eq => found == ts,
            Match::Le => found <= ts,
            Match::Lt => found < ts,
            Match::Gt => found > ts,
            Match::Ge => found >= ts,
        };
        let bound = |found: u64| match oldest_kind {
            Match::Eq => found == oldest,
            Match::Gt => found > oldest,
            Match::Ge | Match::Le | Match::Lt => found >= oldest,
        };
        let point = list
            .iter_from(position)
            .next()
            .filter(|p| matches(p.ts) && bound(p.ts))
            .filter(|p| !self.has_expired(ttl, p.ts, position as u64, now))
            .ok_or(Code::KeyNotFound)?;
        Ok(self.found(log, vec![point], NO_REMAINDER, usize::MAX))
    }

    /// Finds the rows of a key in `(oldest, newest]`, newest first.
    ///
    /// # Errors
    /// Fails if the index does not exist or the request is invalid.
    pub fn find_range(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        range: Range,
        now: u64,
    ) -> Result<FoundRows, Refusal> {
        let (index, ttl) = self.index(index)?;
        if range.newest != 0 && range.newest < range.oldest {
            return Err(Code::StartBeforeEnd.into());
        }
        if range.limit != 0 && range.at_least > range.limit {
            return Err(invalid(INVALID_ARGS));
        }
        let Some(list) = index.get(key) else {
            let found = self.found(log, Vec::new(), NO_REMAINDER, range.bytes);
            return Ok(FoundRows { oldest_first: range.oldest_first, ..found });
        };
        if range.oldest_first {
            let live = self.live_rows(list, ttl, now);
            let (points, rest) = find_oldest_first(list, live, &range)?;
            let found = self.found(log, points, rest, range.bytes);
            return Ok(FoundRows { oldest_first: true, ..found });
        }
        let (limit, at_least) = (range.limit as usize, range.at_least as usize);
        let start = if range.newest == 0 { 0 } else { list.newer_than(range.newest) };
        let live = self.live_rows(list, ttl, now);
        let capacity = if limit == 0 { live } else { live.min(limit) }.min(MAX_ROWS_PER_SCAN);
        let (mut points, mut finished) = (Vec::with_capacity(capacity), true);
        let (mut last, mut passed) = (None, start);
        let mut skip = match range.left {
            // Since the previous page, rows may have been inserted at the front and removed at the back.
            Some(left) if range.newest != 0 => {
                let same = list.not_older_than(range.newest) - start;
                same.saturating_sub(left as usize).max(range.skip as usize)
            }
            _ => range.skip as usize,
        };
        for point in list.iter_from(start).take(live.saturating_sub(start)) {
            if point.ts <= range.oldest && points.len() >= at_least {
                // A client that wants rows with timestamp 0 sets `at_least` to its limit.
                finished = range.oldest != 0 || limit == 0 || at_least != limit;
                break;
            }
            let same_timestamp = last == Some(point.ts);
            if range.distinct && same_timestamp {
                continue;
            }
            let full = points.len() >= MAX_ROWS_PER_SCAN
                && (!same_timestamp || points.len() >= MAX_ROWS_PER_SCAN * 4);
            if (limit != 0 && points.len() >= limit) || full {
                finished = false;
                break;
            }
            passed += 1;
            if skip > 0 && range.newest != 0 && point.ts == range.newest {
                skip -= 1;
                continue;
            }
            last = Some(point.ts);
            points.push(point);
        }
        let left = last.map_or(0, |last| list.not_older_than(last).saturating_sub(passed));
        Ok(self.found(log, points, ScanRemainder { finished, left }, range.bytes))
    }

    fn found(
        &self,
        log: &Log,
        points: Vec<RowPointer>,
        rest: ScanRemainder,
        bytes: usize,
    ) -> FoundRows {
        let positions = points.iter().map(|p| p.position);
        let values = ValueFiles::new(log, self.snapshot.as_ref(), positions);
        FoundRows { points, rest, oldest_first: false, bytes, values }
    }

    /// Counts the rows of a key. Without a filter, expired rows are included. With one, only matching unexpired rows
    /// count.
    ///
    /// # Errors
    /// Fails if the index does not exist or the request is invalid.
    pub fn count(
        &self,
        index: u32,
        key: &[u8],
        filter: Option<&CountFilter>,
        now: u64,
    ) -> Result<u64, Refusal> {
        let (index, ttl) = self.index(index)?;
        let list = index.get(key);
        let Some(filter) = filter else { return Ok(list.map_or(0, List::len) as u64) };
        if matches!(filter.newest_kind, Match::Gt | Match::Ge)
            || !matches!(filter.oldest_kind, Match::Gt | Match::Ge)
        {
            return Err(invalid(INVALID_MATCH_KIND));
        }
        if filter.newest != 0 && filter.newest < filter.oldest {
            return Err(invalid(INVALID_ARGS));
        }
        let Some(list) = list else { return Ok(0) };
        let from = match (filter.newest, filter.newest_kind) {
            (0, _) => 0,
            (newest, Match::Lt) => list.newer_than(newest - 1),
            (newest, _) => list.newer_than(newest),
        };
        let to = match (filter.oldest, filter.oldest_kind) {
            (0, _) => list.len(),
            (oldest, Match::Ge) => list.newer_than(oldest - 1),
            (oldest, _) => list.newer_than(oldest),
        };
        let to = to.min(self.live_rows(list, ttl, now));
        if !filter.distinct {
            return Ok(to.saturating_sub(from) as u64);
        }
        let mut last = None;
        let times = list.iter_from(from).take(to.saturating_sub(from));
        Ok(times.filter(|p| last.replace(p.ts) != Some(p.ts)).count() as u64)
    }
}
