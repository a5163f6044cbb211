//! Threads for reads that examine many rows. They have a lower priority than those that serve puts and gets, and
//! can pause while the tablet is written to: a write wakes several threads in turn, and each may have to wait for a processor.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::log::Position;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

/// How much lower their priority is. On a busy machine they still get a tenth of a processor.
const NICER_BY: i32 = 10;

/// For how long after a write more are expected.
const WRITES_EXPECTED: Duration = Duration::from_millis(50);
/// Beside writes, work is followed by a pause that is so many times as long, up to a limit.
const PAUSE_FACTOR: u32 = 8;
const LONGEST_PAUSE: Duration = Duration::from_millis(5);

/// One turn for each processor.
static TURNS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// Only its pool of threads is used. They begin when they are needed, and end when they are idle.
static POOL: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let lower = || {
        // Only Linux has a priority for each thread. Without one, the read is answered all the same.
        if cfg!(target_os = "linux") {
            let _ = rustix::process::nice(NICER_BY);
        }
    };
    Builder::new_current_thread().thread_name("questions").on_thread_start(lower).build().ok()
});

/// The right to use one of the threads. Rows are found only with it, so that waiting reads hold none.
pub(crate) struct Turn {
    _permit: Option<SemaphorePermit<'static>>,
}

impl Turn {
    /// Waits for a turn. They are given in the order in which they were asked for.
    pub(crate) async fn next() -> Self {
        Self { _permit: TURNS.acquire().await.ok() }
    }

    /// Runs `work`. The turn lasts until that has ended, also if nobody waits for it any more.
    pub(crate) fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let pool = POOL.as_ref().map_or_else(Handle::current, |pool| pool.handle().clone());
        pool.spawn_blocking(move || {
            let _turn = self;
            work()
        })
    }
}

/// Does work on a worker, and leaves the processor to writes afterwards.
pub(crate) fn with_pause<T>(work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let done = work();
    std::thread::sleep((begun.elapsed() * PAUSE_FACTOR).min(LONGEST_PAUSE));
    done
}

/// Tells by the growth of the log whether the tablet is being written to, at no cost for the writes.
#[derive(Default)]
pub(crate) struct RecentWrites(Mutex<Option<(Position, Instant)>>);

impl RecentWrites {
    /// Whether more writes are expected, if the log ends there now.
    pub(crate) fn are_expected(&self, end: Position, now: Instant) -> bool {
        let mut seen = self.0.lock();
        seen.take_if(|(known, _)| *known != end);
        now.duration_since(seen.get_or_insert((end, now)).1) < WRITES_EXPECTED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_expected_until_the_log_stops_growing() {
        let (writes, begin) = (RecentWrites::default(), Instant::now());
        let looks = [(7, 0), (7, 49), (7, 50), (8, 900), (8, 2000)];
        let look =
            |(end, ms)| writes.are_expected(Position(end), begin + Duration::from_millis(ms));
        assert_eq!(looks.map(look), [true, true, false, true, false]);
    }
}
