//! All state of a tablet.
//!
//! Its partitions are spread over shards, each with a lock of its own, so that work on different partitions runs on
//! different processors. What concerns the whole tablet is in [`Control`]. A thread holds the lock of one shard at a
//! time, and takes no other one of these locks while it does. The lock of a shard must never be held for long: every
//! request for its partitions waits.
//!
//! Inputs come from streams, the log and the clock. Each is handled in one critical section: the cores decide, the
//! records that they want to write are appended as one batch with one `pwrite`, and only then the other outputs are
//! carried out (messages, index updates, answers). So nothing that is sent or shown depends on a write that failed.
//! After a failed write the core is invalid, and the replica is suspended until its core is rebuilt from the log.
//!
//! * `shard`, `control`: the state. `section`: what the rules in [`stela_shard`] need to carry out what the cores decide.
//! * `restored`: appending the log of a backup. `load`: filling the stores of replicas at a start.
//! * `snapshot`: making snapshots. `install`: replacing a copy with its leader's. `retain`: how much of the log is
//!   kept, and `budget` how much is written for that. `checkpoint`: the indexes, stored at a clean stop.
//! * `discard`: the gate for everything that is deleted of a partition. `set_aside`: saving what is nowhere else before.

mod budget;
mod checkpoint;
mod control;
mod discard;
mod install;
mod load;
pub(crate) mod restored;
mod retain;
mod section;
mod set_aside;
mod shard;
mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use stela_common::clock::Millis;
use stela_common::log::Log;
use stela_common::metrics::Histogram;
use stela_replica::message::{Conn, Identity, Write};
use stela_shard::batch::Work;
use stela_shard::outputs::commit;
use stela_shard::replica::RequestId;
use stela_shard::restart::suspend;
use stela_shard::step::finish;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::disk::Files;
use crate::level::{Marked, RaiseError};
use crate::pins::Pins;
use crate::read_latency::Reads;
use crate::time::ClusterTime;
use crate::transfer::Transfers;
use crate::workers::RecentWrites;

use budget::Budget;
pub(crate) use control::CONFIRM;
pub use control::{Address, Control, RemovalConfirmation};
pub(crate) use discard::{Kept, discard, purge_again};
pub use section::Section;
pub(crate) use set_aside::Elsewhere;
pub use shard::{Incoming, Locked, Outgoing, Shard, shard_of};

/// How long a critical section applies entries. The rest is done in later ones, so that others take turns.
const SECTION: Duration = Duration::from_millis(1);

/// A tablet.
pub struct Node {
    /// Its settings.
    pub config: Config,
    /// The number of this run.
    pub incarnation: Incarnation,
    /// Its files besides the log.
    pub files: Files,
    /// Its log.
    pub log: Log,
    /// How late periodic tasks run.
    pub delays: Mutex<Histogram>,
    /// How long reads took, by their kind.
    pub reads: Reads,
    /// Whether long reads must leave room for writes.
    pub(crate) recent_writes: RecentWrites,
    /// Stops the tablet.
    pub stop: CancellationToken,
    /// The time by which rows expire.
    pub time: ClusterTime,
    /// There are new `proposals`.
    pub propose: Notify,
    /// A copy is to be deleted.
    pub leaving: Notify,
    /// A report should be sent at once.
    pub report: Notify,
    /// Views or addresses have changed: streams may be needed.
    pub peers: Notify,
    /// The addresses of the other tablets.
    pub addresses: RwLock<BTreeMap<TabletId, Address>>,
    /// The nameservers as the cluster knows them, besides those of the settings.
    pub known_nameservers: RwLock<Vec<String>>,
    /// Held while the files of tables, and what the node knows of them, are changed; taken before all other locks.
    pub table_files: Mutex<()>,
    /// The disk does not finish a sync (R23).
    pub(crate) hangs: AtomicBool,
    /// The files are larger than the memory that is left for them.
    pub(crate) cold: AtomicBool,
    /// The indexes take more memory than they may.
    pub(crate) full: AtomicBool,
    /// Less disk space is free than is reserved.
    pub(crate) short: AtomicBool,
    /// Soon puts will be refused for lack of memory or disk space: what was dropped is not kept any longer.
    pub(crate) tight: AtomicBool,
    /// How much of the time of its threads it needs, in percent, and 1; 0: not measured yet.
    pub(crate) load: AtomicU32,
    /// Snapshots that are sent to and received from other tablets.
    pub transfers: Transfers,
    /// Held while snapshots are made, installed or removed: one at a time.
    pub snapshots: tokio::sync::Mutex<()>,
    /// Parts of the log that must be kept (R29).
    pins: Pins,
    shards: Vec<Mutex<Shard>>,
    /// A critical section of a shard has left something that takes longer.
    behind: Vec<Notify>,
    control: Mutex<Control>,
    marked: Marked,
    /// What automatic snapshots may write.
    budget: Mutex<Budget>,
    conns: AtomicU64,
    /// The tablet's id; 0 until it is registered.
    tablet: AtomicU32,
    /// When its lease from the nameserver ends, ms (R17).
    lease_until: AtomicU64,
    /// How long the last lease was, ms; 0: it has had none.
    lease_length: AtomicU64,
    /// It has carried out everything that it was sent. Otherwise its lease must not be extended (R17b).
    informed: AtomicBool,
    /// How many files it has written to carry out what the nameserver sends.
    progress: AtomicU64,
}

/// A record of a received frame.
#[derive(Clone, Debug)]
pub struct Received {
    /// Its bytes.
    pub raw: Bytes,
    /// Its offset.
    pub offset: Offset,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its request id.
    pub request: RequestId,
}

impl Node {
    /// The nameservers as the cluster knows them, and those of the settings: some may have moved or been replaced since
    /// the tablet was started.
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

    /// A tablet with the state that was on its disk.
    #[must_use]
    pub fn new(
        config: Config,
        incarnation: Incarnation,
        files: Files,
        log: Log,
        stop: CancellationToken,
        control: Control,
        marked: Marked,
    ) -> Arc<Self> {
        let now = Millis::now();
        Arc::new(Self {
            transfers: Transfers::new(config.transfer_bytes_s),
            incarnation,
            files,
            stop,
            time: ClusterTime::default(),
            propose: Notify::new(),
            leaving: Notify::new(),
            report: Notify::new(),
            peers: Notify::new(),
            delays: Mutex::default(),
            reads: Reads::default(),
            recent_writes: RecentWrites::default(),
            addresses: RwLock::default(),
            known_nameservers: RwLock::default(),
            table_files: Mutex::new(()),
            hangs: AtomicBool::new(false),
            cold: AtomicBool::new(false),
            full: AtomicBool::new(false),
            short: AtomicBool::new(false),
            tight: AtomicBool::new(false),
            load: AtomicU32::new(0),
            snapshots: tokio::sync::Mutex::new(()),
            pins: Pins::default(),
            shards: (0..config.threads.max(1)).map(|_| Mutex::new(Shard::new(now))).collect(),
            behind: (0..config.threads.max(1)).map(|_| Notify::new()).collect(),
            control: Mutex::new(control),
            marked,
            budget: Mutex::new(Budget::new(log.end(), config.log_keep)),
            conns: AtomicU64::new(1),
            tablet: AtomicU32::new(0),
            lease_until: AtomicU64::new(0),
            lease_length: AtomicU64::new(0),
            informed: AtomicBool::new(false),
            progress: AtomicU64::new(0),
            log,
            config,
        })
    }

    /// A name for a new connection.
    pub fn conn(&self) -> Conn {
        Conn(self.conns.fetch_add(1, Ordering::Relaxed))
    }

    /// The format level of this tablet.
    #[must_use]
    pub fn level(&self) -> Level {
        self.marked.level()
    }

    /// Adopts a format level that is in force elsewhere.
    ///
    /// # Errors
    /// This version does not know the level, or the disk refused: nothing of the message that named it may be carried
    /// out then.
    pub fn raise_level(&self, level: Level) -> Result<(), RaiseError> {
        self.marked.raise(&self.files, level)
    }

    /// The tablet's id; 0 until it is registered.
    #[must_use]
    pub fn tablet(&self) -> TabletId {
        TabletId(self.tablet.load(Ordering::Acquire))
    }

    /// The tablet is registered under that id: its replicas learn it.
    pub(crate) fn adopt(&self, tablet: TabletId) {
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

    /// How long the last lease was; zero: nobody may extend it.
    pub(crate) fn lease_length(&self) -> Duration {
        let informed = self.informed.load(Ordering::Acquire);
        Duration::from_millis(if informed { self.lease_length.load(Ordering::Acquire) } else { 0 })
    }

    /// Whether everything that it was sent is carried out, and the length of its lease if it is known.
    pub(crate) fn is_informed(&self, informed: bool, lease_ms: u32) {
        if lease_ms != 0 {
            self.lease_length.store(lease_ms.into(), Ordering::Release);
        }
        self.informed.store(informed, Ordering::Release);
    }

    /// Extends the lease. Returns `false` if it lasts that long already.
    pub fn extend_lease(&self, until: Millis) -> bool {
        self.lease_until.fetch_max(until.0, Ordering::AcqRel) < until.0
    }

    /// A file is written that it needs to carry out what the nameserver sends.
    pub(crate) fn progressed(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Grows while it carries out what the nameserver sends.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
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

    /// Sorts items by the shard of their partition, in their order.
    pub fn by_shard<T>(
        &self,
        items: impl Iterator<Item = (PartitionKey, T)>,
    ) -> Vec<Vec<(PartitionKey, T)>> {
        let mut sorted: Vec<Vec<_>> = self.shards.iter().map(|_| Vec::new()).collect();
        items.for_each(|(key, item)| sorted[self.shard_of(key)].push((key, item)));
        sorted
    }

    /// Locks the state of the whole tablet.
    pub fn control(&self) -> MutexGuard<'_, Control> {
        self.control.lock()
    }

    /// Locks the shard of a partition to read it, or to change what no core decides.
    pub fn shard(&self, key: PartitionKey) -> Locked<'_> {
        Locked::new(&self.shards[self.shard_of(key)])
    }

    /// Locks one shard.
    pub fn shard_at(&self, at: usize) -> Locked<'_> {
        Locked::new(&self.shards[at])
    }

    /// Locks all shards, one after the other.
    pub fn shards(&self) -> impl Iterator<Item = Locked<'_>> {
        self.shards.iter().map(Locked::new)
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

    /// Runs one critical section of the shard of a partition.
    pub fn act<R>(&self, key: PartitionKey, f: impl FnOnce(&mut Section<'_>) -> R) -> R {
        self.act_at(self.shard_of(key), f)
    }

    /// Runs one critical section of a shard.
    pub fn act_at<R>(&self, at: usize, f: impl FnOnce(&mut Section<'_>) -> R) -> R {
        let mut guard = self.shard_at(at);
        guard.begun = Instant::now();
        guard.until = guard.begun + SECTION;
        let mut section = Section { node: self, shard: &mut guard, work: Work::default() };
        let result = f(&mut section);
        finish(&mut section);
        for key in section.shard.void.clone() {
            // Its core is rebuilt when the store is filled.
            if !section.shard.is_suspended(key) {
                suspend(&mut section, key, Duration::MAX);
            }
        }
        if !guard.behind.is_empty() || !guard.void.is_empty() {
            self.behind[at].notify_one();
        }
        result
    }

    /// Does what critical sections of a shard have left, until the node stops.
    pub(crate) async fn catch_up(self: Arc<Self>, at: usize) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.behind[at].notified() => {}
            }
            let (behind, void) = {
                let mut shard = self.shard_at(at);
                (std::mem::take(&mut shard.behind), std::mem::take(&mut shard.void))
            };
            for key in void {
                let node = self.clone();
                tokio::task::spawn_blocking(move || node.refill(key));
            }
            for key in behind {
                let left = self.act_at(at, |section| {
                    commit(section, key, Offset(0));
                    section.shard.touch(key);
                    section.shard.behind.contains(&key)
                });
                if left {
                    // Long work takes at most half of the time.
                    tokio::time::sleep(SECTION).await;
                }
            }
        }
    }

    /// Runs a critical section of each shard, one after the other.
    pub fn act_on_all(&self, mut f: impl FnMut(&mut Section<'_>)) {
        (0..self.shards.len()).for_each(|at| self.act_at(at, &mut f));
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
        }
    }

    /// The address of a partition's leader, as far as this tablet knows it; empty: unknown.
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

#[cfg(test)]
mod tests;
