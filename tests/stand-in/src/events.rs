//! Simulates the events other than puts and deletes that affect the partitions of a real tablet, and the status that
//! the tablet reports for them.

use super::tablet::{Shared, Tablet};
use stela_openmldb::PartitionId;
use stela_openmldb::entry::Entry;
use stela_openmldb::push::messages::{IndexStatus, LOADING, NORMAL, Status, Statuses};

impl Tablet {
    /// Restarts a leader after a power failure that lost up to `lost` entries after its snapshot. The leader takes its
    /// term from `table_meta.txt`, and stays in the loading state until [`finish_loading`](Self::finish_loading).
    /// Returns the number of lost entries.
    pub fn crash(&self, tid: u32, pid: u32, lost: usize) -> usize {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            let lost = lost.min(partition.log.len() - partition.snapshot);
            partition.log.truncate(partition.log.len() - lost);
            partition.replicas.clear();

            partition.term = partition.meta_term;
            partition.garbage = 0;
            partition.is_loading = true;
            partition.paused = false;
            lost
        })
    }

    /// Lets a restarted leader serve again.
    pub fn finish_loading(&self, tid: u32, pid: u32) {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.is_loading = false);
        self.shared.changed.send_replace(());
    }

    /// Sets the term of a leader, as the nameserver does after an election.
    pub fn set_term(&self, tid: u32, pid: u32, term: u64) {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.term = term);
    }

    /// Backfills an index: each row is appended again for that index alone, with its old term.
    pub fn build_index(&self, tid: u32, pid: u32, index: u32) {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            for mut entry in partition.rows() {
                for dimension in &mut entry.dimensions {
                    dimension.index = index;
                }
                entry.log_index = partition.log.len() as u64 + 1;
                partition.log.push(entry);
            }
        });
        self.shared.changed.send_replace(());
    }

    /// Removes all rows by writing an empty snapshot. No log entry records the truncation.
    pub fn truncate(&self, tid: u32, pid: u32) {
        self.shared.partition(PartitionId { tid, pid }, |partition| {
            partition.truncated = partition.log.len();
            partition.snapshot = partition.log.len();
            partition.garbage = 0;
        });
    }

    /// Runs a garbage collection, after which deleted rows no longer count towards the reported row count.
    pub fn collect_garbage(&self, tid: u32, pid: u32) {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.garbage = 0);
    }

    /// Drops a partition.
    pub fn drop_partition(&self, tid: u32, pid: u32) {
        self.shared.partitions.lock().remove(&PartitionId { tid, pid });
    }

    /// Returns the puts whose rows are in the first index.
    #[must_use]
    pub fn rows(&self, tid: u32, pid: u32) -> Vec<Entry> {
        self.shared.partition(PartitionId { tid, pid }, |partition| partition.rows())
    }

    /// Returns whether any partition retains its binlogs or postpones its snapshots for a replica.
    #[must_use]
    pub fn keeps_logs(&self) -> bool {
        let partitions = self.shared.partitions.lock();
        partitions.values().any(|partition| {
            !partition.replicas.is_empty() || partition.is_leader && partition.paused
        })
    }
}

impl Shared {
    pub(crate) fn statuses(&self) -> Statuses {
        let partitions = self.partitions.lock();
        let statuses = partitions.iter().map(|(&PartitionId { tid, pid }, partition)| {
            let (state, rows) = match partition.is_loading {
                true => (LOADING, 0),
                false => (NORMAL, partition.rows().len() as u64 + partition.garbage),
            };
            Status {
                tid,
                pid,
                offset: partition.offset(),
                state: Some(state),
                indexes: vec![IndexStatus { rows: vec![rows] }],
            }
        });
        Statuses { partitions: statuses.collect() }
    }
}
