//! Counts with their nouns, for messages.

use std::fmt::Display;

/// Formats a count with the singular or the plural, as in `1 row` and `2 rows`. The count may be formatted already, as
/// in `1,000`.
#[must_use]
pub fn pluralize(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    let noun = if count == "1" { singular } else { plural };
    format!("{count} {noun}")
}
