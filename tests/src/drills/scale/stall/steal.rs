//! Measures steal time: the time for which the host of a virtual machine withholds a CPU that has work to do.

use anyhow::{Context as _, Result};
use stela_common::fs;

/// The position of the steal time among the counters of `/proc/stat`. The counters after it are parts of earlier ones.
const STEAL_FIELD: usize = 7;

/// The time of all CPUs since the machine started, in clock ticks.
#[derive(Clone, Copy)]
pub(super) struct CpuTime {
    total: u64,
    stolen: u64,
}

impl CpuTime {
    pub(super) fn now() -> Result<Self> {
        let statistics = fs::read_to_string("/proc/stat")?;
        Self::parse(&statistics).context("/proc/stat does not begin with the CPU times")
    }

    fn parse(statistics: &str) -> Option<Self> {
        let fields = statistics.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        let counters = fields.take(STEAL_FIELD + 1).map(|field| field.parse().ok());
        let counters: Vec<u64> = counters.collect::<Option<_>>()?;
        Some(Self { total: counters.iter().sum(), stolen: *counters.get(STEAL_FIELD)? })
    }

    /// Returns the share of the CPU time since `earlier` that was stolen, in percent.
    pub(super) fn steal_percent_since(self, earlier: Self) -> u64 {
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let total = self.total.saturating_sub(earlier.total);
        (100 * stolen).checked_div(total).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_a_share_of_the_time_between_two_readings() {
        let earlier = CpuTime::parse("cpu  100 0 50 800 10 0 5 35 7 0\ncpu0 1 2\n").unwrap();
        let later = CpuTime::parse("cpu  200 0 70 830 10 0 5 85 90 0\ncpu0 1 2\n").unwrap();

        assert_eq!(later.steal_percent_since(earlier), 25);
        assert_eq!(later.steal_percent_since(later), 0);
        assert!(CpuTime::parse("cpu  100 0 50 800\n").is_none());
    }
}
