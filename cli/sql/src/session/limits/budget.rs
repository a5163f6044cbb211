//! The time and memory that a session may use.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::host::{Host, Interruption};
use super::pool::SessionPool;
use crate::error::SqlError;

/// A short statement is not charged, so that a session without memory can still run `CLOSE` or `ROLLBACK`.
const UNCHARGED_STATEMENT_BYTES: usize = 16 << 10;

/// The optimizer copies constants freely, so larger values are left to be computed during execution.
const MAX_FOLDED_BYTES: usize = 64 << 10;

/// A session's memory, and the deadline and cancellation of its current statement.
#[derive(Debug)]
pub struct Budget {
    pub(super) host: Arc<dyn Host>,
    pub pool: Arc<SessionPool>,
    /// The memory of the values that functions have computed from the current batch.
    temporary: MemoryReservation,
    is_optimizing: AtomicBool,
    deadline: Mutex<Option<Instant>>,
    interruption: Mutex<Option<Interruption>>,
    cancellation: Notify,
}

impl Budget {
    pub fn new(host: Arc<dyn Host>, max_bytes: usize) -> Self {
        let pool = Arc::new(SessionPool::new(host.clone(), max_bytes));
        Self {
            temporary: MemoryConsumer::new("functions").register(&(pool.clone() as _)),
            host,
            pool,
            is_optimizing: AtomicBool::new(false),
            deadline: Mutex::new(None),
            interruption: Mutex::new(None),
            cancellation: Notify::new(),
        }
    }

    /// Starts a statement. A timeout of zero means none.
    pub fn start(&self, timeout: Duration) {
        self.set_timeout(timeout);
        *self.interruption.lock() = None;
        self.set_optimizing(false);
    }

    pub fn set_timeout(&self, timeout: Duration) {
        *self.deadline.lock() = Instant::now().checked_add(timeout).filter(|_| !timeout.is_zero());
    }

    /// Makes the current statement fail at its next check.
    pub fn interrupt(&self, reason: Interruption) {
        self.interruption.lock().get_or_insert(reason);
        self.cancellation.notify_waiters();
    }

    /// Returns the reason why the current statement must stop, if there is one.
    pub fn interruption(&self) -> Option<Interruption> {
        let is_late = self.deadline.lock().is_some_and(|deadline| deadline <= Instant::now());
        self.interruption.lock().or(is_late.then_some(Interruption::TimedOut))
    }

    /// Fails if the statement must stop.
    pub fn check(&self) -> Result<(), SqlError> {
        self.interruption().map_or(Ok(()), |reason| Err(reason.error()))
    }

    /// Runs `work` until it finishes, or until the statement is cancelled or times out.
    pub async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T, SqlError> {
        let mut work = pin!(work);
        loop {
            // Subscribing before the check ensures that no cancellation is missed.
            let cancelled = self.cancellation.notified();
            self.check()?;

            let deadline = *self.deadline.lock();
            tokio::select! {
                biased;
                result = &mut work => {
                    self.release_temporary();
                    return Ok(result?);
                }
                () = cancelled => {}
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }
    }

    /// Reserves memory until the reservation is dropped.
    pub fn reserve(&self, bytes: usize) -> Result<MemoryReservation> {
        let reservation = self.temporary.new_empty();
        if bytes > 0 {
            reservation.try_grow(bytes)?;
        }
        Ok(reservation)
    }

    pub fn reserve_statement(&self, bytes: usize) -> Result<MemoryReservation> {
        self.reserve(bytes.saturating_sub(UNCHARGED_STATEMENT_BYTES))
    }

    /// Reserves memory until the next batch. If this fails in the optimizer, it leaves the call unevaluated.
    pub fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        self.check()?;
        if bytes > MAX_FOLDED_BYTES && self.is_optimizing.load(Ordering::Relaxed) {
            return Err(DataFusionError::ResourcesExhausted(format!(
                "cannot fold a constant of {bytes} bytes"
            )));
        }
        self.temporary.try_grow(bytes)
    }

    pub fn release_temporary(&self) {
        self.temporary.free();
    }

    pub fn set_optimizing(&self, is_optimizing: bool) {
        self.is_optimizing.store(is_optimizing, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::super::host::FixedHost;
    use super::*;

    #[tokio::test]
    async fn a_waiting_statement_is_interrupted() {
        let budget = Budget::new(Arc::new(FixedHost(0)), 0);
        let wait = || budget.run::<()>(std::future::pending());

        let (cancelled, ()) =
            tokio::join!(wait(), async { budget.interrupt(Interruption::Cancelled) });
        assert!(cancelled.unwrap_err().message.contains("user request"));

        budget.start(Duration::from_millis(1));
        assert!(wait().await.unwrap_err().message.contains("timeout"));
    }
}
