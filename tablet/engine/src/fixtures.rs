//! Tables and shortcuts for the tests of this crate and of the tablet.

use bytes::Bytes;
use stela_storage::log::Log;
use stela_types::code::Refusal;
use stela_types::ids::TableId;
use stela_types::schema::{self, Column, ColumnType, Table};

use crate::entry::ExpiryRange;
use crate::read::query::{CountFilter, FoundRows, Get, Match, Range, Scanned};
use crate::read::row_cache::RowCache;
use crate::read::traverse::{Page, PageRequest};
use crate::rows::error::ReadFailure;
use crate::store::Store;
use crate::write::expire::{ExpiryCursor, ExpiryStep};

/// Returns a schemaless table with one index.
pub fn schemaless_table() -> Table {
    Table { tid: TableId(7), db: "db".into(), created_index: 3, ..Table::new("t", 2, 1) }
}

/// Returns a table with two indexes, the second of which has a timestamp column.
pub fn table_with_ts_index() -> Table {
    let column = |name: &str, kind, not_null| Column { name: name.into(), kind, not_null };
    let index = |name: &str, ts: Option<&str>| schema::Index {
        ts: ts.map(Into::into),
        ..schema::Index::new(name, &["a"])
    };
    Table {
        columns: vec![
            column("a", ColumnType::Varchar, true),
            column("t", ColumnType::BigInt, false),
        ],
        indexes: vec![index("plain", None), index("timed", Some("t"))],
        ..schemaless_table()
    }
}

/// Test helpers that find the rows and then read their values, as the service does.
impl Store {
    /// Reads the row that a get selects, without a cache.
    pub fn find(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        get: &Get,
        now: u64,
    ) -> Result<(u64, Bytes), Refusal> {
        match self.view_for_get(index, key, get, now)?.get(log, get, &RowCache::new(0), |_| Ok(()))
        {
            Err(ReadFailure::Unreadable(error)) => panic!("the row is unreadable: {error}"),
            outcome => outcome.map_err(Refusal::from),
        }
    }

    /// Locates the rows of a key in a time range.
    pub fn find_range(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        range: Range,
        now: u64,
    ) -> Result<FoundRows, Refusal> {
        Ok(self.view_key(index, key, now)?.find_range(log, range)?)
    }

    /// Counts the rows of a key that pass a filter.
    pub fn count(
        &self,
        index: u32,
        key: &[u8],
        filter: Option<&CountFilter>,
        now: u64,
    ) -> Result<u64, Refusal> {
        Ok(self.view_key(index, key, now)?.count(filter)?)
    }

    /// Reads one page of an index.
    pub fn page(
        &self,
        log: &Log,
        index: u32,
        request: PageRequest<'_>,
        now: u64,
    ) -> Result<Page, Refusal> {
        Ok(self
            .view_page(index, request, now)?
            .find(log)
            .expect("the rows are readable")
            .read()
            .expect("the rows are readable"))
    }

    /// Reads the rows of a key in a time range.
    pub fn scan(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        range: Range,
        now: u64,
    ) -> Result<Scanned, Refusal> {
        self.find_range(log, index, key, range, now)
            .map(|rows| rows.read().expect("the rows are readable"))
    }

    /// Reads the row of a key with the timestamp `ts`.
    pub fn get(
        &self,
        log: &Log,
        index: u32,
        key: &[u8],
        ts: u64,
        now: u64,
    ) -> Result<(u64, Bytes), Refusal> {
        self.find(log, index, key, &Get::at(ts), now)
    }

    /// Reads at most `limit` rows of an index, from a cursor on.
    pub fn traverse(
        &self,
        log: &Log,
        index: u32,
        limit: usize,
        cursor: &[u8],
        now: u64,
    ) -> Result<Page, Refusal> {
        self.page(log, index, PageRequest { limit, cursor, ..PageRequest::default() }, now)
    }

    /// Counts the stored rows of a key, including expired ones.
    pub fn stored(&self, index: u32, key: &[u8]) -> Result<u64, Refusal> {
        self.count(index, key, None, 0)
    }

    /// Counts the rows of a key that have not expired.
    pub fn visible(&self, index: u32, key: &[u8], now: u64) -> Result<u64, Refusal> {
        let filter = CountFilter {
            newest: 0,
            newest_kind: Match::Le,
            oldest: 0,
            oldest_kind: Match::Ge,
            distinct: false,
        };
        self.count(index, key, Some(&filter), now)
    }
}

/// Returns the key ranges in which the periodic sweep finds expired rows.
pub fn expired_ranges(store: &Store, now: u64) -> Vec<ExpiryRange> {
    let mut ranges = Vec::new();
    let mut next_cursor = Some(ExpiryCursor::default());
    while let Some(cursor) = next_cursor {
        let (range, next) = match store.find_expired(cursor, now) {
            ExpiryStep::Scanned(range, next) => (range, next),
            ExpiryStep::Deferred(scan) => scan
                .run()
                .map(|(range, cursor)| (range, Some(cursor)))
                .expect("the rows are readable"),
        };
        ranges.extend(range);
        next_cursor = next;
    }
    ranges
}

/// Removes all expired rows from a store without runs, as the periodic sweep does.
pub fn remove_expired(store: &mut Store, now: u64) {
    for range in &expired_ranges(store, now) {
        store.expire(range, now);
    }
}
