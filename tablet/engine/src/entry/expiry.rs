//! The key ranges of an expiry entry, which removes expired rows below format level 5.

use std::ops::RangeInclusive;

use stela_types::time_unit::Retention;

use super::Cursor;

/// An iterator over the key ranges of an expiry entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry<'a> {
    pub(super) cursor: Cursor<'a>,
    /// The wall-clock time at which the leader accepted the entry, in milliseconds.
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

impl Iterator for Expiry<'_> {
    type Item = ExpiryRange;

    fn next(&mut self) -> Option<ExpiryRange> {
        let mut cursor = self.cursor.item()?;
        let index = cursor.u16()?;
        let from = cursor.u64()?;
        let to = cursor.u64()?;
        let range = ExpiryRange { index, keys: from..=to, ttl: cursor.ttl()? };
        self.cursor = cursor;
        Some(range)
    }
}
