//! Worker threads for reads that examine many rows. They run at a lower priority than the threads that serve puts and
//! gets, and can pause while the tablet takes writes, because a write wakes several threads in sequence and each may
//! have to wait for a core.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::log::Position;
use stela_common::priority::lower_current_thread;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

/// How long after a write further writes are expected.
const WRITE_ACTIVITY_DURATION: Duration = Duration::from_millis(50);
/// While there are writes, work is followed by a pause this many times as long, up to a limit.
const PAUSE_FACTOR: u32 = 8;
const MAX_PAUSE: Duration = Duration::from_millis(5);

/// One permit per core.
static WORKER_PERMITS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// A runtime used only for its blocking pool, whose threads start on demand and exit when idle.
static POOL: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_current_thread()
        .thread_name("queries")
        .on_thread_start(lower_current_thread)
        .build()
        .ok()
});

/// A permit to use a worker thread. Rows are located only after acquiring it, so that queued reads hold no rows.
pub(crate) struct WorkerPermit {
    _permit: Option<SemaphorePermit<'static>>,
}

impl WorkerPermit {
    /// Waits for a permit. Permits are granted in FIFO order.
    pub(crate) async fn acquire() -> Self {
        Self { _permit: WORKER_PERMITS.acquire().await.ok() }
    }

    /// Runs `work` on a worker. The permit is held until it finishes, even if the caller stops waiting.
    pub(crate) fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        spawn_low_priority(move || {
            let _permit = self;
            work()
        })
    }
}

/// Runs background work at the priority of the workers, without a permit.
pub(crate) fn spawn_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    POOL.as_ref().map_or_else(Handle::current, |pool| pool.handle().clone()).spawn_blocking(work)
}

/// The CPU priority of background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Priority {
    Normal,
    /// The priority of the workers. Such work must not lock a shard, because requests would wait while it is preempted.
    Low,
}

/// Runs `work`, which may borrow its inputs, at [`Priority::Low`], and blocks until it has finished. Returns `None` if
/// no thread can be started.
pub(crate) fn run_at_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    // A thread cannot raise its priority again, so the work gets a thread of its own.
    let runtime = Handle::try_current().ok();
    let lowered = || {
        let _context = runtime.as_ref().map(Handle::enter);
        lower_current_thread();
        work()
    };

    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("background".into());
        let thread = builder.spawn_scoped(scope, lowered).ok()?;
        Some(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Runs `work`, then sleeps to leave the core to writes.
pub(crate) fn with_pause<T>(work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = work();
    std::thread::sleep((started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
    result
}

/// Detects ongoing writes from the growth of the log, at no cost to the write path.
///
/// It holds the last observed end of the log, and the time at which that end was first observed.
#[derive(Default)]
pub(crate) struct RecentWrites(Mutex<Option<(Position, Instant)>>);

impl RecentWrites {
    /// Returns whether more writes are expected, given the current end of the log.
    pub(crate) fn are_expected(&self, end: Position, now: Instant) -> bool {
        let mut last_growth = self.0.lock();
        last_growth.take_if(|(previous_end, _)| *previous_end != end);
        let (_, grown_at) = *last_growth.get_or_insert((end, now));
        now.duration_since(grown_at) < WRITE_ACTIVITY_DURATION
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_at_low_priority_can_use_the_runtime() {
        assert_eq!(run_at_low_priority(|| Handle::try_current().is_ok()), Some(true));
    }

    #[test]
    fn writes_are_expected_until_the_log_stops_growing() {
        let writes = RecentWrites::default();
        let begin = Instant::now();
        let looks = [(7, 0), (7, 49), (7, 50), (8, 900), (8, 2000)];
        let look =
            |(end, ms)| writes.are_expected(Position(end), begin + Duration::from_millis(ms));
        assert_eq!(looks.map(look), [true, true, false, true, false]);
    }
}
