//! Pauses the threads of bulk requests while a server with few cores also serves small requests.
//!
//! A low priority only helps the threads that wait for the same core. Linux often leaves a continuously running thread
//! a core of its own, while the threads that serve a small request queue for another one. Short pauses let them spread
//! out.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use stela_common::clock::Millis;

use super::cpu::{CORES, thread_cpu_time};

/// With more cores, the bulk threads occupy less than half of them, and never pause.
const MAX_PACED_CORES: usize = 4;
/// Bulk requests are paced for this long after the start of a small request.
const PACING_PERIOD: Duration = Duration::from_millis(100);
/// A thread pauses once it has used this much CPU time, for half of the time that it has used.
const WORK_SLICE: Duration = Duration::from_micros(500);
const MAX_PAUSE: Duration = Duration::from_millis(1);

thread_local! {
    /// The CPU time of this thread at its last pause.
    static LAST_PAUSE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The pacing of one gateway's bulk requests.
#[derive(Default)]
pub(crate) struct BulkPacing {
    paced_until_ms: AtomicU64,
}

impl BulkPacing {
    pub(crate) fn on_small_request(&self, now: Millis) {
        self.paced_until_ms.store(now.plus(PACING_PERIOD).0, Relaxed);
    }

    /// Runs a bulk request. A pause blocks the whole thread, which would otherwise continue with another bulk request.
    pub(crate) async fn run<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        if *CORES > MAX_PACED_CORES {
            return work.await;
        }

        std::future::poll_fn(|context| {
            let cpu_time = thread_cpu_time();
            let used = cpu_time.saturating_sub(LAST_PAUSE.get());
            if let Some(pause) = self.pause_after(used, Millis::now()) {
                LAST_PAUSE.set(cpu_time);
                std::thread::sleep(pause);
            }
            work.as_mut().poll(context)
        })
        .await
    }

    /// Returns the pause that is due for a thread that has `used` this much CPU time since its last one.
    fn pause_after(&self, used: Duration, now: Millis) -> Option<Duration> {
        let is_paced = now.0 < self.paced_until_ms.load(Relaxed);
        (is_paced && used >= WORK_SLICE).then(|| (used / 2).min(MAX_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_work_pauses_briefly_and_only_beside_small_requests() {
        let pacing = BulkPacing::default();
        let now = Millis(1000);
        assert_eq!(pacing.pause_after(WORK_SLICE, now), None);

        pacing.on_small_request(now);
        assert_eq!(pacing.pause_after(WORK_SLICE / 2, now), None);
        assert_eq!(pacing.pause_after(WORK_SLICE, now), Some(WORK_SLICE / 2));
        assert_eq!(pacing.pause_after(Duration::from_secs(60), now), Some(MAX_PAUSE));

        assert_eq!(pacing.pause_after(WORK_SLICE, now.plus(PACING_PERIOD)), None);
    }
}
