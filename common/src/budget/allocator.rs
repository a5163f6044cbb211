//! Makes the C allocator return large buffers to the system while the budget is exhausted.
//!
//! glibc keeps freed buffers of up to 32 MiB in the arena of each thread, which is fast, but under a flood of large
//! responses doubles the memory that the budget allows. It also keeps the small blocks of a large request, in whichever
//! arena they were allocated.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::clock::Millis;

/// After this long without a wait for the budget, the allocator may cache large buffers again.
const IDLE_PERIOD_MS: u64 = 60_000;
const SMALL_THRESHOLD_BYTES: i32 = 128 << 10;
/// The upper limit of glibc's own dynamic threshold.
const LARGE_THRESHOLD_BYTES: i32 = 32 << 20;
/// The arenas are trimmed after this much memory has been released at once.
const MIN_TRIMMED_BYTES: usize = 32 << 20;
/// A request frees its memory at about the time at which it releases it.
const TRIM_DELAY: Duration = Duration::from_millis(100);

static IS_TRIM_SCHEDULED: AtomicBool = AtomicBool::new(false);
/// When work last waited for the budget, or 0 while the allocator keeps buffers.
static LAST_WAIT_MS: AtomicU64 = AtomicU64::new(0);

/// Records that work waits for the budget, and stops the allocator from caching large buffers.
pub(super) fn note_wait() {
    if LAST_WAIT_MS.swap(Millis::now().0.max(1), Relaxed) == 0 {
        set_threshold(SMALL_THRESHOLD_BYTES);
    }
}

/// Schedules a trim of the arenas after a large release, if work has recently waited for the budget.
pub(super) fn note_release(bytes: usize) {
    if bytes < MIN_TRIMMED_BYTES
        || LAST_WAIT_MS.load(Relaxed) == 0
        || IS_TRIM_SCHEDULED.swap(true, Relaxed)
    {
        return;
    }

    let spawned = std::thread::Builder::new().name("trim".into()).spawn(|| {
        std::thread::sleep(TRIM_DELAY);
        trim_arenas();
        IS_TRIM_SCHEDULED.store(false, Relaxed);
    });
    if spawned.is_err() {
        IS_TRIM_SCHEDULED.store(false, Relaxed);
    }
}

/// Lets the allocator cache large buffers again once no work has waited for [`IDLE_PERIOD_MS`].
pub(super) fn restore_threshold_if_idle() {
    let last = LAST_WAIT_MS.load(Relaxed);
    if last != 0
        && Millis::now().0 > last + IDLE_PERIOD_MS
        && LAST_WAIT_MS.compare_exchange(last, 0, Relaxed, Relaxed).is_ok()
    {
        set_threshold(LARGE_THRESHOLD_BYTES);
    }
}

/// Sets the size from which a buffer gets its own memory mapping, which is unmapped when the buffer is freed.
#[cfg(target_env = "gnu")]
fn set_threshold(bytes: i32) {
    for (parameter, value) in [(libc::M_MMAP_THRESHOLD, bytes), (libc::M_TRIM_THRESHOLD, 2 * bytes)]
    {
        // SAFETY: the call takes no pointer, and changes a setting under the allocator's lock.
        unsafe { libc::mallopt(parameter, value) };
    }
}

#[cfg(not(target_env = "gnu"))]
fn set_threshold(_: i32) {}

/// Returns the free pages of all arenas to the system.
pub fn trim_arenas() {
    // SAFETY: the call takes no pointer, and releases only free memory, under the allocator's locks.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
