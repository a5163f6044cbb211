//! The CPU priority at which a snapshot is written.
//!
//! An automatic flush yields the CPU to requests. On a busy machine it then makes little progress, although it blocks
//! all other snapshots. It therefore works in steps, and continues at the normal priority as soon as memory or another
//! snapshot depends on it. A thread cannot raise its own priority, so the current step stops, and another thread
//! resumes or repeats it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::node::workers::{self, Priority};

/// The longest time that a snapshot spends at the low priority. The log is not trimmed while a flush runs.
const MAX_LOW_PRIORITY_TIME: Duration = Duration::from_secs(30);

/// The reasons for which a snapshot must not run at the low priority.
#[derive(Default)]
pub(crate) struct SnapshotDemand {
    is_memory_short: AtomicBool,
    /// The number of tasks of normal priority that wait for the running snapshot.
    waiters: AtomicUsize,
}

/// Counts a task as waiting until it is dropped.
pub(crate) struct WaiterGuard<'a>(&'a SnapshotDemand);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SnapshotDemand {
    /// Records whether flushes are needed to free memory.
    pub(crate) fn set_memory_short(&self, is_short: bool) {
        self.is_memory_short.store(is_short, Ordering::Relaxed);
    }

    pub(crate) fn add_waiter(&self) -> WaiterGuard<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        WaiterGuard(self)
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.is_memory_short.load(Ordering::Relaxed) || self.waiters.load(Ordering::Relaxed) > 0
    }
}

/// Tells a step whether it must stop, so that the snapshot can continue at the normal priority.
pub(crate) type MustStop<'a> = &'a dyn Fn() -> bool;

/// The priority of one snapshot. Once it is normal, it stays so.
pub(crate) struct SnapshotPriority<'a> {
    demand: &'a SnapshotDemand,
    low_until: Instant,
    is_normal: AtomicBool,
}

impl<'a> SnapshotPriority<'a> {
    pub(crate) fn new(initial: Priority, demand: &'a SnapshotDemand, now: Instant) -> Self {
        let is_normal = AtomicBool::new(initial == Priority::Normal);
        Self { demand, low_until: now + MAX_LOW_PRIORITY_TIME, is_normal }
    }

    /// Raises the priority if that is due, and returns whether it is normal.
    fn update(&self) -> bool {
        if self.demand.is_urgent() || Instant::now() >= self.low_until {
            self.is_normal.store(true, Ordering::Relaxed);
        }
        self.is_normal.load(Ordering::Relaxed)
    }

    /// Runs a step at the current priority. A step that has to stop either returns its progress or fails. If it fails,
    /// it is repeated at the normal priority.
    pub(crate) fn run<T: Send, E: Send>(
        &self,
        mut step: impl FnMut(MustStop<'_>) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        if !self.update() {
            let result = workers::run_at_low_priority(|| step(&|| self.update()));
            let has_stopped = self.is_normal.load(Ordering::Relaxed);
            if let Some(result) = result.filter(|result| result.is_ok() || !has_stopped) {
                return result;
            }
        }
        step(&|| false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a step that calls `meanwhile`, and fails if it must stop. Returns the priority of each attempt.
    fn attempts(priority: &SnapshotPriority<'_>, meanwhile: impl Fn() + Sync) -> Vec<Priority> {
        let caller = std::thread::current().id();
        let mut attempts = Vec::new();
        let step = |must_stop: MustStop<'_>| {
            let is_on_caller = std::thread::current().id() == caller;
            attempts.push(if is_on_caller { Priority::Normal } else { Priority::Low });
            meanwhile();
            if must_stop() { Err("stopped") } else { Ok(()) }
        };
        priority.run(step).unwrap();
        attempts
    }

    #[test]
    fn a_step_is_repeated_at_the_normal_priority_once_memory_is_short() {
        let demand = SnapshotDemand::default();
        let priority = SnapshotPriority::new(Priority::Low, &demand, Instant::now());
        assert_eq!(attempts(&priority, || ()), [Priority::Low]);

        let fill_memory = || demand.set_memory_short(true);
        assert_eq!(attempts(&priority, fill_memory), [Priority::Low, Priority::Normal]);

        demand.set_memory_short(false);
        assert_eq!(attempts(&priority, || ()), [Priority::Normal]);
    }

    #[test]
    fn the_priority_is_normal_on_request_for_a_waiter_and_after_the_time_limit() {
        let demand = SnapshotDemand::default();
        let now = Instant::now();
        let run = |initial, start| attempts(&SnapshotPriority::new(initial, &demand, start), || ());
        assert_eq!(run(Priority::Normal, now), [Priority::Normal]);

        let waiter = demand.add_waiter();
        assert_eq!(run(Priority::Low, now), [Priority::Normal]);
        drop(waiter);
        assert_eq!(run(Priority::Low, now), [Priority::Low]);

        let long_ago = now.checked_sub(MAX_LOW_PRIORITY_TIME).unwrap();
        assert_eq!(run(Priority::Low, long_ago), [Priority::Normal]);
    }

    #[test]
    fn a_step_that_fails_by_itself_is_not_repeated() {
        let demand = SnapshotDemand::default();
        let priority = SnapshotPriority::new(Priority::Low, &demand, Instant::now());
        let mut calls = 0;
        let failed: Result<(), &str> = priority.run(|_| {
            calls += 1;
            Err("the disk is full")
        });
        assert_eq!((failed, calls), (Err("the disk is full"), 1));
    }
}
