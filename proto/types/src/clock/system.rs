//! Reads the two system clocks: a monotonic one for leases, and the wall clock for data and display.
//!
//! Leases use `CLOCK_BOOTTIME`, which keeps running while the machine is suspended (R38). Rows and operations are
//! stamped with wall-clock time.
//!
//! If a hypervisor pauses the machine and hides the pause from its clock, both clocks miss it. The kernel derives them
//! from one counter, and their difference changes only when the wall clock is set, so comparing them cannot detect such
//! a pause. Tables with `read=confirm` do not depend on the clocks.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use super::Millis;

impl Millis {
    /// Returns the current time.
    #[must_use]
    pub fn now() -> Self {
        let real = boot_ns();
        Self(skewed(|skewed| skewed.boot_ns(real)).unwrap_or(real) / 1_000_000)
    }
}

/// Returns the CPU time that this process has used.
#[must_use]
pub fn process_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the CPU time that this thread has used.
#[must_use]
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the wall-clock time in ms since 1970.
#[must_use]
pub fn wall_ms() -> u64 {
    let real = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX));
    skewed(|skewed| skewed.wall_ms(real)).unwrap_or(real)
}

/// Like [`wall_ms`], with the full resolution of the clock.
#[must_use]
pub fn wall_time() -> std::time::Duration {
    let real = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let skewed_ms = skewed(|skewed| skewed.wall_ms(real.as_millis() as u64));
    skewed_ms.map_or(real, std::time::Duration::from_millis)
}

static SIMULATED_BOOT_NS: OnceLock<fn() -> u64> = OnceLock::new();

/// Replaces this process's monotonic clock with one that returns nanoseconds. Only a simulation calls this, once.
#[doc(hidden)]
pub fn simulate(boot_ns: fn() -> u64) {
    SIMULATED_BOOT_NS.get_or_init(|| boot_ns);
}

fn boot_ns() -> u64 {
    if let Some(simulated) = SIMULATED_BOOT_NS.get() {
        return simulated();
    }

    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs()
}

/// A simulated error of this process's clocks, for tests only. See [`skew`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Skew {
    /// The offset of the wall clock in ms. The monotonic clock never jumps.
    pub offset_ms: i64,
    /// How much faster both clocks run, in parts per million.
    pub rate_ppm: i64,
    /// The wall clock alternately jumps forward and back by this many ms, every `strobe_period`.
    pub strobe_ms: i64,
    /// The time between two jumps. Zero disables them.
    pub strobe_period: Duration,
}

/// The active skew and the time at which it started.
struct SkewState {
    skew: Skew,
    /// The real and the skewed monotonic time when the skew started, in ns.
    since: (u64, u64),
}

static IS_SKEWED: AtomicBool = AtomicBool::new(false);
static SKEWED: Mutex<SkewState> = Mutex::new(SkewState {
    skew: Skew { offset_ms: 0, rate_ppm: 0, strobe_ms: 0, strobe_period: Duration::ZERO },
    since: (0, 0),
});

/// Sets the simulated error of this process's clocks. Only tests call this.
pub fn skew(skew: Skew) {
    let mut skewed = SKEWED.lock();
    let real = boot_ns();

    // The monotonic clock continues from its last reported time, so that it never goes backwards.
    let reported = if IS_SKEWED.load(Ordering::Relaxed) { skewed.boot_ns(real) } else { real };
    *skewed = SkewState { skew, since: (real, reported) };
    IS_SKEWED.store(true, Ordering::Release);
}

/// Reads a simulated clock, or returns `None` if no skew has been set.
#[inline]
fn skewed(read_clock: impl FnOnce(&SkewState) -> u64) -> Option<u64> {
    IS_SKEWED.load(Ordering::Acquire).then(|| read_clock(&SKEWED.lock()))
}

impl SkewState {
    fn boot_ns(&self, real: u64) -> u64 {
        let (real_start, skewed_start) = self.since;
        let elapsed = i128::from(real.saturating_sub(real_start));
        let elapsed = elapsed + elapsed * i128::from(self.skew.rate_ppm) / 1_000_000;
        skewed_start.saturating_add(u64::try_from(elapsed).unwrap_or(0))
    }

    fn wall_ms(&self, real: u64) -> u64 {
        let now = boot_ns();
        let drift = i128::from(self.boot_ns(now)) - i128::from(now);

        let period = self.skew.strobe_period.as_nanos();
        let is_ahead = period > 0 && (u128::from(now) / period).is_multiple_of(2);
        let strobe = if is_ahead { self.skew.strobe_ms } else { 0 };

        let offset = i128::from(self.skew.offset_ms + strobe) + drift / 1_000_000;
        u64::try_from(i128::from(real) + offset).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;

    #[test]
    fn skewed_monotonic_clock_runs_at_its_rate_without_jumps() {
        let skew = Skew { offset_ms: 3_600_000, rate_ppm: 50_000, ..Skew::default() };
        let fast = SkewState { skew, since: (100 * S, 130 * S) };
        assert_eq!(fast.boot_ns(100 * S), 130 * S);
        assert_eq!(fast.boot_ns(120 * S), 151 * S);
        let slow =
            SkewState { skew: Skew { rate_ppm: -50_000, ..skew }, since: (120 * S, 151 * S) };
        assert_eq!(slow.boot_ns(120 * S), 151 * S);
        assert_eq!(slow.boot_ns(140 * S), 170 * S);
    }

    #[test]
    fn skewed_wall_clock_includes_offset_and_drift() {
        let now = boot_ns();
        let skew = Skew { offset_ms: -3_600_000, ..Skew::default() };
        let back = SkewState { skew, since: (now, now) };
        assert_eq!(back.wall_ms(10_000_000), 6_400_000);
        let ahead = SkewState { skew, since: (now, now + 5 * S) };
        assert_eq!(ahead.wall_ms(10_000_000), 6_405_000);
        assert_eq!(back.wall_ms(1000), 0, "wall time has no time before 1970");
        let strobe = Skew { strobe_ms: 500, strobe_period: Duration::MAX, ..Skew::default() };
        assert_eq!(SkewState { skew: strobe, since: (now, now) }.wall_ms(1000), 1500);
    }
}
