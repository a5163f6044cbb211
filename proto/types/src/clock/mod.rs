//! Points in time on the monotonic clock. The feature `system-clock` adds the functions that read the clocks, which the
//! pure crates do not use.

#[cfg(feature = "system-clock")]
mod system;

use std::time::Duration;

#[cfg(feature = "system-clock")]
pub use self::system::{Skew, process_time, simulate, skew, thread_time, wall_ms, wall_time};

/// A time of this machine's `CLOCK_BOOTTIME`, in milliseconds. Times are comparable only within one boot of one
/// machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Millis(pub u64);

impl Millis {
    /// Returns this time plus a duration, saturating.
    #[must_use]
    pub fn plus(self, after: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(after.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        ms(self.0.saturating_sub(earlier.0))
    }
}

/// Shorthand for `Duration::from_millis`.
#[must_use]
pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}
