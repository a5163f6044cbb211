//! Enforces a session's limits by measuring its process, whatever the statement does.
//!
//! A statement whose resident memory exceeds the limits is interrupted. If an interrupted statement keeps allocating,
//! or keeps computing, the process is terminated.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use stela_common::budget::trim_arenas;
use tokio::runtime::{Builder, Runtime};

use super::budget::Budget;
use super::host::Interruption;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The CPU time that an interrupted statement may still use. Elapsed time would punish it for a busy machine.
const GRACE_CPU_TIME: Duration = Duration::from_secs(2);

/// How far a statement may grow after it is found to exceed the limits.
const GRACE_BYTES: usize = 64 << 20;

/// A session with more memory than this returns what is free when it is idle, and at an interval while it is not.
const TRIM_THRESHOLD_BYTES: usize = 8 << 20;
const SAMPLES_PER_TRIM: u64 = 50;

/// Counts how often the session's runtime has begun or ceased to wait. The number is even while it waits.
static TRANSITIONS: AtomicU64 = AtomicU64::new(1);

/// The sampling thread, which sleeps while the session is idle.
static SAMPLER: OnceLock<Thread> = OnceLock::new();

/// Returns the runtime for the process's session. The watchdog observes all of it, because operators spawn tasks.
pub fn observed_runtime() -> io::Result<Runtime> {
    let note_transition = || {
        TRANSITIONS.fetch_add(1, Ordering::SeqCst);
        if let Some(sampler) = SAMPLER.get() {
            sampler.unpark();
        }
    };
    Builder::new_current_thread()
        .enable_all()
        .on_thread_park(note_transition)
        .on_thread_unpark(note_transition)
        .build()
}

/// Starts to enforce the budget of the session that runs on the [`observed_runtime`].
pub fn start(budget: Arc<Budget>) -> io::Result<()> {
    let sampler = Sampler { budget, initial_bytes: anonymous_bytes()? };
    let handle = thread::Builder::new().name("watchdog".into()).spawn(move || sampler.run())?;
    SAMPLER.set(handle.thread().clone()).expect("a process has one session");
    Ok(())
}

struct Sampler {
    budget: Arc<Budget>,
    /// The memory of the process before it had a session.
    initial_bytes: usize,
}

impl Sampler {
    fn run(&self) {
        let mut grace = Grace::default();
        for number in 1_u64.. {
            let before = TRANSITIONS.load(Ordering::SeqCst);
            thread::sleep(SAMPLE_INTERVAL);
            let is_unchanged = TRANSITIONS.load(Ordering::SeqCst) == before;
            let is_idle = is_unchanged && before.is_multiple_of(2);

            let is_trim_due = is_idle || number.is_multiple_of(SAMPLES_PER_TRIM);
            if is_trim_due && self.resident_bytes() > TRIM_THRESHOLD_BYTES {
                trim_arenas();
            }
            if let Some(reason) = grace.check(self.sample(is_unchanged && !is_idle)) {
                self.budget.host.terminate(reason);
            }
            if is_idle {
                thread::park();
            }
        }
    }

    /// Measures the process, and interrupts the statement if necessary.
    fn sample(&self, is_busy: bool) -> Sample {
        // Memory that the allocator merely caches must not fail a statement.
        let mut resident_bytes = self.resident_bytes();
        let mut is_allowed = self.budget.pool.set_resident(resident_bytes);
        if !is_allowed {
            trim_arenas();
            resident_bytes = self.resident_bytes();
            is_allowed = self.budget.pool.set_resident(resident_bytes);
        }

        if !is_allowed {
            self.budget.interrupt(Interruption::OutOfMemory);
        } else if is_busy && self.budget.host.is_disconnected() {
            self.budget.interrupt(Interruption::Cancelled);
        }

        Sample {
            resident_bytes,
            is_allowed,
            ignored: self.budget.interruption().filter(|_| is_busy),
            cpu_time: clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default(),
        }
    }

    fn resident_bytes(&self) -> usize {
        anonymous_bytes().unwrap_or(0).saturating_sub(self.initial_bytes)
    }
}

/// Returns the resident or swapped memory of this process, without the pages of its executable, which all sessions share.
fn anonymous_bytes() -> io::Result<usize> {
    let status = stela_common::fs::read_to_string("/proc/self/status")?;
    let bytes_of = |name: &str| {
        let field = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(field.trim_end_matches("kB").trim().parse::<usize>().ok()? << 10)
    };

    // Some sandboxes report only the total.
    let resident = bytes_of("RssAnon:").or_else(|| bytes_of("VmRSS:"));
    let resident = resident.ok_or_else(|| io::Error::other("/proc/self/status lacks VmRSS"))?;
    Ok(resident + bytes_of("VmSwap:").unwrap_or(0))
}

#[derive(Clone, Copy, Default)]
struct Sample {
    resident_bytes: usize,
    /// Whether the limits allow this much memory.
    is_allowed: bool,
    /// The pending interruption, if the session has computed without a pause since the previous sample.
    ignored: Option<Interruption>,
    cpu_time: Duration,
}

/// Decides when the grace period of an interrupted statement has ended.
#[derive(Default)]
struct Grace {
    /// The size at which the session was found to exceed its limits.
    exceeded_at: Option<usize>,
    /// The CPU time at which the session began to ignore an interruption.
    ignored_since: Option<Duration>,
}

impl Grace {
    /// Returns the reason to terminate the process, if there is one.
    fn check(&mut self, sample: Sample) -> Option<Interruption> {
        if sample.is_allowed {
            self.exceeded_at = None;
        } else if sample.resident_bytes
            > *self.exceeded_at.get_or_insert(sample.resident_bytes) + GRACE_BYTES
        {
            return Some(Interruption::OutOfMemory);
        }

        self.ignored_since = sample.ignored.map(|_| self.ignored_since.unwrap_or(sample.cpu_time));
        let deadline = self.ignored_since? + GRACE_CPU_TIME;
        sample.ignored.filter(|_| sample.cpu_time >= deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_far_beyond_the_limits_terminates() {
        let mut grace = Grace::default();
        let mut check = |mib: usize, is_allowed| {
            grace.check(Sample { resident_bytes: mib << 20, is_allowed, ..Sample::default() })
        };

        assert_eq!(check(100, false), None);
        assert_eq!(check(50, true), None);
        assert_eq!(check(500, false), None);
        assert_eq!(check(564, false), None);
        assert_eq!(check(565, false), Some(Interruption::OutOfMemory));
    }

    #[test]
    fn only_an_interruption_that_stays_ignored_terminates() {
        let timeout = Some(Interruption::TimedOut);
        let mut grace = Grace::default();
        let mut check = |seconds, ignored| {
            grace.check(Sample {
                ignored,
                cpu_time: Duration::from_secs(seconds),
                ..Sample::default()
            })
        };

        assert_eq!(check(100, timeout), None);
        assert_eq!(check(101, None), None);
        assert_eq!(check(102, timeout), None);
        assert_eq!(check(103, timeout), None);
        assert_eq!(check(104, timeout), timeout);
    }
}
