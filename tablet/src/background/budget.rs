//! Limits the write amplification caused by snapshots.
//!
//! A full snapshot contains all live rows of its partition, however few have changed, so such snapshots must become
//! rarer as the data grows. Flushes and merges count as snapshots too, but only optional merges wait for the budget. On
//! average, at most [`SNAPSHOT_BYTES_PER_LOG_BYTE`] bytes of snapshots are written per byte appended to the log. In
//! return, the log grows to about the size of the full snapshots.

use stela_common::log::Position;

/// Snapshot bytes allowed per byte appended to the log.
pub(crate) const SNAPSHOT_BYTES_PER_LOG_BYTE: u64 = 2;

/// A token bucket of bytes that may be written for snapshots, refilled by appends to the log.
#[derive(Debug)]
pub(crate) struct SnapshotBudget {
    /// The log position up to which appends have been credited.
    end: Position,
    /// The remaining bytes, which can be negative after a large snapshot.
    balance: i128,
    capacity: i128,
}

impl SnapshotBudget {
    /// Creates a full budget. The balance never exceeds `capacity`, however long no snapshot is made.
    pub(crate) fn new(end: Position, capacity: u64) -> Self {
        Self { end, balance: capacity.into(), capacity: capacity.into() }
    }

    /// Credits the log up to `end`, and returns whether another snapshot may be made.
    pub(crate) fn allows(&mut self, end: Position) -> bool {
        let appended = end.0.saturating_sub(self.end.0).saturating_mul(SNAPSHOT_BYTES_PER_LOG_BYTE);
        self.end = self.end.max(end);
        self.balance = (self.balance + i128::from(appended)).min(self.capacity);
        self.balance >= 0
    }

    /// Deducts the size of a written snapshot.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.balance -= i128::from(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Partitions that grow evenly are put into snapshots whenever the budget allows it.
    #[test]
    fn the_share_of_snapshots_does_not_grow_with_the_data() {
        const STEP: u64 = 1 << 20;
        let mut end = Position(0);
        let mut written = 0;
        let mut budget = SnapshotBudget::new(end, 64 * STEP);

        for size in 1..10_000 {
            end.0 += STEP;
            while budget.allows(end) {
                // One of 24 partitions.
                let bytes = size * STEP / 24;
                budget.spend(bytes);
                written += bytes;
            }

            let allowed = SNAPSHOT_BYTES_PER_LOG_BYTE * end.0 + 64 * STEP + size * STEP / 24;
            assert!(
                written <= allowed && written + size * STEP >= SNAPSHOT_BYTES_PER_LOG_BYTE * end.0,
                "{size}"
            );
        }
    }

    #[test]
    fn balance_is_capped_at_capacity() {
        let mut budget = SnapshotBudget::new(Position(0), 100);
        assert!(budget.allows(Position(1 << 40)));
        budget.spend(101);
        assert!(!budget.allows(Position(1 << 40)));
        assert!(budget.allows(Position((1 << 40) + 1)));
    }
}
