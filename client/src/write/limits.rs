//! Checks the sizes of rows and requests before any part of a write is sent.

use stela_types::code::{Code, Refusal};
use stela_types::schema::limits;

use crate::Row;

/// Checks the limits of keys and values. Returns the size of the row in bytes.
pub(crate) fn check_row_limits(row: &Row) -> Result<usize, Refusal> {
    if row.value.len() > limits::VALUE {
        return Err(too_large("a value", row.value.len(), limits::VALUE));
    }
    if let Some((_, key)) = row.dimensions.iter().find(|(_, key)| key.len() > limits::KEY) {
        return Err(too_large("a key", key.len(), limits::KEY));
    }
    if row.dimensions.is_empty() || row.dimensions.iter().any(|(_, key)| key.is_empty()) {
        return Err(Code::InvalidDimension.into());
    }
    Ok(row.size())
}

/// Checks the limits of rows and of the whole request. Returns its size in bytes.
pub(super) fn check_request_limits(rows: &[Row]) -> Result<usize, Refusal> {
    let mut size = 0;
    for row in rows {
        size += check_row_limits(row)?;
        if size > limits::REQUEST {
            return Err(too_large("a request", size, limits::REQUEST));
        }
    }
    Ok(size)
}

fn too_large(subject: &str, len: usize, limit: usize) -> Refusal {
    Refusal::new(Code::TooLarge, format!("{subject} of {len} bytes is too large: at most {limit}"))
}
