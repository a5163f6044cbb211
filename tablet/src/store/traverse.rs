//! Reads all rows of one index, page by page.
//!
//! Keys are returned in the order of [`Index::iter_from`](super::index::Index::iter_from), and the rows of each key newest first.
//! This order is the same on every replica, and does not change when rows are added or removed. A client that reads all
//! pages therefore gets each row that existed throughout exactly once, even if the leader changes between pages.
//!
//! A cursor identifies the next row, and is encoded as `version u8 | time u64 | left u32 | key` in little endian.
//! `left` is the number of remaining rows with that key and timestamp, including the next row. Later inserts with the
//! same timestamp sort before the existing rows, so they do not change this number. Cursors come from clients and are
//! validated.

use bytes::Bytes;
use stela_common::log::Log;
use stela_types::code::Refusal;
use stela_types::wire::Malformed;

use super::list::{List, RowPointer};
use super::values::{CorruptValue, ValueFiles};
use super::{ROW_OVERHEAD_BYTES, Store};

/// The maximum number of rows in a page.
pub const MAX_PAGE_ROWS: usize = 1000;
/// The maximum number of keys examined for one page. It bounds the work when many keys have only expired rows.
pub(super) const MAX_KEYS_PER_PAGE: usize = 16_384;
/// The approximate maximum size of a page.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The first byte of a cursor. Cursors of earlier versions start with a different byte.
const CURSOR_VERSION: u8 = 0x82;
const CURSOR_HEADER_BYTES: usize = 1 + 8 + 4;
/// The cursor position that denotes the newest row of a key.
const NEWEST_ROW: (u64, u32) = (u64::MAX, u32::MAX);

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
    rows: Vec<(Bytes, RowPointer)>,
    /// The cursor of the first row after `rows`.
    next: Option<Cursor>,
    values: ValueFiles,
}

/// The position at which a page starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Cursor {
    pub(super) key: Bytes,
    /// The timestamp of the next row, and the number of remaining rows with that timestamp.
    at: (u64, u32),
}

impl Cursor {
    /// Returns the cursor of the first row of a key.
    pub(super) fn first(key: &[u8]) -> Self {
        Self { key: Bytes::copy_from_slice(key), at: NEWEST_ROW }
    }

    /// Parses a cursor from a client. An empty cursor denotes the first row of the index.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        if bytes.is_empty() {
            return Ok(Self::first(&[]));
        }
        let (head, key) =
            bytes.split_first_chunk::<CURSOR_HEADER_BYTES>().ok_or(Malformed("cursor"))?;
        let [CURSOR_VERSION, at @ ..] = head else { return Err(Malformed("cursor")) };
        let (ts, left) = at.split_first_chunk().ok_or(Malformed("cursor"))?;
        let left = left.try_into().map_err(|_| Malformed("cursor"))?;
        let at = (u64::from_le_bytes(*ts), u32::from_le_bytes(left));
        Ok(Self { key: Bytes::copy_from_slice(key), at })
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(CURSOR_HEADER_BYTES + self.key.len());
        bytes.push(CURSOR_VERSION);
        bytes.extend(self.at.0.to_le_bytes());
        bytes.extend(self.at.1.to_le_bytes());
        bytes.extend_from_slice(&self.key);
        bytes.into()
    }

    /// Returns the cursor of the row at `position` in `list`, whose timestamp is `ts`.
    pub(super) fn for_row(key: &Bytes, list: &List, position: usize, ts: u64) -> Self {
        let same = list.not_older_than(ts).saturating_sub(position);
        Self { key: key.clone(), at: (ts, u32::try_from(same).unwrap_or(u32::MAX)) }
    }

    /// Returns a cursor that resumes at rows which were found but not returned. `found` of these rows have this key and
    /// timestamp, and `next` is the cursor after all found rows.
    pub(super) fn for_unread_rows(
        key: &Bytes,
        (ts, found): (u64, usize),
        next: Option<&Self>,
    ) -> Self {
        let after_next =
            next.filter(|next| next.key == *key && next.at.0 == ts).map_or(0, |n| n.at.1);
        let found = u32::try_from(found).unwrap_or(u32::MAX);
        Self { key: key.clone(), at: (ts, found.saturating_add(after_next)) }
    }

    /// Returns the position in the key's list at which the page starts.
    pub(super) fn position(&self, list: &List) -> usize {
        let (ts, left) = self.at;
        let newer = list.newer_than(ts);
        list.not_older_than(ts).saturating_sub(left as usize).max(newer)
    }
}

impl Store {
    /// Finds the rows of a page. A page can be empty even if more pages follow.
    ///
    /// # Errors
    /// Fails if the index does not exist or the cursor is invalid.
    pub fn find_page(
        &self,
        log: &Log,
        index: u32,
        request: PageRequest<'_>,
        now: u64,
    ) -> Result<FoundPage, Refusal> {
        let (index, ttl) = self.index(index)?;
        let cursor = Cursor::parse(request.cursor)?;
        let limit = if (1..=MAX_PAGE_ROWS).contains(&request.limit) {
            request.limit
        } else {
            MAX_PAGE_ROWS
        };
        let (mut rows, mut next) = (Vec::new(), None);
        for (visit, (key, list)) in index.iter_from(&cursor.key).enumerate() {
            let first = *key == *cursor.key;
            if first && request.skip_key {
                continue;
            }
            let key = Bytes::copy_from_slice(key);
            if visit == MAX_KEYS_PER_PAGE {
                next = Some(Cursor::first(&key));
                break;
            }
            let live = self.live_rows(list, ttl, now);
            if request.newest {
                if live > 0 && rows.len() >= limit {
                    next = Some(Cursor::first(&key));
                    break;
                }
                rows.extend((live > 0).then(|| (key, list.newest())));
                continue;
            }
            let start = if first { cursor.position(list) } else { 0 };
            // The rows before `start` were in an earlier page.
            let mut last = (start > 0).then(|| list.iter_from(start - 1).next()).flatten();
            for (position, point) in (start..live).zip(list.iter_from(start)) {
                let is_duplicate = last.replace(point).is_some_and(|last| last.ts == point.ts);
                if request.distinct && is_duplicate {
                    continue;
                }
                if rows.len() >= limit {
                    next = Some(Cursor::for_row(&key, list, position, point.ts));
                    break;
                }
                rows.push((key.clone(), point));
            }
            if next.is_some() {
                break;
            }
        }
        let values =
            ValueFiles::new(log, self.snapshot.as_ref(), rows.iter().map(|(_, p)| p.position));
        Ok(FoundPage { rows, next, values })
    }
}

impl FoundPage {
    /// Reads as many values as fit in a page, but at least one.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    pub fn read(mut self) -> Result<Page, CorruptValue> {
        let mut page = Page::default();
        let (mut bytes, mut values) = (0, self.values.reader().with_read_ahead());
        for (at, (key, point)) in self.rows.iter().enumerate() {
            if bytes >= MAX_PAGE_BYTES {
                let same = |(k, p): &&(Bytes, RowPointer)| k == key && p.ts == point.ts;
                let unread = self.rows[at..].iter().take_while(same).count();
                self.next =
                    Some(Cursor::for_unread_rows(key, (point.ts, unread), self.next.as_ref()));
                break;
            }
            let value = values.with_value(point.position, Bytes::copy_from_slice)?;
            bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
            page.rows.push(PageRow { key: key.clone(), ts: point.ts, value });
        }
        page.next = self.next.as_ref().map(Cursor::encode);
        Ok(page)
    }

    /// Returns the number of rows to read.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether there are no rows to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_is_validated_and_stable_under_inserts() {
        assert_eq!(Cursor::parse(&[]), Ok(Cursor::first(&[])));
        for bad in [&[CURSOR_VERSION; 12][..], &[3; 13], &[255; 40]] {
            assert_eq!(Cursor::parse(bad), Err(Malformed("cursor")));
        }
        let point = |ts| RowPointer { ts, position: 0 };
        let rows = [9, 7, 7, 7, 1].map(point);
        let mut list = List::ordered(rows.into_iter()).unwrap();
        // The cursor is at the second of three rows with timestamp 7. Two rows remain, however many are inserted before
        // them.
        let bytes = Cursor::for_row(&Bytes::from_static(b"key"), &list, 2, 7).encode();
        let cursor = Cursor::parse(&bytes).unwrap();
        assert_eq!((&cursor.key[..], cursor.at), (&b"key"[..], (7, 2)));
        assert_eq!(cursor.position(&list), 2);
        list.insert(point(7));
        list.insert(point(8));
        assert_eq!(cursor.position(&list), 4);
        // The older rows expire.
        list.keep(3);
        assert_eq!(cursor.position(&list), 2);
        assert_eq!(Cursor::first(&[]).position(&list), 0);
    }
}
