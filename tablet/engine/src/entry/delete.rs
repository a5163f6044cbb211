//! The items of a deletion, each of which selects rows of one index.

use stela_types::time_unit::Retention;

use super::{
    Bookmark, Cursor, NO_TIMESTAMP, SELECT_ALL_TIMES, SELECT_KEY, SELECT_NOTHING, SELECT_ROW,
    SELECT_TIMES,
};

/// An iterator over the items of a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deletes<'a> {
    pub(super) cursor: Cursor<'a>,
    /// Whether the entry has the format of earlier versions (kind 2), in which each item deletes an entire key.
    pub(super) plain: bool,
    /// The wall-clock time at which the leader accepted the entry in milliseconds, or 0 if unknown.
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
        /// The [`hash`](super::hash) of the value.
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

impl<'a> Iterator for Deletes<'a> {
    type Item = Delete<'a>;

    fn next(&mut self) -> Option<Delete<'a>> {
        let mut cursor = self.cursor.item()?;
        let [tag] = if self.plain { [SELECT_KEY] } else { cursor.array()? };
        let index = usize::from(cursor.u16()?);
        let key = cursor.length_prefixed()?;

        // The meaning of the operands depends on the tag. The plain format has none.
        let mut first_operand = 0;
        let mut second_operand = 0;
        let mut ttl = Retention::default();
        if !self.plain {
            first_operand = cursor.u64()?;
            second_operand = cursor.u64()?;
            ttl = cursor.ttl()?;
        }

        let oldest = (second_operand != NO_TIMESTAMP).then_some(second_operand);
        let which = match tag {
            SELECT_KEY => RowSelector::Key(key),
            SELECT_TIMES => RowSelector::Times { key: Some(key), newest: first_operand, oldest },
            SELECT_ALL_TIMES => RowSelector::Times { key: None, newest: first_operand, oldest },
            SELECT_ROW => RowSelector::Row {
                key,
                ts: (first_operand != NO_TIMESTAMP).then_some(first_operand),
                hash: second_operand,
            },
            SELECT_NOTHING => RowSelector::Nothing,
            _ => return None,
        };

        self.cursor = cursor;
        Some(Delete { index, which, ttl })
    }
}
