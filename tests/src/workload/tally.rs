//! The answers to writers and readers, as far as a drill uses them during the run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A partition: the number of its table, and its own.
pub type Place = (usize, u32);

/// The time around a fault that is examined.
const AROUND: Duration = Duration::from_millis(100);

/// The answers to writers and readers.
#[derive(Default)]
pub struct Tally {
    /// When rows of that partition were acknowledged, in order.
    pub times: BTreeMap<Place, Vec<Instant>>,
    /// When each write was acknowledged, and how long it took, in order.
    pub took: Vec<(Instant, Duration)>,
    /// The number of acknowledged writes.
    pub count: usize,
    /// The errors of failed writes, with their counts.
    pub errors: BTreeMap<String, usize>,
    /// The errors of failed reads, with their counts.
    pub unread: BTreeMap<String, usize>,
    /// Every key that was written, with the number of its table.
    pub keys: BTreeMap<String, usize>,
}

/// The key of a writer's row: it names the table.
pub(super) fn key_of(table: usize, writer: u64, n: u64) -> String {
    format!("t{table}-w{writer}-{n}")
}

impl Tally {
    /// The longest time between two acknowledgements of a partition around a fault at `at`. `None`: it is not over. An
    /// acknowledgement that a client receives shortly after the fault may have been sent before it.
    #[must_use]
    pub fn gap(&self, place: Place, at: Instant) -> Option<Duration> {
        let times = self.times.get(&place)?;
        let after = times.partition_point(|t| *t <= at + AROUND);
        let before = times.partition_point(|t| at.duration_since(*t) > AROUND).saturating_sub(1);
        times.get(after)?;
        let longest = times[before..=after].windows(2).map(|w| w[1] - w[0]).max();
        longest.or_else(|| Some(times[after].duration_since(at)))
    }

    /// The highest latency of a write that was acknowledged after `from`, with the client's retries.
    #[must_use]
    pub fn slowest_write_since(&self, from: Instant) -> Duration {
        let since = self.took.iter().filter(|(acknowledged, _)| *acknowledged > from);
        since.map(|(_, latency)| *latency).max().unwrap_or_default()
    }

    /// The longest time between two acknowledgements of one partition, begun after `from` and before `to`.
    #[must_use]
    pub fn longest_pause(&self, from: Instant, to: Instant) -> Duration {
        let pauses = self.times.keys().map(|place| self.longest_pause_of(*place, from, to));
        pauses.max().unwrap_or_default()
    }

    /// The same for one partition.
    #[must_use]
    pub fn longest_pause_of(&self, place: Place, from: Instant, to: Instant) -> Duration {
        let times = self.times.get(&place).into_iter().flat_map(|times| times.windows(2));
        let pauses = times.filter(|w| w[1] > from && w[0] < to).map(|w| w[1] - w[0]);
        pauses.max().unwrap_or_default()
    }
}
