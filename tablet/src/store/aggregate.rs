//! Computes partial aggregates, one page of rows per request. The client requests the next page with a cursor, so a
//! large query never blocks other work for long, and stops when its client disappears.

use std::sync::Arc;

use bytes::Bytes;
use stela_common::log::Log;
use stela_proto::tablet as pb;
use stela_query::{Aggregator, Query, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table;

use super::Store;
use super::list::RowPointer;
use super::traverse::{Cursor, MAX_KEYS_PER_PAGE};
use super::values::{CorruptValue, ValueFiles};

/// The maximum number of aggregate and comparison evaluations per request, over all its rows.
const MAX_STEPS: usize = 65_536;
/// The lower limit that applies during concurrent writes, which wait while the rows are located.
const MAX_STEPS_DURING_WRITES: usize = 2048;
/// A page is extended to the last row with the same timestamp, so that the cursor does not point between rows that may
/// be deleted or replaced. These constants limit the extension: in additional rows, and as a multiple of the byte
/// limits.
const MAX_EXTRA_ROWS: usize = 65_536;
const MAX_BYTES_FACTOR: usize = 4;
/// The approximate limits for the size of a reply and for the row bytes read to compute it.
const REPLY_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 16 << 20;

/// The range of rows that a query covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueryRange<'a> {
    /// The key, or `None` for all keys.
    pub key: Option<&'a [u8]>,
    /// The oldest timestamp, inclusive.
    pub start: u64,
    /// The newest timestamp, exclusive.
    pub end: Option<u64>,
    /// The cursor at which to continue. It is empty for the first page.
    pub cursor: &'a [u8],
    /// Whether the tablet is serving concurrent writes.
    pub concurrent_writes: bool,
}

/// One page of the rows that a query covers, located but not yet read.
#[derive(Debug)]
pub struct QueryPage {
    query: Query,
    table: Arc<Table>,
    points: Vec<RowPointer>,
    /// Each key with the end index of its rows in `points`.
    keys: Vec<(Bytes, usize)>,
    next: Option<Cursor>,
    values: ValueFiles,
}

impl Store {
    /// Checks that this replica knows as many columns as the sender of a request.
    ///
    /// # Errors
    /// Returns [`Code::Behind`] if the replica has not learned of an added column yet.
    pub fn check_column_count(&self, columns: u32) -> Result<(), Refusal> {
        if self.table.columns.len() < columns as usize { Err(Code::Behind.into()) } else { Ok(()) }
    }

    /// Parses the row filter of a request, if it has one.
    ///
    /// # Errors
    /// Fails if the filter does not match the table's schema.
    pub fn filter(&self, sent: Option<&pb::RowFilter>) -> Result<Option<RowFilter>, Refusal> {
        let Some(sent) = sent else { return Ok(None) };
        self.check_column_count(sent.columns)?;
        RowFilter::from_wire(sent, self.table.clone()).map(Some)
    }

    /// The number of rows of a key from `start` up to but excluding `end`, including expired ones. Returns `None` if the index
    /// does not exist.
    #[must_use]
    pub fn rows_between(
        &self,
        index: u32,
        key: &[u8],
        start: u64,
        end: Option<u64>,
    ) -> Option<usize> {
        let Some(list) = self.index(index).ok()?.0.get(key) else { return Some(0) };
        let newer = end.map_or(0, |end| list.not_older_than(end));
        Some(list.not_older_than(start).saturating_sub(newer))
    }

    /// Locates the next page of rows for a query.
    ///
    /// # Errors
    /// Fails if the index does not exist, the query does not match the table's schema, or the cursor is invalid.
    pub fn find_query_page(
        &self,
        log: &Log,
        index: u32,
        query: &pb::Question,
        range: QueryRange<'_>,
        now: u64,
    ) -> Result<QueryPage, Refusal> {
        let table = self.table.clone();
        let (definition, (index, ttl)) = (table.indexes.get(index as usize), self.index(index)?);
        let query = Query::from_wire(query, &table.columns)?.in_unit(ttl.unit);
        let needs_unit =
            definition.filter(|index| query.has_buckets() && table.has_unknown_unit(index));
        let begin = Cursor::parse(range.cursor)?;
        let lists: Box<dyn Iterator<Item = (&[u8], _)>> = match range.key {
            Some(key) => Box::new(index.get(key).map(|list| (key, list)).into_iter()),
            None => Box::new(index.iter_from(&begin.key)),
        };
        let steps = if range.concurrent_writes { MAX_STEPS_DURING_WRITES } else { MAX_STEPS };
        let max_rows = steps / query.steps_per_row();
        let (mut points, mut keys, mut next) = (Vec::new(), Vec::new(), None);
        for (visit, (key, list)) in lists.enumerate() {
            if visit == MAX_KEYS_PER_PAGE || points.len() >= max_rows {
                next = Some(Cursor::first(key));
                break;
            }
            if let Some(definition) = needs_unit {
                table.check_millis(definition, list.newest().ts, "a query with 'every'")?;
            }
            let newest = range.end.map_or(0, |end| list.not_older_than(end));
            let from = if *key == *begin.key { begin.position(list) } else { 0 }.max(newest);
            let to = list.not_older_than(range.start).min(self.live_rows(list, ttl, now));
            let mut budget = max_rows - points.len();
            if from + budget < to
                && let Some(last) = list.iter_from(from + budget - 1).next()
            {
                budget += (list.not_older_than(last.ts) - (from + budget)).min(MAX_EXTRA_ROWS);
            }
            let mut rows = list.iter_from(from).take(to.saturating_sub(from));
            let before = points.len();
            points.reserve(budget.min(to.saturating_sub(from)));
            points.extend(rows.by_ref().take(budget));
            if points.len() == before {
                continue;
            }
            let key = Bytes::copy_from_slice(key);
            if let Some(point) = rows.next() {
                next = Some(Cursor::for_row(&key, list, from + budget, point.ts));
            }
            keys.push((key, points.len()));
            if next.is_some() {
                break;
            }
        }
        let read = if query.needs_only_times() { &[] } else { &points[..] };
        let values = ValueFiles::new(log, self.snapshot.as_ref(), read.iter().map(|p| p.position));
        Ok(QueryPage { query, table, points, keys, next, values })
    }
}

impl QueryPage {
    /// Returns the number of rows in the page.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.points.len()
    }

    /// Computes the partial aggregates of these rows, or of as many as fit into one reply.
    ///
    /// # Errors
    /// The outer error means that a value is corrupt. The inner error means that the query failed.
    pub fn aggregate(self) -> Result<Result<pb::AggregateReply, Refusal>, CorruptValue> {
        let mut accumulator = Aggregator::new(&self.query, &self.table.columns);
        let (mut next, mut read_bytes) = (self.next.clone(), 0);
        let (mut values, mut at) = (self.values.reader().with_read_ahead(), 0);
        while let Some(point) = self.points.get(at) {
            let is_over = |factor: usize| {
                accumulator.bytes() > factor * REPLY_BYTES || read_bytes > factor * READ_BYTES
            };
            let is_full = is_over(1);
            if is_full && (self.points[at - 1].ts != point.ts || is_over(MAX_BYTES_FACTOR)) {
                next = self.cursor_at(at);
                break;
            }
            if self.query.needs_only_times() {
                accumulator.add_time(point.ts);
                at += 1;
                continue;
            }
            let points = if is_full { &self.points[at..=at] } else { &self.points[at..] };
            let added = values.with_batch(points, |rows| {
                at += rows.len();
                read_bytes += rows.iter().map(|(_, value)| value.len()).sum::<usize>();
                accumulator.add(rows)
            })?;
            if let Err(e) = added {
                let text = format!("a row at time {}, or one after it: {e}", point.ts);
                return Ok(Err(Refusal::new(Code::InvalidParameter, text)));
            }
        }
        let buckets = accumulator.finish().and_then(|parts| Ok(Query::encode_partials(parts)?));
        let cursor = next.as_ref().map(Cursor::encode).unwrap_or_default();
        let reply = |buckets| pb::AggregateReply { buckets, cursor, ..Default::default() };
        Ok(buckets.map(reply))
    }

    /// Returns the cursor that continues at `points[at]`.
    fn cursor_at(&self, at: usize) -> Option<Cursor> {
        let (key, end) = self.keys.iter().find(|(_, end)| *end > at)?;
        let ts = self.points[at].ts;
        let same_ts_rows = self.points[at..*end].iter().take_while(|point| point.ts == ts).count();
        let following = self.next.as_ref().filter(|_| *end == self.points.len());
        Some(Cursor::for_unread_rows(key, (ts, same_ts_rows), following))
    }
}
