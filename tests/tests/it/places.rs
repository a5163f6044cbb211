//! Limits how many clusters run concurrently. Each test acquires one slot for every cluster that it keeps busy.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

const ALL: usize = 4;
static ROOM: Mutex<usize> = Mutex::new(ALL);
static FREED: Condvar = Condvar::new();

/// The slots that a running test holds. They are released on drop.
pub(crate) struct Places(usize);

impl Places {
    pub(crate) fn take(slots: usize) -> Self {
        let mut free = Self::room();
        while *free < slots {
            free = FREED.wait(free).unwrap_or_else(PoisonError::into_inner);
        }
        *free -= slots;
        Self(slots)
    }

    fn room() -> MutexGuard<'static, usize> {
        ROOM.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        *Self::room() += self.0;
        FREED.notify_all();
    }
}
