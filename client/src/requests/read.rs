//! Reads of one key.
//!
//! Several rows can have the same time, so a scan resumes at a time and a position among its rows: `skip` counts those
//! that earlier pages have covered, and `left` those that remain. For example, if a page ends with two of the five rows
//! at time 90, its token is `90.2.3`. From format level 6 on, such a token also carries the tablet's boundary, as in
//! `90.2.3_3_nwwaKzxNXm9wgZKj`.
//!
//! Rows with time 0 need special cases throughout, because a tablet treats a bound of 0 as unbounded. A newest-first
//! scan reads them from the start for each page, and its token has a hash of those that it has returned.

use std::future::IntoFuture;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use stela_proto::tablet::Boundary;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::route::murmur64;

use super::{RowSelector, ScannedRow, selector_methods};
use crate::fields;
use crate::key::Key as _;
use crate::metering::Reserved;
use crate::read::{Filter, Get, PageEnd, Range, ReadFrom, ScanOptions, Scanned, TimeMatch};
use crate::sending::Sending;

#[cfg(doc)]
use crate::TableHandle;

/// The format level from which a page token may have a hash of the rows with time 0.
const ZEROS_HASH_LEVEL: Level = Level(6);

selector_methods!(FindRow<T>, replicas);
selector_methods!(ScanRows<T>, conditions);
selector_methods!(CountRows, conditions);

/// The approximate maximum size of the rows in a page.
const PAGE_BYTES: usize = 4 << 20;

/// A request for a single row: see [`TableHandle::get`].
#[must_use = "nothing is read until it is awaited"]
pub struct FindRow<'a, T> {
    pub(super) selector: RowSelector<'a>,
    pub(super) get: Get,
    pub(super) row_type: PhantomData<fn() -> T>,
}

impl<T> FindRow<'_, T> {
    /// Selects the row with exactly this time, in ms since 1970.
    pub fn at(mut self, time: u64) -> Self {
        self.selector.times = [Some(time), None];
        // A tablet treats time 0 as a request for the newest row.
        self.get = match time {
            0 => Get { ts: 1, kind: TimeMatch::Lt, ..Get::default() },
            _ => Get { ts: time, ..Get::default() },
        };
        self
    }

    /// Selects the newest row at or before `time`, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.selector.times = [None, Some(time)];
        self.get = match time {
            0 => Get { ts: 1, kind: TimeMatch::Lt, ..Get::default() },
            _ => Get { ts: time, kind: TimeMatch::Le, ..Get::default() },
        };
        self
    }

    /// Selects the newest row before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.is_empty = time == 0;
        let mut find = self.until(time.saturating_sub(1));
        find.selector.times[1] = Some(time);
        find
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for FindRow<'a, T> {
    type Output = Result<Option<T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let row =
                if self.selector.is_empty { None } else { self.selector.find(self.get).await? };
            self.selector.table.refresh_if_wider(row.iter().map(|(_, _, value)| value)).await;

            let schema = self.selector.table.schema();
            let deserialize = |(key, time, value): ScannedRow| {
                fields::deserialize_row(schema, &key, time, &value)
            };
            Ok(row.map(deserialize).transpose()?)
        })
    }
}

/// A scan of one key: see [`TableHandle::scan`].
#[must_use = "nothing is read until it is awaited"]
pub struct ScanRows<'a, T> {
    selector: RowSelector<'a>,
    range: Range,
    /// See [`ScanOptions::left`].
    left: Option<u32>,
    /// See [`PageEnd::boundary`].
    boundary: Option<Boundary>,
    oldest_first: bool,
    /// The time at which an oldest-first scan resumes.
    resume_time: Option<u64>,
    /// Whether only rows with time 0 are selected, which a tablet range cannot express.
    only_time_zero: bool,
    /// The number of rows with time 0 that a newest-first scan has already returned.
    zeros_read: usize,
    /// The hash of these rows, or `None` if the token has none.
    zeros_hash: Option<u64>,
    /// Whether the range's upper bound comes from a page token.
    is_resumed: bool,
    limit: usize,
    row_type: PhantomData<fn() -> T>,
}

impl<'a, T> ScanRows<'a, T> {
    pub(super) fn new(selector: RowSelector<'a>, range: Range, limit: usize) -> Self {
        Self {
            selector,
            range,
            left: None,
            boundary: None,
            oldest_first: false,
            resume_time: None,
            only_time_zero: false,
            zeros_read: 0,
            zeros_hash: Some(0),
            is_resumed: false,
            limit,
            row_type: PhantomData,
        }
    }
}

impl<'a, T: DeserializeOwned + Send + 'a> ScanRows<'a, T> {
    /// Includes only rows at or after `time`, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.selector.above_zero = time > 0;
        self.range.et = time.saturating_sub(1);
        self
    }

    /// Includes only rows before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.is_empty = time == 0;
        let mut scan = self.until(time.saturating_sub(1));
        scan.selector.times[1] = Some(time);
        scan
    }

    /// Includes only rows after `time`, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.selector.above_zero = true;
        self.range.et = time;
        self
    }

    /// Includes only rows at or before `time`, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);

        // The position of a page token stays in effect unless the new bound is older.
        if self.is_resumed && (self.only_time_zero || time >= self.range.st) {
            return self;
        }
        if std::mem::take(&mut self.is_resumed) {
            self.range.skip = 0;
            self.left = None;
        }

        self.range.st = time.max(1);
        self.only_time_zero = time == 0;
        self
    }

    /// Sets the maximum number of rows.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: rows, ..self }
    }

    /// Reads the oldest rows first, instead of the newest.
    pub fn oldest_first(self) -> Self {
        Self { oldest_first: true, ..self }
    }

    /// Reads one page, bounded by the reply size and the limit, and returns a token for the next page. Rows written in
    /// the meantime do not shift the token's position.
    ///
    /// # Errors
    /// See [`get`](crate::TableHandle::get).
    pub async fn page(self) -> Result<Page<T>, Refusal> {
        let table = self.selector.table;
        let key = self.selector.key.to_key();
        let Page { rows, next } = self.fetch_page(&mut Reserved::default()).await?;

        let schema = table.schema();
        let read =
            |(time, value): (u64, Bytes)| fields::deserialize_row(schema, &key, time, &value);
        Ok(Page { rows: rows.into_iter().map(read).collect::<Result<_, _>>()?, next })
    }

    /// Resumes after an earlier page of the same scan, given its [`Page::next`] token.
    ///
    /// # Errors
    /// Fails if `next` is not a page token of this scan.
    pub fn from_page(mut self, next: &str) -> Result<Self, Refusal> {
        let invalid_token = || {
            Refusal::new(
                Code::InvalidParameter,
                format!("'{next}' is not a page token of this scan"),
            )
        };

        // `page_token` describes the forms of a token.
        let oldest_first = next.starts_with('o');
        let position = next.strip_prefix('o').unwrap_or(next);
        let (position, boundary) = match position.split_once('_') {
            Some((position, boundary)) => (position, Some(boundary)),
            None => (position, None),
        };
        let numbers: Vec<&str> = position.split('.').collect();
        let (time, skip) = match numbers[..] {
            [time, skip] => {
                self.left = (!oldest_first && self.has_creation_time()).then_some(0);
                (time, skip)
            }
            [time, skip, ""] => (time, skip),
            [time, skip, left] => {
                self.left = Some(left.parse().map_err(|_| invalid_token())?);
                (time, skip)
            }
            _ => return Err(invalid_token()),
        };
        let time: u64 = time.parse().map_err(|_| invalid_token())?;
        self.range.skip = skip.parse().map_err(|_| invalid_token())?;
        self.boundary = boundary
            .map(|text| parse_boundary(time, text).ok_or_else(invalid_token))
            .transpose()?;

        if oldest_first != self.oldest_first {
            return Err(invalid_token());
        }

        let ends_before_page = self.range.st != 0 && self.range.st < time;
        if oldest_first {
            self.resume_time = Some(time);
        } else if time == 0 {
            // A tablet cannot resume at time 0, so the scan reads from time 1 and skips rows on the client.
            self.zeros_read = std::mem::take(&mut self.range.skip) as usize;
            let anchor =
                self.boundary.take().and_then(|boundary| boundary.anchor[..].try_into().ok());
            self.zeros_hash = anchor.map(u64::from_le_bytes);
            self.range.st = 1;
            self.left = None;
            self.only_time_zero = true;
        } else if self.only_time_zero || ends_before_page {
            // The range ends before the page begins, so none of its rows was returned yet.
            self.range.skip = 0;
            self.left = None;
            return Ok(self);
        } else {
            self.range.st = time;
        }
        self.is_resumed = !oldest_first;
        Ok(self)
    }

    /// Streams the rows, fetching one page at a time, for results that do not fit in memory.
    #[must_use]
    pub fn stream(self) -> BoxStream<'a, Result<T, Refusal>> {
        let table = self.selector.table;
        let key = self.selector.key.to_key();
        let pages = stream::try_unfold(Some(self), |scan| async move {
            match scan {
                Some(scan) => scan.fetch().await.map(Some),
                None => Ok(None),
            }
        });

        pages
            .map_ok(move |rows| {
                let key = key.clone();
                let read = move |(time, value): (u64, Bytes)| {
                    Ok(fields::deserialize_row(table.schema(), &key, time, &value)?)
                };
                stream::iter(rows.into_iter().map(read))
            })
            .try_flatten()
            .boxed()
    }
}

/// Extends a hash by those of the rows that have the time 0.
fn hash_zeros(hash: u64, rows: &[(u64, Bytes)]) -> u64 {
    let zeros = rows.iter().filter(|(time, _)| *time == 0);
    zeros.fold(hash, |hash, (_, value)| murmur64(value, hash))
}

/// Parses the part `left_anchor` of a page token.
fn parse_boundary(ts: u64, text: &str) -> Option<Boundary> {
    let (left, anchor) = text.split_once('_')?;
    let anchor = BASE64_URL_SAFE_NO_PAD.decode(anchor).ok()?.into();
    Some(Boundary { ts, left: left.parse().ok()?, anchor })
}

impl<T> ScanRows<'_, T> {
    /// Returns whether the table was created at format level 3 or later, which decides the form of its page tokens.
    fn has_creation_time(&self) -> bool {
        self.selector.table.schema().created > 0
    }

    /// Returns the token at which the scan resumes: `time.skip.left`, or `otime.skip` for an oldest-first scan.
    /// Released versions know only `time.skip`. For a table created after those versions, that form means that `left`
    /// is 0.
    fn page_token(&self) -> String {
        if self.zeros_read > 0 {
            let hash =
                self.zeros_hash.filter(|_| self.selector.table.routes.level() >= ZEROS_HASH_LEVEL);
            let anchor = hash.map(|hash| BASE64_URL_SAFE_NO_PAD.encode(hash.to_le_bytes()));
            return match anchor {
                Some(anchor) => format!("0.{}_0_{anchor}", self.zeros_read),
                None => format!("0.{}", self.zeros_read),
            };
        }

        let Range { st, skip, .. } = self.range;
        let position = match (self.resume_time, self.left) {
            (Some(first), _) => format!("o{first}.{skip}"),
            (None, Some(0)) => format!("{st}.{skip}"),
            (None, Some(left)) => format!("{st}.{skip}.{left}"),
            (None, None) if self.has_creation_time() => format!("{st}.{skip}."),
            (None, None) => format!("{st}.{skip}"),
        };

        match &self.boundary {
            Some(Boundary { left, anchor, .. }) => {
                format!("{position}_{left}_{}", BASE64_URL_SAFE_NO_PAD.encode(anchor))
            }
            None => position,
        }
    }

    /// Reads the stored rows of a page. `reserved` grows to cover the rows of all replies but the last.
    pub(crate) async fn fetch_page(
        self,
        reserved: &mut Reserved,
    ) -> Result<Page<(u64, Bytes)>, Refusal> {
        let is_filtered = !self.selector.conditions.is_empty();
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut rest = Some(self);

        while let Some(scan) = rest {
            // A tablet examines a limited number of rows per reply, however few of them match.
            let wants_more_matches = is_filtered && scan.limit > 0 && bytes < PAGE_BYTES;
            if !rows.is_empty() && !wants_more_matches {
                return Ok(Page { rows, next: Some(scan.page_token()) });
            }

            reserved.resize(bytes + size_of_val(&rows[..])).await?;
            let (page, more) = scan.fetch().await?;
            bytes += page.iter().map(|(_, value)| value.len()).sum::<usize>();
            rows.extend(page);
            rest = more;
        }
        Ok(Page { rows, next: None })
    }

    /// Reads a page. Also returns the remainder of the scan, if any.
    pub(crate) async fn fetch(mut self) -> Result<(Vec<(u64, Bytes)>, Option<Self>), Refusal> {
        let mut resolved = self.selector.resolve().await?;
        let mut filter = None;
        if !self.selector.conditions.is_empty() {
            // With a filter, the tablet can also exclude the rows of colliding keys.
            let key_filter = self.selector.exact_key_filter(&resolved)?;
            filter = self.selector.table.row_filter(&self.selector.conditions, key_filter).await?;
            resolved.matcher = None;
        }

        if self.limit == 0 || self.selector.is_empty {
            return Ok((Vec::new(), None));
        }

        let limit = if self.only_time_zero { usize::MAX } else { self.limit };
        // A limit above `u32::MAX` becomes 0, which means as many rows as fit in a page.
        self.range.limit = u32::try_from(resolved.fetch_limit(limit)).unwrap_or(0);
        let Some(range) = self.next_range() else { return Ok((Vec::new(), None)) };

        let RowSelector { table, replicas, .. } = &self.selector;
        let options = ScanOptions {
            left: self.left,
            boundary: self.boundary.as_ref(),
            oldest_first: self.oldest_first,
            filter: filter.as_ref(),
        };
        let scan =
            table.client.scan_page(table, resolved.index, &resolved.key, range, options, *replicas);
        let (mut page, end) = scan.await?;
        table.refresh_if_wider(page.rows.iter().map(|(_, value)| value)).await;

        let matching_rows = resolved.take_matching(&mut page, limit);
        let (rows, has_next) = self.advance(page, end, matching_rows)?;
        Ok((rows, has_next.then_some(self)))
    }

    /// Returns the range of the next page as a tablet expects it, or `None` if it is empty.
    fn next_range(&mut self) -> Option<Range> {
        let includes_zero = self.range.et == 0 && !self.selector.above_zero;
        if !self.oldest_first {
            let mut range = self.range;
            if includes_zero {
                // Tablets omit rows with time 0 unless `at_least` requires them.
                range.at_least = if range.limit == 0 { u32::MAX } else { range.limit };
            }
            return Some(range);
        }

        // The lower bound of an oldest-first scan is inclusive.
        let start = if includes_zero { 0 } else { self.range.et.checked_add(1)? };
        if self.resume_time.is_some_and(|time| time < start) {
            // The range starts after the token's position, so none of its rows has been returned yet.
            self.resume_time = None;
            self.range.skip = 0;
        }
        let start = self.resume_time.unwrap_or(start);

        // The range is empty if its upper bound is immediately before its lower bound.
        if self.range.st != 0 && self.range.st.checked_add(1) == Some(start) {
            return None;
        }
        Some(Range { et: start, ..self.range })
    }

    /// Moves the scan past a page, of which only `matching_rows` count if the key is ambiguous. Returns the rows for
    /// the caller, and whether the scan continues.
    fn advance(
        &mut self,
        page: Scanned,
        end: PageEnd,
        matching_rows: Option<Vec<(u64, Bytes)>>,
    ) -> Result<(Vec<(u64, Bytes)>, bool), Refusal> {
        // The tablet's count does not apply if the client may have truncated the page.
        let remaining_rows = if matching_rows.is_some() { None } else { end.left };
        self.boundary = end.boundary.filter(|_| matching_rows.is_none());
        let (last_time, rows_at_last_time) = match end.last_examined {
            Some(last) => (Some(last.ts), last.same as usize),
            None => {
                let last = page.rows.last().map(|(time, _)| *time);
                (last, page.rows.iter().rev().take_while(|(time, _)| Some(*time) == last).count())
            }
        };
        let last_time = if page.finished { None } else { last_time };

        let mut rows = matching_rows.unwrap_or(page.rows);
        let mut has_more_zeros = last_time == Some(0);
        if self.only_time_zero {
            rows.retain(|(time, _)| *time == 0);
            let returned = rows.drain(..self.zeros_read.min(rows.len()));
            let hash = hash_zeros(0, returned.as_slice());
            drop(returned);
            if self.zeros_hash.is_some_and(|expected| expected != hash) {
                let text = "the rows with the time 0 have changed since the previous page: read again from the first page, or the oldest rows first";
                return Err(Refusal::new(Code::HistoryGone, text));
            }

            self.zeros_hash = Some(hash);
            has_more_zeros |= rows.len() > self.limit;
            rows.truncate(self.limit);
        }
        self.limit = self.limit.saturating_sub(rows.len());

        // A tablet treats time 0 as unbounded, so every page restarts at the first row with time 0.
        if has_more_zeros && !self.oldest_first {
            self.zeros_read += rows.iter().filter(|(time, _)| *time == 0).count();
            self.zeros_hash = self.zeros_hash.map(|hash| hash_zeros(hash, &rows));
            if self.limit > 0 {
                let text = format!("more than {} rows of a key have the time 0", self.zeros_read);
                return Err(Refusal::new(Code::TooLarge, text));
            }
            // Released versions would restart at the newest row when given such a token.
            return Ok((rows, self.zeros_read > 0 && self.has_creation_time()));
        }

        // The next page starts at the last time, and skips the rows of that time that this and earlier pages covered.
        let Some(last_time) = last_time else { return Ok((rows, false)) };
        let page_start = if self.oldest_first { self.resume_time } else { Some(self.range.st) };
        let skipped = if page_start == Some(last_time) { self.range.skip } else { 0 };
        self.range.skip =
            skipped.saturating_add(u32::try_from(rows_at_last_time).unwrap_or(u32::MAX));
        if self.oldest_first {
            self.resume_time = Some(last_time);
        } else {
            self.range.st = last_time;
            self.left = remaining_rows;
        }
        Ok((rows, true))
    }
}

impl<'a, T: DeserializeOwned + Send + 'a> IntoFuture for ScanRows<'a, T> {
    type Output = Result<Vec<T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_collect())
    }
}

/// One page of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page<T> {
    /// The rows, in the order of the scan.
    pub rows: Vec<T>,
    /// The token of the next page, or `None` if this is the last page.
    pub next: Option<String>,
}

/// A count of the rows of one key: see [`TableHandle::count`].
#[must_use = "nothing is counted until it is awaited"]
pub struct CountRows<'a> {
    pub(super) selector: RowSelector<'a>,
    pub(super) filter: Filter,
}

impl CountRows<'_> {
    /// Counts only rows at or after `time`, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.selector.above_zero = time > 0;
        self.filter.et = time.saturating_sub(1);
        self
    }

    /// Counts only rows before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.is_empty = time == 0;
        let mut count = self.until(time.saturating_sub(1));
        count.selector.times[1] = Some(time);
        count
    }

    /// Counts only rows after `time`, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.selector.above_zero = true;
        self.filter.et = time;
        self
    }

    /// Counts only rows at or before `time`, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);
        // A tablet treats time 0 as unbounded.
        self.filter.st = time.max(1);
        self.filter.st_kind = if time == 0 { TimeMatch::Lt } else { TimeMatch::default() };
        self
    }
}

impl<'a> IntoFuture for CountRows<'a> {
    type Output = Result<u64, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.selector.count(self.filter).await })
    }
}
