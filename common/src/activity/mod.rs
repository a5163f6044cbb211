//! Per-connection state: transfer progress, and whether the connection must close.

mod read_lag;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::read_lag::track_read_lag;

/// The minimum number of bytes that counts as progress. Less may be just pings.
const MIN_PROGRESS_BYTES: u64 = 1024;

/// The state of a connection that its requests share with the listener and the budget.
#[derive(Debug, Default)]
pub struct Activity {
    /// The charged bytes that wait for the client to read or to send them.
    pub(crate) in_transfer: AtomicUsize,
    /// The number of the connection's requests that are waiting for the budget.
    pub(crate) waiting: AtomicUsize,
    received: AtomicU64,
    sent: AtomicU64,
    /// The total bytes transferred when progress was last observed, and the time of that observation.
    last_progress: Mutex<Option<(u64, Instant)>>,
    /// Whether the last read and the last write had to wait for the client. Otherwise a delay is the server's own.
    pub(crate) awaits_read: AtomicBool,
    pub(crate) awaits_write: AtomicBool,
    /// The number of request bodies whose data [waits for the server](read_lag).
    lagging_bodies: AtomicUsize,
    is_authenticated: AtomicBool,
    lingers: AtomicBool,
    closed: AtomicBool,
    waker: AtomicWaker,
}

impl Activity {
    pub(crate) fn add_received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn add_sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns how long successive calls have seen bytes in transfer without progress.
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        let transferred = self.received_bytes() + self.sent.load(Ordering::Relaxed);
        let mut last = self.last_progress.lock();

        // Only time spent waiting for the client counts, not the server's own delays.
        let awaits_data = self.awaits_read.load(Ordering::Relaxed)
            && self.lagging_bodies.load(Ordering::Relaxed) == 0;
        let awaits_client = awaits_data || self.awaits_write.load(Ordering::Relaxed);
        if !awaits_client
            || self.in_transfer.load(Ordering::Relaxed) == 0
            || self.closed.load(Ordering::Relaxed)
        {
            *last = None;
            return Duration::ZERO;
        }

        // Progress restarts the measurement.
        match *last {
            Some((before, since)) if transferred - before < MIN_PROGRESS_BYTES => now - since,
            _ => {
                *last = Some((transferred, now));
                Duration::ZERO
            }
        }
    }

    /// Records that a request has passed authentication, or needed none.
    pub(crate) fn mark_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Returns whether the connection is open and has sent only health checks and failed logins so far.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        !self.is_authenticated.load(Ordering::Relaxed) && !self.closed.load(Ordering::Relaxed)
    }

    /// Records that the client may still be sending a request that has been answered.
    pub(crate) fn linger(&self) {
        self.lingers.store(true, Ordering::Relaxed);
    }

    pub(crate) fn lingers(&self) -> bool {
        self.lingers.load(Ordering::Relaxed)
    }

    /// Signals the connection to close.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Returns whether the connection must close, and registers the task to be woken when it must.
    pub(crate) fn is_closed(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.closed.load(Ordering::Acquire)
    }
}
