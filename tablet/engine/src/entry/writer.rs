//! Encodes the body of an entry.

use bytes::Bytes;
use stela_types::schema::{TimeUnit, TtlKind};
use stela_types::time_unit::Retention;

use super::markers::MarkerEntry;
use super::{
    COUNTED_MARKER, DELETE, EVERYWHERE_BY_VALUE, EXPIRY, Expected, ExpiryRange, HEADER_BYTES,
    MARKER, NO_TIMESTAMP, PLAIN_DELETE, PLAIN_PUT, PUT, PUT_AT, PUT_IF_ABSENT, PUT_IF_NEWEST,
    RowSelector, SELECT_ALL_TIMES, SELECT_KEY, SELECT_NOTHING, SELECT_ROW, SELECT_TIMES,
    UNIQUE_MARKER,
};

/// Encodes the body of an entry.
pub struct Writer {
    pub(super) bytes: Vec<u8>,
    /// The number of items added so far.
    pub(super) count: u32,
    pub(super) kind: u8,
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
        writer.bytes.extend_from_slice(&now.to_le_bytes());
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
        writer.bytes.extend_from_slice(&now.to_le_bytes());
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
        writer.bytes.extend_from_slice(&now.to_le_bytes());

        let (has_row, ts, hash) = match expected {
            Expected::Nothing => (0, 0, 0),
            Expected::Row { ts, hash } => (1, *ts, *hash),
        };
        writer.bytes.push(has_row);
        writer.bytes.extend_from_slice(&ts.to_le_bytes());
        writer.bytes.extend_from_slice(&hash.to_le_bytes());
        writer
    }

    /// Starts a deletion at the wall-clock time `now` (ms). With `everywhere`, rows are removed from all indexes.
    #[must_use]
    pub fn delete(session: u64, seq: u64, now: u64, everywhere: bool) -> Self {
        let mut writer = Self::new(DELETE, session, seq, 0);
        writer.bytes.extend_from_slice(&now.to_le_bytes());
        writer.bytes.push(everywhere.into());
        writer
    }

    /// Starts a deletion from all indexes that identifies rows [by value](super::Deletes::by_value).
    #[must_use]
    pub fn delete_by_value(session: u64, seq: u64, now: u64) -> Self {
        let mut writer = Self::new(DELETE, session, seq, 0);
        writer.bytes.extend_from_slice(&now.to_le_bytes());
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
        writer.bytes.extend_from_slice(&now.to_le_bytes());
        writer
    }

    /// Creates a marker at the wall-clock time `now` (ms). Requires format level 4, or 5 with a nonce.
    #[must_use]
    pub fn marker(now: u64, marker: &MarkerEntry) -> Self {
        let kind = match (marker.marker.nonce, marker.uncleans) {
            (None, None) => MARKER,
            (Some(_), None) => UNIQUE_MARKER,
            (_, Some(_)) => COUNTED_MARKER,
        };
        let mut writer = Self::new(kind, 0, 0, 0);
        writer.bytes.extend_from_slice(&now.to_le_bytes());
        marker.encode(&mut writer.bytes);
        writer
    }

    /// Writes the header, whose item count stays 0 until `finish` fills it in. `session` and `seq` identify the
    /// client's request, and are 0 if there is none. `capacity` is the expected size after the header.
    pub(super) fn new(kind: u8, session: u64, seq: u64, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + capacity);
        bytes.push(kind);
        bytes.extend_from_slice(&session.to_le_bytes());
        bytes.extend_from_slice(&seq.to_le_bytes());
        bytes.extend_from_slice(&0u32.to_le_bytes());
        Self { bytes, count: 0, kind }
    }

    /// Starts a row. The caller must then call [`dimension`](Self::dimension) `dimensions` times, and
    /// [`value`](Self::value) once. `ttl` belongs to the index of the first dimension.
    pub fn row(&mut self, dimensions: u16, ttl: &Retention) {
        self.count += 1;
        if matches!(self.kind, PUT_IF_ABSENT | PUT_IF_NEWEST) {
            self.ttl(ttl);
        }
        self.bytes.extend_from_slice(&dimensions.to_le_bytes());
    }

    /// Adds a dimension. A key is at most [`limits::KEY`](stela_types::schema::limits::KEY) long.
    pub fn dimension(&mut self, index: u16, ts: u64, key: &[u8]) {
        self.bytes.extend_from_slice(&index.to_le_bytes());
        self.bytes.extend_from_slice(&ts.to_le_bytes());
        self.length_prefixed(key);
    }

    /// Adds the value of the row.
    pub fn value(&mut self, value: &[u8]) {
        self.length(value);
        if self.kind != PLAIN_PUT {
            self.bytes.extend_from_slice(&stela_storage::log::checksum(value).to_le_bytes());
        }
        self.bytes.extend_from_slice(value);
    }

    /// Adds a selection of rows to delete. The format of earlier versions always deletes the entire key.
    pub fn deletion(&mut self, index: u16, selector: RowSelector<'_>, ttl: &Retention) {
        debug_assert!(matches!(self.kind, DELETE | PLAIN_DELETE), "the entry must be a deletion");

        self.count += 1;
        let (tag, key, first_operand, second_operand) = match selector {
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
            self.bytes.extend_from_slice(&index.to_le_bytes());
            return self.length_prefixed(key);
        }

        self.bytes.push(tag);
        self.bytes.extend_from_slice(&index.to_le_bytes());
        self.length_prefixed(key);
        self.bytes.extend_from_slice(&first_operand.to_le_bytes());
        self.bytes.extend_from_slice(&second_operand.to_le_bytes());
        self.ttl(ttl);
    }

    /// Adds a key range from which expired rows are removed.
    pub fn expiry_range(&mut self, range: &ExpiryRange) {
        debug_assert_eq!(self.kind, EXPIRY, "the entry must be an expiry entry");

        self.count += 1;
        self.bytes.extend_from_slice(&range.index.to_le_bytes());
        self.bytes.extend_from_slice(&range.keys.start().to_le_bytes());
        self.bytes.extend_from_slice(&range.keys.end().to_le_bytes());
        self.ttl(&range.ttl);
    }

    /// Writes a TTL, whose first byte has the time unit in its high half and the kind in its low half.
    pub(super) fn ttl(&mut self, Retention { ttl, unit }: &Retention) {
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
        self.bytes.extend_from_slice(&ttl.abs.to_le_bytes());
        self.bytes.extend_from_slice(&ttl.lat.to_le_bytes());
    }

    pub(super) fn length_prefixed(&mut self, bytes: &[u8]) {
        self.length(bytes);
        self.bytes.extend_from_slice(bytes);
    }

    fn length(&mut self, bytes: &[u8]) {
        // Validation limits requests to far less than 4 GiB.
        self.bytes.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    }

    /// Returns the encoded body.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        // The item count is the last field of the header.
        self.bytes[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&self.count.to_le_bytes());
        self.bytes.into()
    }
}
