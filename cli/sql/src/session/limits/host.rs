//! The interface through which a session's limits lease memory and terminate its process.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{OUT_OF_MEMORY_REMEDY, SqlError, sqlstate};

/// A process with exactly one session: a worker of the server, or `stela-sql -c`.
pub trait Host: fmt::Debug + Send + Sync {
    /// Sets the session's share of the memory for all sessions. Returns whether it is granted; a reduction always is.
    fn lease(&self, bytes: usize) -> bool;

    /// Returns whether the client has gone.
    fn is_disconnected(&self) -> bool;

    /// Reports the reason and exits.
    fn terminate(&self, reason: Interruption) -> !;
}

/// The reason why a statement must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interruption {
    Cancelled,
    TimedOut,
    OutOfMemory,
    LoginRevoked,
}

impl Interruption {
    /// Returns the error of a statement that has stopped.
    pub fn error(self) -> SqlError {
        self.describe("canceling statement")
    }

    /// Returns the error of a session that has been terminated.
    pub fn fatal_error(self) -> SqlError {
        self.describe("terminating session")
    }

    fn describe(self, action: &str) -> SqlError {
        match self {
            Self::Cancelled => {
                SqlError::new(sqlstate::QUERY_CANCELED, format!("{action} due to user request"))
            }
            Self::LoginRevoked => {
                let message = format!("{action} because its login is no longer valid; reconnect");
                SqlError::new(sqlstate::INVALID_AUTHORIZATION, message)
            }
            Self::TimedOut => {
                let remedy = "read fewer rows, or raise statement_timeout and --statement-timeout";
                SqlError::new(
                    sqlstate::QUERY_CANCELED,
                    format!("{action} due to statement timeout; {remedy}"),
                )
            }
            Self::OutOfMemory => {
                let message = format!("{action} due to lack of memory; {OUT_OF_MEMORY_REMEDY}");
                SqlError::new(sqlstate::OUT_OF_MEMORY, message)
            }
        }
    }
}

/// A host for tests, whose server has this many free bytes.
#[cfg(test)]
#[derive(Debug)]
pub struct FixedHost(pub usize);

#[cfg(test)]
impl Host for FixedHost {
    fn lease(&self, bytes: usize) -> bool {
        bytes <= self.0
    }

    fn is_disconnected(&self) -> bool {
        false
    }

    fn terminate(&self, reason: Interruption) -> ! {
        panic!("the session was terminated: {reason:?}");
    }
}
