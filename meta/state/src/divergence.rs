//! The metadata with which replication between clusters survives a cluster that has gone backwards (X15 to X17).
//!
//! Like the rest of the replication metadata, it is stored as JSON in settings. They exist from format level 5 on.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use stela_standby::generation::ClusterId;
use stela_standby::revisions::Revisions;
use stela_standby::surplus::Conflict;
use stela_types::ids::{PartitionId, PartitionKey, StreamId, TabletId};
use stela_types::schema::{Ack, Sync, Table};

use crate::state::State;

/// The setting that holds the [`CatalogRecord`].
pub(crate) const CATALOG: &str = "replication_catalog";
/// The setting that holds the [`Divergence`].
pub(crate) const DIVERGENCE: &str = "replication_divergence";
/// The setting that holds the [`PeerRecord`].
pub(crate) const PEERS: &str = "replication_peers";
/// All settings of this module.
pub(crate) const SETTINGS: [&str; 3] = [CATALOG, DIVERGENCE, PEERS];

/// The history of the catalog, and the points in which this cluster's tables differ from it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CatalogRecord {
    /// The history that a primary has written, or that a standby has last received.
    pub revisions: Revisions,
    /// Whether the tables of a standby match that history. Only then does it continue the history as the primary.
    pub is_applied: bool,
    /// The tables that a standby keeps unchanged, because following the catalog would remove rows.
    pub held: BTreeMap<StreamId, Conflict>,
    /// The declared durability of the tables for which this cluster uses another one.
    pub declared: BTreeMap<StreamId, Durability>,
}

/// The settings of a table that a cluster adapts to its own tablets and zones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Durability {
    /// The number of replicas.
    pub replica_num: u32,
    /// The option `min_insync`.
    pub min_insync: u32,
    /// The option `ack`.
    pub ack: Ack,
    /// The option `sync`.
    pub sync: Sync,
    /// Whether `min_insync` is a majority. Set from level 6 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub min_insync_majority: bool,
}

impl Durability {
    /// Returns the durability of a table.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        Self {
            replica_num: table.replica_num,
            min_insync: table.options.min_insync,
            ack: table.options.ack,
            sync: table.options.sync,
            min_insync_majority: table.options.min_insync_majority,
        }
    }

    /// Gives a table this durability, for the other clusters, which have their own zones.
    pub fn apply_to(self, table: &mut Table) {
        table.replica_num = table.replica_num.max(self.replica_num);
        table.options.min_insync = self.min_insync;
        table.options.min_insync_majority = self.min_insync_majority;
        table.options = table.options.for_replicas(table.replica_num);
        table.options.ack = self.ack;
        table.options.sync = self.sync;
        table.options.min_insync_zones = 1;
    }
}

/// The partitions whose logs differ between the clusters, and the repairs that overwrite this cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Divergence {
    /// The partitions of a standby that have entries which the primary lacks. No set is empty.
    pub partitions: BTreeMap<StreamId, BTreeSet<PartitionId>>,
    /// The running repairs.
    pub repairs: BTreeMap<StreamId, Repair>,
}

/// An operator's order to replace partitions of a table with those of another cluster (X17).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Repair {
    /// A random number other than 0, with which tablets confirm the order.
    pub id: u64,
    /// The cluster whose version is kept.
    pub from: ClusterId,
    /// The partitions that have not been repaired yet.
    pub partitions: BTreeSet<PartitionId>,
    /// Whether a partition is replaced even if its log has not diverged.
    pub is_forced: bool,
    /// On a primary, the table version up to which both sides have their backfills. Later indexes are backfilled again.
    pub filled_version: Option<u32>,
}

/// The definition of a standby's table, which the primary adopts before it copies the rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoredTable {
    /// The definition, with the primary's replica count and zones.
    pub table: Table,
    /// The tablets of each partition, if the table has to be created.
    pub placement: Vec<Vec<TabletId>>,
}

/// The stored state that results from contact with the other clusters.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The number that a primary adds to its Raft index, to exceed the catalogs from before a rollback.
    pub index_offset: u64,
    /// The clusters that have been removed from the group. They may not know that, and must not become its primary.
    pub removed: BTreeSet<ClusterId>,
    /// How far the clock of each primary was ahead of this standby's, in milliseconds.
    pub clock_skews_ms: BTreeMap<ClusterId, i64>,
    /// The tables whose last repair was canceled, so that a waiting command does not report success.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub canceled_repairs: BTreeSet<StreamId>,
}

impl State {
    fn setting_or_default<T: DeserializeOwned + Default>(&self, key: &str) -> T {
        let stored = self.config.get(key);
        stored.and_then(|setting| serde_json::from_str(&setting.value).ok()).unwrap_or_default()
    }

    /// Returns the history of the catalog.
    #[must_use]
    pub fn catalog_record(&self) -> CatalogRecord {
        self.setting_or_default(CATALOG)
    }

    /// Returns the diverged partitions and the running repairs.
    #[must_use]
    pub fn divergence(&self) -> Divergence {
        self.setting_or_default(DIVERGENCE)
    }

    /// Returns what this cluster has learned about the others.
    #[must_use]
    pub fn peer_record(&self) -> PeerRecord {
        self.setting_or_default(PEERS)
    }

    /// Returns the index with which a primary publishes its catalog and its routes.
    #[must_use]
    pub fn catalog_index(&self) -> u64 {
        self.applied.saturating_add(self.peer_record().index_offset)
    }

    /// Returns the table with this stream ID, even if it is dropped.
    #[must_use]
    pub fn table_of_stream(&self, stream: StreamId) -> Option<&Table> {
        self.tables.values().find(|table| table.stream == Some(stream))
    }

    /// Returns whether the table's repair lists partitions that a split has yet to create. It copies nothing until then.
    #[must_use]
    pub fn repair_awaits_split(&self, stream: StreamId, repair: &Repair) -> bool {
        let table = self.table_of_stream(stream);
        table.zip(repair.partitions.last()).is_some_and(|(table, pid)| pid.0 >= table.partition_num)
    }

    /// Returns whether a repair has yet to replace this partition.
    #[must_use]
    pub fn awaits_repair(&self, key: PartitionKey) -> bool {
        let stream = self.tables.get(&key.tid).and_then(|table| table.stream);
        let repair = stream.and_then(|stream| self.divergence().repairs.remove(&stream));
        repair.is_some_and(|repair| repair.partitions.contains(&key.pid))
    }
}
