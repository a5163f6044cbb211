//! Remembers briefly which parts of a run were found in the page cache.
//!
//! Asking the kernel costs more than the lookup that needs the answer. A page can be evicted right after any check, so
//! a remembered answer only widens the interval in which a step may wait for the disk. No result depends on it.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

/// The unit in which a run is checked.
const CHUNK_BYTES: usize = 64 << 10;
/// An answer is trusted until the end of the period of this length in which it was given.
const PERIOD_MS: u64 = 250;

/// The chunks of a run that were recently in memory.
pub(super) struct Residency {
    opened: Instant,
    /// For each chunk, the last period in which all of it was in memory. Periods count from 1.
    periods: Box<[AtomicU32]>,
}

impl Residency {
    pub(super) fn new(run_bytes: usize, opened: Instant) -> Self {
        let periods = (0..run_bytes.div_ceil(CHUNK_BYTES)).map(|_| AtomicU32::new(0)).collect();
        Self { opened, periods }
    }

    /// Returns whether a range is in memory. `ask_kernel` must accept ranges that extend past the end of the run.
    pub(super) fn contains(
        &self,
        range: Range<usize>,
        now: Instant,
        ask_kernel: impl Fn(Range<usize>) -> bool,
    ) -> bool {
        let age_ms = now.duration_since(self.opened).as_millis() as u64;
        let period = (age_ms / PERIOD_MS + 1) as u32;
        let chunks = range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES);
        let Some(periods) = self.periods.get(chunks.clone()) else { return ask_kernel(range) };
        if periods.iter().all(|last| last.load(Ordering::Relaxed) == period) {
            return true;
        }

        if !ask_kernel(chunks.start * CHUNK_BYTES..chunks.end * CHUNK_BYTES) {
            return ask_kernel(range);
        }
        for last in periods {
            last.store(period, Ordering::Relaxed);
        }
        true
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.periods)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_answer_covers_its_chunk_for_one_period() {
        let now = Instant::now();
        let residency = Residency::new(2 * CHUNK_BYTES, now);
        assert!(!residency.contains(0..10, now, |_| false));
        assert!(residency.contains(0..10, now, |_| true));

        assert!(residency.contains(10..CHUNK_BYTES, now, |_| false));
        assert!(!residency.contains(10..CHUNK_BYTES + 1, now, |_| false));
        assert!(!residency.contains(0..10, now + Duration::from_millis(PERIOD_MS), |_| false));
    }

    #[test]
    fn a_partly_resident_chunk_is_checked_exactly() {
        let now = Instant::now();
        let residency = Residency::new(CHUNK_BYTES, now);
        let in_first_page = |range: Range<usize>| range.end <= 4096;

        assert!(residency.contains(0..4096, now, in_first_page));
        assert!(!residency.contains(4096..8192, now, in_first_page));
    }
}
