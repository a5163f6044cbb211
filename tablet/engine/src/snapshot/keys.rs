//! The file encoding of an index, in key order:
//!
//! ```text
//! key length u32, key, rows u32, rows x (time u64, position u64), newest first
//! ```

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::checksummed_file::{Writer, span, u64_at};

/// One row in an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowPointer {
    /// The row's timestamp.
    pub ts: u64,
    /// The location of the row's value.
    pub position: u64,
}

/// The location and size of an index in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Section {
    /// The file offset at which the index starts.
    pub from: u64,
    /// The file offset at which the index ends.
    pub to: u64,
    /// The number of keys.
    pub keys: u64,
    /// The number of rows.
    pub rows: u64,
}

impl Section {
    /// Starts an empty section at the writer's position.
    #[must_use]
    pub fn begin(writer: &Writer) -> Self {
        let position = writer.position();
        Self { from: position, to: position, keys: 0, rows: 0 }
    }

    /// Appends a key with `count` rows (at least one), newest first. Keys must be added in order.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn key(
        &mut self,
        writer: &mut Writer,
        key: &[u8],
        count: usize,
        rows: impl Iterator<Item = RowPointer>,
    ) -> io::Result<()> {
        writer.append_length_prefixed(key)?;
        let count = u32::try_from(count).map_err(io::Error::other)?;
        writer.extend(&count.to_le_bytes());

        for RowPointer { ts, position } in rows {
            writer.extend(&ts.to_le_bytes());
            writer.extend(&position.to_le_bytes());
            writer.flush_if_full()?;
        }

        self.to = writer.position();
        self.keys += 1;
        self.rows += u64::from(count);
        Ok(())
    }

    /// Checks that the section starts at `begin` and is large enough for its counts. Returns the start of the next
    /// section.
    ///
    /// # Errors
    /// Returns a description of the inconsistency.
    pub fn check(&self, begin: u64) -> Result<u64, &'static str> {
        if self.from != begin || self.to < begin {
            return Err("an index does not begin where the one before ends");
        }

        // The counts determine how much memory is reserved, so they must be plausible.
        // A key takes at least 8 bytes, for its length and its row count, and a row takes 16.
        let min_bytes = self.keys.saturating_mul(8).saturating_add(self.rows.saturating_mul(16));
        if min_bytes > self.to - self.from {
            return Err("an index is shorter than its keys and rows");
        }
        Ok(self.to)
    }

    /// Returns the section's byte range in the file.
    #[must_use]
    pub fn range(&self) -> Range<usize> {
        span(self.from, self.to)
    }
}

/// The keys of one index, in their order.
pub struct Keys<'a> {
    rest: &'a [u8],
}

/// The rows of one key, newest first.
#[derive(Clone, Copy)]
pub struct Rows<'a>(&'a [[u8; 16]]);

impl<'a> Rows<'a> {
    /// Returns the number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The rows, newest first.
    pub fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = RowPointer> + ExactSizeIterator + use<'a> {
        self.0.iter().map(|row| {
            let (ts, position) = row.split_at(8);
            let number = |bytes| u64_at(bytes, 0).unwrap_or_default();
            RowPointer { ts: number(ts), position: number(position) }
        })
    }
}

impl<'a> Keys<'a> {
    /// Creates an iterator over the encoded keys in `bytes`.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the length of the keys that have not been read yet.
    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Decodes the next key and its rows, each of which is prefixed with a `u32` count. Returns `None` if truncated.
    fn key(&mut self) -> Option<(&'a [u8], Rows<'a>)> {
        let split_counted = |bytes: &'a [u8], item_bytes: usize| {
            let (len, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked((u32::from_le_bytes(*len) as usize).checked_mul(item_bytes)?)
        };

        let (key, rest) = split_counted(self.rest, 1)?;
        let (rows, rest) = split_counted(rest, size_of::<[u8; 16]>())?;
        self.rest = rest;
        Some((key, Rows(rows.as_chunks().0)))
    }
}

impl<'a> Iterator for Keys<'a> {
    /// A key with its rows, or an error, which is the last item.
    type Item = Result<(&'a [u8], Rows<'a>), &'static str>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }

        let key = self.key();
        if key.is_none() {
            self.rest = &[];
        }
        Some(key.ok_or("an index ends within a key"))
    }
}
