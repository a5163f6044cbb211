//! The progress of a followed partition. It is stored in the cluster, so its field names must not change.

use serde::{Deserialize, Serialize};

use super::super::checkpoints::ImportCheckpoint;

/// The replication progress of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartitionProgress {
    /// The table's id in OpenMLDB, or 0 if following has not started.
    pub(super) tid: u32,
    /// The log index of the last stored entry.
    pub(super) last: u64,
    /// The term of the last stored entry.
    pub(super) term: u64,
    /// The time of the newest put that was followed, in Unix milliseconds by the clock of the OpenMLDB client, or 0 if
    /// there was none. The reported lag is measured from it.
    pub(super) put: u64,
    /// The expected number of rows.
    pub(super) rows: u64,
    /// The wrapping sum of the expected rows' [checksums](super::super::compare::row_checksum).
    pub(super) sum: u64,
    /// The number of changes that the table rejected.
    pub(super) refused: u64,
    /// The last entry of a batch after `last` that was started and may have been stored.
    pub(super) batch: Option<BatchEnd>,
    /// A delete that was started and may have been applied.
    pub(super) deleting: Option<PendingDelete>,
    /// The fingerprint of the last entry. It is unknown if a snapshot has dropped that entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<u64>,
    /// The last log index at which the partition was empty, or may have been. If the leader has an empty snapshot at a
    /// later index while rows are stored here, its table was truncated or all of its rows have expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) empty_at: Option<u64>,
}

/// Identifies the last entry of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BatchEnd {
    pub(super) last: u64,
    pub(super) term: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<u64>,
}

/// A delete in progress, with the count and checksum of the rows that it removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingDelete {
    pub(super) entry: u64,
    pub(super) rows: u64,
    pub(super) sum: u64,
}

impl PartitionProgress {
    /// Returns the progress after an import of a replica's files, from which following continues.
    pub(super) fn after_import(checkpoint: &ImportCheckpoint) -> Option<Self> {
        // `copy` identifies the imported replica as "TERM LAST_INDEX TID BYTES".
        let mut numbers = checkpoint.copy.split(' ').map(str::parse);
        let term: u64 = numbers.next()?.ok()?;
        let last = numbers.next()?.ok()?;
        let tid = u32::try_from(numbers.next()?.ok()?).ok()?;

        let rows = checkpoint.read - checkpoint.refused;

        // An import reveals only the state at `last`. If that has rows, the partition may still have been empty one
        // entry earlier.
        let empty_at = if rows == 0 { last } else { last.saturating_sub(1) };
        Some(Self {
            tid,
            last,
            term,
            rows,
            sum: checkpoint.sum,
            refused: checkpoint.refused,
            fingerprint: checkpoint.fingerprint,
            empty_at: Some(empty_at),
            ..Self::default()
        })
    }

    /// Returns the highest log index that is or may be stored.
    pub(super) fn max_possibly_stored(&self) -> u64 {
        let pending =
            self.batch.map(|batch| batch.last).max(self.deleting.map(|deleting| deleting.entry));
        self.last.max(pending.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_a_release() {
        let full = PartitionProgress {
            tid: 5,
            last: 300,
            term: 4,
            put: 1_700_000_000_000,
            rows: 298,
            sum: u64::MAX,
            refused: 2,
            batch: Some(BatchEnd { last: 310, term: 6, fingerprint: None }),
            deleting: Some(PendingDelete { entry: 301, rows: 3, sum: 7 }),
            ..PartitionProgress::default()
        };
        crate::migrate::released::compare("PartProgress", |_| {
            vec![("empty".into(), PartitionProgress::default()), ("full".into(), full.clone())]
        });
    }

    #[test]
    fn following_starts_after_the_import() {
        let checkpoint = ImportCheckpoint {
            copy: "4 120 12 9000".into(),
            read: 100,
            refused: 2,
            sum: 7,
            fingerprint: None,
        };
        let after = PartitionProgress::after_import(&checkpoint).unwrap();
        assert_eq!((after.term, after.last, after.rows, after.sum), (4, 120, 98, 7));
        assert_eq!(after.tid, 12, "a table that was created again since the copy is noticed");
    }
}
