//! The limits on the bytes of in-flight requests, which keep a bulk load on one table from delaying the other tables.
//!
//! Invariants:
//! * Each table has a small allowance that no other table can use. A read that fits in it never waits, and a write
//!   that fits waits only for the queued requests of its table.
//! * All other requests share the budget of the client. At most one request per table queues for it, so tables take
//!   turns.

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The budget that all tables of a client share.
const SHARED_BYTES: usize = 64 << 20;
const TABLE_ALLOWANCE_BYTES: usize = 512 << 10;
/// The minimum charge of a request, which bounds the number of requests.
const MIN_REQUEST_BYTES: usize = 256;

/// The budget for requests that exceed the allowance of their table.
pub(crate) struct SharedBudget(Semaphore);

impl Default for SharedBudget {
    fn default() -> Self {
        Self(Semaphore::new(SHARED_BYTES))
    }
}

/// The allowance of one table, and its queue for the shared budget.
pub(crate) struct TableBudget {
    allowance: Semaphore,
    queue: Mutex<()>,
}

impl Default for TableBudget {
    fn default() -> Self {
        Self { allowance: Semaphore::new(TABLE_ALLOWANCE_BYTES), queue: Mutex::default() }
    }
}

/// The bytes of one request, which are released on drop.
pub(crate) struct Reservation<'a> {
    _permit: SemaphorePermit<'a>,
    /// Whether the request exceeds the allowance of its table.
    pub(crate) is_bulk: bool,
}

impl TableBudget {
    /// Reserves `size` bytes of the table's allowance, if they are available.
    pub(crate) fn try_reserve(&self, size: usize) -> Option<Reservation<'_>> {
        let permit = self.allowance.try_acquire_many(charge(size)).ok()?;
        Some(Reservation { _permit: permit, is_bulk: false })
    }

    /// Like [`try_reserve`](Self::try_reserve), but fails while earlier requests of the table are queued.
    pub(crate) fn try_reserve_in_order(&self, size: usize) -> Option<Reservation<'_>> {
        let _first = self.queue.try_lock().ok()?;
        self.try_reserve(size)
    }

    /// Waits for `size` bytes of the shared budget.
    pub(crate) async fn reserve_shared<'a>(
        &self,
        shared: &'a SharedBudget,
        size: usize,
    ) -> Option<Reservation<'a>> {
        let _first = self.queue.lock().await;
        let permit = shared.0.acquire_many(charge(size)).await.ok()?;
        Some(Reservation { _permit: permit, is_bulk: true })
    }
}

fn charge(size: usize) -> u32 {
    u32::try_from(size.clamp(MIN_REQUEST_BYTES, SHARED_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test]
    async fn tables_take_turns_at_the_shared_budget() {
        let shared = SharedBudget::default();
        let tables = <[TableBudget; 2]>::default();
        let all = tables[0].reserve_shared(&shared, SHARED_BYTES).await;
        let request = async |table: usize| {
            tables[table].reserve_shared(&shared, SHARED_BYTES).await.map(|_| table)
        };
        let mut requests: FuturesUnordered<_> = [0, 0, 0, 0, 1].map(request).into_iter().collect();
        assert!(requests.next().now_or_never().is_none(), "the budget is exhausted");
        assert!(tables[0].try_reserve_in_order(1).is_none(), "a write overtakes queued ones");
        assert!(tables[0].try_reserve(1).is_some());
        drop(all);
        assert_eq!(requests.collect::<Vec<_>>().await, [0, 1, 0, 0, 0].map(Some));
    }
}
