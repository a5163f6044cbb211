//! All state of a tablet.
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
//! * `shard` and `control` hold the state. `section` provides the I/O that [`stela_shard`] needs to execute the cores'
//!   decisions.
//! * `restored` appends the log of a backup. `load` fills the stores of replicas at startup.
//! * `snapshot` makes snapshots, for which `flush` writes runs and `merge` combines them. `install` replaces a replica
//!   with its leader's snapshot. `snapshot_policy` decides which replicas need a snapshot, `snapshot_priority` at which
//!   CPU priority it is written, and `retain` how much log is kept. `budget` limits the writes that this causes.
//!   `prune` deletes obsolete runs when a flush does not fit.
//! * `discard` is the only path by which partition data is deleted. `set_aside` first saves entries that exist nowhere
//!   else.

pub(crate) mod context;
mod control;
mod discard;
pub(crate) mod lifecycle;
mod load;
pub mod origin;
pub mod pins;
mod shard;
pub(crate) mod sites;
pub mod time;
pub mod transfer;
pub(crate) mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock};
use stela_common::clock::Millis;
use stela_common::fs;
use stela_common::log::Log;
use stela_common::metrics::Histogram;
use stela_engine::format::{Format, RUNS_LEVEL};
use stela_engine::rows::error::PendingRead;
use stela_proto::common::Resources;
use stela_proto::heartbeat::PartitionLoad;
use stela_replica::message::{Conn, Identity, Write};
use stela_shard::batch::PendingWork;
use stela_shard::outputs::commit;
use stela_shard::restart::{quarantine, suspend};
use stela_shard::step::finish;
use stela_types::ids::{Incarnation, Offset, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::lifecycle::Lifecycle;
use self::pins::Pins;
use self::sites::Sites;
use self::time::ClusterTime;
use self::transfer::Transfers;
use self::workers::RecentWrites;
use crate::admission::backpressure::Backpressure;
use crate::admission::{Quotas, RejectedTables, WriteActivity};
use crate::background::budget::SnapshotBudget;
use crate::background::merge::Merges;
use crate::background::snapshot_priority;
use crate::background::sync_latency::SyncLatency;
use crate::config::{Config, shard_of};
use crate::directory::files::Files;
use crate::directory::level::{DirectoryLevel, RaiseError};
use crate::replica::LocalReplica;
use crate::replication::stream::SilenceTimers;
use crate::service::LargeKeys;
use crate::service::read_latency::ReadLatencies;

pub use self::context::ShardContext;
pub(crate) use control::DROP_CONFIRM_HEARTBEATS;
pub use control::{Address, Control, RemovalConfirmation};
pub(crate) use discard::{DeletionProof, discard_replica, retry_pending_purges};
pub use shard::{Incoming, LockedShard, Outgoing, RemovalOrder, Shard};

/// How long one critical section may apply entries. The rest is deferred, so that other threads can take the lock.
pub(crate) const LOCK_TIME_LIMIT: Duration = Duration::from_millis(1);

/// The shared state of a running tablet.
pub struct Node {
    /// The tablet's settings.
    pub config: Config,
    /// The ID of this process incarnation.
    pub incarnation: Incarnation,
    /// The tablet's files other than the log.
    pub files: Files,
    /// The log shared by all partitions.
    pub log: Log,
    /// How late periodic tasks run.
    pub delays: Mutex<Histogram>,
    /// How long reads took, by their kind.
    pub reads: ReadLatencies,
    /// Tracks recent writes, so that long reads can yield to them.
    pub(crate) recent_writes: RecentWrites,
    /// The keys whose reads must not run on the threads of requests.
    pub(crate) large_keys: LargeKeys,
    /// Tracks whether several tables compete for the log.
    pub(crate) write_activity: Mutex<WriteActivity>,
    /// The quotas of databases. This lock may be taken while a shard is locked.
    pub(crate) quotas: Mutex<Quotas>,
    /// Whether any database has a quota. Without one, puts need not take the lock.
    pub(crate) has_quotas: AtomicBool,
    /// The progress of this tablet's start and stop.
    pub(crate) lifecycle: Lifecycle,
    /// Stops the tablet.
    pub stop: CancellationToken,
    /// The time by which rows expire.
    pub time: ClusterTime,
    /// Notified when a shard has new in-sync set proposals.
    pub propose: Notify,
    /// Notified when a replica is to be deleted.
    pub leaving: Notify,
    /// Notified when a report should be sent immediately.
    pub report: Notify,
    /// Notified when views or addresses change, which may require new replication streams.
    pub peers: Notify,
    /// The addresses of the other tablets.
    pub addresses: RwLock<BTreeMap<TabletId, Address>>,
    /// How long the replication streams have been silent.
    pub(crate) silence_timers: SilenceTimers,
    /// The nameserver endpoints learned from the cluster, in addition to the configured ones.
    pub known_nameservers: RwLock<Vec<String>>,
    /// Held while table files and their in-memory records are changed. It must be taken before all other locks.
    pub table_files: Mutex<()>,
    /// Whether a message with decisions waits behind the one that is being applied.
    pub(crate) decisions_waiting: AtomicBool,
    /// Whether a log sync is hung (R23).
    pub(crate) disk_hung: AtomicBool,
    /// Whether the data files exceed the memory available for the page cache.
    pub(crate) exceeds_page_cache: AtomicBool,
    /// Whether the indexes exceed their memory limit.
    pub(crate) memory_full: AtomicBool,
    /// The tables whose puts are rejected while the indexes exceed their limit.
    pub(crate) out_of_memory: RwLock<RejectedTables>,
    /// Whether free disk space is below the reserve.
    pub(crate) disk_low: AtomicBool,
    /// Whether memory or disk space is nearly exhausted, in which case dropped tables are no longer retained.
    pub(crate) near_resource_limit: AtomicBool,
    /// The time until which the disk counts as full because a write has failed, in milliseconds.
    pub(crate) disk_full_until: AtomicU64,
    /// The time until which the log is reported as failing because an append has failed, in milliseconds.
    pub(crate) log_failing_until: AtomicU64,
    /// The memory and disk usage at the last check, or `None` if it could not be measured.
    pub(crate) resources: Mutex<Option<Resources>>,
    /// The duration of recent log syncs.
    pub(crate) sync_latency: Mutex<SyncLatency>,
    /// The partitions that caused most of the load.
    pub(crate) busiest: Mutex<Vec<PartitionLoad>>,
    /// The CPU utilization of the tablet's threads in percent, plus 1; 0 until it has been measured.
    pub(crate) load: AtomicU32,
    /// Snapshots that are sent to and received from other tablets.
    pub transfers: Transfers,
    /// The state of replication between clusters.
    pub(crate) sites: Sites,
    /// Serializes making, installing and removing snapshots.
    pub snapshots: Arc<tokio::sync::Mutex<()>>,
    /// Tracks whether memory or other tasks wait for the running snapshot, which then must not run at the low priority.
    pub(crate) snapshot_demand: snapshot_priority::SnapshotDemand,
    /// The running merges.
    pub(crate) merges: Arc<Merges>,
    /// Slows writes while flushes or merges fall behind.
    pub(crate) backpressure: Backpressure,
    /// Notified when the memtables exceed their limit.
    pub(crate) flush_needed: Notify,
    /// Parts of the log that must be kept (R29).
    pub(crate) pins: Pins,
    shards: Vec<Mutex<Shard>>,
    /// One per shard, notified when a critical section has deferred work.
    deferred_work: Vec<Notify>,
    control: Mutex<Control>,
    directory_level: DirectoryLevel,
    /// The write budget for automatic full snapshots and for merges.
    pub(crate) budget: Mutex<SnapshotBudget>,
    conns: AtomicU64,
    /// The tablet's id; 0 until it is registered.
    tablet: AtomicU32,
    /// When the nameserver lease expires, in milliseconds (R17).
    lease_until: AtomicU64,
    /// The length of the last lease in milliseconds, or 0 before the first.
    lease_length: AtomicU64,
    /// Whether all received decisions have been applied. The tablet may extend its own lease only then (R17b).
    decisions_applied: AtomicBool,
    /// The number of files written while applying nameserver decisions.
    progress: AtomicU64,
}

impl Node {
    /// Returns the nameservers learned from the cluster, followed by the configured ones. Nameservers may have moved or
    /// been replaced since the tablet started.
    #[must_use]
    pub fn nameservers(&self) -> Vec<String> {
        let mut all = self.known_nameservers.read().clone();
        for nameserver in &self.config.nameservers {
            if !all.contains(nameserver) {
                all.push(nameserver.clone());
            }
        }
        all
    }

    /// Creates a tablet from the state recovered from disk.
    #[must_use]
    pub fn new(
        config: Config,
        incarnation: Incarnation,
        files: Files,
        log: Log,
        stop: CancellationToken,
        control: Control,
        marked: DirectoryLevel,
    ) -> Arc<Self> {
        let now = Millis::now();
        Arc::new(Self {
            transfers: Transfers::new(config.transfer_bytes_s),
            sites: Sites::new(config.standby_bytes_s),
            incarnation,
            files,
            stop,
            time: ClusterTime::default(),
            propose: Notify::new(),
            leaving: Notify::new(),
            report: Notify::new(),
            peers: Notify::new(),
            delays: Mutex::default(),
            reads: ReadLatencies::default(),
            recent_writes: RecentWrites::default(),
            large_keys: LargeKeys::default(),
            write_activity: Mutex::default(),
            quotas: Mutex::default(),
            has_quotas: AtomicBool::new(false),
            lifecycle: Lifecycle::default(),
            addresses: RwLock::default(),
            silence_timers: SilenceTimers::default(),
            known_nameservers: RwLock::default(),
            table_files: Mutex::new(()),
            decisions_waiting: AtomicBool::new(false),
            disk_hung: AtomicBool::new(false),
            exceeds_page_cache: AtomicBool::new(false),
            memory_full: AtomicBool::new(false),
            out_of_memory: RwLock::default(),
            disk_low: AtomicBool::new(false),
            near_resource_limit: AtomicBool::new(false),
            disk_full_until: AtomicU64::new(0),
            log_failing_until: AtomicU64::new(0),
            resources: Mutex::default(),
            sync_latency: Mutex::default(),
            busiest: Mutex::default(),
            load: AtomicU32::new(0),
            snapshots: Arc::default(),
            snapshot_demand: snapshot_priority::SnapshotDemand::default(),
            merges: Arc::new(Merges::new(config.runs.merge_bytes_s)),
            backpressure: Backpressure::default(),
            flush_needed: Notify::new(),
            pins: Pins::default(),
            shards: (0..config.threads.max(1)).map(|_| Mutex::new(Shard::new(now))).collect(),
            deferred_work: (0..config.threads.max(1)).map(|_| Notify::new()).collect(),
            control: Mutex::new(control),
            directory_level: marked,
            budget: Mutex::new(SnapshotBudget::new(log.end(), config.log_keep)),
            conns: AtomicU64::new(1),
            tablet: AtomicU32::new(0),
            lease_until: AtomicU64::new(0),
            lease_length: AtomicU64::new(0),
            decisions_applied: AtomicBool::new(false),
            progress: AtomicU64::new(0),
            log,
            config,
        })
    }

    /// Allocates an ID for a new connection.
    pub fn next_conn_id(&self) -> Conn {
        Conn(self.conns.fetch_add(1, Ordering::Relaxed))
    }

    /// The format level of this tablet.
    #[must_use]
    pub fn level(&self) -> Level {
        self.directory_level.level()
    }

    /// Adopts a format level that another server reports as active.
    ///
    /// # Errors
    /// Fails if this version does not know the level, or on an I/O error. The message that carried the level must then
    /// not be applied.
    pub fn raise_level(&self, level: Level) -> Result<(), RaiseError> {
        self.directory_level.raise(&self.files, level)
    }

    /// The tablet's id; 0 until it is registered.
    #[must_use]
    pub fn tablet(&self) -> TabletId {
        TabletId(self.tablet.load(Ordering::Acquire))
    }

    /// Stores the tablet ID assigned at registration and restarts the replicas' cores with it.
    pub(crate) fn set_tablet_id(&self, tablet: TabletId) {
        self.tablet.store(tablet.0, Ordering::Release);
        for mut shard in self.shards() {
            for (key, p) in &mut shard.partitions {
                // Nothing was written yet: replicas act only on decisions, which come after a registration.
                p.restart(self.identity(*key, p.store.table()), Write(0), Millis::now());
            }
        }
    }

    /// When the lease from the nameserver ends (R17).
    #[must_use]
    pub fn lease_until(&self) -> Millis {
        Millis(self.lease_until.load(Ordering::Acquire))
    }

    /// Returns the length of the last lease, or zero if the tablet must not extend it.
    pub(crate) fn lease_length(&self) -> Duration {
        let informed = self.decisions_applied.load(Ordering::Acquire);
        Duration::from_millis(if informed { self.lease_length.load(Ordering::Acquire) } else { 0 })
    }

    /// Records whether all received decisions have been applied, and the lease length unless it is 0.
    pub(crate) fn set_decisions_applied(&self, informed: bool, lease_ms: u32) {
        if lease_ms != 0 {
            self.lease_length.store(lease_ms.into(), Ordering::Release);
        }
        self.decisions_applied.store(informed, Ordering::Release);
    }

    /// Extends the lease. Returns `false` if it already lasts until `until`.
    pub fn extend_lease(&self, until: Millis) -> bool {
        self.lease_until.fetch_max(until.0, Ordering::AcqRel) < until.0
    }

    /// Counts a file written while applying nameserver decisions.
    pub(crate) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a counter that grows while nameserver decisions are being applied.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Returns whether the next snapshot of a replica is a manifest. Runs are never converted back.
    pub(crate) fn uses_runs(&self, p: &LocalReplica) -> bool {
        (self.level() >= RUNS_LEVEL && self.config.data_format != Format::Plain)
            || p.store.snapshot().is_some_and(|snapshot| snapshot.is_manifest())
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
        let mut sorted: Vec<Vec<_>> = self.shards.iter().map(|_| Vec::new()).collect();
        items.for_each(|(key, item)| sorted[self.shard_of(key)].push((key, item)));
        sorted
    }

    /// Locks the tablet-wide state.
    pub fn control(&self) -> MutexGuard<'_, Control> {
        self.control.lock()
    }

    /// Locks the shard of a partition, for reads or for changes that do not involve a replication core.
    pub fn shard(&self, key: PartitionKey) -> LockedShard<'_> {
        LockedShard::new(&self.shards[self.shard_of(key)])
    }

    /// Locks one shard.
    pub fn shard_at(&self, at: usize) -> LockedShard<'_> {
        LockedShard::new(&self.shards[at])
    }

    /// Locks each shard in turn.
    pub fn shards(&self) -> impl Iterator<Item = LockedShard<'_>> {
        self.shards.iter().map(LockedShard::new)
    }

    /// The database of a table that has a replica here.
    #[must_use]
    pub fn database_of(&self, tid: u32) -> Option<String> {
        self.control().tables.get(&TableId(tid)).map(|held| held.table.db.clone())
    }

    /// The partitions that have a replica here.
    #[must_use]
    pub fn keys(&self) -> Vec<PartitionKey> {
        self.shards()
            .flat_map(|shard| shard.partitions.keys().copied().collect::<Vec<_>>())
            .collect()
    }

    /// Runs `f` in a critical section of the shard that owns `key`.
    pub fn with_shard<R>(
        &self,
        key: PartitionKey,
        f: impl FnOnce(&mut ShardContext<'_>) -> R,
    ) -> R {
        self.with_shard_at(self.shard_of(key), f)
    }

    /// Runs `f` in a critical section of the shard with index `at`.
    pub fn with_shard_at<R>(&self, at: usize, f: impl FnOnce(&mut ShardContext<'_>) -> R) -> R {
        let mut guard = self.shard_at(at);
        guard.locked_at = Instant::now();
        guard.lock_deadline = guard.locked_at + LOCK_TIME_LIMIT;
        let mut context =
            ShardContext { node: self, shard: &mut guard, work: PendingWork::default() };
        let result = f(&mut context);
        finish(&mut context);
        for key in context.shard.needs_rebuild.clone() {
            // Its core is rebuilt when the store is filled.
            if !context.shard.is_suspended(key) {
                suspend(&mut context, key, Duration::MAX);
            }
        }
        let Shard { common, needs_rebuild, pending_reads, .. } = &*guard;
        if !(common.behind.is_empty() && needs_rebuild.is_empty() && pending_reads.is_empty()) {
            self.deferred_work[at].notify_one();
        }
        result
    }

    /// Performs the work that a shard's critical sections have deferred, until the node stops.
    pub(crate) async fn run_deferred_work(self: Arc<Self>, at: usize) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.deferred_work[at].notified() => {}
            }
            let (behind, void, reads) = {
                let mut shard = self.shard_at(at);
                let reads = std::mem::take(&mut shard.pending_reads);
                (std::mem::take(&mut shard.behind), std::mem::take(&mut shard.needs_rebuild), reads)
            };
            for (key, read) in reads {
                let node = self.clone();
                tokio::task::spawn_blocking(move || node.read_and_resume(key, &read));
            }
            for key in void {
                let node = self.clone();
                tokio::task::spawn_blocking(move || node.rebuild_store(key));
            }
            for key in behind {
                let left = self.with_shard_at(at, |context| {
                    commit(context, key, Offset(0));
                    context.shard.mark_report_changed(key);
                    context.shard.behind.contains(&key)
                });
                if left {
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
            let Some(p) = context.shard.partitions.get_mut(&key) else { return };
            p.disk_wait.finish();
            commit(context, key, Offset(0));
            context.shard.mark_report_changed(key);
        });
    }

    /// Quarantines a replica whose data is corrupt, unless its rebuild count has changed from `rebuilt`.
    pub(crate) fn quarantine_unless_rebuilt(
        &self,
        key: PartitionKey,
        rebuilt: u64,
        reason: String,
    ) {
        self.with_shard(key, |context| {
            let p = context.shard.partitions.get(&key);
            if p.is_some_and(|p| p.rebuild_count == rebuilt && p.health.is_intact()) {
                quarantine(context, key, reason);
            }
        });
    }

    /// Runs `f` in a critical section of each shard in turn.
    pub fn with_each_shard(&self, mut f: impl FnMut(&mut ShardContext<'_>)) {
        (0..self.shards.len()).for_each(|at| self.with_shard_at(at, &mut f));
    }

    /// The identity of a replica's core.
    #[must_use]
    pub fn identity(&self, key: PartitionKey, table: &stela_types::schema::Table) -> Identity {
        Identity {
            key,
            tablet: self.tablet(),
            incarnation: self.incarnation,
            options: table.options,
            timing: self.config.timing,
            creation_time: crate::replica::creation::creation_time(table.partition_num),
        }
    }

    /// Returns the endpoint of a partition's leader, or an empty string if it is unknown.
    #[must_use]
    pub fn leader_hint(&self, shard: &Shard, key: PartitionKey) -> String {
        let leader = shard.partitions.get(&key).and_then(|p| p.core.leader()).map(|(t, _)| t);
        match leader {
            Some(t) if t == self.tablet() => self.config.endpoint.clone(),
            Some(t) => {
                let addresses = self.addresses.read();
                addresses.get(&t).map(|a| a.endpoint.clone()).unwrap_or_default()
            }
            None => String::new(),
        }
    }
}
