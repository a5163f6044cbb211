//! Reads of one key.

use std::future::IntoFuture;
use std::marker::PhantomData;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use stela_types::code::{Code, Refusal};

#[cfg(doc)]
use super::super::TableHandle;
use super::super::fields;
use super::super::key::Key as _;
use super::super::read::{Filter, Get, Range, ReadFrom, TimeMatch, Way};
use super::{Place, ScannedRow, Sending, placed};

placed!(FindRow<T>, replicas);
placed!(ScanRows<T>, conditions);
placed!(CountRows, conditions);

/// About how many bytes of rows a page has.
const PAGE_BYTES: usize = 4 << 20;

/// A row to be read: see [`TableHandle::get`].
#[must_use = "nothing is read until it is awaited"]
pub struct FindRow<'a, T> {
    pub(super) at: Place<'a>,
    pub(super) get: Get,
    pub(super) of: PhantomData<fn() -> T>,
}

impl<T> FindRow<'_, T> {
    /// Only the row with exactly this time, in ms since 1970.
    pub fn at(mut self, time: u64) -> Self {
        self.at.times = [Some(time), None];
        // For a tablet, the time 0 is that of the newest row.
        self.get = match time {
            0 => Get { ts: 1, kind: TimeMatch::Lt, ..Get::default() },
            _ => Get { ts: time, ..Get::default() },
        };
        self
    }

    /// The newest row that is not newer than this time, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.at.times = [None, Some(time)];
        self.get = match time {
            0 => Get { ts: 1, kind: TimeMatch::Lt, ..Get::default() },
            _ => Get { ts: time, kind: TimeMatch::Le, ..Get::default() },
        };
        self
    }

    /// The newest row that is older than this time, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.at.is_empty = time == 0;
        let mut find = self.until(time.saturating_sub(1));
        find.at.times[1] = Some(time);
        find
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for FindRow<'a, T> {
    type Output = Result<Option<T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let found = if self.at.is_empty { None } else { self.at.find(self.get).await? };
            self.at.table.keep_up(found.iter().map(|(_, _, value)| value)).await;
            let schema = self.at.table.schema();
            let read = |(key, time, value): ScannedRow| fields::write(schema, &key, time, &value);
            Ok(found.map(read).transpose()?)
        })
    }
}

/// Rows to be read: see [`TableHandle::scan`].
#[must_use = "nothing is read until it is awaited"]
pub struct ScanRows<'a, T> {
    at: Place<'a>,
    range: Range,
    /// See [`Way::left`].
    left: Option<u32>,
    oldest_first: bool,
    /// Of a scan that begins with the oldest row: the time from which on it continues.
    first: Option<u64>,
    /// Only rows with the time 0, for which tablets have no range.
    of_zero: bool,
    /// How many rows with the time 0 were returned, newest first.
    zeros_read: usize,
    /// The newest time of the range is that of a page token.
    is_resumed: bool,
    limit: usize,
    of: PhantomData<fn() -> T>,
}

impl<'a, T> ScanRows<'a, T> {
    pub(super) fn new(at: Place<'a>, range: Range, limit: usize) -> Self {
        let (left, first, of) = (None, None, PhantomData);
        Self {
            at,
            range,
            left,
            oldest_first: false,
            first,
            of_zero: false,
            zeros_read: 0,
            is_resumed: false,
            limit,
            of,
        }
    }
}

impl<'a, T: DeserializeOwned + Send + 'a> ScanRows<'a, T> {
    /// Only rows that are not older than this time, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.at.above_zero = time > 0;
        self.range.et = time.saturating_sub(1);
        self
    }

    /// Only rows that are older than this time, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.at.is_empty = time == 0;
        let mut scan = self.until(time.saturating_sub(1));
        scan.at.times[1] = Some(time);
        scan
    }

    /// Only rows that are newer than this time, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.at.above_zero = true;
        self.range.et = time;
        self
    }

    /// Only rows that are not newer than this time, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.at.times[1] = Some(time);
        if self.is_resumed && (self.of_zero || time >= self.range.st) {
            return self;
        }
        if std::mem::take(&mut self.is_resumed) {
            (self.range.skip, self.left) = (0, None);
        }
        self.range.st = time.max(1);
        self.of_zero = time == 0;
        self
    }

    /// The most rows.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: rows, ..self }
    }

    /// Reads the oldest rows first, instead of the newest.
    pub fn oldest_first(self) -> Self {
        Self { oldest_first: true, ..self }
    }

    /// Reads some of the rows, as many as fit into a reply or as the limit allows, and says where the next page begins.
    /// Rows that arrive meanwhile change nothing at that.
    ///
    /// # Errors
    /// The same as [`get`](super::super::TableHandle::get).
    pub async fn page(self) -> Result<Page<T>, Refusal> {
        let (table, key) = (self.at.table, self.at.key.to_key());
        let is_filtered = !self.at.conditions.is_empty();
        let (mut rows, mut bytes, mut rest) = (Vec::new(), 0, Some(self));
        // A tablet examines only so many rows for one reply, however few of them pass.
        while let Some(scan) = rest
            .take_if(|scan| rows.is_empty() || is_filtered && scan.limit > 0 && bytes < PAGE_BYTES)
        {
            let (found, more) = scan.fetch().await?;
            bytes += found.iter().map(|(_, value)| value.len()).sum::<usize>();
            rows.extend(found);
            rest = more;
        }
        let schema = table.schema();
        let read = |(time, value): (u64, Bytes)| fields::write(schema, &key, time, &value);
        let next = rest.map(|rest| rest.place());
        Ok(Page { rows: rows.into_iter().map(read).collect::<Result<_, _>>()?, next })
    }

    /// Where the scan goes on: `time.skip.left`, or `otime.skip` from the oldest row on. Released versions only know
    /// `time.skip`. In a table that is newer than those it says that none is left.
    fn place(&self) -> String {
        let (st, skip) = (self.range.st, self.range.skip);
        match (self.first, self.left) {
            _ if self.zeros_read > 0 => format!("0.{}", self.zeros_read),
            (Some(first), _) => format!("o{first}.{skip}"),
            (None, Some(0)) => format!("{st}.{skip}"),
            (None, Some(left)) => format!("{st}.{skip}.{left}"),
            (None, None) if self.is_new() => format!("{st}.{skip}."),
            (None, None) => format!("{st}.{skip}"),
        }
    }

    /// Begins where an earlier page of the same scan has ended: [`Page::next`].
    ///
    /// # Errors
    /// The text is from somewhere else.
    pub fn from_page(mut self, next: &str) -> Result<Self, Refusal> {
        let wrong = || {
            Refusal::new(
                Code::InvalidParameter,
                format!("'{next}' is not from a page of this scan"),
            )
        };
        let (oldest_first, numbers) =
            next.strip_prefix('o').map_or((false, next), |numbers| (true, numbers));
        let numbers: Vec<&str> = numbers.split('.').collect();
        let (time, skip) = match numbers[..] {
            [time, skip] => {
                self.left = (!oldest_first && self.is_new()).then_some(0);
                (time, skip)
            }
            [time, skip, ""] => (time, skip),
            [time, skip, left] => {
                self.left = Some(left.parse().map_err(|_| wrong())?);
                (time, skip)
            }
            _ => return Err(wrong()),
        };
        let time = time.parse().map_err(|_| wrong())?;
        self.range.skip = skip.parse().map_err(|_| wrong())?;
        match (oldest_first, self.oldest_first) {
            (true, true) => self.first = Some(time),
            (false, false) if time == 0 => {
                self.zeros_read = std::mem::take(&mut self.range.skip) as usize;
                (self.range.st, self.left, self.of_zero) = (1, None, true);
            }
            // The range ends before the page begins, so none of its rows was returned yet.
            (false, false) if self.of_zero || (self.range.st != 0 && self.range.st < time) => {
                (self.range.skip, self.left) = (0, None);
                return Ok(self);
            }
            (false, false) => self.range.st = time,
            _ => return Err(wrong()),
        }
        self.is_resumed = !oldest_first;
        Ok(self)
    }

    /// Reads the rows as they are taken, a page at a time, for more than fit into memory.
    #[must_use]
    pub fn stream(self) -> BoxStream<'a, Result<T, Refusal>> {
        let (table, key) = (self.at.table, self.at.key.to_key());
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
                    Ok(fields::write(table.schema(), &key, time, &value)?)
                };
                stream::iter(rows.into_iter().map(read))
            })
            .try_flatten()
            .boxed()
    }
}

impl<T> ScanRows<'_, T> {
    fn is_new(&self) -> bool {
        self.at.table.schema().created > 0
    }

    /// Reads a page. Returns what is left of the scan as well.
    pub(crate) async fn fetch(mut self) -> Result<(Vec<(u64, Bytes)>, Option<Self>), Refusal> {
        let mut sought = self.at.locate().await?;
        let mut filter = None;
        if !self.at.conditions.is_empty() {
            // The tablet then also leaves out the rows of other columns.
            let own = self.at.own_columns(&sought)?;
            filter = self.at.table.row_filter(&self.at.conditions, own).await?;
            sought.only = None;
        }
        if self.limit == 0 || self.at.is_empty {
            return Ok((Vec::new(), None));
        }
        let limit = if self.of_zero { usize::MAX } else { self.limit };
        // More rows than that do not fit into a page.
        self.range.limit = u32::try_from(sought.room(limit)).unwrap_or(0);
        let mut range = self.range;
        if self.oldest_first {
            let zero = range.et == 0 && !self.at.above_zero;
            let first = if zero { Some(0) } else { range.et.checked_add(1) };
            if self.first.take_if(|resumed| first.is_none_or(|first| *resumed < first)).is_some() {
                // The range begins after the page does, so none of its rows was returned yet.
                (self.range.skip, range.skip) = (0, 0);
            }
            // The last time may be the one before the first: no row is in between.
            let is_empty = |first: &u64| range.st != 0 && range.st.checked_add(1) == Some(*first);
            let Some(first) = self.first.or(first).filter(|first| !is_empty(first)) else {
                return Ok((Vec::new(), None));
            };
            range.et = first;
        } else if range.et == 0 && !self.at.above_zero {
            // Tablets leave out rows of the time 0, unless there must be so many.
            range.at_least = if range.limit == 0 { u32::MAX } else { range.limit };
        }
        let Place { table, replicas, .. } = &self.at;
        let way = Way { left: self.left, oldest_first: self.oldest_first, filter: filter.as_ref() };
        let scan = table.client.scan_page(table, sought.index, &sought.key, range, way, *replicas);
        let (mut page, end) = scan.await?;
        table.keep_up(page.rows.iter().map(|(_, value)| value)).await;
        let only = sought.only_in(&mut page, limit);
        // Not all rows of the page may have been looked at.
        let left = end.left.filter(|_| only.is_none());
        let (last, same) = match end.last_examined {
            Some(last) => (Some(last.ts), last.same as usize),
            None => {
                let last = page.rows.last().map(|(time, _)| *time);
                (last, page.rows.iter().rev().take_while(|(time, _)| Some(*time) == last).count())
            }
        };
        let last = last.filter(|_| !page.finished);
        let mut rows = only.unwrap_or(page.rows);
        let mut has_more = last == Some(0);
        if self.of_zero {
            rows.retain(|(time, _)| *time == 0);
            rows.drain(..self.zeros_read.min(rows.len()));
            has_more |= rows.len() > self.limit;
            rows.truncate(self.limit);
        }
        self.limit = self.limit.saturating_sub(rows.len());
        if has_more && !self.oldest_first {
            // A tablet takes that time for the present, so each page begins with the first of these rows.
            self.zeros_read += rows.iter().filter(|(time, _)| *time == 0).count();
            if self.limit > 0 {
                let text = format!("more than {} rows of a key have the time 0", self.zeros_read);
                return Err(Refusal::new(Code::TooLarge, text));
            }
            // Released versions would begin again with the newest row.
            let has_next = self.zeros_read > 0 && self.is_new();
            return Ok((rows, has_next.then_some(self)));
        }
        let Some(last) = last else { return Ok((rows, None)) };
        let from = if self.oldest_first { self.first } else { Some(self.range.st) };
        let before = if from == Some(last) { self.range.skip } else { 0 };
        self.range.skip = before.saturating_add(u32::try_from(same).unwrap_or(u32::MAX));
        if self.oldest_first {
            self.first = Some(last);
        } else {
            (self.range.st, self.left) = (last, left);
        }
        Ok((rows, Some(self)))
    }
}

impl<'a, T: DeserializeOwned + Send + 'a> IntoFuture for ScanRows<'a, T> {
    type Output = Result<Vec<T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_collect())
    }
}

/// Some of the rows of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page<T> {
    /// The rows, in the order of the scan.
    pub rows: Vec<T>,
    /// Where the next page begins. `None`: this is the last one.
    pub next: Option<String>,
}

/// Rows to be counted: see [`TableHandle::count`].
#[must_use = "nothing is counted until it is awaited"]
pub struct CountRows<'a> {
    pub(super) at: Place<'a>,
    pub(super) filter: Filter,
}

impl CountRows<'_> {
    /// Only rows that are not older than this time, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.at.above_zero = time > 0;
        self.filter.et = time.saturating_sub(1);
        self
    }

    /// Only rows that are older than this time, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.at.is_empty = time == 0;
        let mut count = self.until(time.saturating_sub(1));
        count.at.times[1] = Some(time);
        count
    }

    /// Only rows that are newer than this time, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.at.above_zero = true;
        self.filter.et = time;
        self
    }

    /// Only rows that are not newer than this time, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.at.times[1] = Some(time);
        // For a tablet, the time 0 is no bound.
        (self.filter.st, self.filter.st_kind) = match time {
            0 => (1, TimeMatch::Lt),
            _ => (time, TimeMatch::default()),
        };
        self
    }
}

impl<'a> IntoFuture for CountRows<'a> {
    type Output = Result<u64, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.at.count(self.filter).await })
    }
}
