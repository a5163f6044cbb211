//! The log of a process. Its filter can be changed at run time: `GET /log` returns it, and `PUT /log` sets it.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use axum::body::{Body, to_bytes};

use crate::code::{Code, Refusal};

const MAX_FILTER_BYTES: usize = 4096;

/// Sets the filter, or returns why it is invalid.
type SetFilter = Box<dyn Fn(&str) -> Result<(), Box<dyn std::error::Error>> + Send + Sync>;

/// Callbacks that read and set the log filter.
pub struct LogFilterControl {
    /// Returns the active filter.
    pub show: Box<dyn Fn() -> String + Send + Sync>,
    /// Sets a new filter, such as `debug` or `info,stela_meta=debug`.
    pub set: SetFilter,
}

/// The log filter control of this process, if it has a log.
pub static CONTROL: OnceLock<LogFilterControl> = OnceLock::new();

/// The number of log lines that were dropped because the destination was too slow.
pub static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Waits a bounded time for the queued log lines to be written, if this process queues them.
pub static FLUSH: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Writes the queued log lines. A process must call this before it exits.
pub fn flush() {
    if let Some(flush) = FLUSH.get() {
        flush();
    }
}

/// Returns the active filter as a line of text.
pub(crate) fn filter() -> String {
    let filter = CONTROL.get().map_or_else(String::new, |control| (control.show)());
    format!("{filter}\n")
}

/// Sets the filter to the body of a request.
pub(crate) async fn set_filter(body: Body) -> Result<(), Refusal> {
    let invalid = |text: String| Refusal::new(Code::InvalidParameter, text);
    let control = CONTROL.get().ok_or_else(|| invalid("this process has no log".into()))?;

    let body = to_bytes(body, MAX_FILTER_BYTES).await;
    let body =
        body.map_err(|_| invalid(format!("a filter must have at most {MAX_FILTER_BYTES} bytes")))?;
    (control.set)(String::from_utf8_lossy(&body).trim()).map_err(|error| invalid(error.to_string()))
}

/// Limits a log message that remote clients can trigger to one every ten seconds.
#[derive(Debug, Default)]
pub struct RateLimit(parking_lot::Mutex<(Option<tokio::time::Instant>, u64)>);

impl RateLimit {
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

    /// Creates a limiter that allows the first message immediately.
    #[must_use]
    pub const fn new() -> Self {
        Self(parking_lot::Mutex::new((None, 0)))
    }

    /// If the message may be logged now, returns how often it was suppressed since the last time.
    pub fn allow(&self) -> Option<u64> {
        let (last, suppressed) = &mut *self.0.lock();
        if last.is_some_and(|last| last.elapsed() < Self::INTERVAL) {
            *suppressed += 1;
            return None;
        }

        *last = Some(tokio::time::Instant::now());
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suppressed_messages_are_counted() {
        let limit = RateLimit::new();
        assert_eq!([(); 3].map(|()| limit.allow()), [Some(0), None, None]);
        tokio::time::advance(RateLimit::INTERVAL).await;
        assert_eq!(limit.allow(), Some(2));
    }
}
