//! The queued writes of one partition, and the progress of its writes in flight.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Size;

/// The time without an acknowledgement after which a partition is [`Progress::Stalled`], on a fast pipeline.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// The time after which it is [`Progress::Stuck`]. This is less than the timeout of a client's first attempt.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_millis(750);
/// A partition with writes in flight uses at least this much of the limit. Each partition is replicated and
/// acknowledged separately, which takes CPU time however small its writes are.
pub(super) const MIN_LIMIT_USAGE_BYTES: usize = 1 << 10;
/// The limits on the spare buffers of a shard, and on the writes that fit in each.
const MAX_SPARE_BUFFERS: usize = 32;
const MAX_SPARE_CAPACITY: usize = 64;

/// Whether a partition's writes in flight are being acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Progress {
    #[default]
    Normal,
    /// The partition admits nothing. Its writes in flight do not count against the limit, so that the table's other
    /// partitions can continue.
    Stalled,
    /// The limit does not apply, because the partition may be unable to commit. Its replica decides whether further
    /// writes wait or are rejected.
    Stuck,
}

/// The buffers of forgotten partitions. Unless the tablet is shared, each batch forgets all partitions, whose queues
/// would otherwise have to grow again for the next one.
pub(super) struct SpareBuffers<T>(Vec<VecDeque<(Size, T)>>);

impl<T> Default for SpareBuffers<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> SpareBuffers<T> {
    pub(super) fn new_partition(&mut self) -> PartitionQueue<T> {
        PartitionQueue { writes: self.0.pop().unwrap_or_default(), ..PartitionQueue::default() }
    }

    pub(super) fn recycle(&mut self, partition: PartitionQueue<T>) {
        assert!(!partition.has_backlog(), "only an empty queue is forgotten");
        if self.0.len() < MAX_SPARE_BUFFERS && partition.writes.capacity() <= MAX_SPARE_CAPACITY {
            self.0.push(partition.writes);
        }
    }
}

/// The state of one partition.
pub(super) struct PartitionQueue<T> {
    /// The queued writes with their sizes, oldest first.
    writes: VecDeque<(Size, T)>,
    /// The capacity that the queued writes occupy in the inbox.
    pub(super) charge: usize,
    /// The size of the writes in flight.
    pub(super) in_flight: usize,
    pub(super) progress: Progress,
    /// The time of the last acknowledgement, or of the admission that followed an idle time.
    pub(super) last_progress: Option<Instant>,
    /// Whether a write has been acknowledged, which proves that the partition exists.
    pub(super) is_known: bool,
}

impl<T> Default for PartitionQueue<T> {
    fn default() -> Self {
        Self {
            writes: VecDeque::new(),
            charge: 0,
            in_flight: 0,
            progress: Progress::Normal,
            last_progress: None,
            is_known: false,
        }
    }
}

impl<T> PartitionQueue<T> {
    pub(super) fn has_backlog(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns whether the state is not worth keeping.
    pub(super) fn is_unused(&self) -> bool {
        !self.is_known && !self.has_backlog() && self.in_flight == 0
    }

    /// Returns the bytes that count against the table's limit.
    pub(super) fn limit_usage(&self) -> usize {
        if self.progress == Progress::Normal && self.in_flight > 0 {
            self.in_flight.max(MIN_LIMIT_USAGE_BYTES)
        } else {
            0
        }
    }

    pub(super) fn push(&mut self, size: Size, write: T) {
        self.charge += size.charge;
        self.writes.push_back((size, write));
    }

    pub(super) fn writes(&self) -> impl Iterator<Item = &T> {
        self.writes.iter().map(|(_, write)| write)
    }

    pub(super) fn pop_oldest(&mut self) -> Option<(Size, T)> {
        self.writes.pop_front().inspect(|(size, _)| self.charge -= size.charge)
    }

    pub(super) fn pop_newest(&mut self) -> Option<(Size, T)> {
        self.writes.pop_back().inspect(|(size, _)| self.charge -= size.charge)
    }

    /// Frees the memory that a past backlog has left.
    pub(super) fn shrink(&mut self) {
        self.writes.shrink_to_fit();
    }

    pub(super) fn time_without_progress(&self, now: Instant) -> Duration {
        self.last_progress.map_or(Duration::ZERO, |time| now.duration_since(time))
    }

    /// Updates `progress`, given how long a write to the table should take.
    pub(super) fn check_progress(&mut self, now: Instant, target_latency: Duration) {
        let waited = self.time_without_progress(now);
        self.progress = if self.in_flight == 0 || waited < STALL_TIMEOUT.max(target_latency * 2) {
            Progress::Normal
        } else if waited < STUCK_TIMEOUT.max(target_latency * 4) {
            Progress::Stalled
        } else {
            Progress::Stuck
        };
    }
}
