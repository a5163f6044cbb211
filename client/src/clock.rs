//! The wall clock, in the unit of row times.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time in ms since 1970.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
