//! The state of a shard: a subset of a tablet's partitions, with everything that a critical section on them needs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use stela_replica::core::Env;
use stela_replica::lag::Lags;
use stela_replica::lease::{Grants, Permits};
use stela_replica::message::{Conn, Output, Standing, Write};
use stela_types::clock::Millis;
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId, Version};
use stela_types::position::Position;
use stela_types::schema::Ack;
use stela_types::wire::Member;

use super::core::Core as _;
use super::missed_leads::MissedLeads;
use super::outbox::ShipCursor;
use super::partition_map::PartitionMap;
use super::replica::Replica;
use super::waiting::Waiter as _;

/// A proposal for the meta group (R7).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The epoch of the proposing leader.
    pub epoch: Epoch,
    /// The partition version that the proposal replaces.
    pub expected: Version,
    /// The new in-sync set.
    pub in_sync: Vec<Member>,
    /// The change to the eligible replicas.
    pub eligibility: EligibilityChange,
}

/// A stream to a follower.
pub struct Outgoing<Q> {
    /// The follower's tablet.
    pub peer: TabletId,
    /// The follower's incarnation.
    pub incarnation: Incarnation,
    /// The outbox of the stream.
    pub queue: Q,
    /// The partitions that are shipped on this stream, with their cursors.
    pub ships: PartitionMap<ShipCursor>,
}

/// A stream from a leader.
#[derive(Clone)]
pub struct Incoming<Q> {
    /// The leader's tablet.
    pub peer: TabletId,
    /// The leader's incarnation.
    pub incarnation: Incarnation,
    /// The outbox of the stream.
    pub queue: Q,
}

/// A write of a replica that may not be on the disk yet.
#[derive(Clone, Copy, Debug)]
pub struct Unsynced {
    /// The log position at the end of the write's batch.
    pub end: Position,
    /// The partition.
    pub key: PartitionKey,
    /// The write number within the partition.
    pub write: Write,
}

/// The state of a shard.
pub struct Shard<R: Replica> {
    /// The replicas.
    pub partitions: PartitionMap<R>,
    /// The read permits received from followers (R11).
    pub permits: Permits,
    /// The read permits granted to leaders (R11).
    pub grants: Grants,
    /// The lag of this tablet and of its followers (R7b).
    pub lags: Lags,
    /// The number of members that the leaders here have removed from in-sync sets, by their standing.
    pub removals: BTreeMap<Standing, u64>,
    /// Streams to followers.
    pub outgoing: BTreeMap<Conn, Outgoing<R::ToFollower>>,
    /// Streams from leaders.
    pub incoming: BTreeMap<Conn, Incoming<R::ToLeader>>,
    /// The proposals to send, at most one per partition.
    pub proposals: BTreeMap<PartitionKey, Proposal>,
    /// The announcements of leaders whose replicas here were not running yet.
    pub(crate) missed_leads: MissedLeads,
    /// The replicas with recent activity, which get every tick.
    pub(crate) awake: Vec<PartitionKey>,
    /// The cursor of the round-robin ticks for quiescent replicas.
    ticked: Option<PartitionKey>,
    /// The replicas that were suspended and may still be.
    pub(crate) suspended: BTreeSet<PartitionKey>,
    /// The partitions with waiters that use `ack=leader` (R34).
    pub(crate) early: BTreeSet<PartitionKey>,
    /// Replicas with committed entries that are not applied yet.
    pub behind: BTreeSet<PartitionKey>,
    /// Writes that may not be on the disk yet, in the order of the log.
    pub unsynced: VecDeque<Unsynced>,
    /// An empty buffer for the outputs of a step, which would otherwise allocate one.
    pub(crate) spare_outputs: Vec<Output>,
}

impl<R: Replica> Shard<R> {
    /// Creates the empty shard of a tablet that starts at `now`.
    #[must_use]
    pub fn new(now: Millis) -> Self {
        Self {
            partitions: PartitionMap::default(),
            permits: Permits::default(),
            grants: Grants::new(now),
            lags: Lags::default(),
            removals: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            proposals: BTreeMap::new(),
            missed_leads: MissedLeads::default(),
            awake: Vec::new(),
            ticked: None,
            suspended: BTreeSet::new(),
            early: BTreeSet::new(),
            behind: BTreeSet::new(),
            unsynced: VecDeque::new(),
            spare_outputs: Vec::new(),
        }
    }

    /// Returns the state about other tablets that the cores share.
    #[must_use]
    pub fn env(&self) -> Env<'_> {
        Env { permits: &self.permits, grants: &self.grants, lags: &self.lags }
    }

    /// Returns whether the replica exists and is suspended.
    #[must_use]
    pub fn is_suspended(&self, key: PartitionKey) -> bool {
        self.partitions.get(&key).is_some_and(|replica| replica.health.is_suspended())
    }

    /// Returns the tablets that host replicas of the partitions led here, including this tablet.
    pub fn followers_wanted(&self) -> impl Iterator<Item = TabletId> {
        let leaders = self.partitions.values().filter(|replica| replica.core.leads());
        leaders
            .filter_map(|replica| replica.core.view())
            .flat_map(|view| view.replicas.iter().copied())
    }

    /// Schedules a replica for the next tick.
    pub(crate) fn wake(&mut self, key: PartitionKey) {
        if let Some(replica) = self.partitions.get_mut(&key)
            && !replica.awake
        {
            replica.awake = true;
            self.awake.push(key);
        }
    }

    /// Registers a caller that waits for the write at `offset`.
    pub fn wait(&mut self, key: PartitionKey, offset: Offset, waiter: R::Waiter) {
        let Some(replica) = self.partitions.get_mut(&key) else { return };
        if waiter.level() == Ack::Leader {
            self.early.insert(key);
        }
        replica.waiting.add(offset, waiter);
    }

    /// Returns the next slice of the replicas in round-robin order, so that `parts` calls cover all of them.
    pub fn next_tick_slice(&mut self, parts: usize) -> Vec<PartitionKey> {
        let slice_len = self.partitions.len().div_ceil(parts);
        let from = self.ticked.map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.partitions.range((from, Bound::Unbounded)).take(slice_len);
        let keys: Vec<_> = keys.map(|(key, _)| *key).collect();

        // After the last replica, the next slice starts from the beginning.
        let is_last = keys.last() == self.partitions.keys().next_back();
        self.ticked = if is_last { None } else { keys.last().copied() };
        keys
    }

    /// Stops shipping a partition to all followers.
    pub fn stop_shipping(&mut self, key: PartitionKey) {
        for outgoing in self.outgoing.values_mut() {
            outgoing.ships.remove(&key);
        }
    }
}
