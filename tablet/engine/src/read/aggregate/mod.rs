//! Computes partial aggregates, one page of rows per request. The client requests the next page with a cursor, so a
//! large query never blocks other work for long, and stops when its client disappears.
//!
//! [`page`] locates the rows of a page, and [`columns`] feeds the blocks of runs to the aggregator, with their
//! [`strings`]. Rows are added in the order of the index, wherever they are stored.

pub(crate) mod columns;
pub(crate) mod page;
mod strings;

use std::sync::Arc;

use stela_proto::tablet as pb;
use stela_query::{Aggregator, Query, RowFilter};
use stela_storage::log::Log;
use stela_types::code::{Code, Refusal};
use stela_types::row::RowError;
use stela_types::schema::Table;

use self::columns::RunColumns;
use self::page::{LocatedPage, RangeView, Stretch, UnitCheck};
use crate::memtable::list::RowPointer;
use crate::rows::error::{ReadFailure, ReadMemory};
use crate::rows::values::ValueReader;
use crate::store::Store;

/// The maximum number of aggregate and comparison evaluations per request, over all its rows in the memtable.
const MAX_STEPS: usize = 65_536;
/// The lower limit that applies during concurrent writes, which compete with the query for the CPU.
const MAX_STEPS_DURING_WRITES: usize = 2048;
/// A page may exceed its byte limits by this factor to reach the last row with the same timestamp.
const MAX_BYTES_FACTOR: usize = 4;
/// The approximate limits for the size of a reply and for the row bytes read to compute it.
const REPLY_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 16 << 20;
/// The partial aggregates are held three times: as state, as a message, and encoded.
const STATE_COPIES: usize = 3;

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

/// The [view](super::view) from which one page of a query is computed.
#[derive(Debug)]
pub struct QueryView {
    query: Query,
    table: Arc<Table>,
    range: RangeView,
    /// Whether the reply has packed buckets.
    is_packed: bool,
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
    pub fn filter(&self, filter: Option<&pb::RowFilter>) -> Result<Option<RowFilter>, Refusal> {
        let Some(filter) = filter else { return Ok(None) };
        self.check_column_count(filter.columns)?;
        RowFilter::from_wire(filter, self.table.clone()).map(Some)
    }

    /// Captures the rows from which the next page of a query is computed.
    ///
    /// # Errors
    /// Fails if the index does not exist, the query does not match the table's schema, or the cursor is invalid.
    pub fn view_query(
        &self,
        index: u32,
        query: &pb::Question,
        range: QueryRange<'_>,
        now: u64,
    ) -> Result<QueryView, Refusal> {
        self.check_index(index)?;
        let table = self.table.clone();
        let number = index as usize;
        let unit = table.indexes[number].retention().unit;
        let query = Query::from_wire(query, &table.columns)?.in_unit(unit);
        if range.key.is_none() {
            query.check_several_keys(&table.indexes[number].columns)?;
        }

        let steps = if range.concurrent_writes { MAX_STEPS_DURING_WRITES } else { MAX_STEPS };
        let max_rows = (steps / query.steps_per_row()).max(1);
        let mut range = self.view_range(index, range, max_rows, now)?;

        if query.needs_time_unit() && table.has_unknown_unit(&table.indexes[number]) {
            let purpose =
                if query.has_buckets() { "a query with 'every'" } else { "a function of a series" };
            range.unit_check = Some(UnitCheck { table: table.clone(), index: number, purpose });
        }
        Ok(QueryView { query, table, range, is_packed: false })
    }
}

/// The rows that one step has added to the aggregator.
struct Added {
    rows: usize,
    bytes: usize,
    last_ts: u64,
    /// Whether the aggregator could decode the rows. [`QueryView::add_page`] adds a timestamp to the error and fails
    /// the query.
    outcome: Result<(), RowError>,
}

impl QueryView {
    /// Gives the next cursor an [anchor](super::anchor), if all replicas understand one.
    #[must_use]
    pub fn anchored_if(mut self, has_anchors: bool) -> Self {
        self.range.has_anchors = has_anchors;
        self
    }

    /// Packs the buckets of the reply, if the caller accepts that and the query allows it.
    #[must_use]
    pub fn packed_if(self, is_accepted: bool) -> Self {
        Self { is_packed: is_accepted && self.query.has_scalar_partials(), ..self }
    }

    /// Computes the partial aggregates of a page. Returns the reply and the number of rows that were examined.
    ///
    /// # Errors
    /// Fails if the query fails, if data is corrupt, or if `memory` does not cover the state.
    pub fn aggregate(
        &self,
        log: &Log,
        memory: &dyn ReadMemory,
    ) -> Result<(pb::AggregateReply, usize), ReadFailure> {
        let page = self.range.locate(log)?;
        let mut aggregator = Aggregator::new(&self.query, &self.table.columns);
        let added = self.add_page(log, &page, &mut aggregator, memory)?;

        let next = if added < page.rows { self.range.cursor_at(&page, added)? } else { page.next };
        let cursor = self.range.encode(log, next)?;

        let mut reply = pb::AggregateReply { cursor, ..Default::default() };
        if self.is_packed {
            reply.packed_buckets = aggregator.finish_packed()?.into();
        } else {
            reply.buckets = Query::encode_partials(aggregator.finish()?)?;
        }
        Ok((reply, added))
    }

    /// Adds the rows of a page, or as many as fit into one reply. Returns their number.
    fn add_page(
        &self,
        log: &Log,
        page: &LocatedPage,
        aggregator: &mut Aggregator<'_>,
        memory: &dyn ReadMemory,
    ) -> Result<usize, ReadFailure> {
        let Self { query, table, range, .. } = self;
        let files =
            range.index.pin(log, if query.needs_only_times() { &[] } else { &page.pointers });
        let mut values = files.values.reader().with_read_ahead();
        let layers = range.index.runs.layers();
        let mut runs =
            RunColumns::new(layers, query.column_mask(), &table.columns, query.condition());

        // `pointers` holds the memtable rows that are still to be added. The other variables describe the rows added so
        // far: their number, the bytes read for them, and the timestamp of the last one.
        let mut pointers = &page.pointers[..];
        let mut page_rows = 0;
        let mut read_bytes = 0;
        let mut last_ts = None;
        for stretch in &page.stretches {
            // A stretch may take several steps, each of which resumes after the `stretch_rows` already added.
            let mut stretch_rows = 0;
            while stretch_rows < stretch.rows() {
                // A full page still takes the rows with its last timestamp, one at a time, up to a hard limit.
                let state_bytes = aggregator.bytes();
                let is_over = |factor: usize| {
                    state_bytes > factor * REPLY_BYTES || read_bytes > factor * READ_BYTES
                };
                let ts = match stretch {
                    Stretch::Memtable(_) => pointers[0].ts,
                    Stretch::Run(run, rows) => {
                        runs.time_of(*run, rows.start + stretch_rows as u64)?
                    }
                };
                let is_full = is_over(1);
                if is_full && (last_ts != Some(ts) || is_over(MAX_BYTES_FACTOR)) {
                    return Ok(page_rows);
                }

                let limit = if is_full { 1 } else { stretch.rows() - stretch_rows };
                let added = match stretch {
                    Stretch::Memtable(_) => {
                        let added = self.add_memtable_rows(
                            aggregator,
                            &mut values,
                            pointers,
                            limit,
                            memory,
                        )?;
                        pointers = &pointers[added.rows..];
                        added
                    }
                    Stretch::Run(run, rows) => {
                        let start = rows.start + stretch_rows as u64;
                        runs.add(aggregator, *run, start..start + limit as u64, memory)?
                    }
                };

                if let Err(error) = added.outcome {
                    let text = format!("a row at time {ts}, or one after it: {error}");
                    return Err(Refusal::new(Code::InvalidParameter, text).into());
                }

                stretch_rows += added.rows;
                page_rows += added.rows;
                read_bytes += added.bytes;
                last_ts = Some(added.last_ts);
            }
        }
        Ok(page_rows)
    }

    /// Adds at least one and at most `limit` of the leading `pointers`.
    fn add_memtable_rows(
        &self,
        aggregator: &mut Aggregator<'_>,
        values: &mut ValueReader<'_>,
        pointers: &[RowPointer],
        limit: usize,
        memory: &dyn ReadMemory,
    ) -> Result<Added, ReadFailure> {
        if self.query.needs_only_times() {
            memory.ensure(STATE_COPIES * aggregator.bytes())?;
            aggregator.add_time(pointers[0].ts);
            return Ok(Added { rows: 1, bytes: 0, last_ts: pointers[0].ts, outcome: Ok(()) });
        }

        values.with_batch(pointers, limit, |rows| Added::by_adding(aggregator, rows, memory))?
    }
}

impl Added {
    /// Adds encoded rows, of which there is at least one.
    fn by_adding(
        aggregator: &mut Aggregator<'_>,
        rows: &[(u64, &[u8])],
        memory: &dyn ReadMemory,
    ) -> Result<Self, ReadFailure> {
        memory.ensure(STATE_COPIES * aggregator.max_bytes_after(rows))?;
        Ok(Self {
            rows: rows.len(),
            bytes: rows.iter().map(|(_, value)| value.len()).sum(),
            last_ts: rows[rows.len() - 1].0,
            outcome: aggregator.add(rows),
        })
    }
}
