//! The records and outputs that a critical section accumulates before it writes them as one batch.

use std::collections::VecDeque;

use stela_replica::core::Accepted;
use stela_replica::message::{Output, Write};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::replica::Replica;

/// A record to be written.
pub enum Record<R: Replica> {
    /// A new entry from a client write.
    New {
        /// The assigned offset and epoch.
        accepted: Accepted,
        /// The payload. Its request ID is already recorded for deduplication.
        body: R::Body,
        /// The caller that waits for the acknowledgement.
        waiter: R::Waiter,
    },
    /// An entry that the leader has sent.
    Received {
        /// The entry.
        entry: R::Received,
        /// The core's write number.
        write: Write,
    },
    /// The start of a new epoch.
    Epoch {
        /// The epoch.
        epoch: Epoch,
        /// The first offset of the epoch.
        first: Offset,
        /// Whether the replica is the leader of the epoch.
        leads: bool,
        /// The core's write number.
        write: Write,
    },
    /// Invalidates the entries after an offset. This must be the partition's first record in its batch.
    Truncate {
        /// The last entry that stays.
        to: Offset,
        /// The core's write number.
        write: Write,
    },
    /// Invalidates all records of the partition.
    Purge,
}

/// The work that a critical section has accumulated: records to write, and outputs to execute once they are in the log.
pub struct PendingWork<R: Replica> {
    pub(crate) records: Vec<(PartitionKey, Record<R>)>,
    pub(crate) deferred: VecDeque<(PartitionKey, Output)>,
}

impl<R: Replica> Default for PendingWork<R> {
    fn default() -> Self {
        Self { records: Vec::new(), deferred: VecDeque::new() }
    }
}

impl<R: Replica> PendingWork<R> {
    /// Allocates space for `count` more records.
    pub fn reserve(&mut self, count: usize) {
        self.records.reserve(count);
    }

    /// Adds a record of a partition.
    pub fn write(&mut self, key: PartitionKey, record: Record<R>) {
        self.records.push((key, record));
    }
}
