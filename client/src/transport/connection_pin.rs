//! Keeps the writes to one partition in order, although a tablet has a primary connection and a connection for bulk
//! writes.
//!
//! Invariant: all unanswered writes to a partition use the same connection.

use tokio::sync::{Mutex, RwLock, RwLockReadGuard};

/// The connection choice of one partition. Each unanswered write holds a read lock for its connection.
/// The locks protect no data: a write lock is taken only to check, or to wait until, a connection has no such writes.
#[derive(Default)]
pub(crate) struct ConnectionPin {
    /// Makes writes choose in the order of their arrival.
    queue: Mutex<()>,
    primary: RwLock<()>,
    bulk: RwLock<()>,
}

/// Pins a partition to a connection until it is dropped.
pub(crate) struct PinnedConnection<'a> {
    _guard: RwLockReadGuard<'a, ()>,
    pub(crate) is_bulk: bool,
}

impl ConnectionPin {
    /// Chooses the connection for a write, or returns `None` if the write has to wait in [`acquire`](Self::acquire).
    pub(crate) fn try_acquire(&self, is_bulk: bool) -> Option<PinnedConnection<'_>> {
        let _first = self.queue.try_lock().ok()?;
        let (connection, is_bulk) = self.choose(is_bulk);
        if is_bulk {
            drop(self.primary.try_write().ok()?);
        }
        Some(PinnedConnection { _guard: connection.try_read().ok()?, is_bulk })
    }

    /// Chooses the connection for a write. A bulk write first waits for the answers on the primary connection. If it
    /// followed those writes instead, a continuous bulk load would never leave that connection.
    pub(crate) async fn acquire(&self, is_bulk: bool) -> PinnedConnection<'_> {
        let _first = self.queue.lock().await;
        let (connection, is_bulk) = self.choose(is_bulk);
        if is_bulk {
            drop(self.primary.write().await);
        }
        PinnedConnection { _guard: connection.read().await, is_bulk }
    }

    /// Returns the lock of the connection to use, and whether that is the bulk connection. A small write uses it too
    /// while it has unanswered writes.
    fn choose(&self, is_bulk: bool) -> (&RwLock<()>, bool) {
        let is_bulk = is_bulk || self.bulk.try_write().is_err();
        (if is_bulk { &self.bulk } else { &self.primary }, is_bulk)
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_partition_changes_its_connection_only_without_unanswered_writes() {
        let pin = ConnectionPin::default();
        let small = pin.try_acquire(false).unwrap();
        assert!(!small.is_bulk && pin.try_acquire(true).is_none());
        let mut bulk = Box::pin(pin.acquire(true));
        assert!(poll!(&mut bulk).is_pending());
        assert!(pin.try_acquire(false).is_none(), "a small write overtakes the waiting one");
        drop(small);
        let bulk = bulk.await;
        assert!(bulk.is_bulk && pin.try_acquire(false).unwrap().is_bulk);
        drop(bulk);
        assert!(!pin.try_acquire(false).unwrap().is_bulk);
    }
}
