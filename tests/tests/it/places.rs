//! The places for tests that run at the same time: each test takes one for every cluster that it keeps busy.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// All places.
const ALL: usize = 4;
static ROOM: Mutex<usize> = Mutex::new(ALL);
static FREED: Condvar = Condvar::new();

/// The places of a test among those that run.
pub(crate) struct Places(usize);

impl Places {
    pub(crate) fn take(places: usize) -> Self {
        let mut room = Self::room();
        while *room < places {
            room = FREED.wait(room).unwrap_or_else(PoisonError::into_inner);
        }
        *room -= places;
        Self(places)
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
