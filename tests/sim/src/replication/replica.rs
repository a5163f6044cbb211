//! A simulated replica, and the types with which it implements the traits of [`stela_shard`].

use std::ops::{Deref, DerefMut};

use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_replica::message::{Identity, Stored, Write};
use stela_replica::mutations::Mutations;
use stela_shard::core::Core;
use stela_shard::dedup::Dedup;
use stela_shard::outbox::{FollowerOutbox, LeaderOutbox};
use stela_shard::replica::{Queue, Received, Replica, ReplicaState, RequestId};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::schema::{Ack, Options};
use stela_types::wire::View;

use super::client::Request;
use super::disk::{Change, Disk, Entry, WriteId};

/// The outgoing messages of one stream.
#[derive(Default)]
pub struct Outbox<B> {
    /// The next message, which is still being filled.
    pub next: B,
    /// Whether a send of the next message is scheduled.
    pub send_scheduled: bool,
}

impl<B> Queue<B> for Outbox<B> {
    fn fill(&mut self, add: impl FnOnce(&mut B)) {
        add(&mut self.next);
    }
}

/// A client request that is waiting for its write to be acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// The client's request, or `None` for a split entry.
    pub request: Option<Request>,
    /// The id of the write.
    pub id: WriteId,
    /// The effective ack level, which determines the replicas that must have the write (R34).
    pub level: Ack,
    /// The table's ack level at the time the write was accepted.
    pub table_ack: Ack,
}

impl stela_shard::waiting::Waiter for Waiter {
    fn level(&self) -> Ack {
        self.level
    }
}

/// An entry as a follower receives it.
#[derive(Clone, Copy)]
pub struct ReceivedEntry(pub Offset, pub Entry);

impl Received for ReceivedEntry {
    fn offset(&self) -> Offset {
        self.0
    }

    fn epoch(&self) -> Epoch {
        self.1.epoch
    }

    fn request(&self) -> RequestId {
        RequestId { session: self.1.id.session, seq: self.1.id.seq }
    }
}

/// A replica of one partition within a tablet process.
pub struct SimReplica {
    state: ReplicaState<Box<dyn Core>, Waiter>,
    /// The offset of the last entry in the replica's log.
    pub last: Offset,
    /// The table's options.
    pub options: Options,
    /// The highest offset that the replica has exposed as committed.
    pub exposed_commit: Offset,
    /// The commit offset at the time `min_insync_zones` was last raised. The core may have released the writes up to it
    /// under the former value, and their replies only wait until they are applied.
    pub zones_raised_at: Offset,
    /// The commit offset before the last change of the view or the options at which `min_insync` was met. The core may
    /// have released the writes up to it, although their replies are sent only after the change.
    pub min_insync_met_at: Offset,
}

impl SimReplica {
    /// Returns the size of the decided in-sync set.
    pub fn in_sync_count(&self) -> u64 {
        self.core.view().map_or(0, |view| view.in_sync.len()) as u64
    }

    /// Returns the number of members that a write needs in the decided view.
    pub fn min_insync(&self) -> u64 {
        let counted = self.core.view().map_or(0, |view| view.counted_replicas());
        self.options.min_insync_of(counted) as u64
    }

    /// Records which writes meet `min_insync`, before the view or the options change.
    pub fn record_min_insync(&mut self) {
        if self.in_sync_count() >= self.min_insync() {
            self.min_insync_met_at = self.core.commit();
        }
    }

    /// Builds a replica from the log. Entries that are known to be committed are readable immediately. With
    /// `ack=leader`, all entries are (R34). A split entry waits until the tablet knows its assignments (S6).
    pub fn load(
        make_core: MakeCore,
        identity: Identity,
        options: Options,
        disk: &Disk,
        now: Millis,
    ) -> Self {
        let log = disk.written(identity.key);
        let corrupt = disk.is_corrupt(identity.key);
        let last_loadable = log.last_before_split(identity.key.pid);
        let recovered = log.stored();
        let commit = recovered.commit.min(last_loadable);
        let stored = Stored { corrupt, commit, ..recovered };
        let corruption = corrupt.then(|| "its entries in the log are corrupt".to_owned());
        let state = ReplicaState::new(make_core(identity.clone(), stored, now), corruption);

        let mut replica = Self {
            state,
            last: log.last(),
            options,
            exposed_commit: commit,
            zones_raised_at: Offset(0),
            min_insync_met_at: Offset(0),
        };

        let last_readable = if options.ack == Ack::Leader { last_loadable } else { commit };
        replica.reload_entries(disk, identity.key, last_readable);
        replica
    }

    /// Makes exactly the entries up to `to` readable, and rebuilds the deduplication state from the entire log.
    pub fn reload_entries(&mut self, disk: &Disk, key: PartitionKey, to: Offset) {
        let mut dedup = Dedup::default();
        for (offset, entry) in disk.written(key).entries_from(Offset(1)) {
            dedup.appended(offset, entry.id.session, entry.id.seq);
        }
        dedup.committed(to);

        self.dedup = dedup;
        self.applied = to;
    }

    /// Returns whether the replica is still waiting for its initial data. Such a replica must not serve reads, because
    /// other replicas may have rows.
    pub fn awaits_initial_data(&self, tablet: TabletId) -> bool {
        let in_sync = |view: &View| {
            view.in_sync.iter().any(|member| member.tablet == tablet && !member.untrusted)
        };
        self.last == Offset(0) && !self.core.leads() && !self.core.view().is_some_and(in_sync)
    }

    /// Returns whether a replica of a child may lack inherited rows (S8). A real one receives them in one snapshot, so
    /// this one also hides them until it has applied them all.
    pub fn may_lack_inherited_rows(&self) -> bool {
        let Some(view) = self.core.view() else { return true };
        let is_applying = view.last_unclean == Epoch(0)
            && view.split_point(view.key.pid).is_some_and(|point| self.applied < point.offset);
        self.core.lacks_split_point() || is_applying
    }

    /// Rebuilds the core from the log. `written` is the previous core's last write that is not synced yet.
    pub fn reset(
        &mut self,
        make_core: MakeCore,
        identity: Identity,
        disk: &Disk,
        written: Write,
        now: Millis,
    ) {
        let stored = Stored {
            commit: self.applied.min(self.core.commit()),
            corrupt: !self.health.is_intact(),
            diverged_in: self.health.diverged_until(),
            written,
            ..disk.written(identity.key).stored()
        };
        self.exposed_commit = stored.commit;
        self.core = make_core(identity, stored, now);
    }
}

impl Deref for SimReplica {
    type Target = ReplicaState<Box<dyn Core>, Waiter>;

    fn deref(&self) -> &Self::Target {
        &self.state
    }
}

impl DerefMut for SimReplica {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.state
    }
}

impl Replica for SimReplica {
    type Core = Box<dyn Core>;
    type Waiter = Waiter;
    type Received = ReceivedEntry;
    type Body = (WriteId, Change);
    type ToFollower = Outbox<FollowerOutbox>;
    type ToLeader = Outbox<LeaderOutbox>;

    fn last(&self) -> Offset {
        self.last
    }

    fn options(&self) -> Options {
        self.options
    }

    fn created_index(&self) -> u64 {
        0 // All replicas have the same table definition.
    }

    fn appended(&mut self, offset: Offset, _: Epoch, _: Position) {
        self.last = offset;
    }

    fn entered_epoch(&mut self, _: Epoch) {}
}

/// Builds a replica core from the state recovered from its log. The core is boxed so that the simulation is compiled
/// only once for all mutations.
pub type MakeCore = fn(Identity, Stored, Millis) -> Box<dyn Core>;

/// The [`MakeCore`] function for the mutations `V`.
pub fn make_core<V: Mutations + 'static>(
    identity: Identity,
    stored: Stored,
    now: Millis,
) -> Box<dyn Core> {
    Box::new(stela_replica::core::Replica::<V>::new(identity, stored, now))
}
