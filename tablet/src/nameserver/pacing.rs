//! Spreads the creation or the drop of many replicas over time, so that the writes to other tables are not delayed.
//!
//! Each new replica syncs an epoch and exchanges a handshake with its peers, through the locks, the log and the links
//! that all tables share. Thousands of them at once would queue ahead of every write.
//!
//! **Invariants**
//! * Pacing never delays a decision about an existing replica, such as a failover. A message that contains one is not
//!   paced, and the pauses end as soon as another decision waits behind the message.
//! * No pause ends later than [`MAX_DURATION`] after the start of its message, however slow the work itself is. Only a
//!   message that creates nothing but large tables may take their [`creation_time`], for which their leaders wait.
//! * A tablet without recent writes does not pause.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use stela_types::ids::Epoch;

use super::Applier;
use super::directives::{DropOrder, NameserverUpdate};
use crate::node::Node;
use crate::replica::creation::{TIME_PER_REPLICA, creation_time};

/// How many partitions are changed in one critical section.
pub(crate) const PARTITIONS_PER_LOCK: usize = 32;
/// The usual limit on pacing one message. It is half of the time in which a new leader must start serving (R23).
const MAX_DURATION: Duration = Duration::from_secs(1);

/// The schedule on which one message of the nameserver is applied.
#[derive(Debug)]
pub(crate) struct Pacing {
    /// The time that is allotted to each replica, which is zero if the message is not paced.
    time_per_replica: Duration,
    /// The time before which the next critical section must not start.
    next_lock_at: Instant,
}

impl Pacing {
    /// Chooses the schedule for a message that has not been applied yet.
    pub(crate) fn of(applier: &Applier, update: &NameserverUpdate) -> Self {
        let node = &applier.node;
        let now = Instant::now();
        let has_writes = applier.admission.write_activity.lock().is_active(now);
        let replicas = if has_writes { paced_replicas(node, update) } else { 0 };
        Self::for_replicas(replicas, max_duration(update), now)
    }

    fn for_replicas(replicas: usize, max_duration: Duration, now: Instant) -> Self {
        let time_per_replica = match replicas {
            ..=PARTITIONS_PER_LOCK => Duration::ZERO,
            _ => TIME_PER_REPLICA.min(max_duration.div_f64(replicas as f64)),
        };
        Self { time_per_replica, next_lock_at: now }
    }

    /// Blocks the thread after a critical section that has changed this many replicas.
    pub(crate) fn pause_after(&mut self, applier: &Applier, replicas: usize) {
        let pause = self.advance(replicas, Instant::now());
        if !applier.decisions_waiting.load(Ordering::Relaxed) {
            std::thread::sleep(pause);
        }
    }

    /// Returns how much of the time for these replicas is left.
    fn advance(&mut self, replicas: usize, now: Instant) -> Duration {
        self.next_lock_at += self.time_per_replica.mul_f64(replicas as f64);
        self.next_lock_at.saturating_duration_since(now)
    }
}

/// Returns the time after which the pauses of a message end.
pub(crate) fn max_duration(update: &NameserverUpdate) -> Duration {
    // A view in epoch 1 belongs to a new table. Any other view makes the minimum zero, so `MAX_DURATION` applies.
    let creation_times = update.views.iter().map(|(table, view)| match view.epoch {
        Epoch(1) => creation_time(table.partition_num),
        _ => Duration::ZERO,
    });
    MAX_DURATION.max(creation_times.min().unwrap_or_default())
}

/// Returns the number of replicas that a message creates or drops, or 0 if it also changes any other replica.
pub(crate) fn paced_replicas(node: &Node, update: &NameserverUpdate) -> usize {
    let control = node.control();
    let mut tables = update.views.iter().map(|(table, _)| table).chain(&update.tables);
    let changes_hosted_table = tables.any(|table| control.tables.contains_key(&table.tid));
    if changes_hosted_table || !update.drains.is_empty() || !update.removals.is_empty() {
        return 0;
    }

    let replicas_of = |order: &DropOrder| Some(control.tables.get(&order.tid)?.pids.len());
    let dropped: usize = update.drops.iter().filter_map(replicas_of).sum();
    update.views.len() + dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_table_is_not_paced() {
        let now = Instant::now();
        let mut pacing = Pacing::for_replicas(PARTITIONS_PER_LOCK, MAX_DURATION, now);
        assert_eq!(pacing.advance(PARTITIONS_PER_LOCK, now), Duration::ZERO);
    }

    #[test]
    fn the_work_itself_counts_toward_the_maximum_duration() {
        let start = Instant::now();
        let mut pacing = Pacing::for_replicas(10_000, MAX_DURATION, start);
        assert_eq!(pacing.advance(2500, start), MAX_DURATION / 4);
        assert_eq!(pacing.advance(2500, start + MAX_DURATION * 3 / 4), Duration::ZERO);
        assert_eq!(pacing.advance(5000, start + MAX_DURATION * 3 / 4), MAX_DURATION / 4);
    }
}
