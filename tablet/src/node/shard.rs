//! A shard: some of the tablet's partitions, with everything that a critical section about them needs.
//!
//! Every shard knows all connections and permits, so that work on one partition takes one lock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_common::metrics::Histogram;
use stela_shard::outbox::{FollowerBox, LeaderBox};
use stela_shard::shard as common;
use stela_types::ids::{Offset, PartitionKey, TableId};
use tokio::sync::Notify;

use crate::batch_queue::BatchQueue;
use crate::replica::LocalReplica;
use crate::store::recover::Loaded;
use crate::told::Removal;

/// The number of a partition's shard, if there are `shards` of them.
#[must_use]
pub fn shard_of(key: PartitionKey, shards: usize) -> usize {
    // The partitions of one table have consecutive numbers, and so have tables with one partition each.
    key.tid.0.wrapping_add(key.pid.0) as usize % shards
}

/// A stream to a follower.
pub type Outgoing = common::Outgoing<BatchQueue<FollowerBox>>;
/// A stream from a leader. All shards add to its next message.
pub type Incoming = common::Incoming<BatchQueue<LeaderBox>>;

/// The state of a shard.
pub struct Shard {
    /// What the rules of a shard need.
    pub(super) common: common::Shard<LocalReplica>,
    /// Copies without a table: kept, reported, never served (R37).
    pub orphans: BTreeMap<PartitionKey, Loaded>,
    /// Replicas whose last changes the nameserver does not know.
    pub unreported: Vec<PartitionKey>,
    /// A follower has given its permit, for which reads may wait (R11).
    pub permitted: Arc<Notify>,
    /// Something was added to `unreported` or changed again since the last tick.
    pub changed: bool,
    /// Copies that are to be deleted as soon as what their leader does not have is in `lost+found`.
    pub leaving: BTreeMap<PartitionKey, Removal>,
    /// Dropped copies, each with the end of the record that voids its entries; `None`: the log does not have it yet.
    pub purging: BTreeMap<PartitionKey, Option<Position>>,
    /// Replicas of which the store must be filled again.
    pub(crate) void: BTreeSet<PartitionKey>,
    /// How long this shard's lock was waited for.
    pub(crate) waits: Histogram,
    /// How long it was held.
    pub(crate) holds: Histogram,
    /// How long writes took until they were acknowledged.
    pub(crate) writes: Histogram,
    /// When the present critical section should end.
    pub(super) until: Instant,
    /// When the critical section began.
    pub(crate) begun: Instant,
    /// The disk refuses writes.
    pub(super) refused: bool,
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

/// A shard while its lock is held.
pub struct Locked<'a> {
    shard: MutexGuard<'a, Shard>,
    since: Instant,
}

impl<'a> Locked<'a> {
    pub(super) fn new(shard: &'a Mutex<Shard>) -> Self {
        if let Some(shard) = shard.try_lock() {
            return Self { shard, since: Instant::now() };
        }
        let begun = Instant::now();
        let mut shard = shard.lock();
        let since = Instant::now();
        shard.waits.add(since - begun);
        Self { shard, since }
    }
}

impl Deref for Locked<'_> {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let held = self.since.elapsed();
        self.shard.holds.add(held);
    }
}

impl Shard {
    /// The state of a shard of a tablet that starts.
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
            void: BTreeSet::new(),
            waits: Histogram::default(),
            holds: Histogram::default(),
            writes: Histogram::default(),
            until: Instant::now(),
            begun: Instant::now(),
            refused: false,
        }
    }

    /// The last entry of the copy that is here; `None`: there is none.
    #[must_use]
    pub fn last(&self, key: PartitionKey) -> Option<Offset> {
        let replica = self.partitions.get(&key).map(LocalReplica::last);
        replica.or_else(|| self.orphans.get(&key).map(|orphan| orphan.last))
    }

    /// The replicas and orphans of a table.
    #[must_use]
    pub fn of_table(&self, tid: TableId) -> Vec<PartitionKey> {
        let table = PartitionKey::all_of(tid);
        let replicas = self.partitions.range(table.clone()).map(|(key, _)| *key);
        replicas.chain(self.orphans.range(table).map(|(key, _)| *key)).collect()
    }

    /// Something in the report of a replica has changed.
    pub fn touch(&mut self, key: PartitionKey) {
        self.changed = true;
        if let Some(p) = self.common.partitions.get_mut(&key)
            && !std::mem::replace(&mut p.reported.changed, true)
        {
            self.unreported.push(key);
        }
    }

    /// The position from which each replica needs the log.
    pub(super) fn needs(&self) -> impl Iterator<Item = (PartitionKey, Position)> + '_ {
        let here = self.partitions.iter().filter_map(|(key, p)| Some((*key, p.needs()?)));
        let orphans = self.orphans.iter().filter_map(|(key, l)| Some((*key, l.needs()?)));
        here.chain(orphans)
    }

    /// The lowest position from which followers are being sent entries.
    pub(super) fn shipped_from(&self) -> Option<Position> {
        let ships = self.outgoing.values().flat_map(|o| &o.ships);
        ships
            .filter_map(|(key, ship)| self.partitions.get(key)?.entries.places.before(ship.next))
            .min()
    }
}
