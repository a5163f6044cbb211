//! Keeps the writes to one partition in order, although a tablet has a primary link and a link for bulk writes.
//!
//! Invariant: all unanswered writes to a partition use the same link.

use tokio::sync::{Mutex, RwLock, RwLockReadGuard};

/// The link choice of one partition. Each unanswered write holds a read lock for its link.
#[derive(Default)]
pub(super) struct LinkPin {
    /// Makes writes choose in the order of their arrival.
    queue: Mutex<()>,
    primary: RwLock<()>,
    bulk: RwLock<()>,
}

/// Pins a partition to a link until it is dropped.
pub(super) struct PinnedLink<'a> {
    _guard: RwLockReadGuard<'a, ()>,
    pub(super) is_bulk: bool,
}

impl LinkPin {
    /// Chooses the link for a write, or returns `None` if the write has to wait in [`acquire`](Self::acquire).
    pub(super) fn try_acquire(&self, is_bulk: bool) -> Option<PinnedLink<'_>> {
        let _first = self.queue.try_lock().ok()?;
        let (link, is_bulk) = self.choose(is_bulk);
        if is_bulk {
            drop(self.primary.try_write().ok()?);
        }
        Some(PinnedLink { _guard: link.try_read().ok()?, is_bulk })
    }

    /// Chooses the link for a write. A bulk write first waits for the answers on the primary link. If it followed those
    /// writes instead, a continuous bulk load would never leave that link.
    pub(super) async fn acquire(&self, is_bulk: bool) -> PinnedLink<'_> {
        let _first = self.queue.lock().await;
        let (link, is_bulk) = self.choose(is_bulk);
        if is_bulk {
            drop(self.primary.write().await);
        }
        PinnedLink { _guard: link.read().await, is_bulk }
    }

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
    async fn a_partition_changes_its_link_only_without_unanswered_writes() {
        let pin = LinkPin::default();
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
