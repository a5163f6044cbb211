//! A local replica: its replication core, its store, and their connection to the log.
//!
//! [`ReplicaState`] holds the state used by the shard's replication logic, [`Store`] the rows, and [`ReplicaLog`] the
//! positions of the entries. The modules add the rest:
//!
//! * [`snapshots`] tracks the running snapshot, and [`disk_wait`] the read that an entry waits for.
//! * [`appended_rules`] caches the expiry rules at the end of a leader's log.
//! * [`split`] has the keys that it serves, and [`split_assignments`] the children for which it keeps rows.
//! * [`standby_state`] is the replica's state in replication between clusters.
//! * [`tokens`] validates the tokens of readers, which may come from another cluster.
//! * [`partition_load`] counts the work done for clients, and [`creation`] bounds the time to create a table.
//!
//! **Invariant**: while a replica is loading, its store is empty and must not be mistaken for its data.

mod appended_rules;
pub(crate) mod creation;
mod disk_wait;
pub(crate) mod partition_load;
mod row_counts;
pub(crate) mod snapshots;
pub(crate) mod split;
pub(crate) mod split_assignments;
pub(crate) mod standby_state;
mod tokens;

use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_common::failpoint;
use stela_common::log::{self, Log, Position};
use stela_engine::entry::{SplitEntry, accepted_at, only_adds_rows};
use stela_engine::recovery::loading::{LoadedStore, LoadingProgress, StoreRebuild};
use stela_engine::recovery::log_scan::RecoveredReplica;
use stela_engine::recovery::replica_log::{RecentEntry, ReplicaLog};
use stela_engine::snapshot::Snapshot;
use stela_engine::snapshot::skipped_puts::SkippedPuts;
use stela_engine::store::Store;
use stela_proto::heartbeat::ReplicaReport;
use stela_proto::tablet as pb;
use stela_replica::core::Replica;
use stela_replica::message::{Identity, Stored, Write};
use stela_shard::outbox::{FollowerOutbox, LeaderOutbox};
use stela_shard::replica::{Applied, ApplyError, ReplicaState, RequestId};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::schema::{Options, Table};
use stela_types::wire::View;
use tokio::sync::Notify;

use self::appended_rules::AppendedRules;
use self::disk_wait::DiskWait;
use self::partition_load::WorkCounter;
use self::row_counts::RecentRowCounts;
use self::snapshots::SnapshotState;
use self::split::SplitPreparation;
use self::split_assignments::SplitAssignments;
use self::standby_state::StandbyState;
use crate::admission::batch_queue::BatchQueue;
use crate::admission::waiters::Waiter;

/// While small puts are applied, the clock is read once for this many bytes of them.
const UNTIMED_PUT_BYTES: usize = 2 << 10;

/// One replica on this tablet.
pub struct LocalReplica {
    state: ReplicaState<Replica, Waiter>,
    /// The readable rows.
    pub store: Store,
    /// The positions and epochs of the replica's entries in the log.
    pub entries: ReplicaLog,
    /// Conditional puts that stored nothing.
    pub skipped_puts: SkippedPuts,
    /// What the last puts have done with their rows.
    pub(crate) row_counts: RecentRowCounts,
    /// The disk read for which the next entry is waiting.
    pub disk_wait: DiskWait,
    /// The state of snapshot creation.
    pub snapshots: SnapshotState,
    /// The state last reported to the nameserver.
    pub reported: ReportState,
    /// Wakes reads that wait for a permit.
    pub parked: Arc<Notify>,
    /// Wakes requests that wait for the next rows.
    pub watched: Arc<Notify>,
    /// How often applied entries have been rolled back or replaced.
    pub rebuild_count: u64,
    /// The epoch of the last view, and the cluster time at which this process has first received it.
    pub(crate) epoch_since: (Epoch, u64),
    /// The last entry that the leader wrote on its own initiative, to free memory.
    pub last_own_entry: Offset,
    /// The entry that reads wait for, because it removes rows that a longer TTL would make visible again.
    pub(crate) reads_wait_for: Offset,
    appended_rules: Option<AppendedRules>,
    /// The state of replication between clusters.
    pub(crate) standby: StandbyState,
    /// The work done for clients since the load was last measured.
    pub(crate) work: WorkCounter,
    /// The order to prepare for a split, while there is one.
    pub(crate) split_preparation: Option<SplitPreparation>,
    /// The last epoch in which this leader has secured the rows that its repeated splits remove.
    pub(crate) child_rows_saved_in: Epoch,
    loading: Option<Arc<LoadingProgress>>,
}

impl Deref for LocalReplica {
    type Target = ReplicaState<Replica, Waiter>;

    fn deref(&self) -> &Self::Target {
        &self.state
    }
}

impl DerefMut for LocalReplica {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.state
    }
}

impl stela_shard::replica::Replica for LocalReplica {
    type Core = Replica;
    type Waiter = Waiter;
    type Received = ReceivedRecord;
    type Body = Bytes;
    type ToFollower = BatchQueue<FollowerOutbox>;
    type ToLeader = BatchQueue<LeaderOutbox>;

    fn last(&self) -> Offset {
        self.entries.last()
    }

    fn options(&self) -> Options {
        self.store.table().options
    }

    fn created_index(&self) -> u64 {
        self.store.table().created_index
    }

    fn appended(&mut self, offset: Offset, epoch: Epoch, at: Position) {
        let applied = self.applied;
        self.entries.appended(offset, RecentEntry { at, epoch }, self.store.base(), applied);
    }

    fn entered_epoch(&mut self, epoch: Epoch) {
        self.entries.epoch = self.entries.epoch.max(epoch);
    }

    fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    fn is_waiting_for_disk(&self) -> bool {
        self.disk_wait.is_waiting()
    }
}

/// The reporting state of a replica.
#[derive(Default)]
pub struct ReportState {
    /// The last report sent to the nameserver.
    pub last: Option<ReplicaReport>,
    /// Whether the replica has changed since that report.
    pub changed: bool,
}

impl LocalReplica {
    /// Returns whether the table is visible to users.
    #[must_use]
    pub fn is_table_visible(&self) -> bool {
        self.store.table().hidden.is_none()
    }

    /// Returns whether a request means this table, rather than one that had its ID before a rollback (R37).
    #[must_use]
    pub(crate) fn is_target(&self, target: pb::Target) -> bool {
        target.created == 0 || target.created == self.store.table().created
    }

    /// Creates a replica, with an empty store, from the state recovered from the log.
    #[must_use]
    pub fn new(
        identity: Identity,
        table: Arc<Table>,
        mut recovered: RecoveredReplica,
        now: Millis,
    ) -> Self {
        let stored = Stored {
            epoch: recovered.epoch,
            epochs: recovered.epochs.clone(),
            last: recovered.last,
            commit: recovered.commit,
            corrupt: recovered.damage.is_some(),
            ..Stored::default()
        };

        Self {
            state: ReplicaState::new(Replica::new(identity, stored, now), recovered.damage.take()),
            store: Store::new(table),
            entries: ReplicaLog::new(&mut recovered),
            skipped_puts: SkippedPuts::default(),
            row_counts: RecentRowCounts::default(),
            disk_wait: DiskWait::default(),
            snapshots: SnapshotState::default(),
            reported: ReportState::default(),
            parked: Arc::new(Notify::new()),
            watched: Arc::new(Notify::new()),
            rebuild_count: 0,
            epoch_since: (Epoch(0), 0),
            last_own_entry: Offset(0),
            reads_wait_for: Offset(0),
            appended_rules: None,
            standby: StandbyState::default(),
            work: WorkCounter::default(),
            split_preparation: None,
            child_rows_saved_in: Epoch(0),
            loading: None,
        }
    }

    /// Returns the loading progress, or `None` if the replica is not loading.
    #[must_use]
    pub fn loading(&self) -> Option<&Arc<LoadingProgress>> {
        self.loading.as_ref()
    }

    /// Returns whether the replica's state permits a snapshot or a merge.
    #[must_use]
    pub fn may_snapshot(&self) -> bool {
        self.health.is_intact() && !self.snapshots.paused && self.loading.is_none()
    }

    /// Returns whether a snapshot made now would contain more entries than the active one.
    #[must_use]
    pub fn has_entries_to_flush(&self) -> bool {
        self.applied.min(self.core.commit()) > self.store.base()
    }

    /// Marks the replica as loading. It must be suspended before its core receives another input.
    pub fn begin_loading(&mut self, progress: Arc<LoadingProgress>) {
        self.loading = Some(progress);
    }

    /// The last entry in the log.
    #[must_use]
    pub fn last(&self) -> Offset {
        self.entries.last()
    }

    /// Returns whether the replica has no entries and is outside the in-sync set. Other replicas may then have rows, so
    /// it must not be served as an empty partition (guarantee 5).
    #[must_use]
    pub fn awaits_initial_sync(&self, tablet: TabletId) -> bool {
        let in_sync = |view: &View| {
            view.in_sync.iter().any(|member| member.tablet == tablet && !member.untrusted)
        };
        self.last() == Offset(0) && !self.core.leads() && !self.core.view().is_some_and(in_sync)
    }

    /// Installs a loaded store, which becomes readable. Later entries wait until the leader commits them.
    pub fn install_loaded_store(&mut self, loaded: LoadedStore) {
        let LoadedStore { mut store, dedup, skipped_puts, applied, tail, corruption } = loaded;

        // The settings and the definition may have changed while the store was loading.
        store.set_expires(self.store.expires());
        if store.table() != self.store.table() {
            store.set_table(self.store.table().clone());
        }

        self.entries.set_recent(tail);
        self.store = store;
        self.dedup = dedup;
        self.applied = applied;
        self.skipped_puts = skipped_puts;
        self.row_counts = RecentRowCounts::default();
        self.appended_rules = None;
        self.loading = None;

        if self.health.is_intact()
            && let Some(reason) = corruption
        {
            self.health.mark_corrupt(reason);
        }
    }

    /// Makes the committed entries readable. Stops soon after `until`, or when an entry must
    /// [wait for the disk](DiskWait) or for the seed of a child (S6); see [`ReplicaState::apply`].
    ///
    /// # Errors
    /// Fails if an entry cannot be read or applied. The replica cannot advance past it.
    pub(crate) fn apply(
        &mut self,
        log: &Log,
        splits: &SplitAssignments,
        key: PartitionKey,
        until: Instant,
    ) -> Result<(), ApplyError> {
        let were_reads_blocked = self.are_reads_blocked();
        let Self { state, store, entries, skipped_puts, row_counts, disk_wait, .. } = self;
        if disk_wait.is_waiting() {
            return Ok(());
        }
        row_counts.evict_oldest();

        let is_waiting = Cell::new(false);
        let untimed_bytes_left = Cell::new(0_usize);
        let must_stop = || {
            if untimed_bytes_left.get() > 0 {
                return is_waiting.get();
            }
            untimed_bytes_left.set(UNTIMED_PUT_BYTES);
            is_waiting.get() || Instant::now() >= until
        };

        let mut newest_time = 0;
        let blocked_entry = state.apply(must_stop, |offset| {
            let position = entries
                .position_of(log, key, offset)
                .map_err(|error| ApplyError::LocalCorruption(error.to_string()))?;
            let record = log
                .read(position)
                .map_err(|error| ApplyError::LocalCorruption(error.to_string()))?;

            let is_put = only_adds_rows(record.body());
            if !is_put && let Some(entry) = SplitEntry::of_body(record.body()) {
                failpoint::pass(|| Some("tablet.split.entry.appended".into()));
                if !splits.may_apply(key, store.table(), &entry) {
                    return Ok(Applied::AwaitsSeed);
                }
            }

            let applied = store.apply_step(log, position, record.body(), disk_wait.access());
            let is_brief = matches!(applied, Ok(Applied::Done)) && is_put;
            let cost = if is_brief { record.body().len() } else { UNTIMED_PUT_BYTES };
            untimed_bytes_left.set(untimed_bytes_left.get().saturating_sub(cost));

            match &applied {
                Ok(applied @ (Applied::Done | Applied::Existed | Applied::Partly)) => {
                    newest_time = newest_time.max(accepted_at(record.body()));
                    skipped_puts.record(offset, *applied, store);
                    if *applied != Applied::Partly {
                        row_counts.record(offset, store.take_row_counts());
                    }
                    disk_wait.on_step(store.take_pending_read());
                    is_waiting.set(disk_wait.is_waiting());
                }
                // A checksum failure means local corruption, so other replicas still have the entry intact.
                Ok(Applied::NotYet | Applied::AwaitsSeed) | Err(_) => {
                    if let Some(Err(error)) = log::parse(record.raw()).next() {
                        return Err(ApplyError::LocalCorruption(error.to_string()));
                    }
                }
            }
            applied
        })?;
        state.dedup.applied(state.applied, newest_time);

        if were_reads_blocked && !self.are_reads_blocked() {
            self.parked.notify_waiters();
        }
        if let Some(entry) = blocked_entry {
            tracing::warn!(%key, %entry, "an entry waits for the definition of its index from a nameserver");
        }
        self.wake_watchers();
        Ok(())
    }

    /// Returns whether reads must wait until an entry has been applied.
    #[inline]
    #[must_use]
    pub fn are_reads_blocked(&self) -> bool {
        self.store.is_put_interrupted() || self.applied < self.reads_wait_for
    }

    /// Wakes all waiting reads and watches, because this replica cannot serve them for now.
    pub fn wake_waiting(&self) {
        self.parked.notify_waiters();
        self.wake_watchers();
    }

    fn wake_watchers(&self) {
        // Every watcher holds a reference.
        if Arc::strong_count(&self.watched) > 1 {
            self.watched.notify_waiters();
        }
    }

    /// Discards the entries after `to`, following the truncate record at `record_at`.
    pub fn truncated(&mut self, log: &Log, key: PartitionKey, to: Offset, record_at: Position) {
        self.entries.truncated(to, record_at);
        self.state.truncated(to);
        self.forget_own_entries_after(to);
        // The next entry may be partially applied.
        if to < self.applied || (to == self.applied && self.store.is_partly_applied()) {
            self.rebuild_after_truncation(log, key, to);
        }
    }

    /// Forgets what this replica knows as a leader about the entries after `offset`, which its log no longer has.
    fn forget_own_entries_after(&mut self, offset: Offset) {
        self.last_own_entry = self.last_own_entry.min(offset);
        self.reads_wait_for = self.reads_wait_for.min(offset);
        self.appended_rules = None;
    }

    /// Rebuilds the store and the request IDs after applied entries were truncated, since neither can be rolled back
    /// entry by entry (R32). This happens after an unclean election (R16) and with `ack=leader` (R34). A large replica
    /// is marked as loading instead, and is rebuilt later by [`StoreRebuild::fill`].
    fn rebuild_after_truncation(&mut self, log: &Log, key: PartitionKey, to: Offset) {
        self.applied = to;
        self.skipped_puts.truncate(to);
        self.rebuild_count += 1;

        let progress =
            LoadingProgress::new(self.store.records() + to.0 - self.store.base().0.min(to.0));
        if progress.is_small() && !self.store.has_runs() {
            let store = self.rebuild_plan().fill(log, key, &|| true);
            self.install_loaded_store(store);
        } else {
            self.begin_loading(Arc::new(progress));
        }
    }

    /// Returns the inputs needed to rebuild the store.
    #[must_use]
    pub fn rebuild_plan(&self) -> StoreRebuild {
        StoreRebuild {
            table: self.store.table().clone(),
            snapshot: self.store.snapshot().cloned(),
            offset_index: self.entries.offset_index.clone(),
            to: self.applied,
            tail: self.entries.entries_after(self.applied),
        }
    }

    /// Replaces the store with one built from a local snapshot and the entries up to `applied`. Returns the old store,
    /// which is slow to drop and should be dropped without holding a lock.
    #[must_use]
    pub fn swap_store(&mut self, mut store: Store, replay_from: Position) -> Store {
        debug_assert!(store.base() <= self.applied);
        store.set_expires(self.store.expires());
        store.inherit_sizes(&self.store);
        store.set_unlogged_rules(self.store.unlogged_rules().cloned());
        self.entries.mark_snapshotted(replay_from);
        std::mem::replace(&mut self.store, store)
    }

    /// Replaces the replica's state with a leader's snapshot and the store built from it. `position` is that of the
    /// `Installed` record. Returns the old store.
    #[must_use]
    pub fn replace_with_snapshot(
        &mut self,
        mut store: Store,
        snapshot: &Snapshot,
        position: Position,
    ) -> Store {
        let header = snapshot.header();
        store.set_expires(self.store.expires());
        self.rebuild_count += 1;

        // The snapshot of another history may be shorter than the committed log.
        self.state.truncated(header.offset);
        self.dedup = (&header.dedup).into();
        self.entries.installed(header, position);
        self.applied = header.offset;
        self.forget_own_entries_after(header.offset);
        self.skipped_puts = SkippedPuts::of_snapshot(Some(header));

        self.health.replaced();
        std::mem::replace(&mut self.store, store)
    }

    /// Returns the position from which the log is needed to reload this replica, or `None` if it needs no log.
    #[must_use]
    pub fn needs_log_from(&self) -> Option<Position> {
        let intact = self.health.is_intact() && !self.entries.is_installed();
        let idle = intact && self.last() == self.store.base();
        (!self.entries.released && !idle).then_some(self.entries.replay_from())
    }

    /// Forgets the entry positions before `start`, where the log is about to be trimmed.
    pub fn trim(&mut self, start: Position) {
        self.entries.trim(start, self.store.base(), self.applied);
    }

    /// Replaces the core with one rebuilt from the log. Everything is assumed to be synced, except the data of writes
    /// up to `written`.
    pub fn restart(&mut self, identity: Identity, written: Write, now: Millis) {
        let stored = Stored {
            epoch: self.entries.epoch,
            epochs: self.entries.epochs.clone(),
            last: self.last(),
            // With `ack=leader`, more may be applied than is committed (R34). A snapshot is always fully committed
            // (R28).
            commit: self.applied.min(self.core.commit()).max(self.store.base()),
            corrupt: !self.health.is_intact(),
            diverged_in: self.health.diverged_until(),
            floor: self.entries.last_trimmed(),
            snapshot: self.store.base(),
            written,
        };

        self.core = Replica::new(identity, stored, now);
        self.forget_own_entries_after(self.last());
    }

    /// Builds the reply to an acknowledged write, without the offset.
    #[must_use]
    pub fn ack_reply(&self) -> pb::PutReply {
        pb::PutReply {
            status: stela_types::wire::ok(),
            epoch: self.core.epoch().0,
            uncleans: self.core.view().map_or(0, |view| view.uncleans),
            ttl_changed: self.store.table().ttl_changed != 0,
            ..pb::PutReply::default()
        }
    }
}

/// A record of a received frame.
#[derive(Clone, Debug)]
pub struct ReceivedRecord {
    /// The encoded record.
    pub raw: Bytes,
    /// The entry's offset.
    pub offset: Offset,
    /// The entry's epoch.
    pub epoch: Epoch,
    /// The ID of the request that wrote the entry.
    pub request: RequestId,
}
