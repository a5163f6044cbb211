//! Assertions that the simulation can enable in an optimized build, so that a seed fails at the cause.
//!
//! They are also on in debug builds. A release server skips them, because no input may panic it.

use std::cell::Cell;

thread_local! {
    static IS_ENABLED: Cell<bool> = const { Cell::new(cfg!(debug_assertions)) };
}

/// Enables or disables the assertions on this thread. A run with a deliberate bug disables them, because the oracles
/// must detect it on their own.
pub fn set_enabled(is_enabled: bool) {
    IS_ENABLED.set(is_enabled);
}

pub(crate) fn is_enabled() -> bool {
    IS_ENABLED.get()
}

/// Like `assert!`, if the assertions are enabled.
macro_rules! invariant {
    ($($assertion:tt)*) => {
        if $crate::invariant::is_enabled() {
            assert!($($assertion)*);
        }
    };
}
pub(crate) use invariant;
