//! Tablet-wide state: hosted tables, fences and unconfirmed drops.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{Incarnation, PartitionKey, TableId};

use super::Node;
use crate::directory::files::{Fences, HostedTable};

/// The number of answered heartbeats that repeat the confirmation of a drop, enough for the nameserver leader to have
/// received it.
pub(crate) const DROP_CONFIRM_HEARTBEATS: u32 = 100;

/// The address of a tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// `ip:port`.
    pub endpoint: String,
    /// The tablet's registered incarnation.
    pub incarnation: Incarnation,
    /// Whether the nameserver has declared that incarnation offline.
    pub is_offline: bool,
}

/// A completed removal of a replica that is still reported to the nameserver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemovalConfirmation {
    /// The Raft index of the order to remove the replica.
    pub order_index: u64,
    /// The number of heartbeats that will still confirm the removal.
    pub heartbeats_left: u32,
}

/// The state of a tablet that belongs to no partition.
#[derive(Default)]
pub struct Control {
    /// The tables that have replicas here.
    pub tables: BTreeMap<TableId, HostedTable>,
    /// The fences against orders of former controllers (R20).
    pub fences: Fences,
    /// The Raft index up to which the meta group's decisions are known.
    pub known_index: u64,
    /// The Raft term of the last known decision, or 0 if none has been received.
    pub known_term: u64,
    /// Tables that are being dropped here.
    pub dropping: BTreeSet<TableId>,
    /// Single replicas that are being dropped here, each with the Raft index of the order.
    pub removing: BTreeMap<PartitionKey, u64>,
    /// Single replicas that were dropped.
    pub removed: BTreeMap<PartitionKey, RemovalConfirmation>,
    /// Tables that were dropped, each with the number of heartbeats that still confirm it.
    pub dropped: BTreeMap<TableId, u32>,
}

impl Control {
    /// Creates the state from the stored tables and fences.
    #[must_use]
    pub fn new(tables: BTreeMap<TableId, HostedTable>, fences: Fences) -> Self {
        Self { tables, fences, ..Self::default() }
    }

    /// Returns the Raft index of the last decision that this tablet has received or has stored.
    #[must_use]
    pub fn last_decision(&self) -> u64 {
        self.known_index.max(self.fences.decision)
    }

    /// Counts an answered heartbeat, and forgets the confirmations that have been sent often enough.
    pub fn count_confirmation(&mut self) {
        let count_down = |heartbeats: &mut u32| {
            *heartbeats = heartbeats.saturating_sub(1);
            *heartbeats > 0
        };
        self.dropped.retain(|_, heartbeats| count_down(heartbeats));
        self.removed.retain(|_, removal| count_down(&mut removal.heartbeats_left));
    }
}

impl Node {
    /// Returns the Raft index and term of the last decision, unless it stems from an earlier cluster. Probes call this,
    /// so it returns `None` instead of waiting for the lock.
    pub(crate) fn try_known_decision(&self) -> Option<(u64, u64)> {
        let control = self.control.try_lock()?;
        let index = control.last_decision();
        (!control.fences.is_foreign(index)).then_some((index, control.known_term))
    }

    /// Returns the dropped tables and replicas whose purge records are synced, so that they cannot reappear after a
    /// crash. Each replica is paired with the Raft index of its removal.
    #[must_use]
    pub(crate) fn durably_purged(&self) -> (BTreeSet<TableId>, Vec<(PartitionKey, u64)>) {
        // Read this first: once a table is in `dropping`, all its replicas are in their shards' `purging`.
        let control = self.control();
        let mut tables = control.dropping.clone();
        let mut replicas = control.removing.clone();
        drop(control);
        if tables.is_empty() && replicas.is_empty() {
            return Default::default();
        }

        let synced = self.log.synced();
        for shard in self.shards() {
            for (key, end) in &shard.purging {
                if end.is_none_or(|end| end > synced) {
                    tables.remove(&key.tid);
                    replicas.remove(key);
                }
            }
        }
        (tables, replicas.into_iter().collect())
    }
}
