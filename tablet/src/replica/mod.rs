//! One replica: its core, its store, and what connects the two to the log.
//!
//! [`Standing`] has what the rules of a shard need. [`entries`]: where its entries are in the log. [`snapshots`]: whether
//! one is being made. [`loading`]: how its store is filled at a start. [`refused`]: which puts stored nothing.
//!
//! **Invariant**: while a replica is loading its store is empty. Nothing may treat that as what it holds.

pub mod entries;
pub mod loading;
pub mod refused;
pub mod snapshots;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_common::log::{self, Log, Position};
use stela_proto::heartbeat::ReplicaReport;
use stela_proto::tablet as pb;
use stela_replica::core::Replica;
use stela_replica::message::{Identity, Stored, Write};
use stela_shard::outbox::{FollowerBox, LeaderBox};
use stela_shard::replica::{Applied, Standing, Unapplied};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::schema::{Options, Table};
use stela_types::wire::View;
use tokio::sync::Notify;

use self::entries::{Entries, Recent};
use self::loading::{LoadingProgress, Ready, Void};
use self::refused::Refused;
use self::snapshots::Snapshots;
use crate::batch_queue::BatchQueue;
use crate::callers::Waiter;
use crate::node::Received;
use crate::snapshot::Snapshot;
use crate::store::Store;
use crate::store::recover::Loaded;

/// One replica on this tablet.
pub struct LocalReplica {
    standing: Standing<Replica, Waiter>,
    /// What can be read.
    pub store: Store,
    /// What the log has of it.
    pub entries: Entries,
    /// Puts that stored nothing.
    pub refused: Refused,
    /// Whether a snapshot of it is being made.
    pub snapshots: Snapshots,
    /// What the nameserver knows of it.
    pub reported: Reported,
    /// Wakes reads that wait for a permit.
    pub parked: Arc<Notify>,
    /// Wakes requests that wait for the next rows.
    pub watched: Arc<Notify>,
    /// How often readable entries were taken back.
    pub rebuilt: u64,
    /// The last entry that it wrote as a leader by itself, to free memory.
    pub own: Offset,
    loading: Option<Arc<LoadingProgress>>,
}

impl Deref for LocalReplica {
    type Target = Standing<Replica, Waiter>;

    fn deref(&self) -> &Self::Target {
        &self.standing
    }
}

impl DerefMut for LocalReplica {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.standing
    }
}

impl stela_shard::replica::Replica for LocalReplica {
    type Core = Replica;
    type Waiter = Waiter;
    type Received = Received;
    type Body = Bytes;
    type ToFollower = BatchQueue<FollowerBox>;
    type ToLeader = BatchQueue<LeaderBox>;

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
        self.entries.appended(offset, Recent { at, epoch }, self.store.base(), applied);
    }

    fn acts_in(&mut self, epoch: Epoch) {
        self.entries.epoch = self.entries.epoch.max(epoch);
    }

    fn is_loading(&self) -> bool {
        self.loading.is_some()
    }
}

/// What the nameserver knows of a replica.
#[derive(Default)]
pub struct Reported {
    /// The last report that it received.
    pub last: Option<ReplicaReport>,
    /// Something of the report has changed since.
    pub changed: bool,
}

impl LocalReplica {
    /// Whether users see the table.
    #[must_use]
    pub fn is_shown(&self) -> bool {
        self.store.table().hidden.is_none()
    }

    /// A replica from what the log held.
    #[must_use]
    pub fn new(identity: Identity, table: Arc<Table>, mut loaded: Loaded, now: Millis) -> Self {
        let stored = Stored {
            epoch: loaded.epoch,
            epochs: loaded.epochs.clone(),
            last: loaded.last,
            commit: loaded.commit,
            damaged: loaded.damage.is_some(),
            ..Stored::default()
        };
        Self {
            standing: Standing::new(Replica::new(identity, stored, now), loaded.damage.take()),
            store: Store::new(table),
            entries: Entries::new(&mut loaded),
            refused: Refused::default(),
            snapshots: Snapshots::default(),
            reported: Reported::default(),
            parked: Arc::new(Notify::new()),
            watched: Arc::new(Notify::new()),
            rebuilt: 0,
            own: Offset(0),
            loading: None,
        }
    }

    /// How far it is loaded, while it is loading.
    #[must_use]
    pub fn loading(&self) -> Option<&Arc<LoadingProgress>> {
        self.loading.as_ref()
    }

    /// Its store must be filled again: it is loading, and must be suspended before its core does anything else.
    pub fn begin_loading(&mut self, progress: Arc<LoadingProgress>) {
        self.loading = Some(progress);
    }

    /// The last entry in the log.
    #[must_use]
    pub fn last(&self) -> Offset {
        self.entries.last()
    }

    /// Whether it waits for its first copy: it has no entry, and is not in the in-sync set. So the others may have
    /// rows, and what it holds must not be taken for an empty partition (promise 5).
    #[must_use]
    pub fn awaits_copy(&self, tablet: TabletId) -> bool {
        let in_sync = |view: &View| view.in_sync.iter().any(|m| m.tablet == tablet && !m.untrusted);
        self.last() == Offset(0) && !self.core.leads() && !self.core.view().is_some_and(in_sync)
    }

    /// Its store is filled and can be read from now on; the entries behind it wait until the leader commits them.
    pub fn loaded(&mut self, ready: Ready) {
        let Ready { mut store, dedup, applied, tail, wrong } = ready;
        store.set_expires(self.store.expires());
        if store.table() != self.store.table() {
            store.set_table(self.store.table().clone());
        }
        self.entries.set_recent(tail);
        (self.store, self.dedup, self.applied) = (store, dedup, applied);
        self.refused.begin(applied);
        self.loading = None;
        if self.health.is_whole()
            && let Some(why) = wrong
        {
            self.health.set_damage(why);
        }
    }

    /// Makes the committed entries readable. Stops soon after `until`; see [`Standing::apply`].
    ///
    /// # Errors
    /// One cannot be read: the replica cannot go on behind it.
    pub fn apply(&mut self, log: &Log, key: PartitionKey, until: Instant) -> Result<(), Unapplied> {
        let Self { standing, store, entries, refused, .. } = self;
        let late = || Instant::now() >= until;
        let waits = standing.apply(late, |next| {
            let at = entries.place(log, key, next).map_err(|e| Unapplied::Here(e.to_string()))?;
            let record = log.read(at).map_err(|e| Unapplied::Here(e.to_string()))?;
            let applied = store.apply_step(log, at, record.body());
            match &applied {
                Ok(Applied::Existed) => refused.add(next),
                Ok(Applied::Done | Applied::Partly) => {}
                // Others have it whole if it has changed since it was written.
                Ok(Applied::NotYet) | Err(_) => {
                    if let Some(Err(e)) = log::parse(record.raw()).next() {
                        return Err(Unapplied::Here(e.to_string()));
                    }
                }
            }
            applied
        })?;
        if let Some(entry) = waits {
            tracing::warn!(%key, %entry, "an entry waits for the definition of its index from a nameserver");
        }
        self.wake_watchers();
        Ok(())
    }

    /// Wakes every waiting read and watch: this replica will not serve them for now.
    pub fn wake_waiting(&self) {
        self.parked.notify_waiters();
        self.wake_watchers();
    }

    fn wake_watchers(&self) {
        // Each of them holds it.
        if Arc::strong_count(&self.watched) > 1 {
            self.watched.notify_waiters();
        }
    }

    /// Entries above `to` are void, by the record at `cut`.
    pub fn truncated(&mut self, log: &Log, key: PartitionKey, to: Offset, cut: Position) {
        self.entries.truncated(to, cut);
        self.standing.truncated(to);
        self.own = self.own.min(to);
        // Of the next entry a part may be in the store.
        if to < self.applied || (to == self.applied && self.store.is_partly_applied()) {
            self.refill(log, key, to);
        }
    }

    /// Readable entries were voided, which happens after an unclean election (R16) and where the leader's word is
    /// enough (R34). Fills the store again, and collects the request ids again: those were committed, and are not taken
    /// back one by one (R32). If that takes long, it is left to [`Void::fill`], and the replica is loading meanwhile.
    fn refill(&mut self, log: &Log, key: PartitionKey, to: Offset) {
        self.applied = to;
        self.refused.begin(to);
        self.rebuilt += 1;
        let progress =
            LoadingProgress::new(self.store.records() + to.0 - self.store.base().0.min(to.0));
        if progress.is_small() {
            let ready = self.void().fill(log, key, &|| true);
            self.loaded(ready);
        } else {
            self.begin_loading(Arc::new(progress));
        }
    }

    /// What its store is filled with again.
    #[must_use]
    pub fn void(&self) -> Void {
        Void {
            table: self.store.table().clone(),
            snapshot: self.store.snapshot().cloned(),
            places: self.entries.places.clone(),
            to: self.applied,
            tail: self.entries.behind(self.applied),
        }
    }

    /// Replaces the store with one that was made of a snapshot of this replica and of the entries up to `applied`.
    /// Returns the store before: dropping it takes a while, so no lock should be held then.
    #[must_use]
    pub fn switch(&mut self, mut store: Store, replay_from: Position) -> Store {
        debug_assert!(store.base() <= self.applied);
        store.set_expires(self.store.expires());
        self.entries.covered(replay_from);
        std::mem::replace(&mut self.store, store)
    }

    /// Replaces everything that was here with a leader's snapshot, by the record at `at`, and the store that was made
    /// of it. Returns the store before.
    #[must_use]
    pub fn installed(&mut self, mut store: Store, snapshot: &Snapshot, at: Position) -> Store {
        let header = snapshot.header();
        store.set_expires(self.store.expires());
        self.rebuilt += 1;
        self.dedup = (&header.dedup).into();
        self.entries.installed(header, at);
        self.applied = header.offset;
        self.refused.begin(header.offset);
        self.health.replaced();
        std::mem::replace(&mut self.store, store)
    }

    /// The position from which the log is needed to load this replica again; `None`: nothing of the log is needed.
    #[must_use]
    pub fn needs(&self) -> Option<Position> {
        let whole = self.health.is_whole() && !self.entries.is_installed();
        let idle = whole && self.last() == self.store.base();
        (!self.entries.released && !idle).then_some(self.entries.replay_from())
    }

    /// The log before `start` is about to be deleted.
    pub fn trim(&mut self, start: Position) {
        self.entries.trim(start, self.store.base(), self.applied);
    }

    /// Replaces its core with one rebuilt from the log, in which everything is synced except what writes up to
    /// `written` brought.
    pub fn restart(&mut self, identity: Identity, written: Write, now: Millis) {
        let stored = Stored {
            epoch: self.entries.epoch,
            epochs: self.entries.epochs.clone(),
            last: self.last(),
            // Where the leader's word is enough more is readable than is committed (R34); of a snapshot all is (R28).
            commit: self.applied.min(self.core.commit()).max(self.store.base()),
            damaged: !self.health.is_whole(),
            contradicted: self.health.aside_until(),
            floor: self.entries.below(),
            snapshot: self.store.base(),
            written,
        };
        self.core = Replica::new(identity, stored, now);
    }

    /// The answer to a write that is acknowledged, but for its offset.
    #[must_use]
    pub fn answer(&self) -> pb::PutReply {
        pb::PutReply {
            status: stela_types::wire::ok(),
            epoch: self.core.epoch().0,
            uncleans: self.core.view().map_or(0, |v| v.uncleans),
            ..pb::PutReply::default()
        }
    }
}
