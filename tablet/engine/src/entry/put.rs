//! The rows of a put, and the condition under which they are stored.

use stela_types::time_unit::Retention;

use super::{Bookmark, Cursor, MergeTerms, ReplaceTerms};

/// An iterator over the rows of a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rows<'a> {
    pub(super) cursor: Cursor<'a>,
    pub(super) checksummed: bool,
    pub(super) when: PutCondition,
    pub(super) terms: Option<ReplaceTerms<'a>>,
    pub(super) merge: Option<MergeTerms<'a>>,
}

/// The condition under which a put stores its rows. The `u64` is the wall-clock time at which the leader accepted the
/// entry, in milliseconds.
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
    /// The newest row must have this timestamp and this value [`hash`](super::hash).
    Row {
        /// The timestamp of the row.
        ts: u64,
        /// The hash of the row's value.
        hash: u64,
    },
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

impl<'a> Rows<'a> {
    pub(super) fn new(cursor: Cursor<'a>, checksummed: bool, when: PutCondition) -> Self {
        Self { cursor, checksummed, when, terms: None, merge: None }
    }

    /// Returns the condition under which the rows are stored.
    #[must_use]
    pub fn when(&self) -> PutCondition {
        self.when
    }

    /// Returns the wall-clock time (ms) at which the leader accepted the put, or 0 if the entry does not record it.
    pub(crate) fn accepted_at(&self) -> u64 {
        super::accepted_at(self.cursor.body)
    }

    /// Returns whether a row also counts as present if a stored one differs only in the nulls of added columns.
    pub(crate) fn compares_content(&self) -> bool {
        self.cursor.body.first() == Some(&super::PUT_IF_CONTENT_ABSENT)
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

impl<'a> Iterator for Rows<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let mut cursor = self.cursor.item()?;
        let has_ttl = self.terms.is_none() && self.when != PutCondition::Always;
        let mut ttl = if has_ttl { Some(cursor.ttl()?) } else { None };

        // The dimensions are only skipped here, and the row keeps a cursor to them.
        let count = cursor.u16()?;
        let dimensions = Cursor { remaining: count.into(), ..cursor };
        for _ in 0..dimensions.remaining {
            cursor.dimension()?;
        }

        let position = cursor.position;
        let len = cursor.u32()? as usize;
        if self.checksummed {
            cursor.u32()?;
        }
        let value = cursor.take(len)?;
        self.cursor = cursor;

        // A put that replaces rows records one TTL per index instead of one per row.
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
