//! The time that a tablet may take to create the replicas of a table, for which their leaders wait.

use std::time::Duration;

/// The time that is allotted to one replica, unless the message would take too long.
pub(crate) const TIME_PER_REPLICA: Duration = Duration::from_micros(1250);

/// The upper bound on the creation time. It is less than the 3 s for which the nameserver waits for a new large table.
/// The nameserver also gives that table's first leaders 3 s longer to start serving before it replaces them (R23).
pub(crate) const MAX_CREATION_TIME: Duration = Duration::from_millis(2500);

/// Returns the longest time over which a tablet spreads the creation of a table.
pub(crate) fn creation_time(partitions: u32) -> Duration {
    MAX_CREATION_TIME.min(TIME_PER_REPLICA * partitions)
}
