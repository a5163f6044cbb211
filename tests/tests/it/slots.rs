//! Limits how many clusters run concurrently. Each test acquires one slot for every cluster that it keeps busy.

use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::available_parallelism;

const MAX_SLOTS: usize = 6;
/// An unoptimized cluster needs up to half a core. With more clusters than these, a Raft message could take longer
/// than its timeout, and the nameservers could not keep a leader.
static FREE_SLOTS: LazyLock<Mutex<usize>> = LazyLock::new(|| {
    let cores = available_parallelism().map_or(1, usize::from);
    Mutex::new((2 * cores).min(MAX_SLOTS))
});
static SLOTS_RELEASED: Condvar = Condvar::new();

/// The slots that a running test holds. They are released on drop.
pub(crate) struct ClusterSlots(usize);

impl ClusterSlots {
    pub(crate) fn acquire(slots: usize) -> Self {
        let mut free = Self::lock_free_slots();
        while *free < slots {
            free = SLOTS_RELEASED.wait(free).unwrap_or_else(PoisonError::into_inner);
        }
        *free -= slots;
        Self(slots)
    }

    fn lock_free_slots() -> MutexGuard<'static, usize> {
        FREE_SLOTS.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ClusterSlots {
    fn drop(&mut self) {
        *Self::lock_free_slots() += self.0;
        SLOTS_RELEASED.notify_all();
    }
}
