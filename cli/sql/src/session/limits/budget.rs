//! The time and memory that a session may use.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{
    GreedyMemoryPool, MemoryConsumer, MemoryPool, MemoryReservation,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::{SqlError, sqlstate};

/// A session gets this much even if the server's pool is full, so that large queries cannot fail small ones.
const GUARANTEED_BYTES: usize = 2 << 20;

/// A short statement is not charged, so that a session without memory can still run `CLOSE` or `ROLLBACK`.
const UNCHARGED_STATEMENT_BYTES: usize = 16 << 10;

/// The optimizer copies constants freely, so larger values are left to be computed during execution.
const MAX_FOLDED_BYTES: usize = 64 << 10;

/// A session's share of the server's memory pool.
#[derive(Debug)]
struct SessionPool {
    session: GreedyMemoryPool,
    server: Arc<GreedyMemoryPool>,
}

impl fmt::Display for SessionPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.session, formatter)
    }
}

impl MemoryPool for SessionPool {
    fn name(&self) -> &str {
        "session"
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        self.session.grow(reservation, bytes);
        self.server.grow(reservation, bytes);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        self.session.shrink(reservation, bytes);
        self.server.shrink(reservation, bytes);
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        // An estimate may have saturated, and DataFusion's pool adds without checking for overflow.
        if bytes > usize::MAX / 2 {
            return Err(DataFusionError::ResourcesExhausted(format!(
                "cannot reserve {bytes} bytes"
            )));
        }

        self.session.try_grow(reservation, bytes)?;
        if self.session.reserved() <= GUARANTEED_BYTES {
            self.server.grow(reservation, bytes);
            return Ok(());
        }
        self.server
            .try_grow(reservation, bytes)
            .inspect_err(|_| self.session.shrink(reservation, bytes))
    }

    fn reserved(&self) -> usize {
        self.session.reserved()
    }
}

/// A session's memory, and the deadline and cancellation of its current statement.
#[derive(Debug)]
pub struct Budget {
    pub pool: Arc<dyn MemoryPool>,
    /// The memory of the values that functions have computed from the current batch.
    temporary: MemoryReservation,
    is_optimizing: AtomicBool,
    deadline: Mutex<Option<Instant>>,
    is_cancelled: AtomicBool,
    cancellation: Notify,
}

impl Budget {
    pub fn new(server: Arc<GreedyMemoryPool>, max_bytes: usize) -> Self {
        let pool: Arc<dyn MemoryPool> =
            Arc::new(SessionPool { session: GreedyMemoryPool::new(max_bytes), server });
        Self {
            temporary: MemoryConsumer::new("functions").register(&pool),
            pool,
            is_optimizing: AtomicBool::new(false),
            deadline: Mutex::new(None),
            is_cancelled: AtomicBool::new(false),
            cancellation: Notify::new(),
        }
    }

    /// Starts a statement. A timeout of zero means none.
    pub fn start(&self, timeout: Duration) {
        self.set_timeout(timeout);
        self.is_cancelled.store(false, Ordering::SeqCst);
        self.set_optimizing(false);
    }

    pub fn set_timeout(&self, timeout: Duration) {
        *self.deadline.lock() = Instant::now().checked_add(timeout).filter(|_| !timeout.is_zero());
    }

    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        self.cancellation.notify_waiters();
    }

    /// Fails if the statement was cancelled or has timed out.
    pub fn check(&self) -> Result<(), SqlError> {
        let cause = if self.is_cancelled.load(Ordering::SeqCst) {
            "user request"
        } else if self.deadline.lock().is_some_and(|deadline| deadline <= Instant::now()) {
            "statement timeout; read fewer rows, or raise statement_timeout and --statement-timeout"
        } else {
            return Ok(());
        };
        Err(SqlError::new(sqlstate::QUERY_CANCELED, format!("canceling statement due to {cause}")))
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
    use super::*;

    #[test]
    fn a_full_pool_rejects_only_large_reservations() {
        let server = Arc::new(GreedyMemoryPool::new(8 * GUARANTEED_BYTES));
        let first = Budget::new(server.clone(), 8 * GUARANTEED_BYTES);
        let second = Budget::new(server.clone(), 4 * GUARANTEED_BYTES);

        let everything = first.reserve(8 * GUARANTEED_BYTES).unwrap();
        assert!(first.reserve(usize::MAX).is_err());
        assert!(second.reserve(GUARANTEED_BYTES + 1).is_err());
        assert!(second.reserve(GUARANTEED_BYTES).is_ok());

        drop(everything);
        assert!(second.reserve(4 * GUARANTEED_BYTES + 1).is_err());
        assert!(second.reserve(4 * GUARANTEED_BYTES).is_ok());
        assert_eq!(server.reserved(), 0);
    }

    #[tokio::test]
    async fn a_waiting_statement_is_interrupted() {
        let budget = Budget::new(Arc::new(GreedyMemoryPool::new(0)), 0);
        let wait = || budget.run::<()>(std::future::pending());

        let (cancelled, ()) = tokio::join!(wait(), async { budget.cancel() });
        assert!(cancelled.unwrap_err().message.contains("user request"));

        budget.start(Duration::from_millis(1));
        assert!(wait().await.unwrap_err().message.contains("timeout"));
    }
}
