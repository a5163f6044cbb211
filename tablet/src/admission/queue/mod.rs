//! The writes that wait for admission in one shard, served by deficit round robin across tables.
//!
//! Each [`table`] has a congestion limit, and a queue for each [`partition`].
//!
//! The tablet is *shared* while several tables are being written, and only then do the limits apply. A write is *in
//! flight* from when it leaves the queue until it is acknowledged or fails.
//!
//! **Invariants**
//! * The writes to one partition leave in the order in which they arrived.
//! * `ready` lists exactly the tables that have queued writes.
//! * Every write that leaves while the tablet is shared is in flight until it is passed to [`FairQueue::finish`].
//! * Without queued writes or writes in flight, only partitions that have acknowledged a write are remembered. Requests
//!   for partitions that do not exist therefore leave nothing behind.

mod partition;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use stela_types::ids::{PartitionKey, TableId};
use stela_types::schema::Ack;

use self::partition::SpareBuffers;
use self::table::TableQueue;

/// The size of one batch, which is smaller than a log segment.
const BATCH_BYTES: usize = 4 << 20;
/// The size of a batch while several tables are active. A write that arrives meanwhile has to wait for the batch.
const SHARED_BATCH_BYTES: usize = 512 << 10;
/// A queued write occupies at least this much of the inbox, which also limits the number of writes.
const MIN_CHARGE_BYTES: usize = 1 << 10;

/// The size of a queued write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    /// The bytes that count against turns and limits.
    bytes: usize,
    /// The capacity that the write occupies in the inbox.
    pub(super) charge: usize,
}

impl Size {
    pub(super) fn new(bytes: usize, memory: usize) -> Self {
        Self { bytes: bytes.max(1), charge: memory.max(MIN_CHARGE_BYTES) }
    }
}

/// The state of the tablet when a batch is taken.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    pub(super) now: Instant,
    /// The number of the current [period](super::congestion::PERIOD_MS).
    pub(super) period: u64,
    /// Whether several tables are active, so that their limits apply.
    pub(super) is_shared: bool,
}

/// A write that has left the queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flight {
    pub(super) key: PartitionKey,
    pub(super) bytes: usize,
    pub(super) accepted_at: Instant,
    /// The level at which the write was acknowledged.
    pub(super) level: Ack,
}

/// The writes for one critical section.
pub(super) struct Batch<T> {
    pub(super) writes: Vec<(Flight, T)>,
    bytes: usize,
    /// The capacity that the writes occupied in the inbox.
    pub(super) charge: usize,
    /// Whether the size limit ended the batch, so that more writes may be ready.
    pub(super) is_full: bool,
}

/// The queued writes of one shard.
pub(super) struct FairQueue<T> {
    tables: BTreeMap<TableId, TableQueue<T>>,
    /// The tables with queued writes, in the order of their next turns.
    ready: VecDeque<TableId>,
    /// The number of queued writes.
    len: usize,
    /// The period in which idle partitions were last forgotten.
    period: u64,
    spares: SpareBuffers<T>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            tables: BTreeMap::new(),
            ready: VecDeque::new(),
            len: 0,
            period: 0,
            spares: SpareBuffers::default(),
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn push(&mut self, key: PartitionKey, size: Size, write: T) {
        let table = self.tables.entry(key.tid).or_default();
        if !table.has_backlog() {
            self.ready.push_back(key.tid);
        }
        table.push(key.pid, size, write, &mut self.spares);
        self.len += 1;
    }

    /// Takes the next writes that may be admitted.
    pub(super) fn take(&mut self, conditions: Conditions) -> Batch<T> {
        if std::mem::replace(&mut self.period, conditions.period) != conditions.period {
            for table in self.tables.values_mut() {
                table.forget_idle(conditions.now);
            }
            self.tables.retain(|_, table| !table.is_unused());
        }

        let max_bytes = if conditions.is_shared { SHARED_BATCH_BYTES } else { BATCH_BYTES };
        let writes = Vec::with_capacity(self.len.min(max_bytes / MIN_CHARGE_BYTES));
        let mut batch = Batch { writes, bytes: 0, charge: 0, is_full: false };

        // A blocked table leaves the rotation for this batch, so that the loop ends.
        let mut blocked = Vec::new();
        while batch.bytes < max_bytes
            && let Some(tid) = self.ready.pop_front()
        {
            let Some(table) = self.tables.get_mut(&tid) else { continue };
            if table.take_turn(tid, conditions, &mut batch, &mut self.spares) {
                self.ready.push_back(tid);
            } else if table.has_backlog() {
                blocked.push(tid);
            } else if table.is_unused() {
                self.tables.remove(&tid);
            }
        }

        batch.is_full = !self.ready.is_empty();
        self.ready.extend(blocked);
        self.len -= batch.writes.len();
        batch
    }

    /// Releases a write that was in flight. `acknowledged_at` is `None` if the write was rejected or has failed.
    pub(super) fn finish(&mut self, flight: Flight, acknowledged_at: Option<Instant>) {
        let Some(table) = self.tables.get_mut(&flight.key.tid) else { return };
        table.finish(flight, acknowledged_at);
        if table.is_unused() {
            self.tables.remove(&flight.key.tid);
        }
    }

    /// Returns the queued writes of the tables that have advanced since the last call, except in stalled partitions.
    pub(super) fn advancing(&mut self) -> impl Iterator<Item = &T> {
        self.tables.values_mut().flat_map(TableQueue::advancing)
    }

    /// Returns the capacity that the queued writes of each partition occupy.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (PartitionKey, usize)> {
        let tables = self.ready.iter().filter_map(|tid| self.tables.get_key_value(tid));
        tables.flat_map(|(tid, table)| {
            table.backlogs().map(move |(pid, charge)| (PartitionKey { tid: *tid, pid }, charge))
        })
    }

    /// Removes the newest queued write of a partition, and returns it with its size.
    pub(super) fn evict(&mut self, key: PartitionKey) -> Option<(Size, T)> {
        let table = self.tables.get_mut(&key.tid)?;
        let evicted = table.evict(key.pid)?;
        self.len -= 1;
        if !table.has_backlog() {
            self.ready.retain(|tid| *tid != key.tid);
        }
        if table.is_unused() {
            self.tables.remove(&key.tid);
        }
        Some(evicted)
    }
}
