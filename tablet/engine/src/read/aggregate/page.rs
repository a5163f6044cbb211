//! Locates the rows of one page of an aggregate query or a columnar scan.
//!
//! A page describes its rows twice. Its *stretches* tell where they are stored, for reading them. Its *owners* tell
//! which keys they belong to, for computing a cursor if the reply is full before all rows have been read.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use stela_runs::DiskAccess;
use stela_storage::log::Log;
use stela_types::code::Refusal;
use stela_types::schema::Table;

use super::QueryRange;
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::Key;
use crate::read::traverse::Cursor;
use crate::read::view::{IndexView, MAX_KEY_BYTES_PER_PAGE, MAX_KEYS_PER_PAGE, MemtableExcerpt};
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::{KeyRows, Span, SpanLimit};
use crate::store::Store;

/// A page has this many times as many rows from runs as from the memtable, because they are cheaper to read.
const RUN_ROWS_FACTOR: usize = 8;
/// A page is extended to the last row with the same timestamp, so that the cursor does not point between rows that may
/// be deleted or replaced. This constant limits the additional rows.
const MAX_EXTRA_ROWS: usize = 65_536;

/// Consecutive rows of a page that are stored together. They may belong to several keys.
pub(crate) enum Stretch {
    /// This many of the page's pointers.
    Memtable(usize),
    /// The number of a run, and rows of it.
    Run(usize, Range<u64>),
}

impl Stretch {
    #[inline]
    pub(crate) fn rows(&self) -> usize {
        match self {
            Self::Memtable(count) => *count,
            Self::Run(_, rows) => (rows.end - rows.start) as usize,
        }
    }
}

/// The owner of some consecutive rows of a page.
enum Owner {
    /// The rows belong to the key at this range of [`LocatedPage::key_bytes`], and start at this position in its list.
    Key(Range<usize>, usize),
    /// The rows belong to keys that were not visited. They are all in this run, and start at this row number.
    SkippedKeys(usize, u64),
}

/// The rows of a page, whose values have not been read.
#[derive(Default)]
pub(crate) struct LocatedPage {
    pub(crate) stretches: Vec<Stretch>,
    /// The rows that are in the memtable.
    pub(crate) pointers: Vec<RowPointer>,
    pub(crate) rows: usize,
    pub(crate) next: Option<Cursor>,
    /// Each owner, with the number of the page's rows before its first one.
    owners: Vec<(usize, Owner)>,
    key_bytes: Vec<u8>,
}

impl LocatedPage {
    /// Returns the last owner that starts at or before a row of the page, with the number of its first row.
    fn owner_of(&self, row: usize) -> &(usize, Owner) {
        &self.owners[self.owners.partition_point(|(first_row, _)| *first_row <= row) - 1]
    }

    /// Returns the key of a row of the page, which must be in the memtable.
    pub(crate) fn key_at(&self, row: usize) -> &[u8] {
        match self.owner_of(row) {
            (_, Owner::Key(key, _)) => &self.key_bytes[key.clone()],
            (_, Owner::SkippedKeys(..)) => &[],
        }
    }

    /// Records that the next rows are those of `key`, from `position` on.
    #[inline]
    fn begin_key(&mut self, key: &[u8], position: usize) {
        let start = self.key_bytes.len();
        self.key_bytes.extend_from_slice(key);
        self.owners.push((self.rows, Owner::Key(start..self.key_bytes.len(), position)));
    }

    /// Adds all rows of keys that were not visited.
    fn push_skipped_keys(&mut self, run: usize, rows: Range<u64>) {
        if !rows.is_empty() {
            self.owners.push((self.rows, Owner::SkippedKeys(run, rows.start)));
            self.push(Span::Run(run, rows));
        }
    }

    #[inline]
    fn push(&mut self, span: Span<'_>) {
        self.rows += span.rows();
        if let Span::Memtable(list, positions) = &span {
            list.copy_to(positions.clone(), &mut self.pointers);
        }

        // A span that continues the last stretch extends it.
        match (self.stretches.last_mut(), span) {
            (Some(Stretch::Memtable(count)), Span::Memtable(_, next_rows)) => {
                *count += next_rows.len()
            }
            (Some(Stretch::Run(run, rows)), Span::Run(next_run, next_rows))
                if *run == next_run && rows.end == next_rows.start =>
            {
                rows.end = next_rows.end;
            }
            (_, Span::Memtable(_, positions)) => {
                self.stretches.push(Stretch::Memtable(positions.len()));
            }
            (_, Span::Run(run, rows)) => self.stretches.push(Stretch::Run(run, rows)),
        }
    }

    /// Returns how many more rows the page may take, or `None` if it is full.
    #[inline]
    fn capacity(&self, max_rows: usize) -> Option<SpanLimit> {
        let memtable = max_rows.saturating_sub(self.pointers.len());
        let run = (max_rows * RUN_ROWS_FACTOR).saturating_sub(self.rows - self.pointers.len());
        (memtable > 0 && run > 0).then_some(SpanLimit { memtable, run })
    }
}

/// The keys that a query covers, with their rows in the memtable.
#[derive(Debug)]
enum QueryKeys {
    One(Key, Option<List>),
    All(MemtableExcerpt),
}

/// An index whose timestamps must be checked to be in milliseconds.
#[derive(Debug)]
pub(super) struct UnitCheck {
    pub(super) table: Arc<Table>,
    pub(super) index: usize,
    /// The feature that needs the unit, for the error message.
    pub(super) purpose: &'static str,
}

/// The [view](crate::read::view) in which one page of a range is located.
#[derive(Debug)]
pub(crate) struct RangeView {
    pub(crate) index: IndexView,
    pub(super) unit_check: Option<UnitCheck>,
    keys: QueryKeys,
    start: u64,
    end: Option<u64>,
    cursor: Cursor,
    /// The limit on the page's rows in the memtable.
    max_rows: usize,
    /// Whether the cursor of the next page may have an anchor.
    pub(crate) has_anchors: bool,
}

impl Store {
    /// Captures the next page of a range, with about `max_rows` rows from the memtable.
    pub(crate) fn view_range(
        &self,
        index: u32,
        range: QueryRange<'_>,
        max_rows: usize,
        now: u64,
    ) -> Result<RangeView, Refusal> {
        let (memtable, index) = self.view_index(index, now)?;
        let cursor = Cursor::parse(range.cursor)?;
        let QueryRange { start, end, .. } = range;

        // The copy of a list starts at its newest row, but only the rows within the range count towards the page.
        let select = |_: &[u8], list: &List| {
            let needed = list.not_older_than(start);
            let too_new = end.map_or(0, |end| list.not_older_than(end));
            (needed, needed.saturating_sub(too_new))
        };
        let keys = match range.key {
            Some(key) => QueryKeys::One(Key::from_slice(key), memtable.get(key).cloned()),
            None => {
                QueryKeys::All(MemtableExcerpt::copy(memtable, cursor.start(), max_rows, select))
            }
        };
        Ok(RangeView {
            index,
            unit_check: None,
            keys,
            start,
            end,
            cursor,
            max_rows,
            has_anchors: false,
        })
    }
}

impl RangeView {
    /// Returns the rows of one of the range's keys.
    fn rows_of<'a>(&'a self, key: &'a [u8]) -> KeyRows<'a> {
        let memtable = match &self.keys {
            QueryKeys::One(_, list) => list.as_ref(),
            QueryKeys::All(excerpt) => excerpt.get(key),
        };
        KeyRows::new(key, memtable, self.index.runs.layers(), DiskAccess::Wait)
    }

    /// Finds the rows of the page, and the cursor of the next one.
    pub(crate) fn locate(&self, log: &Log) -> Result<LocatedPage, ReadFailure> {
        let cursor = self.cursor.resumed(&self.index, log, |key| self.rows_of(key))?;
        let mut page = LocatedPage::default();
        let excerpt = match &self.keys {
            QueryKeys::One(key, _) => {
                self.locate_key(&cursor, &mut self.rows_of(key), &mut page)?;
                return Ok(page);
            }
            QueryKeys::All(excerpt) => excerpt,
        };

        let mut walk = excerpt.walk(&self.index.runs)?;

        // Without a time range, a check of the time unit or expiry, rows can be taken regardless of their timestamps.
        let takes_whole_keys = (self.start, self.end) == (0, None)
            && self.unit_check.is_none()
            && self.index.expiry.is_empty();

        for visited in 0.. {
            // The page ends where the copy of the memtable does, even if the runs have more keys.
            let reached = walk.advance()?.then(|| (walk.hash(), walk.rows().key()));
            if let Some((_, key)) = excerpt.end_before(reached) {
                page.next = Some(Cursor::first(key));
                break;
            }
            let Some((_, key)) = reached else { break };

            let is_full = visited == MAX_KEYS_PER_PAGE
                || page.key_bytes.len() > MAX_KEY_BYTES_PER_PAGE
                || page.capacity(self.max_rows).is_none();
            if is_full {
                page.next = Some(Cursor::first(key));
                break;
            }

            // Only the first key can be one that an earlier page has begun.
            if takes_whole_keys
                && visited > 0
                && let Some(Span::Run(run, rows)) = walk.rows().as_single_span()
                && let Some(capacity) = page.capacity(self.max_rows)
                && (rows.end - rows.start) as usize <= capacity.run
            {
                page.begin_key(key, 0);
                page.push(Span::Run(run, rows));

                // The following keys that only this run has are taken without visiting them.
                let max_rows = page.capacity(self.max_rows).map_or(0, |limit| limit.run);
                let skipped = walk.skip_keys_of(run, excerpt.hash_limit(), max_rows)?;
                page.push_skipped_keys(run, skipped);
            } else {
                self.locate_key(&cursor, walk.rows(), &mut page)?;
            }

            if page.next.is_some() {
                break;
            }
        }
        Ok(page)
    }

    /// Adds the rows of a key to the page, and sets the page's cursor if they do not all fit.
    #[inline]
    fn locate_key(
        &self,
        cursor: &Cursor,
        rows: &mut KeyRows<'_>,
        page: &mut LocatedPage,
    ) -> Result<(), ReadFailure> {
        if let Some(UnitCheck { table, index, purpose }) = &self.unit_check
            && let Some(newest) = rows.next_row()?
        {
            table.check_millis(&table.indexes[*index], newest.ts, purpose)?;
        }

        // The time range, the cursor and the TTL each narrow the positions to read.
        let newest = self.end.map_or(Ok(0), |end| rows.not_older_than(end))?;
        let mut position = cursor.position(&self.index.removed, rows)?.max(newest);
        let mut to = rows.not_older_than(self.start)?;
        if !self.index.expiry.is_empty() {
            to = to.min(rows.count_live(&self.index.expiry)?);
        }
        if position >= to {
            return Ok(());
        }

        page.begin_key(rows.key(), position);
        rows.seek_position(position)?;
        while position < to
            && let Some(SpanLimit { memtable, run }) = page.capacity(self.max_rows)
        {
            let remaining_rows = to - position;
            let limit =
                SpanLimit { memtable: memtable.min(remaining_rows), run: run.min(remaining_rows) };
            let Some(span) = rows.next_span(limit)? else { return Ok(()) };
            position += span.rows();
            page.push(span);
        }

        if position < to {
            let end = extend_to_timestamp_boundary(rows, position..to, page)?;
            page.next =
                if end < to { Cursor::for_row(&self.index.removed, rows, end)? } else { None };
        }
        Ok(())
    }

    /// Encodes the cursor of the next page, which is empty after the last one.
    pub(crate) fn encode(&self, log: &Log, next: Option<Cursor>) -> Result<Bytes, ReadError> {
        Ok(match next {
            None => Bytes::new(),
            Some(next) if self.has_anchors => {
                next.anchored(&self.index, log, |key| self.rows_of(key))?.encode()
            }
            Some(next) => next.encode(),
        })
    }

    /// Returns the cursor that continues after the first `added` rows of a page.
    pub(crate) fn cursor_at(
        &self,
        page: &LocatedPage,
        added: usize,
    ) -> Result<Option<Cursor>, ReadError> {
        let (first_row, owner) = page.owner_of(added);
        let (key, position) = match owner {
            Owner::Key(key, position) => {
                (&page.key_bytes[key.clone()], position + added - first_row)
            }
            Owner::SkippedKeys(run, first) => {
                let row = first + (added - first_row) as u64;
                let entry = self.rows_of(&[]).read_run(*run, |reader| reader.key_of(row))?;
                (entry.key, (row - entry.rows.start) as usize)
            }
        };

        Cursor::for_row(&self.index.removed, &mut self.rows_of(key), position)
    }
}

/// Adds those of the `remaining` positions that have the timestamp of the preceding row. Returns the next position.
#[cold]
fn extend_to_timestamp_boundary(
    rows: &mut KeyRows<'_>,
    mut remaining: Range<usize>,
    page: &mut LocatedPage,
) -> Result<usize, ReadError> {
    let last = rows.rows_at(remaining.start.saturating_sub(1)..remaining.start)?.pop();
    let Some(last) = last else { return Ok(remaining.start) };
    let boundary = rows.not_older_than(last.ts)?;
    remaining.end = remaining.end.min(boundary).min(remaining.start + MAX_EXTRA_ROWS);

    while !remaining.is_empty() {
        let Some(span) = rows.next_span(remaining.len().into())? else { break };
        remaining.start += span.rows();
        page.push(span);
    }
    Ok(remaining.start)
}
