//! Checks the invariants of a state and of a state transition.
//!
//! Tests and the simulation check every state and every transition with these functions, which return the first
//! violation. Nameservers do not call them.

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvariantViolation(pub String);

/// Like `assert!`, but returns an [`InvariantViolation`] from the calling function instead of panicking.
macro_rules! holds {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err(InvariantViolation(format!($($text)+)));
        }
    };
}

// The modules follow the macro so that it is in their scope.
mod consistency;
mod split;
mod transition;

pub use self::consistency::state;
pub use self::transition::step;
