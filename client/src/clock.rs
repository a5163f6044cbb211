//! The wall clock, in the unit of row times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the current time in ms since 1970.
pub(crate) fn now() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the exact time since 1970.
pub(crate) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
