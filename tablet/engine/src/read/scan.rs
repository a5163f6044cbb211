//! Reads selected columns of some or all keys, one batch per request.
//!
//! Rows are located and decoded as for an [aggregate](super::aggregate). They have the order and the cursors of a
//! [traversal](super::traverse), so a scan continues on any replica, wherever that stores its rows.

use std::ops::Range;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_query::scan::{BatchBuilder, MAX_KEYS_PER_REQUEST, Output, Projection};
use stela_storage::log::Log;
use stela_types::code::{Code, Refusal};
use stela_types::schema::limits;
use stela_types::wire::Malformed;

use super::aggregate::QueryRange;
use super::aggregate::columns::RunColumns;
use super::aggregate::page::{LocatedPage, RangeView, Stretch};
use super::traverse::MAX_PAGE_ROWS;
use crate::memtable::list::RowPointer;
use crate::rows::error::{ReadFailure, ReadMemory};
use crate::rows::values::ValueReader;
use crate::snapshot::Layer;
use crate::store::Store;

/// The maximum number of fields that one request copies or compares, over all its rows in the memtable.
const MAX_STEPS: usize = 65_536;
/// The approximate limit on the bytes that are read for one batch, however few rows match.
const MAX_READ_BYTES: usize = 16 << 20;
/// A batch takes this many times its size: its buffers grow by doubling, and are then encoded.
const BATCH_COPIES: usize = 3;
/// The approximate memory for decoding one column of one run.
const COLUMN_DECODER_BYTES: usize = 12 << 10;
/// If the decoders of all columns and runs would take more memory than this, entire rows are decoded instead.
const MAX_DECODER_BYTES: usize = 16 << 20;
/// The same limit for a [lookup](is_lookup), whose decoders must fit into the allowance of a small read.
const MAX_LOOKUP_DECODER_BYTES: usize = 1 << 20;
const MAX_LOOKUP_ROWS: u32 = 256;

/// Returns whether a request examines only a few rows of one key, so that it need not queue behind long reads.
#[must_use]
pub fn is_lookup(request: &pb::ScanColumnsRequest) -> bool {
    let has_filter = request.projection.as_ref().is_some_and(|columns| columns.filter.is_some());
    request.keys.len() == 1 && !has_filter && (1..=MAX_LOOKUP_ROWS).contains(&request.limit)
}

/// The [view](super::view) from which one batch is read.
#[derive(Debug)]
pub struct ScanView {
    projection: Projection,
    /// One range for each of the request's keys, or a single one for all keys. They all have the same runs.
    ranges: Vec<RangeView>,
    has_keys: bool,
    is_lookup: bool,
    /// The maximum number of returned rows.
    limit: usize,
    /// No further key is begun once this many rows have been examined.
    page_rows: usize,
}

impl Store {
    /// Captures the rows from which the next batch of a scan is read. During `concurrent_writes`, which wait for the
    /// caller's lock, a smaller part of the memtable is copied.
    ///
    /// # Errors
    /// Fails if the index does not exist, the request does not match the table's schema, or the cursor is invalid.
    pub fn view_scan(
        &self,
        request: &pb::ScanColumnsRequest,
        concurrent_writes: bool,
        now: u64,
    ) -> Result<ScanView, Refusal> {
        let key_count = request.keys.len();
        if key_count > MAX_KEYS_PER_REQUEST {
            let text =
                format!("a request must have at most {MAX_KEYS_PER_REQUEST} keys, not {key_count}");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        if let Some(bytes) = request.keys.iter().map(Bytes::len).find(|bytes| *bytes > limits::KEY)
        {
            let text = format!("a key must have at most {} bytes, not {bytes}", limits::KEY);
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let message = request.projection.as_deref().ok_or(Malformed("projection"))?;
        self.check_column_count(message.columns)?;
        let projection = Projection::from_wire(message, self.table.clone())?;

        let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let mut page_rows = MAX_STEPS.div_ceil(projection.steps_per_row());
        if concurrent_writes {
            page_rows = page_rows.min(MAX_PAGE_ROWS);
        }
        if projection.filter().is_none() {
            page_rows = page_rows.min(limit);
        }

        let view_of = |number: usize| {
            let key = request.keys.get(number).map(|key| &key[..]);
            let cursor: &[u8] = if number == 0 { &request.cursor[..] } else { &[] };
            let range = QueryRange {
                key,
                start: request.start,
                end: request.end,
                cursor,
                concurrent_writes,
            };
            self.view_range(request.index, range, page_rows, now)
        };
        let ranges = (0..key_count.max(1)).map(view_of).collect::<Result<_, _>>()?;
        let is_lookup = is_lookup(request);
        Ok(ScanView { projection, ranges, has_keys: key_count > 0, is_lookup, limit, page_rows })
    }
}

impl ScanView {
    /// Gives the next cursor an [anchor](super::anchor), if all replicas understand one.
    #[must_use]
    pub fn anchored_if(mut self, has_anchors: bool) -> Self {
        for range in &mut self.ranges {
            range.has_anchors = has_anchors;
        }
        self
    }

    /// Reads a batch. Returns the reply and the number of rows that were examined.
    ///
    /// # Errors
    /// Fails if data is corrupt, if a row does not match the schema, or if `memory` does not cover the batch.
    pub fn read(
        &self,
        log: &Log,
        memory: &dyn ReadMemory,
    ) -> Result<(pb::ScanColumnsReply, usize), ReadFailure> {
        let layers = self.ranges[0].index.runs.layers();
        let mut reader = BatchReader::new(&self.projection, layers, self.limit, self.is_lookup);
        let mut examined = 0;
        let mut finished_keys = 0;
        let mut cursor = Bytes::new();

        for range in &self.ranges {
            let page = range.locate(log)?;
            let files = range.index.pin(log, &page.pointers);
            let mut values = files.values.reader().with_read_ahead();
            let rows = reader.add_page(&page, &mut values, memory)?;

            examined += rows;
            let next = if rows < page.rows { range.cursor_at(&page, rows)? } else { page.next };
            cursor = range.encode(log, next)?;
            finished_keys += u32::from(self.has_keys && cursor.is_empty());
            if !cursor.is_empty() || reader.is_full() || examined >= self.page_rows {
                break;
            }
        }

        reader.reserve(memory)?;
        let reply = pb::ScanColumnsReply { cursor, finished_keys, ..reader.builder.finish() };
        Ok((reply, examined))
    }
}

/// Feeds located rows to a batch. The methods that add rows return how many they have examined.
struct BatchReader<'a> {
    builder: BatchBuilder<'a>,
    blocks: RunColumns<'a>,
    /// The memory for decoding the runs by column, or `None` if entire rows are decoded.
    decoder_bytes: Option<usize>,
    selects_key: bool,
    is_lookup: bool,
    /// The size of the encoded rows that have been read.
    row_bytes: usize,
}

impl<'a> BatchReader<'a> {
    fn new(projection: &'a Projection, layers: &'a [Layer], limit: usize, is_lookup: bool) -> Self {
        let mask = projection.column_mask();
        let decoded_columns = mask.iter().filter(|is_read| **is_read).count();
        let decoder_bytes = layers.len() * decoded_columns * COLUMN_DECODER_BYTES;
        let max_bytes = if is_lookup { MAX_LOOKUP_DECODER_BYTES } else { MAX_DECODER_BYTES };
        let decodes_columns = decoder_bytes <= max_bytes && !projection.selects(Output::Value);

        Self {
            builder: BatchBuilder::new(projection, limit),
            blocks: RunColumns::new(
                layers,
                mask,
                &projection.table().columns,
                projection.condition(),
            ),
            decoder_bytes: decodes_columns.then_some(decoder_bytes),
            selects_key: projection.selects(Output::Key),
            is_lookup,
            row_bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.builder.is_full() || self.row_bytes + self.blocks.bytes > MAX_READ_BYTES
    }

    /// Reserves the memory of the rows so far. It lags by one block, whose size is known only once it is decoded.
    fn reserve(&self, memory: &dyn ReadMemory) -> Result<(), ReadFailure> {
        // The allowance of a lookup also limits its work, so the columns that it reads without returning them count.
        let read_bytes = if self.is_lookup { self.row_bytes + self.blocks.bytes } else { 0 };
        let batch_bytes = BATCH_COPIES * self.builder.bytes();
        memory.ensure(self.decoder_bytes.unwrap_or(0) + batch_bytes.max(read_bytes))
    }

    /// Adds the rows of a page until the batch is full.
    fn add_page(
        &mut self,
        page: &LocatedPage,
        values: &mut ValueReader<'_>,
        memory: &dyn ReadMemory,
    ) -> Result<usize, ReadFailure> {
        let mut pointers = &page.pointers[..];
        let mut examined = 0;

        for stretch in &page.stretches {
            let end = examined + stretch.rows();
            while examined < end {
                if self.is_full() {
                    return Ok(examined);
                }
                self.reserve(memory)?;

                examined += match stretch {
                    Stretch::Memtable(_) => {
                        let count =
                            self.add_memtable_rows(page, examined..end, pointers, values)?;
                        pointers = &pointers[count..];
                        count
                    }
                    Stretch::Run(run, rows) => {
                        let remaining = (end - examined) as u64;
                        self.add_run_rows(*run, rows.end - remaining..rows.end)?
                    }
                };
            }
        }
        Ok(examined)
    }

    /// Adds the leading rows of a non-empty range of a page. `pointers` starts with these rows.
    fn add_memtable_rows(
        &mut self,
        page: &LocatedPage,
        page_rows: Range<usize>,
        pointers: &[RowPointer],
        values: &mut ValueReader<'_>,
    ) -> Result<usize, ReadFailure> {
        let examined = values.with_batch(pointers, page_rows.len(), |rows| {
            let mut keys = Vec::new();
            if self.selects_key {
                keys.extend(page_rows.take(rows.len()).map(|row| page.key_at(row)));
            }

            self.row_bytes += value_bytes(rows);
            self.builder.add_rows(rows, &keys)
        })?;
        Ok(examined?)
    }

    /// Adds the leading rows of a non-empty range of a run that are in one block.
    fn add_run_rows(&mut self, run: usize, rows: Range<u64>) -> Result<usize, ReadFailure> {
        let skipped = self.blocks.skip_excluded(run, rows.clone())? - rows.start;
        if skipped > 0 {
            return Ok(skipped as usize);
        }

        let mut keys = Vec::new();
        let selects_key = self.selects_key;
        let in_block = self.blocks.runs.read_run(run, |reader| {
            let block = reader.block_of(rows.start)?;
            let Range { start: first, end } = block.rows();
            let in_block = (rows.start - first) as usize..(rows.end.min(end) - first) as usize;
            if selects_key {
                keys.extend(in_block.clone().map(|row| block.key_of_row(row)));
            }
            Ok(in_block)
        })?;

        if self.decoder_bytes.is_some() {
            let block = self.blocks.block_of(run, rows.start)?;
            if block.has_columns {
                return Ok(self.builder.add_columns(&block.batch, in_block, &keys));
            }
        }

        let encoded: Vec<_> = self.blocks.runs.read_run_rows(run, rows)?.collect();
        self.row_bytes += value_bytes(&encoded);
        Ok(self.builder.add_rows(&encoded, &keys)?)
    }
}

fn value_bytes(rows: &[(u64, &[u8])]) -> usize {
    rows.iter().map(|(_, value)| value.len()).sum()
}
