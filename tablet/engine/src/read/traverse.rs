//! Reads all rows of one index, page by page.
//!
//! Keys are returned in the order of [`Memtable::iter_from`](crate::memtable::table::Memtable::iter_from), and the rows
//! of each key newest first. This order is the same on every replica, and does not change when rows are added or
//! removed. A client that reads all pages therefore gets each row that existed throughout exactly once, even if the
//! leader changes between pages.
//!
//! A cursor identifies the next row, and is encoded as `version u8 | time u64 | left u32 | key` in little endian.
//! `left` is the number of remaining rows with that key and timestamp, including the next row. Later inserts with the
//! same timestamp sort before the existing rows, so they do not change this number. A cursor between two such rows has
//! another version, and ends with an [anchor](super::anchor) of 12 bytes. Cursors come from clients and are validated.

use bytes::Bytes;
use stela_query::RowFilter;
use stela_runs::DiskAccess;
use stela_storage::log::Log;
use stela_types::code::Refusal;
use stela_types::wire::Malformed;

use super::anchor::{Anchor, Boundary};
use super::block_filter::BlockFilter;
use super::view::{
    IndexView, MAX_KEY_BYTES_PER_PAGE, MAX_KEYS_PER_PAGE, MemtableExcerpt, RowFiles,
};
use crate::expiry::ttl::ExpiryRules;
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::start_hash;
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::KeyRows;
use crate::store::{ROW_OVERHEAD_BYTES, Store};

/// The maximum number of rows in a page.
pub(crate) const MAX_PAGE_ROWS: usize = 1000;
/// The approximate maximum size of a page.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The first byte of a cursor. Cursors of earlier versions start with a different byte.
const CURSOR_VERSION: u8 = 0x82;
const ANCHORED_CURSOR_VERSION: u8 = 0x83;
const CURSOR_HEADER_BYTES: usize = 1 + 8 + 4;

/// The parameters of a request for one page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PageRequest<'a> {
    /// The maximum number of rows in the page, or 0 for as many as fit.
    pub limit: usize,
    /// The cursor at which the page starts. An empty cursor starts at the first row.
    pub cursor: &'a [u8],
    /// Whether to skip the remaining rows of the cursor's key.
    pub skip_key: bool,
    /// Whether to return only the latest insert among rows with the same key and timestamp.
    pub distinct: bool,
    /// Whether to return only the newest row of each key.
    pub newest: bool,
}

/// One row of a traversal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageRow {
    /// The key of the row in the traversed index.
    pub key: Bytes,
    /// The timestamp of the row in that index.
    pub ts: u64,
    /// The encoded row.
    pub value: Bytes,
}

/// A page of rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The rows, in index order.
    pub rows: Vec<PageRow>,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// The rows of a page whose values have not been read yet.
#[derive(Debug)]
pub struct FoundPage {
    /// The key of each row.
    keys: Vec<Bytes>,
    pointers: Vec<RowPointer>,
    /// The cursor of the first row after `pointers`.
    next: Option<Cursor>,
    files: RowFiles,
}

/// The [view](super::view) from which a page is read.
#[derive(Debug)]
pub struct PageView {
    /// The request, with its effective limit and without its cursor.
    request: PageRequest<'static>,
    cursor: Cursor,
    excerpt: MemtableExcerpt,
    index: IndexView,
    /// Whether the cursor of the next page may have an anchor.
    has_anchors: bool,
}

/// The position at which a page starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cursor {
    pub(crate) key: Bytes,
    /// The timestamp of the next row.
    ts: u64,
    /// The number of remaining rows with that timestamp. If both are at their maximum, the key's newest row is next.
    remaining_rows: u32,
    anchor: Option<Anchor>,
}

impl Cursor {
    /// Returns the cursor of the first row of a key.
    pub(crate) fn first(key: &[u8]) -> Self {
        let key = Bytes::copy_from_slice(key);
        Self { key, ts: u64::MAX, remaining_rows: u32::MAX, anchor: None }
    }

    fn is_at_newest_row(&self) -> bool {
        self.ts == u64::MAX && self.remaining_rows == u32::MAX
    }

    /// Parses a cursor from a client. An empty cursor denotes the first row of the index.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        if bytes.is_empty() {
            return Ok(Self::first(&[]));
        }

        let (head, key) =
            bytes.split_first_chunk::<CURSOR_HEADER_BYTES>().ok_or(Malformed("cursor"))?;
        let [version, fields @ ..] = head;
        let (key, anchor) = match (*version, key.split_last_chunk::<{ Anchor::BYTES }>()) {
            (CURSOR_VERSION, _) => (key, None),
            (ANCHORED_CURSOR_VERSION, Some((key, anchor))) => (key, Anchor::from_bytes(anchor)),
            _ => return Err(Malformed("cursor")),
        };
        let (ts, remaining_rows) = fields.split_first_chunk().ok_or(Malformed("cursor"))?;
        let remaining_rows = remaining_rows.try_into().map_err(|_| Malformed("cursor"))?;

        Ok(Self {
            key: Bytes::copy_from_slice(key),
            ts: u64::from_le_bytes(*ts),
            remaining_rows: u32::from_le_bytes(remaining_rows),
            anchor,
        })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(CURSOR_HEADER_BYTES + self.key.len());
        bytes.push(if self.anchor.is_some() { ANCHORED_CURSOR_VERSION } else { CURSOR_VERSION });
        bytes.extend(self.ts.to_le_bytes());
        bytes.extend(self.remaining_rows.to_le_bytes());
        bytes.extend_from_slice(&self.key);
        bytes.extend(self.anchor.into_iter().flat_map(Anchor::to_bytes));
        bytes.into()
    }

    /// Adds an anchor if the cursor needs one. `rows_of` returns the rows of a key.
    pub(crate) fn anchored<'a>(
        &'a self,
        index: &IndexView,
        log: &Log,
        rows_of: impl FnOnce(&'a [u8]) -> KeyRows<'a>,
    ) -> Result<Self, ReadError> {
        if self.is_at_newest_row() {
            return Ok(self.clone());
        }

        let left = self.remaining_rows as usize;
        let anchor = index.anchor_at(log, &mut rows_of(&self.key), self.ts, left)?;
        Ok(Self { anchor, ..self.clone() })
    }

    /// Corrects the cursor for the rows that have been removed since it got its anchor.
    pub(crate) fn resumed<'a>(
        &'a self,
        index: &IndexView,
        log: &Log,
        rows_of: impl FnOnce(&'a [u8]) -> KeyRows<'a>,
    ) -> Result<Self, ReadFailure> {
        let Some(anchor) = self.anchor else { return Ok(self.clone()) };
        let boundary = Boundary { ts: self.ts, left: self.remaining_rows, anchor };
        let remaining_rows = index.rows_after(log, &mut rows_of(&self.key), boundary)?;
        Ok(Self { remaining_rows, anchor: None, ..self.clone() })
    }

    /// Returns the cursor of the row at `position`, or `None` if the key has fewer rows.
    pub(crate) fn for_row(
        removed: &ExpiryRules,
        rows: &mut KeyRows<'_>,
        position: usize,
    ) -> Result<Option<Self>, ReadError> {
        rows.seek_position(position)?;
        let Some(RowPointer { ts, .. }) = rows.next_row()? else { return Ok(None) };
        let remaining_rows = rows.end_of_time(ts, removed)?.saturating_sub(position);
        let remaining_rows = u32::try_from(remaining_rows).unwrap_or(u32::MAX);
        Ok(Some(Self { key: Bytes::copy_from_slice(rows.key()), ts, remaining_rows, anchor: None }))
    }

    /// Returns a cursor that resumes at rows which were found but not returned. `unread_rows` of these rows have this
    /// key and timestamp, and `next` is the cursor after all found rows.
    fn for_unread_rows(key: &Bytes, ts: u64, unread_rows: usize, next: Option<&Self>) -> Self {
        let after_next = match next {
            Some(next) if next.key == *key && next.ts == ts => next.remaining_rows,
            _ => 0,
        };
        let unread_rows = u32::try_from(unread_rows).unwrap_or(u32::MAX);
        let remaining_rows = unread_rows.saturating_add(after_next);
        Self { key: key.clone(), ts, remaining_rows, anchor: None }
    }

    /// Returns the position among a key's rows at which the page starts.
    #[inline]
    pub(crate) fn position(
        &self,
        removed: &ExpiryRules,
        rows: &mut KeyRows<'_>,
    ) -> Result<usize, ReadError> {
        let Self { ts, remaining_rows, .. } = *self;
        if rows.key() != self.key || self.is_at_newest_row() {
            return Ok(0);
        }

        // If rows have been removed since the previous page, counting back must not reach a newer timestamp.
        let end = rows.end_of_time(ts, removed)?;
        Ok(end.saturating_sub(remaining_rows as usize).max(rows.newer_than(ts)?))
    }

    /// Returns the hash and the key at which a walk over the index starts.
    pub(crate) fn start(&self) -> (u64, &[u8]) {
        (start_hash(&self.key), &self.key)
    }
}

impl Store {
    /// Captures the rows from which a page is read.
    ///
    /// # Errors
    /// Fails if the index does not exist or the cursor is invalid.
    pub fn view_page(
        &self,
        index: u32,
        request: PageRequest<'_>,
        now: u64,
    ) -> Result<PageView, Refusal> {
        let (memtable, index) = self.view_index(index, now)?;
        let PageRequest { limit, cursor, skip_key, distinct, newest } = request;
        let cursor = Cursor::parse(cursor)?;
        let limit = if (1..=MAX_PAGE_ROWS).contains(&limit) { limit } else { MAX_PAGE_ROWS };

        let select = |key: &[u8], list: &List| {
            let live = list.count_live(&index.expiry);
            // An earlier page may have returned all rows of the cursor's key.
            let unread_rows = if key == cursor.key { 0 } else { live };
            let needed_rows = if newest { 1 } else { list.len() };
            let page_rows = if newest || distinct { unread_rows.min(1) } else { unread_rows };
            (needed_rows, page_rows)
        };

        let excerpt = MemtableExcerpt::copy(memtable, cursor.start(), limit, select);
        let request = PageRequest { limit, cursor: &[], skip_key, distinct, newest };
        Ok(PageView { request, cursor, excerpt, index, has_anchors: false })
    }
}

impl PageView {
    /// Gives the next cursor an anchor, if all replicas understand one.
    #[must_use]
    pub fn anchored_if(self, has_anchors: bool) -> Self {
        Self { has_anchors, ..self }
    }

    /// Moves the start of the page to the anchor of its cursor, if it has one.
    ///
    /// # Errors
    /// Fails if the rows of the anchor have been removed, or if data is corrupt.
    pub fn resume(self, log: &Log) -> Result<Self, ReadFailure> {
        if self.request.skip_key || self.request.newest {
            return Ok(self);
        }
        let cursor = self.cursor.resumed(&self.index, log, |key| self.rows_of(key))?;
        Ok(Self { cursor, ..self })
    }

    fn rows_of<'a>(&'a self, key: &'a [u8]) -> KeyRows<'a> {
        KeyRows::new(key, self.excerpt.get(key), self.index.runs.layers(), DiskAccess::Wait)
    }

    /// Finds the rows of the page. A page can be empty even if more pages follow.
    ///
    /// # Errors
    /// Fails if a run is corrupt.
    pub fn find(&self, log: &Log) -> Result<FoundPage, ReadError> {
        let mut walk = self.excerpt.walk(&self.index.runs)?;
        let mut keys = Vec::new();
        let mut pointers = Vec::new();
        let mut visited_keys = 0;
        let mut key_bytes = 0;

        let next = loop {
            // The page ends where the copy of the memtable does, even if the runs have more keys.
            let reached = walk.advance()?.then(|| (walk.hash(), walk.rows().key()));
            if let Some((_, key)) = self.excerpt.end_before(reached) {
                break Some(Cursor::first(key));
            }
            let Some((_, key)) = reached else { break None };

            if self.request.skip_key && key == self.cursor.key {
                continue;
            }
            if visited_keys == MAX_KEYS_PER_PAGE || key_bytes > MAX_KEY_BYTES_PER_PAGE {
                break Some(Cursor::first(key));
            }

            visited_keys += 1;
            key_bytes += key.len();
            let next = self.add_rows(walk.rows(), &mut pointers)?;
            if pointers.len() > keys.len() {
                keys.resize(pointers.len(), Bytes::copy_from_slice(key));
            }
            if next.is_some() {
                break next;
            }
        };
        Ok(FoundPage { files: self.index.pin(log, &pointers), keys, pointers, next })
    }

    /// Adds an anchor to the cursor that reading this page has returned, if it needs one.
    ///
    /// # Errors
    /// Fails if data is corrupt.
    pub fn add_anchor(&self, log: &Log, next: Bytes) -> Result<Bytes, ReadError> {
        match Cursor::parse(&next) {
            Ok(cursor) if self.has_anchors && !cursor.is_at_newest_row() => {
                Ok(cursor.anchored(&self.index, log, |key| self.rows_of(key))?.encode())
            }
            _ => Ok(next),
        }
    }

    /// Adds the rows of a key to the page. Returns the cursor of the first row that does not fit.
    fn add_rows(
        &self,
        rows: &mut KeyRows<'_>,
        pointers: &mut Vec<RowPointer>,
    ) -> Result<Option<Cursor>, ReadError> {
        let PageRequest { limit, distinct, newest, .. } = self.request;
        let live = rows.count_live(&self.index.expiry)?;

        if newest {
            if live > 0 && pointers.len() >= limit {
                return Ok(Some(Cursor::first(rows.key())));
            }
            pointers.extend(rows.rows_at(0..live.min(1))?);
            return Ok(None);
        }

        let mut position = self.cursor.position(&self.index.removed, rows)?;
        // The rows before the cursor were in an earlier page.
        let mut last = rows.rows_at(position.saturating_sub(1)..position)?.pop();

        let mut is_full = false;
        rows.seek_position(position)?;
        rows.visit(live.saturating_sub(position), |pointer| {
            let is_duplicate = last.is_some_and(|last| last.ts == pointer.ts);
            last = Some(pointer);
            if !(distinct && is_duplicate) {
                is_full = pointers.len() >= limit;
                if is_full {
                    return false;
                }
                pointers.push(pointer);
            }
            position += 1;
            true
        })?;

        if is_full { Cursor::for_row(&self.index.removed, rows, position) } else { Ok(None) }
    }
}

impl FoundPage {
    /// Reads as many values as fit in a page, but at least one.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn read(self) -> Result<Page, ReadError> {
        let mut rows = Vec::new();
        let next = self.visit_matching(None, |key, ts, value| {
            rows.push(PageRow { key: key.clone(), ts, value: Bytes::copy_from_slice(value) });
        })?;
        Ok(Page { rows, next })
    }

    /// Like [`read`](Self::read), but passes each row that matches the filter to `row` without copying it, and returns
    /// the cursor of the next page. Blocks whose summaries exclude a match are not decoded.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn visit_matching(
        self,
        filter: Option<&RowFilter>,
        mut row: impl FnMut(&Bytes, u64, &[u8]),
    ) -> Result<Option<Bytes>, ReadError> {
        let Self { keys, pointers, mut next, files } = self;
        let mut blocks = filter.map(BlockFilter::of);
        let mut bytes = 0;
        let mut values = files.reader();
        values.values = files.values.reader().with_read_ahead();

        for (i, (key, pointer)) in keys.iter().zip(&pointers).enumerate() {
            if bytes >= MAX_PAGE_BYTES {
                let unread = keys[i..].iter().zip(&pointers[i..]);
                let same_time_rows = unread
                    .take_while(|(other_key, other)| *other_key == key && other.ts == pointer.ts)
                    .count();
                next =
                    Some(Cursor::for_unread_rows(key, pointer.ts, same_time_rows, next.as_ref()));
                break;
            }

            if let Some(blocks) = &mut blocks
                && blocks.excludes(&mut values.runs, pointer.position)?
            {
                continue;
            }

            values.with_value(&pointers[i..], |value| {
                bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
                if filter.is_none_or(|filter| filter.passes(value)) {
                    row(key, pointer.ts, value);
                }
            })?;
        }
        Ok(next.as_ref().map(Cursor::encode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_rows(list: &List) -> KeyRows<'_> {
        KeyRows::new(b"key", Some(list), &[], DiskAccess::Wait)
    }

    #[test]
    fn cursor_is_validated_and_stable_under_inserts() {
        assert_eq!(Cursor::parse(&[]), Ok(Cursor::first(&[])));
        for bad in [&[CURSOR_VERSION; 12][..], &[ANCHORED_CURSOR_VERSION; 20], &[3; 13], &[255; 40]]
        {
            assert_eq!(Cursor::parse(bad), Err(Malformed("cursor")));
        }

        let pointer = |ts| RowPointer { ts, position: 0 };
        let rows = [9, 7, 7, 7, 1].map(pointer);
        let mut list = List::ordered(rows.into_iter()).unwrap();

        // The cursor is at the second of three rows with timestamp 7. Two rows remain, however many are inserted before
        // them.
        let bytes = Cursor::for_row(&ExpiryRules::default(), &mut key_rows(&list), 2)
            .unwrap()
            .unwrap()
            .encode();
        let cursor = Cursor::parse(&bytes).unwrap();
        assert_eq!((&cursor.key[..], cursor.ts, cursor.remaining_rows), (&b"key"[..], 7, 2));
        assert_eq!(cursor.position(&ExpiryRules::default(), &mut key_rows(&list)).unwrap(), 2);

        list.insert(pointer(7));
        list.insert(pointer(8));
        assert_eq!(cursor.position(&ExpiryRules::default(), &mut key_rows(&list)).unwrap(), 4);

        // The older rows expire.
        list.keep(3);
        assert_eq!(cursor.position(&ExpiryRules::default(), &mut key_rows(&list)).unwrap(), 2);
        assert_eq!(
            Cursor::first(&[]).position(&ExpiryRules::default(), &mut key_rows(&list)).unwrap(),
            0
        );
    }
}
