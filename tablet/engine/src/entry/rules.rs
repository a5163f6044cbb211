//! The entry that sets the [expiry rules](crate::expiry::index_expiry) of all indexes. It requires format level 5.
//!
//! ```text
//! expiry rules (kind 11): now u64 | an item is: index u16, cutoff u64, position u64
//! ```
//!
//! An index without an item has no rules from then on.

use bytes::Bytes;

use super::{Content, Cursor, EXPIRY_RULES, Entry, Writer};
use crate::expiry::ttl::{ExpiryRule, ExpiryRules};

/// An iterator over the rules of an entry, each with the number of its index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoggedRules<'a>(pub(super) Cursor<'a>);

impl Iterator for LoggedRules<'_> {
    type Item = (usize, ExpiryRule);

    fn next(&mut self) -> Option<Self::Item> {
        let mut cursor = self.0.item()?;
        let index = usize::from(cursor.u16()?);
        let rule = ExpiryRule { cutoff: cursor.u64()?, position: cursor.u64()? };
        self.0 = cursor;
        Some((index, rule))
    }
}

impl<'a> LoggedRules<'a> {
    /// Returns the rules in the body of an entry, or `None` if it is of another kind or malformed.
    #[inline]
    #[must_use]
    pub fn of_body(body: &'a [u8]) -> Option<Self> {
        if body.first() != Some(&EXPIRY_RULES) {
            return None;
        }
        match Entry::parse(body).ok()?.content() {
            Content::ExpiryRules(rules) => Some(rules),
            _ => None,
        }
    }

    /// Returns the rules of each index, up to the last one that has any.
    #[must_use]
    pub fn by_index(self) -> Vec<ExpiryRules> {
        let mut by_index: Vec<ExpiryRules> = Vec::new();
        for (index, rule) in self {
            by_index.resize_with(by_index.len().max(index + 1), ExpiryRules::default);
            by_index[index].extend([rule]);
        }
        by_index
    }
}

impl Writer {
    /// Encodes the rules of each index, at the wall-clock time `now` (ms).
    #[must_use]
    pub fn expiry_rules(now: u64, by_index: &[ExpiryRules]) -> Bytes {
        let mut writer = Self::new(EXPIRY_RULES, 0, 0, 0);
        writer.bytes.extend(now.to_le_bytes());

        for (index, rules) in (0u16..).zip(by_index) {
            for rule in rules.iter() {
                writer.count += 1;
                writer.bytes.extend(index.to_le_bytes());
                writer.bytes.extend(rule.cutoff.to_le_bytes());
                writer.bytes.extend(rule.position.to_le_bytes());
            }
        }
        writer.finish()
    }
}
