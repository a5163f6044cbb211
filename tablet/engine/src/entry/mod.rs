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
//! marker of replication between clusters (kinds 10, 12 and 16): see `markers`
//! expiry rules (kind 11): see `rules`
//! put of points (kind 13): see `merging`
//! split of the partition (kind 14): see `split`
//! put if absent (kind 15): as kind 5, but rows are equal whatever number of trailing nulls they have
//! put (kind 1): as kind 3, without checksums. delete (kind 2), an item is: index u16, key length u32, key
//! ```
//!
//! Integers are little endian. Kinds 1 and 2 come from earlier versions and can still be read.
//! A *dimension* is the key and the timestamp of a row in one index. `now` is the leader's wall-clock time in ms. In a
//! deletion, `a` and `b` are the newest and the oldest bound of a time range, or the timestamp and the hash of a row.
//!
//! [`writer`] encodes a body, and [`Entry::parse`] reads it with a [`cursor`]. Its content is described by [`put`]
//! (with [`replacing`] and [`merging`]), [`delete`], [`expiry`], [`rules`], [`split`] or [`markers`].
//!
//! **Invariants**
//! * From format level 2, every entry records when its leader accepted it, which enables point-in-time restore.
//! * Each dimension contains its timestamp, so a put can be applied without a schema and without decoding rows.
//! * Deletions and conditional puts record the leader's wall-clock time and the TTL, so that every replica matches the
//!   same rows.
//! * Only entries make rows expire, so that every replica removes the same rows. From format level 5 they set rules for
//!   entire indexes, and before that each covers a range of key hashes.
//! * A value keeps the checksum from the leader that accepted it. The tablet that serves a read verifies it.
//! * [`Entry::parse`] validates every length once, so reading the result cannot fail. No input causes a panic.
//! * An index entry needs only the position of a value's length field ([`Row::value_offset`]) to read the value.

mod cursor;
mod delete;
mod expiry;
pub mod markers;
mod merging;
mod put;
mod replacing;
mod rules;
mod split;
mod writer;

use bytes::Bytes;
use stela_types::route::murmur64;
use stela_types::schema::limits;

use self::cursor::Cursor;
use self::markers::MarkerEntry;

pub(crate) use self::cursor::Bookmark;
pub use self::delete::{Delete, Deletes, RowSelector};
pub use self::expiry::{Expiry, ExpiryRange};
pub use self::merging::MergeTerms;
pub use self::put::{Dimension, Dimensions, Expected, PutCondition, Row, Rows};
pub use self::replacing::ReplaceTerms;
pub use self::rules::LoggedRules;
pub use self::split::{SplitEntry, is_split};
pub use self::writer::Writer;

// The kinds of entries. The plain kinds are those of earlier versions.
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
const SPLIT: u8 = 14;
const PUT_IF_CONTENT_ABSENT: u8 = 15;
const COUNTED_MARKER: u8 = 16;
const HEADER_BYTES: usize = 1 + 8 + 8 + 4;
/// The bytes of the header that hold the session and the sequence number.
const REQUEST_ID_RANGE: std::ops::Range<usize> = 1..17;

/// The value of `everywhere` in a deletion from all indexes below format level 4.
const EVERYWHERE_BY_POSITION: u8 = 1;
/// The value of `everywhere` in a deletion from format level 4.
const EVERYWHERE_BY_VALUE: u8 = 2;

// The values of `what` in a deletion. `SELECT_TIMES` is a time range of one key, and `SELECT_ALL_TIMES` of all keys.
const SELECT_KEY: u8 = 0;
const SELECT_TIMES: u8 = 1;
const SELECT_ALL_TIMES: u8 = 2;
const SELECT_ROW: u8 = 3;
const SELECT_NOTHING: u8 = 4;
/// Encodes an absent timestamp. No timestamp column can have this value.
const NO_TIMESTAMP: u64 = u64::MAX;

/// The error for bytes that are not a valid entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed entry: {0}")]
pub struct Malformed(pub &'static str);

/// Returns the wall-clock time (ms) at which the leader accepted an entry, or 0 if the entry does not record it.
#[must_use]
pub fn accepted_at(body: &[u8]) -> u64 {
    let time = body.get(HEADER_BYTES..).and_then(|rest| rest.first_chunk());
    match (body.first(), time) {
        (Some(kind), Some(time)) if is_timed(*kind) => u64::from_le_bytes(*time),
        _ => 0,
    }
}

/// Returns whether entries of this kind have the leader's wall-clock time right after their header.
fn is_timed(kind: u8) -> bool {
    matches!(
        kind,
        DELETE
            | PUT_IF_ABSENT
            | PUT_IF_CONTENT_ABSENT
            | EXPIRY
            | PUT_IF_NEWEST
            | PUT_AT
            | REPLACING
            | MERGING
            | MARKER
            | UNIQUE_MARKER
            | COUNTED_MARKER
            | EXPIRY_RULES
            | SPLIT
    )
}

/// Returns whether an entry is a put that has a condition, without reading its rows.
#[must_use]
pub fn is_conditional_put(body: &[u8]) -> bool {
    let content = Entry::parse_header(body).map(|(entry, _)| entry.content);
    matches!(content, Ok(Content::Rows(rows)) if rows.when != PutCondition::Always)
}

/// Returns whether an entry only adds rows, so that the time to apply it depends on its size rather than on the store.
#[must_use]
pub fn only_adds_rows(body: &[u8]) -> bool {
    matches!(body.first().copied(), Some(PLAIN_PUT | PUT | PUT_AT))
}

/// Makes a put-if-absent ignore the trailing nulls of rows. Any other entry is unchanged.
pub(crate) fn with_content_comparison(body: Bytes) -> Bytes {
    if body.first() != Some(&PUT_IF_ABSENT) {
        return body;
    }
    let mut body = Vec::from(body);
    body[0] = PUT_IF_CONTENT_ABSENT;
    body.into()
}

/// Returns a copy of the entry without its request ID.
#[must_use]
pub fn without_request_id(body: &[u8]) -> Bytes {
    let mut body = body.to_vec();
    if let Some(id) = body.get_mut(REQUEST_ID_RANGE) {
        id.fill(0);
    }
    body.into()
}

const TRUNCATED: Malformed = Malformed("shorter than its declared length");

/// A parsed entry body whose lengths have been validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry<'a> {
    session: u64,
    seq: u64,
    accepted_at: u64,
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
    /// Removes the keys that a split has given to a child.
    Split(SplitEntry),
}

/// The hash that identifies a value in a deletion.
#[must_use]
pub fn hash(value: &[u8]) -> u64 {
    murmur64(value, 0x0076_a1ce)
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
        let mut cursor = Cursor { body, position: 0, remaining: 0 };
        let [kind] = cursor.array().ok_or(TRUNCATED)?;
        let session = cursor.u64().ok_or(TRUNCATED)?;
        let seq = cursor.u64().ok_or(TRUNCATED)?;
        cursor.remaining = cursor.u32().ok_or(TRUNCATED)?;

        let plain = matches!(kind, PLAIN_PUT | PLAIN_DELETE);
        let checksummed = !plain;

        // Kinds that do not need `now` to be applied skip over it.
        let content = match kind {
            PUT | PLAIN_PUT => Content::Rows(Rows::new(cursor, checksummed, PutCondition::Always)),
            PUT_AT => {
                cursor.u64().ok_or(TRUNCATED)?;
                Content::Rows(Rows::new(cursor, checksummed, PutCondition::Always))
            }
            PUT_IF_ABSENT | PUT_IF_CONTENT_ABSENT => {
                let now = cursor.u64().ok_or(TRUNCATED)?;
                Content::Rows(Rows::new(cursor, checksummed, PutCondition::Absent(now)))
            }
            PUT_IF_NEWEST => {
                let now = cursor.u64().ok_or(TRUNCATED)?;
                let [has_row] = cursor.array().ok_or(TRUNCATED)?;
                let ts = cursor.u64().ok_or(TRUNCATED)?;
                let hash = cursor.u64().ok_or(TRUNCATED)?;
                let expected = match has_row {
                    0 => Expected::Nothing,
                    _ => Expected::Row { ts, hash },
                };
                Content::Rows(Rows::new(cursor, checksummed, PutCondition::Newest(now, expected)))
            }
            REPLACING => Content::Rows(replacing::parse(cursor).ok_or(TRUNCATED)?),
            MERGING => Content::Rows(merging::parse(cursor).ok_or(TRUNCATED)?),
            DELETE | PLAIN_DELETE => {
                let mut now = 0;
                let mut scope = 0;
                if !plain {
                    now = cursor.u64().ok_or(TRUNCATED)?;
                    [scope] = cursor.array().ok_or(TRUNCATED)?;
                }
                let by_value = scope == EVERYWHERE_BY_VALUE;
                let everywhere = scope == EVERYWHERE_BY_POSITION || by_value;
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
            MARKER | UNIQUE_MARKER | COUNTED_MARKER => {
                cursor.u64().ok_or(TRUNCATED)?;
                let fields = cursor.array().ok_or(TRUNCATED)?;
                let nonce = if kind == MARKER { 0 } else { cursor.u64().ok_or(TRUNCATED)? };
                let marker = MarkerEntry::decode(fields, nonce.try_into().ok());
                let mut marker = marker.ok_or(Malformed("the marker is invalid"))?;
                if kind == COUNTED_MARKER {
                    marker.uncleans = Some(cursor.u64().ok_or(TRUNCATED)?);
                }
                Content::Marker(marker)
            }
            SPLIT => {
                cursor.u64().ok_or(TRUNCATED)?;
                let split = SplitEntry::decode(&mut cursor);
                Content::Split(split.ok_or(Malformed("the split is invalid"))?)
            }
            _ => return Err(Malformed("of a kind that this version does not know")),
        };

        let accepted_at = accepted_at(body);
        Ok((Self { session, seq, accepted_at, bytes: body.len(), indexes: 0, content }, cursor))
    }

    /// Reads all items, checks them against the header, and records the indexes that they refer to.
    fn validate(self, cursor: Cursor<'a>) -> Result<Self, Malformed> {
        // An iterator ends early at a malformed item, which the count then reveals.
        let mut count = 0;
        let mut indexes = 0;
        let rest = match self.content {
            Content::Rows(mut rows) => {
                for row in rows.by_ref() {
                    count += 1;
                    indexes = row
                        .dimensions
                        .fold(indexes, |limit, dimension| limit.max(dimension.index + 1));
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
                for range in expiry.by_ref() {
                    count += 1;
                    indexes = indexes.max(usize::from(range.index) + 1);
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
            Content::Marker(_) | Content::Split(_) => cursor,
        };

        if count != cursor.remaining {
            return Err(TRUNCATED);
        }
        if indexes > limits::INDEXES {
            return Err(Malformed("of an index that no table can have"));
        }
        if rest.position != self.bytes {
            return Err(Malformed("longer than its declared length"));
        }
        Ok(Self { indexes, ..self })
    }

    /// Returns the cluster time at which the leader accepted the entry, or 0 if the entry has none.
    #[must_use]
    pub fn accepted_at(&self) -> u64 {
        self.accepted_at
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stela_types::schema::{TimeUnit, Ttl, TtlKind};
    use stela_types::time_unit::Retention;

    use super::*;

    /// The size of the length and checksum that precede a value.
    const VALUE_HEADER: usize = 8;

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
            assert_eq!(accepted_at(&body), now);
            let Content::Rows(mut rows) = entry.content() else { panic!("not a put") };
            assert_eq!(rows.next().map(|row| row.value), Some(&b"v"[..]));
        }

        let deletion = Writer::delete(1, 2, 80, true);
        let expiry = Writer::expiry(81);
        assert_eq!(accepted_at(&deletion.finish()), 80);
        assert_eq!(accepted_at(&expiry.finish()), 81);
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
        fn foreign_bytes_do_not_panic(kind in 0..=SPLIT, bytes in prop::collection::vec(any::<u8>(), 0..120), count in 0u32..5) {
            let _ = Entry::parse(&bytes);
            let shaped = [&[kind][..], &[1; 16], &count.to_le_bytes(), &bytes].concat();
            if let Ok(entry) = Entry::parse(&shaped) {
                match entry.content() {
                    Content::Rows(rows) => rows.for_each(|row| row.dimensions.for_each(drop)),
                    Content::Deletes(deletes) => deletes.for_each(drop),
                    Content::Expiry(expiry) => expiry.for_each(drop),
                    Content::ExpiryRules(rules) => drop(rules.by_index()),
                    Content::Marker(marker) => prop_assert_ne!(marker.offset.0, 0),
                    Content::Split(split) => prop_assert!(split.is_valid()),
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
        for (index, which, ttl) in some.iter() {
            writer.deletion(*index, *which, ttl);
        }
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
        let deletion = deletes.next().unwrap();
        assert_eq!(
            (deletion.index, deletion.which, deletes.everywhere),
            (3, RowSelector::Key(b"k"), false)
        );
    }

    #[test]
    fn unknown_kind_is_reported() {
        let mut body = write(&vec![]).to_vec();
        body[0] = COUNTED_MARKER + 1;
        assert_eq!(
            Entry::parse(&body),
            Err(Malformed("of a kind that this version does not know"))
        );
    }
}
