//! The replicas of a tablet, their locks, and the state that their critical sections need.
//!
//! Partitions are spread over shards, each with its own lock, so that work on different partitions runs on different
//! cores. Tablet-wide state is in [`Control`]. A thread holds at most one of these locks at a time. A shard lock must
//! never be held for long, because it blocks every request for the shard's partitions.
//!
//! Inputs come from streams, the log and the clock. Each input is handled in one critical section: the replication
//! cores decide, their records are appended as one batch with a single `pwrite`, and only then are the other outputs
//! executed (messages, index updates, replies). Nothing that is sent or made visible can therefore depend on a failed
//! write. After a failed write the core is invalid, and the replica is suspended until the core has been rebuilt from
//! the log.
//!
//! * **Locked state**: [`shard`] and [`control`] hold it. [`context`] provides the I/O that [`stela_shard`] needs to
//!   execute the cores' decisions, and [`signals`] wakes the tasks that pass them on.
//! * **Replicas**: [`load`] fills their stores. [`discard`] is the only path by which their data is deleted, and
//!   [`origin`] describes the entries that are first saved in `lost+found`.
//! * **Cluster**: [`membership`] has the tablet's identity and peers, [`lease`] its lease, and [`time`] the cluster
//!   time. [`lifecycle`] tracks its start and stop, and [`standby`] the replication between clusters.
//! * **Resources**: [`resources`] records whether memory and disk space suffice. [`pins`] retains the log, [`transfer`]
//!   tracks and throttles copies between tablets, and [`workers`] has the low-priority threads.

mod context;
mod control;
mod discard;
mod lease;
pub(crate) mod lifecycle;
mod load;
mod membership;
mod origin;
pub(crate) mod pins;
mod resources;
mod shard;
mod signals;
pub(crate) mod standby;
mod time;
pub(crate) mod transfer;
pub(crate) mod workers;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use stela_common::clock::Millis;
use stela_common::fs;
use stela_common::log::Log;
use stela_engine::format::{Format, RUNS_LEVEL};
use stela_engine::read::row_cache::RowCache;
use stela_engine::rows::error::PendingRead;
use stela_replica::message::{Identity, Write};
use stela_shard::batch::PendingWork;
use stela_shard::outputs::commit;
use stela_shard::restart::{quarantine, suspend};
use stela_shard::step::finish;
use stela_types::ids::{Offset, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::lease::Lease;
use self::resources::ResourceState;
use self::signals::Signals;
use self::time::ClusterTime;
use self::transfer::Transfers;
use crate::config::{Config, shard_of};
use crate::directory::files::Files;
use crate::directory::level::RaiseError;
use crate::replica::LocalReplica;
use crate::replica::creation::creation_time;
use crate::replica::split_assignments::SplitAssignments;

pub(crate) use self::context::ShardContext;
pub(crate) use self::control::{Address, Control, DROP_CONFIRM_HEARTBEATS, RemovalConfirmation};
pub(crate) use self::discard::{DeletionProof, discard_replica, retry_pending_purges};
pub(crate) use self::membership::Membership;
pub(crate) use self::shard::{Incoming, LockedShard, Outgoing, RemovalOrder, Shard};

/// How long one critical section may apply entries. The rest is deferred, so that other threads can take the lock.
pub(crate) const LOCK_TIME_LIMIT: Duration = Duration::from_millis(1);

/// The replicas of a running tablet, and what their critical sections need.
pub(crate) struct Node {
    /// The tablet's settings.
    pub(crate) config: Config,
    /// The tablet's files other than the log.
    pub(crate) files: Files,
    /// The log shared by all partitions.
    pub(crate) log: Log,
    /// Stops the tablet.
    pub(crate) stop: CancellationToken,
    /// The time by which rows expire.
    pub(crate) time: ClusterTime,
    /// The tablet's identity and its peers.
    pub(crate) cluster: Membership,
    /// The lease from the nameserver.
    pub(crate) lease: Lease,
    /// Whether memory and disk space suffice.
    pub(crate) resources: ResourceState,
    /// The rows that gets have decoded from runs.
    pub(crate) row_cache: Arc<RowCache>,
    /// Wakes the tasks that send what critical sections have decided.
    pub(crate) signals: Signals,
    /// Snapshots that are sent to and received from other tablets.
    pub(crate) transfers: Transfers,
    /// The children of splits that have yet to be seeded.
    pub(crate) splits: SplitAssignments,
    shards: Vec<ShardSlot>,
    control: Mutex<Control>,
}

/// A shard behind its lock.
struct ShardSlot {
    state: Mutex<Shard>,
    /// Notified when a critical section has deferred work.
    deferred_work: Notify,
}

impl Node {
    /// Creates a node without replicas.
    pub(crate) fn new(
        config: Config,
        files: Files,
        log: Log,
        stop: CancellationToken,
        cluster: Membership,
        control: Control,
    ) -> Self {
        let now = Millis::now();
        let new_shard =
            |_| ShardSlot { state: Mutex::new(Shard::new(now)), deferred_work: Notify::new() };
        let shards = (0..config.threads.max(1)).map(new_shard).collect();
        let transfers = Transfers::new(config.transfer_bytes_s);
        let row_cache = Arc::new(RowCache::new(config.row_cache_capacity()));

        Self {
            config,
            files,
            log,
            stop,
            time: ClusterTime::default(),
            cluster,
            lease: Lease::default(),
            resources: ResourceState::default(),
            row_cache,
            signals: Signals::default(),
            transfers,
            splits: SplitAssignments::default(),
            shards,
            control: Mutex::new(control),
        }
    }

    /// Returns the nameservers learned from the cluster, followed by the configured ones. Nameservers may have moved or
    /// been replaced since the tablet started.
    #[must_use]
    pub fn nameservers(&self) -> Vec<String> {
        let mut endpoints = self.cluster.known_nameservers.read().clone();
        for nameserver in &self.config.nameservers {
            if !endpoints.contains(nameserver) {
                endpoints.push(nameserver.clone());
            }
        }
        endpoints
    }

    /// The format level of this tablet.
    #[must_use]
    pub fn level(&self) -> Level {
        self.cluster.directory_level.level()
    }

    /// Adopts a format level that another server reports as active.
    ///
    /// # Errors
    /// Fails if this version does not know the level, or on an I/O error. The message that carried the level must then
    /// not be applied.
    pub fn raise_level(&self, level: Level) -> Result<(), RaiseError> {
        self.cluster.directory_level.raise(&self.files, level)
    }

    /// The tablet's id; 0 until it is registered.
    #[must_use]
    pub fn tablet(&self) -> TabletId {
        TabletId(self.cluster.tablet.load(Ordering::Acquire))
    }

    /// Stores the tablet ID assigned at registration and restarts the replicas' cores with it.
    pub(crate) fn set_tablet_id(&self, tablet: TabletId) {
        self.cluster.tablet.store(tablet.0, Ordering::Release);
        for mut shard in self.shards() {
            for (key, replica) in shard.partitions.iter_mut() {
                // Nothing was written yet: replicas act only on decisions, which come after a registration.
                replica.restart(
                    self.identity(*key, replica.store.table()),
                    Write(0),
                    Millis::now(),
                );
            }
        }
    }

    /// Returns whether the next snapshot of a replica is a manifest. Runs are never converted back.
    pub(crate) fn uses_runs(&self, replica: &LocalReplica) -> bool {
        (self.level() >= RUNS_LEVEL && self.config.data_format != Format::Plain)
            || replica.store.snapshot().is_some_and(|snapshot| snapshot.is_manifest())
    }

    /// Returns the free disk space in bytes.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        fs::free_bytes(self.files.dir()).map_or(u64::MAX, |space| space.available)
    }

    /// How many shards there are.
    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// The shard of a partition.
    #[must_use]
    pub fn shard_of(&self, key: PartitionKey) -> usize {
        shard_of(key, self.shards.len())
    }

    /// Groups items by the shard of their partition, preserving their order.
    pub fn by_shard<T>(
        &self,
        items: impl Iterator<Item = (PartitionKey, T)>,
    ) -> Vec<Vec<(PartitionKey, T)>> {
        let share = items.size_hint().0 / self.shards.len();
        let mut groups: Vec<Vec<_>> =
            self.shards.iter().map(|_| Vec::with_capacity(share)).collect();
        for (key, item) in items {
            groups[self.shard_of(key)].push((key, item));
        }
        groups
    }

    /// Locks the tablet-wide state.
    pub fn control(&self) -> MutexGuard<'_, Control> {
        self.control.lock()
    }

    /// Locks the shard of a partition, for reads or for changes that do not involve a replication core.
    pub fn shard(&self, key: PartitionKey) -> LockedShard<'_> {
        LockedShard::new(&self.shards[self.shard_of(key)].state)
    }

    /// Like [`shard`](Self::shard), but records no metrics. This is for frequent constant-time work, for which
    /// reading the clock twice would be a noticeable cost.
    pub(crate) fn untimed_shard(&self, key: PartitionKey) -> MutexGuard<'_, Shard> {
        self.shards[self.shard_of(key)].state.lock()
    }

    /// Locks one shard.
    pub fn shard_at(&self, index: usize) -> LockedShard<'_> {
        LockedShard::new(&self.shards[index].state)
    }

    /// Locks each shard in turn.
    pub fn shards(&self) -> impl Iterator<Item = LockedShard<'_>> {
        self.shards.iter().map(|slot| LockedShard::new(&slot.state))
    }

    /// The database of a table that has a replica here.
    #[must_use]
    pub fn database_of(&self, tid: u32) -> Option<String> {
        self.control().tables.get(&TableId(tid)).map(|hosted| hosted.table.db.clone())
    }

    /// The partitions that have a replica here.
    #[must_use]
    pub fn keys(&self) -> Vec<PartitionKey> {
        self.shards()
            .flat_map(|shard| shard.partitions.keys().copied().collect::<Vec<_>>())
            .collect()
    }

    /// Runs `action` in a critical section of the shard that owns `key`.
    pub fn with_shard<R>(
        &self,
        key: PartitionKey,
        action: impl FnOnce(&mut ShardContext<'_>) -> R,
    ) -> R {
        self.with_shard_at(self.shard_of(key), action)
    }

    /// Runs `action` in a critical section of the shard with this index.
    pub fn with_shard_at<R>(
        &self,
        index: usize,
        action: impl FnOnce(&mut ShardContext<'_>) -> R,
    ) -> R {
        let mut guard = self.shard_at(index);
        guard.locked_at = Instant::now();
        guard.lock_deadline = guard.locked_at + LOCK_TIME_LIMIT;

        let mut context =
            ShardContext { node: self, shard: &mut guard, work: PendingWork::default() };
        let result = action(&mut context);
        finish(&mut context);

        for key in context.shard.needs_rebuild.clone() {
            // Its core is rebuilt when the store is filled.
            if !context.shard.is_suspended(key) {
                suspend(&mut context, key, Duration::MAX);
            }
        }

        let Shard { common, needs_rebuild, pending_reads, .. } = &*guard;
        if !(common.behind.is_empty() && needs_rebuild.is_empty() && pending_reads.is_empty()) {
            self.shards[index].deferred_work.notify_one();
        }
        result
    }

    /// Performs the work that a shard's critical sections have deferred, until the node stops.
    pub(crate) async fn run_deferred_work(self: Arc<Self>, index: usize) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.shards[index].deferred_work.notified() => {}
            }

            let pending_reads;
            let behind;
            let needs_rebuild;
            {
                let mut shard = self.shard_at(index);
                pending_reads = std::mem::take(&mut shard.pending_reads);
                behind = std::mem::take(&mut shard.behind);
                needs_rebuild = std::mem::take(&mut shard.needs_rebuild);
            }

            // Work that waits for the disk runs on blocking threads.
            for (key, read) in pending_reads {
                let node = self.clone();
                tokio::task::spawn_blocking(move || node.read_and_resume(key, &read));
            }
            for key in needs_rebuild {
                let node = self.clone();
                tokio::task::spawn_blocking(move || node.rebuild_store(key));
            }

            // These replicas have entries left to apply. Offset 0 commits nothing new, but resumes that work.
            for key in behind {
                let is_still_behind = self.with_shard_at(index, |context| {
                    commit(context, key, Offset(0));
                    context.shard.mark_report_changed(key);
                    context.shard.behind.contains(&key)
                });
                if is_still_behind {
                    // Sleep so that long-running work holds the lock at most half of the time.
                    tokio::time::sleep(LOCK_TIME_LIMIT).await;
                }
            }
        }
    }

    /// Performs the disk read for which a replica is waiting, and continues to apply its entries.
    fn read_and_resume(&self, key: PartitionKey, read: &PendingRead) {
        read.load();
        self.with_shard(key, |context| {
            let Some(replica) = context.shard.partitions.get_mut(&key) else { return };
            replica.disk_wait.finish();
            commit(context, key, Offset(0));
            context.shard.mark_report_changed(key);
        });
    }

    /// Quarantines a replica whose data is corrupt, unless it has been rebuilt since the caller read `rebuild_count`.
    pub(crate) fn quarantine_unless_rebuilt(
        &self,
        key: PartitionKey,
        rebuild_count: u64,
        reason: String,
    ) {
        self.with_shard(key, |context| {
            let Some(replica) = context.shard.partitions.get(&key) else { return };
            if replica.rebuild_count == rebuild_count && replica.health.is_intact() {
                quarantine(context, key, reason);
            }
        });
    }

    /// Runs `action` in a critical section of each shard in turn.
    pub fn with_each_shard(&self, mut action: impl FnMut(&mut ShardContext<'_>)) {
        for index in 0..self.shards.len() {
            self.with_shard_at(index, &mut action);
        }
    }

    /// The identity of a replica's core.
    #[must_use]
    pub fn identity(&self, key: PartitionKey, table: &Table) -> Identity {
        Identity {
            key,
            tablet: self.tablet(),
            incarnation: self.cluster.incarnation,
            options: table.options,
            timing: self.config.timing,
            creation_time: creation_time(table.partition_num),
        }
    }

    /// Returns the endpoint of a partition's leader, or an empty string if it is unknown.
    #[must_use]
    pub fn leader_hint(&self, shard: &Shard, key: PartitionKey) -> String {
        let leader = shard
            .partitions
            .get(&key)
            .and_then(|replica| replica.core.leader())
            .map(|(tablet, _)| tablet);
        match leader {
            Some(tablet) if tablet == self.tablet() => self.config.endpoint.clone(),
            Some(tablet) => {
                let addresses = self.cluster.addresses.read();
                addresses.get(&tablet).map(|address| address.endpoint.clone()).unwrap_or_default()
            }
            None => String::new(),
        }
    }
}
