//! The state of a shard: some of a tablet's partitions, with everything that a critical section about them needs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use stela_replica::core::Env;
use stela_replica::lease::{Grants, Permits};
use stela_replica::message::{Conn, Write};
use stela_replica::pace::Paces;
use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId, Version};
use stela_types::position::Position;
use stela_types::wire::Member;

use super::core::Core as _;
use super::outbox::Ship;
use super::replica::Replica;

/// A proposal for the meta group (R7).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The epoch that proposes.
    pub epoch: Epoch,
    /// The version that it changes.
    pub expected: Version,
    /// The new in-sync set.
    pub in_sync: Vec<Member>,
}

/// A stream to a follower.
pub struct Outgoing<Q> {
    /// The follower's tablet.
    pub peer: TabletId,
    /// The follower's run.
    pub incarnation: Incarnation,
    /// The next message.
    pub queue: Q,
    /// The partitions that are shipped on it, and how far.
    pub ships: BTreeMap<PartitionKey, Ship>,
}

/// A stream from a leader.
#[derive(Clone)]
pub struct Incoming<Q> {
    /// The leader's tablet.
    pub peer: TabletId,
    /// The leader's run.
    pub incarnation: Incarnation,
    /// The next message.
    pub queue: Q,
}

/// A write of a replica that may not be on the disk yet.
#[derive(Clone, Copy, Debug)]
pub struct Unsynced {
    /// Behind its batch in the log.
    pub end: Position,
    /// The partition.
    pub key: PartitionKey,
    /// Its number there.
    pub write: Write,
}

/// The state of a shard.
pub struct Shard<R: Replica> {
    /// The replicas.
    pub partitions: BTreeMap<PartitionKey, R>,
    /// The permits from followers (R11).
    pub permits: Permits,
    /// The permits to leaders (R11).
    pub grants: Grants,
    /// How long followers keep writes waiting (R7b).
    pub paces: Paces,
    /// Streams to followers.
    pub outgoing: BTreeMap<Conn, Outgoing<R::ToFollower>>,
    /// Streams from leaders.
    pub incoming: BTreeMap<Conn, Incoming<R::ToLeader>>,
    /// Proposals to send, the last of each partition.
    pub proposals: BTreeMap<PartitionKey, Proposal>,
    /// Replicas to which something has happened: they get every tick.
    pub(crate) awake: Vec<PartitionKey>,
    /// The last one of the part of all replicas that was looked at.
    ticked: Option<PartitionKey>,
    /// Replicas that were suspended, and may be still.
    pub(crate) suspended: BTreeSet<PartitionKey>,
    /// Partitions with waiters that ask for the leader alone (R34).
    pub(crate) early: BTreeSet<PartitionKey>,
    /// Replicas with committed entries that are not applied yet.
    pub behind: BTreeSet<PartitionKey>,
    /// Writes that may not be on the disk yet, in the order of the log.
    pub unsynced: VecDeque<Unsynced>,
}

impl<R: Replica> Shard<R> {
    /// The state of a shard of a tablet that starts.
    #[must_use]
    pub fn new(now: Millis) -> Self {
        Self {
            partitions: BTreeMap::new(),
            permits: Permits::default(),
            grants: Grants::new(now),
            paces: Paces::default(),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            proposals: BTreeMap::new(),
            awake: Vec::new(),
            ticked: None,
            suspended: BTreeSet::new(),
            early: BTreeSet::new(),
            behind: BTreeSet::new(),
            unsynced: VecDeque::new(),
        }
    }

    /// What cores need to know of the other tablets.
    #[must_use]
    pub fn env(&self) -> Env<'_> {
        Env { permits: &self.permits, grants: &self.grants, paces: &self.paces }
    }

    /// Whether a replica is here and suspended.
    #[must_use]
    pub fn is_suspended(&self, key: PartitionKey) -> bool {
        self.partitions.get(&key).is_some_and(|p| p.health.is_suspended())
    }

    /// The tablets to connect to: those with replicas of partitions that are led here, and this one.
    pub fn followers_wanted(&self) -> impl Iterator<Item = TabletId> {
        let led = self.partitions.values().filter(|p| p.core.leads());
        led.filter_map(|p| p.core.view()).flat_map(|v| v.replicas.iter().copied())
    }

    /// Something has happened to a replica: it gets the next tick.
    pub(crate) fn wake(&mut self, key: PartitionKey) {
        if let Some(p) = self.partitions.get_mut(&key)
            && !std::mem::replace(&mut p.awake, true)
        {
            self.awake.push(key);
        }
    }

    /// Someone waits for a write.
    pub fn wait(&mut self, key: PartitionKey, offset: Offset, waiter: R::Waiter) {
        let Some(p) = self.partitions.get_mut(&key) else { return };
        if super::waiting::Waiter::level(&waiter) == stela_types::schema::Ack::Leader {
            self.early.insert(key);
        }
        p.waiting.add(offset, waiter);
    }

    /// The next of that many parts of all replicas.
    pub fn next_part(&mut self, parts: usize) -> Vec<PartitionKey> {
        let some = self.partitions.len().div_ceil(parts);
        let from = self.ticked.map_or(Bound::Unbounded, Bound::Excluded);
        let part = self.partitions.range((from, Bound::Unbounded)).take(some);
        let part: Vec<_> = part.map(|(key, _)| *key).collect();
        let is_last = part.last() == self.partitions.last_key_value().map(|(key, _)| key);
        self.ticked = part.last().copied().filter(|_| !is_last);
        part
    }

    /// Ships nothing of a partition any more.
    pub fn stop_shipping(&mut self, key: PartitionKey) {
        for outgoing in self.outgoing.values_mut() {
            outgoing.ships.remove(&key);
        }
    }
}
