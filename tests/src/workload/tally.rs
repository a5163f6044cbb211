//! Statistics about the responses to writers and readers, which a drill inspects during the run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Identifies a partition by the index of its table in the workload and its partition id.
pub type TablePartition = (usize, u32);

/// The time before and after a fault in which acknowledgements are examined for a gap.
const FAULT_MARGIN: Duration = Duration::from_millis(100);

/// Statistics about the responses to writers and readers.
#[derive(Default)]
pub struct Tally {
    /// The times at which each partition acknowledged writes, in order.
    pub ack_times: BTreeMap<TablePartition, Vec<Instant>>,
    /// The acknowledgement time and the latency of each write, in order.
    pub latencies: Vec<(Instant, Duration)>,
    /// The number of acknowledged writes.
    pub count: usize,
    /// The errors of failed writes, with their counts.
    pub write_errors: BTreeMap<String, usize>,
    /// The errors of failed reads, with their counts.
    pub read_errors: BTreeMap<String, usize>,
    /// Every key that was written, with the index of its table.
    pub keys: BTreeMap<String, usize>,
}

/// Returns a writer's `n`th key, which includes the index of the table.
pub(super) fn key_of(table: usize, writer: u64, n: u64) -> String {
    format!("t{table}-w{writer}-{n}")
}

impl Tally {
    /// Returns the longest gap between two acknowledgements of a partition around a fault at time `fault_time`, or `None` if
    /// writes have not resumed yet. A margin is needed because an acknowledgement that arrives shortly after the fault
    /// may have been sent before it.
    #[must_use]
    pub fn gap(&self, partition: TablePartition, fault_time: Instant) -> Option<Duration> {
        let times = self.ack_times.get(&partition)?;
        let after = times.partition_point(|time| *time <= fault_time + FAULT_MARGIN);
        let before = times
            .partition_point(|time| fault_time.duration_since(*time) > FAULT_MARGIN)
            .saturating_sub(1);
        times.get(after)?;
        let longest = times[before..=after].windows(2).map(|pair| pair[1] - pair[0]).max();
        longest.or_else(|| Some(times[after].duration_since(fault_time)))
    }

    /// Returns the highest latency, including the client's retries, of the writes that were acknowledged after `from`.
    #[must_use]
    pub fn slowest_write_since(&self, from: Instant) -> Duration {
        let since = self.latencies.iter().filter(|(acknowledged, _)| *acknowledged > from);
        since.map(|(_, latency)| *latency).max().unwrap_or_default()
    }

    /// Returns the longest gap between two acknowledgements of any one partition, among the gaps that overlap the
    /// period from `from` to `to`.
    #[must_use]
    pub fn longest_pause(&self, from: Instant, to: Instant) -> Duration {
        let pauses =
            self.ack_times.keys().map(|partition| self.longest_pause_of(*partition, from, to));
        pauses.max().unwrap_or_default()
    }

    /// Like [`Self::longest_pause`], but for a single partition.
    #[must_use]
    pub fn longest_pause_of(
        &self,
        partition: TablePartition,
        from: Instant,
        to: Instant,
    ) -> Duration {
        let times = self.ack_times.get(&partition).into_iter().flat_map(|times| times.windows(2));
        let pauses =
            times.filter(|pair| pair[1] > from && pair[0] < to).map(|pair| pair[1] - pair[0]);
        pauses.max().unwrap_or_default()
    }
}
