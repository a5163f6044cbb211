//! Parses the text of a `bytea` value.

use crate::error::{SqlError, sqlstate};

/// Parses PostgreSQL's hex format, or text without backslashes.
pub fn parse(text: &str) -> Result<Vec<u8>, SqlError> {
    let bytes = match text.strip_prefix("\\x") {
        Some(digits) => hex::decode(digits).ok(),
        None => (!text.contains('\\')).then(|| text.as_bytes().to_vec()),
    };
    bytes.ok_or_else(|| {
        let message = "a bytea value with a backslash must be in the hex format, such as \\x00ff";
        SqlError::new(sqlstate::INVALID_TEXT_REPRESENTATION, message)
    })
}
