//! The body of a log entry: one request to one partition, which is applied atomically (R32, R33).
//!
//! ```text
//! kind u8 | session u64 | seq u64 | count u32 | count items
//! put (kind 3), an item is a row:  dimensions u16 | each: index u16, ts u64, key length u32, key
//!                                  | value length u32 | crc32c u32 of the value | value
//! delete (kind 4): now u64, everywhere u8 | an item is: what u8, index u16, key length u32, key, a u64, b u64,
//!                                  time to live: kind u8, abs u64, lat u64
//! put if absent (kind 5): now u64 | as kind 3, each row with the time to live of its first index before it
//! put if newest (kind 7): now u64, expected u8, ts u64, hash u64 | as kind 5
//! expiry (kind 6): now u64 | an item is: index u16, from u64, to u64, time to live as above
//! put (kind 8): now u64 | as kind 3
//! put of rows that replace earlier ones (kind 9): see `replacing`
//! marker of replication between clusters (kinds 10 and 12): see `markers`
//! expiry rules (kind 11): see `rules`
//! put of points (kind 13): see `merging`
//! put (kind 1): as kind 3, without checksums. delete (kind 2), an item is: index u16, key length u32, key
//! ```
//!
//! Integers are little endian. Kinds 1 and 2 come from earlier versions and can still be read.
//!
//! **Invariants**
//! * From format level 2, every entry records when its leader admitted it, which enables point-in-time restore.
//! * Each dimension contains its timestamp, so a put can be applied without a schema and without decoding rows.
//! * Deletions and conditional puts record the leader's wall-clock time and the TTL, so that every replica matches the
//!   same rows.
//! * Only entries make rows expire, so that every replica removes the same rows. From format level 5 they set rules for
//!   entire indexes, and before that each covers a range of key hashes.
//! * A value keeps the checksum from the leader that admitted it. The tablet that serves a read verifies it.
//! * [`Entry::parse`] validates every length once, so reading the result cannot fail. No input causes a panic.
//! * An index entry needs only the position of a value's length field ([`Row::value_offset`]) to read the value.

pub mod markers;
mod merging;
mod replacing;
mod rules;

use std::ops::RangeInclusive;

use bytes::Bytes;
use stela_types::route::murmur64;
use stela_types::schema::{TimeUnit, Ttl, TtlKind, limits};
use stela_types::time_unit::Retention;

use self::markers::MarkerEntry;

pub use self::merging::MergeTerms;
pub use self::replacing::ReplaceTerms;
pub use self::rules::LoggedRules;

const PLAIN_PUT: u8 = 1;
const PLAIN_DELETE: u8 = 2;
const PUT: u8 = 3;
const DELETE: u8 = 4;
const PUT_IF_ABSENT: u8 = 5;
const EXPIRY: u8 = 6;
const PUT_IF_NEWEST: u8 = 7;
const PUT_AT: u8 = 8;
const REPLACING: u8 = 9;
const MARKER: u8 = 10;
const EXPIRY_RULES: u8 = 11;
const UNIQUE_MARKER: u8 = 12;
const MERGING: u8 = 13;
const HEADER_BYTES: usize = 1 + 8 + 8 + 4;

/// The value of `everywhere` in a deletion from format level 4.
const EVERYWHERE_BY_VALUE: u8 = 2;

const SELECT_KEY: u8 = 0;
const SELECT_TIMES: u8 = 1;
const SELECT_ALL_TIMES: u8 = 2;
const SELECT_ROW: u8 = 3;
const SELECT_NOTHING: u8 = 4;
/// Encodes an absent timestamp. No timestamp column can have this value.
const NO_TIMESTAMP: u64 = u64::MAX;

/// The size of the length and checksum that precede a value.
pub const VALUE_HEADER: usize = 8;

/// The error for bytes that are not a valid entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed entry: {0}")]
pub struct Malformed(pub &'static str);

/// Encodes the body of an entry.
pub struct Writer {
    bytes: Vec<u8>,
    count: u32,
    kind: u8,
}

impl Writer {
    /// Starts a put. `bytes` is its expected size.
    #[must_use]
    pub fn put(session: u64, seq: u64, bytes: usize) -> Self {
        Self::new(PUT, session, seq, bytes)
    }

    /// Starts a put that records the wall-clock time `now` (ms).
    #[must_use]
    pub fn put_at(session: u64, seq: u64, bytes: usize, now: u64) -> Self {
        let mut writer = Self::new(PUT_AT, session, seq, bytes + size_of::<u64>());
        writer.bytes.extend(now.to_le_bytes());
        writer
    }

    /// Starts a put in the format of earlier versions, without checksums.
    #[must_use]
    pub fn plain_put(session: u64, seq: u64, bytes: usize) -> Self {
        Self::new(PLAIN_PUT, session, seq, bytes)
    }

    /// Starts a put that stores only the rows that are absent at the wall-clock time `now` (ms).
    #[must_use]
    pub fn put_if_absent(session: u64, seq: u64, bytes: usize, now: u64) -> Self {
        let mut writer = Self::new(PUT_IF_ABSENT, session, seq, bytes);
        writer.bytes.extend(now.to_le_bytes());
        writer
    }

    /// Starts a put that is applied only if the newest row of its first key is `expected` at the wall-clock time `now`
    /// (ms).
    #[must_use]
    pub fn put_if_newest(
        session: u64,
        seq: u64,
        bytes: usize,
        now: u64,
        expected: &Expected,
    ) -> Self {
        let mut writer = Self::new(PUT_IF_NEWEST, session, seq, bytes);
        writer.bytes.extend(now.to_le_bytes());
        let (some, ts, hash) = match expected {
            Expected::Nothing => (0, 0, 0),
            Expected::Row { ts, hash } => (1, *ts, *hash),
        };
        writer.bytes.push(some);
        writer.bytes.extend(ts.to_le_bytes());
        writer.bytes.extend(hash.to_le_bytes());
        writer
    }

    /// Starts a deletion at the wall-clock time `now` (ms). With `everywhere`, rows are removed from all indexes.
    #[must_use]
    pub fn delete(session: u64, seq: u64, now: u64, everywhere: bool) -> Self {
        let mut writer = Self::new(DELETE, session, seq, 0);
        writer.bytes.extend(now.to_le_bytes());
        writer.bytes.push(everywhere.into());
        writer
    }

    /// Starts a deletion from all indexes that identifies rows [by value](Deletes::by_value).
    #[must_use]
    pub fn delete_by_value(session: u64, seq: u64, now: u64) -> Self {
        let mut writer = Self::new(DELETE, session, seq, 0);
        writer.bytes.extend(now.to_le_bytes());
        writer.bytes.push(EVERYWHERE_BY_VALUE);
        writer
    }

    /// Starts a deletion in the format of earlier versions, which can only remove entire keys from one index.
    #[must_use]
    pub fn plain_delete(session: u64, seq: u64) -> Self {
        Self::new(PLAIN_DELETE, session, seq, 0)
    }

    /// Starts an expiry entry at the wall-clock time `now` (ms).
    #[must_use]
    pub fn expiry(now: u64) -> Self {
        let mut writer = Self::new(EXPIRY, 0, 0, 0);
        writer.bytes.extend(now.to_le_bytes());
        writer
    }

    /// Creates a marker at the wall-clock time `now` (ms). Requires format level 4, or 5 with a nonce.
    #[must_use]
    pub fn marker(now: u64, marker: &MarkerEntry) -> Self {
        let kind = if marker.marker.nonce.is_some() { UNIQUE_MARKER } else { MARKER };
        let mut writer = Self::new(kind, 0, 0, 0);
        writer.bytes.extend(now.to_le_bytes());
        marker.encode(&mut writer.bytes);
        writer
    }

    fn new(kind: u8, session: u64, seq: u64, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + capacity);
        bytes.push(kind);
        bytes.extend(session.to_le_bytes());
        bytes.extend(seq.to_le_bytes());
        bytes.extend(0u32.to_le_bytes());
        Self { bytes, count: 0, kind }
    }

    /// Starts a row. The caller must then call [`dimension`](Self::dimension) `dimensions` times, and
    /// [`value`](Self::value) once. `ttl` belongs to the index of the first dimension.
    pub fn row(&mut self, dimensions: u16, ttl: &Retention) {
        self.count += 1;
        if matches!(self.kind, PUT_IF_ABSENT | PUT_IF_NEWEST) {
            self.ttl(ttl);
        }
        self.bytes.extend(dimensions.to_le_bytes());
    }

    /// Adds a dimension. A key is at most [`limits::KEY`] long.
    pub fn dimension(&mut self, index: u16, ts: u64, key: &[u8]) {
        self.bytes.extend(index.to_le_bytes());
        self.bytes.extend(ts.to_le_bytes());
        self.length_prefixed(key);
    }

    /// Adds the value of the row.
    pub fn value(&mut self, value: &[u8]) {
        self.length(value);
        if self.kind != PLAIN_PUT {
            self.bytes.extend(stela_storage::log::checksum(value).to_le_bytes());
        }
        self.bytes.extend_from_slice(value);
    }

    /// Adds a selection of rows to delete. The format of earlier versions always deletes the entire key.
    pub fn deletion(&mut self, index: u16, which: RowSelector<'_>, ttl: &Retention) {
        self.count += 1;
        let (what, key, a, b) = match which {
            RowSelector::Key(key) => (SELECT_KEY, key, 0, 0),
            RowSelector::Times { key: Some(key), newest, oldest } => {
                (SELECT_TIMES, key, newest, oldest.unwrap_or(NO_TIMESTAMP))
            }
            RowSelector::Times { key: None, newest, oldest } => {
                (SELECT_ALL_TIMES, &b""[..], newest, oldest.unwrap_or(NO_TIMESTAMP))
            }
            RowSelector::Row { key, ts, hash } => {
                (SELECT_ROW, key, ts.unwrap_or(NO_TIMESTAMP), hash)
            }
            RowSelector::Nothing => (SELECT_NOTHING, &b""[..], 0, 0),
        };
        if self.kind == PLAIN_DELETE {
            self.bytes.extend(index.to_le_bytes());
            return self.length_prefixed(key);
        }
        self.bytes.push(what);
        self.bytes.extend(index.to_le_bytes());
        self.length_prefixed(key);
        self.bytes.extend(a.to_le_bytes());
        self.bytes.extend(b.to_le_bytes());
        self.ttl(ttl);
    }

    /// Adds a key range from which expired rows are removed.
    pub fn expiry_range(&mut self, part: &ExpiryRange) {
        self.count += 1;
        self.bytes.extend(part.index.to_le_bytes());
        self.bytes.extend(part.keys.start().to_le_bytes());
        self.bytes.extend(part.keys.end().to_le_bytes());
        self.ttl(&part.ttl);
    }

    fn ttl(&mut self, Retention { ttl, unit }: &Retention) {
        let kind = match ttl.kind {
            TtlKind::Absolute => 0,
            TtlKind::Latest => 1,
            TtlKind::AbsAndLat => 2,
            TtlKind::AbsOrLat => 3,
        };
        // The entry includes the unit, because a follower may apply it before it learns of the index (format level 4).
        let unit = match unit {
            TimeUnit::Milliseconds => 0,
            TimeUnit::Seconds => 1,
            TimeUnit::Microseconds => 2,
            TimeUnit::Nanoseconds => 3,
        };
        self.bytes.push(unit << 4 | kind);
        self.bytes.extend(ttl.abs.to_le_bytes());
        self.bytes.extend(ttl.lat.to_le_bytes());
    }

    fn length_prefixed(&mut self, bytes: &[u8]) {
        self.length(bytes);
        self.bytes.extend_from_slice(bytes);
    }

    fn length(&mut self, bytes: &[u8]) {
        // `check` limits requests to far less than 4 GiB.
        self.bytes.extend(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    }

    /// Returns the encoded body.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.bytes[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&self.count.to_le_bytes());
        self.bytes.into()
    }
}

/// Returns the wall-clock time (ms) at which the leader admitted an entry, or 0 if the entry does not record it.
#[must_use]
pub fn admitted_at(body: &[u8]) -> u64 {
    let time = body.get(HEADER_BYTES..).and_then(|rest| rest.first_chunk());
    match (body.first(), time) {
        (Some(kind), Some(time)) if is_timed(*kind) => u64::from_le_bytes(*time),
        _ => 0,
    }
}

fn is_timed(kind: u8) -> bool {
    matches!(
        kind,
        DELETE
            | PUT_IF_ABSENT
            | EXPIRY
            | PUT_IF_NEWEST
            | PUT_AT
            | REPLACING
            | MERGING
            | MARKER
            | UNIQUE_MARKER
            | EXPIRY_RULES
    )
}

/// Returns whether an entry is a put that has a condition, without reading its rows.
#[must_use]
pub fn is_conditional_put(body: &[u8]) -> bool {
    let content = Entry::parse_header(body).map(|(entry, _)| entry.content);
    matches!(content, Ok(Content::Rows(rows)) if rows.when != PutCondition::Always)
}

/// Returns a copy of the entry without its request ID.
#[must_use]
pub fn without_request_id(body: &[u8]) -> Bytes {
    let mut body = body.to_vec();
    if let Some(id) = body.get_mut(1..17) {
        id.fill(0);
    }
    body.into()
}

const TRUNCATED: Malformed = Malformed("shorter than its declared length");

/// The place of an item in a body, from which an iterator can continue without reading the earlier items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Bookmark {
    at: usize,
    remaining: u32,
}

/// A parsed entry body whose lengths have been validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry<'a> {
    session: u64,
    seq: u64,
    bytes: usize,
    indexes: usize,
    content: Content<'a>,
}

/// The content of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content<'a> {
    /// Stores rows.
    Rows(Rows<'a>),
    /// Deletes rows.
    Deletes(Deletes<'a>),
    /// Removes expired rows.
    Expiry(Expiry<'a>),
    /// Sets the rules by which rows count as removed.
    ExpiryRules(LoggedRules<'a>),
    /// Marks a change of the leader or of the primary cluster. It changes no rows.
    Marker(MarkerEntry),
}

/// An iterator over the key ranges of an expiry entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry<'a> {
    cursor: Cursor<'a>,
    /// The wall-clock time of admission, in milliseconds.
    pub now: u64,
}

/// A key range of an index from which expired rows are removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpiryRange {
    /// The index.
    pub index: u16,
    /// The range of key hashes.
    pub keys: RangeInclusive<u64>,
    /// The time to live.
    pub ttl: Retention,
}

/// An iterator over the rows of a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rows<'a> {
    cursor: Cursor<'a>,
    checksummed: bool,
    when: PutCondition,
    terms: Option<ReplaceTerms<'a>>,
    merge: Option<MergeTerms<'a>>,
}

/// The condition under which a put stores its rows. The `u64` is the wall-clock time of admission, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutCondition {
    /// All rows are stored unconditionally.
    Always,
    /// Each row is stored if it is absent.
    Absent(u64),
    /// All rows are stored if the newest row of the first key is the expected one.
    Newest(u64, Expected),
}

/// The newest row that a key must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expected {
    /// The key must have no rows.
    Nothing,
    /// The newest row must have this timestamp and this value [`hash`].
    Row {
        /// The timestamp of the row.
        ts: u64,
        /// The hash of the row's value.
        hash: u64,
    },
}

/// An iterator over the items of a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deletes<'a> {
    cursor: Cursor<'a>,
    plain: bool,
    /// The wall-clock time of admission in milliseconds, or 0 if unknown.
    pub now: u64,
    /// Whether the rows are removed from all indexes.
    pub everywhere: bool,
    /// Whether a row is identified in the other indexes by its value, as opposed to the position of its value. Rows in
    /// runs have no such position.
    pub by_value: bool,
}

/// One item of a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Delete<'a> {
    /// The index.
    pub index: usize,
    /// The rows to delete.
    pub which: RowSelector<'a>,
    /// The index's TTL as the leader knew it. Expired rows are not matched.
    pub ttl: Retention,
}

/// The rows of an index that a deletion selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowSelector<'a> {
    /// All rows of a key.
    Key(&'a [u8]),
    /// The rows in a time range.
    Times {
        /// The key, or `None` for all keys.
        key: Option<&'a [u8]>,
        /// The newest timestamp to delete, inclusive.
        newest: u64,
        /// The exclusive lower bound, or `None` for no lower bound.
        oldest: Option<u64>,
    },
    /// The rows with a given key, timestamp and value.
    Row {
        /// The key.
        key: &'a [u8],
        /// The timestamp, or `None` for any.
        ts: Option<u64>,
        /// The [`hash`] of the value.
        hash: u64,
    },
    /// No rows. The item only records the TTL of an index from which other items remove rows.
    Nothing,
}

impl<'a> RowSelector<'a> {
    /// All rows of all keys.
    pub const ALL: Self = Self::Times { key: None, newest: u64::MAX, oldest: None };

    /// Returns the key, if the selector is limited to one.
    #[must_use]
    pub fn key(&self) -> Option<&'a [u8]> {
        match self {
            Self::Key(key) | Self::Row { key, .. } => Some(key),
            Self::Nothing => None,
            Self::Times { key, .. } => *key,
        }
    }
}

/// The hash that identifies a value in a deletion.
#[must_use]
pub fn hash(value: &[u8]) -> u64 {
    murmur64(value, 0x0076_a1ce)
}

/// An iterator over the dimensions of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dimensions<'a>(Cursor<'a>);

/// A row of a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row<'a> {
    /// The row's keys in the indexes.
    pub dimensions: Dimensions<'a>,
    /// The encoded value.
    pub value: &'a [u8],
    /// The byte offset of the value's length field within the body.
    pub value_offset: usize,
    /// Whether the checksum of the value follows the length.
    pub checksummed: bool,
    /// The TTL of the first dimension's index, if the put is conditional or replaces rows.
    pub ttl: Option<Retention>,
}

/// The key of a row in one index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dimension<'a> {
    /// The number of the index.
    pub index: usize,
    /// The row's timestamp in this index.
    pub ts: u64,
    /// The row's key in this index.
    pub key: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses a body.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have a kind that this version does not know.
    pub fn parse(body: &'a [u8]) -> Result<Self, Malformed> {
        let (entry, items) = Self::parse_header(body)?;
        entry.validate(items)
    }

    /// Parses a body that [`parse`](Self::parse) has accepted, and for which it has found this many
    /// [`indexes`](Self::indexes). The time does not depend on the size of the body.
    pub(crate) fn parse_again(body: &'a [u8], indexes: usize) -> Result<Self, Malformed> {
        Self::parse_header(body).map(|(entry, _)| Self { indexes, ..entry })
    }

    /// Returns an entry whose items have not been read, and a cursor with their declared number.
    fn parse_header(body: &'a [u8]) -> Result<(Self, Cursor<'a>), Malformed> {
        let mut cursor = Cursor { body, at: 0, remaining: 0 };
        let [kind] = cursor.array().ok_or(TRUNCATED)?;
        let session = cursor.u64().ok_or(TRUNCATED)?;
        let seq = cursor.u64().ok_or(TRUNCATED)?;
        cursor.remaining = cursor.u32().ok_or(TRUNCATED)?;
        let plain = matches!(kind, PLAIN_PUT | PLAIN_DELETE);
        let content = match kind {
            PUT | PLAIN_PUT => Content::Rows(Rows::new(cursor, !plain, PutCondition::Always)),
            PUT_AT => {
                cursor.u64().ok_or(TRUNCATED)?;
                Content::Rows(Rows::new(cursor, true, PutCondition::Always))
            }
            PUT_IF_ABSENT => {
                let now = cursor.u64().ok_or(TRUNCATED)?;
                Content::Rows(Rows::new(cursor, true, PutCondition::Absent(now)))
            }
            PUT_IF_NEWEST => {
                let now = cursor.u64().ok_or(TRUNCATED)?;
                let [some] = cursor.array().ok_or(TRUNCATED)?;
                let (ts, hash) = (cursor.u64().ok_or(TRUNCATED)?, cursor.u64().ok_or(TRUNCATED)?);
                let expected = match some {
                    0 => Expected::Nothing,
                    _ => Expected::Row { ts, hash },
                };
                Content::Rows(Rows::new(cursor, true, PutCondition::Newest(now, expected)))
            }
            REPLACING => Content::Rows(replacing::parse(cursor).ok_or(TRUNCATED)?),
            MERGING => Content::Rows(merging::parse(cursor).ok_or(TRUNCATED)?),
            DELETE | PLAIN_DELETE => {
                let (mut now, mut scope) = (0, 0);
                if !plain {
                    now = cursor.u64().ok_or(TRUNCATED)?;
                    [scope] = cursor.array().ok_or(TRUNCATED)?;
                }
                let by_value = scope == EVERYWHERE_BY_VALUE;
                let everywhere = scope == 1 || by_value;
                Content::Deletes(Deletes { cursor, plain, now, everywhere, by_value })
            }
            EXPIRY => {
                let now = cursor.u64().ok_or(TRUNCATED)?;
                Content::Expiry(Expiry { cursor, now })
            }
            EXPIRY_RULES => {
                cursor.u64().ok_or(TRUNCATED)?;
                Content::ExpiryRules(LoggedRules(cursor))
            }
            MARKER | UNIQUE_MARKER => {
                cursor.u64().ok_or(TRUNCATED)?;
                let fields = cursor.array().ok_or(TRUNCATED)?;
                let nonce = if kind == MARKER { 0 } else { cursor.u64().ok_or(TRUNCATED)? };
                let marker = MarkerEntry::decode(fields, nonce.try_into().ok());
                Content::Marker(marker.ok_or(Malformed("the marker is invalid"))?)
            }
            _ => return Err(Malformed("of a kind that this version does not know")),
        };
        Ok((Self { session, seq, bytes: body.len(), indexes: 0, content }, cursor))
    }

    /// Reads all items, checks them against the header, and records the indexes that they refer to.
    fn validate(self, cursor: Cursor<'a>) -> Result<Self, Malformed> {
        let (mut count, mut indexes) = (0, 0);
        let rest = match self.content {
            Content::Rows(mut rows) => {
                for row in rows.by_ref() {
                    count += 1;
                    indexes = row.dimensions.fold(indexes, |limit, d| limit.max(d.index + 1));
                }
                rows.cursor
            }
            Content::Deletes(mut deletes) => {
                for delete in deletes.by_ref() {
                    count += 1;
                    indexes = indexes.max(delete.index + 1);
                }
                deletes.cursor
            }
            Content::Expiry(mut expiry) => {
                for part in expiry.by_ref() {
                    count += 1;
                    indexes = indexes.max(usize::from(part.index) + 1);
                }
                expiry.cursor
            }
            Content::ExpiryRules(mut rules) => {
                for (index, _) in rules.by_ref() {
                    count += 1;
                    indexes = indexes.max(index + 1);
                }
                rules.0
            }
            Content::Marker(_) => cursor,
        };
        if count != cursor.remaining {
            return Err(TRUNCATED);
        }
        if indexes > limits::INDEXES {
            return Err(Malformed("of an index that no table can have"));
        }
        if rest.at != self.bytes {
            return Err(Malformed("longer than its declared length"));
        }
        Ok(Self { indexes, ..self })
    }

    /// Returns the session of the request, or 0 if it has none.
    #[must_use]
    pub fn session(&self) -> u64 {
        self.session
    }

    /// Returns the sequence number of the request within its session.
    #[must_use]
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Returns the length of the body.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns one more than the highest index number that the entry refers to.
    #[must_use]
    pub fn indexes(&self) -> usize {
        self.indexes
    }

    /// The content.
    #[must_use]
    pub fn content(&self) -> Content<'a> {
        self.content
    }
}

impl<'a> Rows<'a> {
    fn new(cursor: Cursor<'a>, summed: bool, when: PutCondition) -> Self {
        Self { cursor, checksummed: summed, when, terms: None, merge: None }
    }

    /// Returns the condition under which the rows are stored.
    #[must_use]
    pub fn when(&self) -> PutCondition {
        self.when
    }

    /// Returns the place of the next row.
    pub(crate) fn bookmark(&self) -> Bookmark {
        self.cursor.bookmark()
    }

    /// Continues at a bookmark of the same entry, if there is one.
    pub(crate) fn resume(self, bookmark: Option<Bookmark>) -> Self {
        Self { cursor: self.cursor.resume(bookmark), ..self }
    }
}

impl Deletes<'_> {
    /// Returns the place of the next item.
    pub(crate) fn bookmark(&self) -> Bookmark {
        self.cursor.bookmark()
    }

    /// Continues at a bookmark of the same entry, if there is one.
    pub(crate) fn resume(self, bookmark: Option<Bookmark>) -> Self {
        Self { cursor: self.cursor.resume(bookmark), ..self }
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let mut cursor = self.cursor.item()?;
        let has_ttl = self.terms.is_none() && self.when != PutCondition::Always;
        let mut ttl = if has_ttl { Some(cursor.ttl()?) } else { None };
        let count = cursor.u16()?;
        let dimensions = Cursor { remaining: count.into(), ..cursor };
        for _ in 0..dimensions.remaining {
            cursor.dimension()?;
        }
        let position = cursor.at;
        let len = cursor.u32()? as usize;
        if self.checksummed {
            cursor.u32()?;
        }
        let value = cursor.take(len)?;
        self.cursor = cursor;
        let dimensions = Dimensions(dimensions);
        if let Some(terms) = &self.terms {
            ttl = dimensions.clone().next().and_then(|first| terms.ttls().nth(first.index));
        }
        Some(Row { dimensions, value, value_offset: position, checksummed: self.checksummed, ttl })
    }
}

impl<'a> Iterator for Dimensions<'a> {
    type Item = Dimension<'a>;

    fn next(&mut self) -> Option<Dimension<'a>> {
        let mut cursor = self.0.item()?;
        let dimension = cursor.dimension()?;
        self.0 = cursor;
        Some(dimension)
    }
}

impl Iterator for Expiry<'_> {
    type Item = ExpiryRange;

    fn next(&mut self) -> Option<ExpiryRange> {
        let mut cursor = self.cursor.item()?;
        let index = cursor.u16()?;
        let (from, to) = (cursor.u64()?, cursor.u64()?);
        let part = ExpiryRange { index, keys: from..=to, ttl: cursor.ttl()? };
        self.cursor = cursor;
        Some(part)
    }
}

impl<'a> Iterator for Deletes<'a> {
    type Item = Delete<'a>;

    fn next(&mut self) -> Option<Delete<'a>> {
        let mut cursor = self.cursor.item()?;
        let [what] = if self.plain { [SELECT_KEY] } else { cursor.array()? };
        let index = usize::from(cursor.u16()?);
        let key = cursor.length_prefixed()?;
        let (mut a, mut b, mut ttl) = (0, 0, Retention::default());
        if !self.plain {
            (a, b) = (cursor.u64()?, cursor.u64()?);
            ttl = cursor.ttl()?;
        }
        let oldest = (b != NO_TIMESTAMP).then_some(b);
        let which = match what {
            SELECT_KEY => RowSelector::Key(key),
            SELECT_TIMES => RowSelector::Times { key: Some(key), newest: a, oldest },
            SELECT_ALL_TIMES => RowSelector::Times { key: None, newest: a, oldest },
            SELECT_ROW => RowSelector::Row { key, ts: (a != NO_TIMESTAMP).then_some(a), hash: b },
            SELECT_NOTHING => RowSelector::Nothing,
            _ => return None,
        };
        self.cursor = cursor;
        Some(Delete { index, which, ttl })
    }
}

/// A read position in the body, with the number of remaining items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Cursor<'a> {
    body: &'a [u8],
    at: usize,
    remaining: u32,
}

impl<'a> Cursor<'a> {
    /// Returns a copy of the cursor for reading the next item, or `None` if no items remain.
    fn item(&self) -> Option<Self> {
        #[cfg(test)]
        crate::tests::ITEMS_READ.with(|count| count.set(count.get() + 1));
        Some(Self { remaining: self.remaining.checked_sub(1)?, ..*self })
    }

    fn bookmark(&self) -> Bookmark {
        Bookmark { at: self.at, remaining: self.remaining }
    }

    fn resume(self, bookmark: Option<Bookmark>) -> Self {
        bookmark.map_or(self, |Bookmark { at, remaining }| Self { at, remaining, ..self })
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let end = self.at.checked_add(len)?;
        let bytes = self.body.get(self.at..end)?;
        self.at = end;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    fn ttl(&mut self) -> Option<Retention> {
        let [unit_and_kind] = self.array()?;
        let unit = match unit_and_kind >> 4 {
            0 => TimeUnit::Milliseconds,
            1 => TimeUnit::Seconds,
            2 => TimeUnit::Microseconds,
            3 => TimeUnit::Nanoseconds,
            _ => return None,
        };
        let kind = match unit_and_kind & 0xf {
            0 => TtlKind::Absolute,
            1 => TtlKind::Latest,
            2 => TtlKind::AbsAndLat,
            3 => TtlKind::AbsOrLat,
            _ => return None,
        };
        Some(Retention { ttl: Ttl { kind, abs: self.u64()?, lat: self.u64()? }, unit })
    }

    fn dimension(&mut self) -> Option<Dimension<'a>> {
        let index = usize::from(self.u16()?);
        let ts = self.u64()?;
        Some(Dimension { index, ts, key: self.length_prefixed()? })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Owned = Vec<(Vec<(u16, u64, Vec<u8>)>, Vec<u8>)>;

    fn rows() -> impl Strategy<Value = Owned> {
        let bytes = |limit| prop::collection::vec(any::<u8>(), 0..limit);
        let index = 0..u16::try_from(limits::INDEXES).unwrap();
        let dimensions = prop::collection::vec((index, any::<u64>(), bytes(20)), 0..4);
        prop::collection::vec((dimensions, bytes(60)), 0..5)
    }

    fn write(rows: &Owned) -> Bytes {
        let mut writer = Writer::put(7, 9, 100);
        for (dimensions, value) in rows {
            writer.row(u16::try_from(dimensions.len()).unwrap(), &Ttl::default().into());
            for (index, ts, key) in dimensions {
                writer.dimension(*index, *ts, key);
            }
            writer.value(value);
        }
        writer.finish()
    }

    fn read(body: &[u8]) -> Owned {
        let entry = Entry::parse(body).unwrap();
        assert_eq!((entry.session(), entry.seq()), (7, 9));
        let Content::Rows(rows) = entry.content() else { panic!("not a put") };
        rows.map(|row| {
            let len = u32::from_le_bytes(
                body[row.value_offset..row.value_offset + 4].try_into().unwrap(),
            ) as usize;
            assert_eq!(row.value, &body[row.value_offset + VALUE_HEADER..][..len]);
            let crc =
                body[row.value_offset + 4..row.value_offset + VALUE_HEADER].try_into().unwrap();
            assert_eq!(u32::from_le_bytes(crc), crc32c::crc32c(row.value));
            let dimensions =
                row.dimensions.map(|d| (u16::try_from(d.index).unwrap(), d.ts, d.key.to_vec()));
            (dimensions.collect(), row.value.to_vec())
        })
        .collect()
    }

    #[test]
    fn entries_record_their_admission_time() {
        let row = |mut writer: Writer| {
            writer.row(0, &Ttl::default().into());
            writer.value(b"v");
            writer.finish()
        };
        for (writer, now) in [
            (Writer::put(1, 2, 0), 0),
            (Writer::put_at(1, 2, 0, 77), 77),
            (Writer::put_if_absent(1, 2, 0, 78), 78),
            (Writer::put_if_newest(1, 2, 0, 79, &Expected::Nothing), 79),
        ] {
            let body = row(writer);
            let entry = Entry::parse(&body).unwrap();
            assert_eq!(admitted_at(&body), now);
            let Content::Rows(mut rows) = entry.content() else { panic!("not a put") };
            assert_eq!(rows.next().map(|row| row.value), Some(&b"v"[..]));
        }
        let (deletion, expiry) = (Writer::delete(1, 2, 80, true), Writer::expiry(81));
        assert_eq!(admitted_at(&deletion.finish()), 80);
        assert_eq!(admitted_at(&expiry.finish()), 81);
    }

    #[test]
    fn index_number_above_the_limit_is_rejected() {
        let limit = u16::try_from(limits::INDEXES).unwrap();
        let named = |index| write(&vec![(vec![(0, 1, vec![1]), (index, 1, vec![1])], vec![])]);
        assert_eq!(Entry::parse(&named(limit - 1)).unwrap().indexes(), limits::INDEXES);
        assert!(Entry::parse(&named(limit)).is_err());
    }

    proptest! {
        #[test]
        fn rows_round_trip(rows in rows()) {
            prop_assert_eq!(read(&write(&rows)), rows);
        }

        #[test]
        fn truncated_or_extended_body_is_rejected(rows in rows(), cut in any::<prop::sample::Index>()) {
            let body = write(&rows);
            prop_assert!(Entry::parse(&body[..cut.index(body.len())]).is_err());
            prop_assert!(Entry::parse(&[&body[..], b"x"].concat()).is_err());
        }

        #[test]
        fn foreign_bytes_do_not_panic(kind in 0u8..12, bytes in prop::collection::vec(any::<u8>(), 0..120), count in 0u32..5) {
            let _ = Entry::parse(&bytes);
            let shaped = [&[kind][..], &[1; 16], &count.to_le_bytes(), &bytes].concat();
            if let Ok(entry) = Entry::parse(&shaped) {
                match entry.content() {
                    Content::Rows(rows) => rows.for_each(|r| r.dimensions.for_each(drop)),
                    Content::Deletes(deletes) => deletes.for_each(drop),
                    Content::Expiry(expiry) => expiry.for_each(drop),
                    Content::ExpiryRules(rules) => drop(rules.by_index()),
                    Content::Marker(marker) => prop_assert_ne!(marker.offset.0, 0),
                }
            }
        }
    }

    #[test]
    fn deletions_round_trip() {
        let mut writer = Writer::delete(1, 2, 99, true);
        let ttl = Retention {
            ttl: Ttl { kind: TtlKind::AbsOrLat, abs: 7, lat: 8 },
            unit: TimeUnit::Seconds,
        };
        let some = [
            (0, RowSelector::Key(b"a"), Retention::default()),
            (3, RowSelector::Times { key: Some(b""), newest: 9, oldest: Some(4) }, ttl),
            (2, RowSelector::Times { key: None, newest: u64::MAX, oldest: None }, ttl),
            (1, RowSelector::Row { key: b"b", ts: Some(5), hash: hash(b"value") }, ttl),
            (4, RowSelector::Nothing, ttl),
        ];
        some.iter().for_each(|(index, which, ttl)| writer.deletion(*index, *which, ttl));
        let body = writer.finish();
        let Content::Deletes(deletes) = Entry::parse(&body).unwrap().content() else {
            panic!("not a deletion")
        };
        assert_eq!((deletes.now, deletes.everywhere), (99, true));
        let of = |(index, which, ttl): (u16, _, _)| Delete { index: index.into(), which, ttl };
        assert!(deletes.eq(some.map(of)));
    }

    #[test]
    fn entries_of_earlier_versions_are_read() {
        let put = [
            &[1][..],
            &[0; 16],
            &1u32.to_le_bytes(),
            &[1, 0, 0, 0],
            &5u64.to_le_bytes(),
            &[1, 0, 0, 0, b'k', 1, 0, 0, 0, b'v'],
        ]
        .concat();
        let Content::Rows(mut rows) = Entry::parse(&put).unwrap().content() else {
            panic!("not a put")
        };
        let row = rows.next().unwrap();
        assert_eq!(
            (row.value, row.checksummed, &put[row.value_offset..]),
            (&b"v"[..], false, &[1, 0, 0, 0, b'v'][..])
        );
        let delete = [&[2][..], &[0; 16], &1u32.to_le_bytes(), &[3, 0, 1, 0, 0, 0, b'k']].concat();
        let Content::Deletes(mut deletes) = Entry::parse(&delete).unwrap().content() else {
            panic!("not a deletion")
        };
        let found = deletes.next().unwrap();
        assert_eq!(
            (found.index, found.which, deletes.everywhere),
            (3, RowSelector::Key(b"k"), false)
        );
    }

    #[test]
    fn unknown_kind_is_reported() {
        let mut body = write(&vec![]).to_vec();
        body[0] = MERGING + 1;
        assert_eq!(
            Entry::parse(&body),
            Err(Malformed("of a kind that this version does not know"))
        );
    }
}
