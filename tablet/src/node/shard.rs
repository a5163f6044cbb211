//! A shard: a subset of the tablet's partitions, with all state that their critical sections need.
//!
//! Every shard tracks all connections and read permits, so that work on one partition takes only one lock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_common::metrics::Histogram;
use stela_engine::recovery::log_scan::RecoveredReplica;
use stela_engine::rows::error::PendingRead;
use stela_shard::outbox::{FollowerOutbox, LeaderOutbox};
use stela_shard::shard as common;
use stela_types::ids::{Epoch, Offset, PartitionKey, TableId, TabletId};
use tokio::sync::Notify;

use crate::admission::batch_queue::BatchQueue;
use crate::replica::LocalReplica;

/// A stream to a follower.
pub type Outgoing = common::Outgoing<BatchQueue<FollowerOutbox>>;
/// A stream from a leader. All shards add to its next message.
pub type Incoming = common::Incoming<BatchQueue<LeaderOutbox>>;

/// The state of a shard.
pub struct Shard {
    /// The state used by the replication logic in `stela_shard`.
    pub(crate) common: common::Shard<LocalReplica>,
    /// Replicas of unknown tables. They are kept and reported, but never served (R37).
    pub orphans: BTreeMap<PartitionKey, RecoveredReplica>,
    /// Replicas with changes that have not been reported to the nameserver.
    pub unreported: Vec<PartitionKey>,
    /// Notified when a follower grants a read permit, for which reads may be waiting (R11).
    pub permitted: Arc<Notify>,
    /// Whether any replica's report has changed since the last tick.
    pub changed: bool,
    /// Replicas that will be deleted once the entries that their leader lacks are saved in `lost+found`.
    pub leaving: BTreeMap<PartitionKey, RemovalOrder>,
    /// Dropped replicas, each with the end position of its purge record, or `None` if that has not been appended yet.
    pub purging: BTreeMap<PartitionKey, Option<Position>>,
    /// Replicas whose store must be rebuilt.
    pub(crate) needs_rebuild: BTreeSet<PartitionKey>,
    /// Replicas in which applied entries have left a key with far more rows than its TTL retains.
    pub(crate) overfull: BTreeSet<PartitionKey>,
    /// Disk reads for which replicas are waiting, and which have not been started.
    pub(crate) pending_reads: Vec<(PartitionKey, Box<PendingRead>)>,
    /// Time spent waiting for this shard's lock.
    pub(crate) lock_waits: Histogram,
    /// Time spent holding this shard's lock.
    pub(crate) lock_holds: Histogram,
    /// Write latency from admission to acknowledgement.
    pub(crate) writes: Histogram,
    /// When the current critical section should end.
    pub(crate) lock_deadline: Instant,
    /// When the current critical section started.
    pub(crate) locked_at: Instant,
    /// Whether the last append to the log failed.
    pub(crate) append_failing: bool,
}

impl Deref for Shard {
    type Target = common::Shard<LocalReplica>;

    fn deref(&self) -> &Self::Target {
        &self.common
    }
}

impl DerefMut for Shard {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.common
    }
}

/// A guard of a shard's lock that records wait and hold times.
pub struct LockedShard<'a> {
    shard: MutexGuard<'a, Shard>,
    since: Instant,
}

impl<'a> LockedShard<'a> {
    pub(crate) fn new(shard: &'a Mutex<Shard>) -> Self {
        if let Some(shard) = shard.try_lock() {
            return Self { shard, since: Instant::now() };
        }

        let wait_start = Instant::now();
        let mut shard = shard.lock();
        let since = Instant::now();
        shard.lock_waits.add(since - wait_start);
        Self { shard, since }
    }
}

impl Deref for LockedShard<'_> {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl DerefMut for LockedShard<'_> {
    fn deref_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }
}

impl Drop for LockedShard<'_> {
    fn drop(&mut self) {
        let hold_time = self.since.elapsed();
        self.shard.lock_holds.add(hold_time);
    }
}

impl Shard {
    /// Creates an empty shard.
    #[must_use]
    pub fn new(now: Millis) -> Self {
        Self {
            common: common::Shard::new(now),
            orphans: BTreeMap::new(),
            unreported: Vec::new(),
            permitted: Arc::new(Notify::new()),
            changed: false,
            leaving: BTreeMap::new(),
            purging: BTreeMap::new(),
            needs_rebuild: BTreeSet::new(),
            overfull: BTreeSet::new(),
            pending_reads: Vec::new(),
            lock_waits: Histogram::default(),
            lock_holds: Histogram::default(),
            writes: Histogram::default(),
            lock_deadline: Instant::now(),
            locked_at: Instant::now(),
            append_failing: false,
        }
    }

    /// Returns the last offset of the local replica or orphan, if there is one.
    #[must_use]
    pub fn last(&self, key: PartitionKey) -> Option<Offset> {
        let replica = self.partitions.get(&key).map(LocalReplica::last);
        replica.or_else(|| self.orphans.get(&key).map(|orphan| orphan.last))
    }

    /// Returns the keys of a table's replicas and orphans.
    #[must_use]
    pub fn keys_of_table(&self, tid: TableId) -> Vec<PartitionKey> {
        let table = PartitionKey::all_of(tid);
        let replicas = self.partitions.range(table.clone()).map(|(key, _)| *key);
        replicas.chain(self.orphans.range(table).map(|(key, _)| *key)).collect()
    }

    /// Marks a replica's report as changed.
    pub fn mark_report_changed(&mut self, key: PartitionKey) {
        self.changed = true;
        if let Some(replica) = self.common.partitions.get_mut(&key)
            && !std::mem::replace(&mut replica.reported.changed, true)
        {
            self.unreported.push(key);
        }
    }

    /// Returns the position from which each replica needs the log.
    pub(crate) fn needed_log_positions(
        &self,
    ) -> impl Iterator<Item = (PartitionKey, Position)> + '_ {
        let replicas = self
            .partitions
            .iter()
            .filter_map(|(key, replica)| Some((*key, replica.needs_log_from()?)));
        let orphans =
            self.orphans.iter().filter_map(|(key, orphan)| Some((*key, orphan.retain_from()?)));
        replicas.chain(orphans)
    }

    /// Returns the lowest log position from which entries are being sent to followers.
    pub(crate) fn shipped_from(&self) -> Option<Position> {
        let ships = self.outgoing.values().flat_map(|stream| stream.ships.iter());
        ships
            .filter_map(|(key, ship)| {
                self.partitions.get(key)?.entries.offset_index.before(ship.next)
            })
            .min()
    }
}

/// An order to delete the local replica of one partition, after its removal from the replica set (R20).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemovalOrder {
    /// The partition.
    pub key: PartitionKey,
    /// The Raft index at which the table was created.
    pub created: u64,
    /// The Raft index of the removal.
    pub index: u64,
    /// The partition's leader, or `None` if an older nameserver omitted it.
    pub leader: Option<TabletId>,
    /// The leader's epoch.
    pub epoch: Epoch,
}
