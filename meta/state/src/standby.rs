//! The metadata of replication between clusters, and the commands that change it.
//!
//! `docs/internals/cluster-replication.md` states the rules. The metadata is stored as JSON in settings, which exist
//! only while the cluster is a primary or a standby.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_standby::REPAIR_LEVEL;
use stela_standby::generation::{ClusterId, Generation, Lineage};
use stela_standby::role::{Mode, Role};
use stela_types::access::User;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::{DEFAULTS_LEVEL, TableDefaults};
use stela_types::ids::{Epoch, PartitionId, PartitionKey, StreamId, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;
use stela_types::standby::read_only::{READ_ONLY_LEVEL, ReadOnly};

use crate::divergence::{CatalogRecord, Repair, RestoredTable};
use crate::state::State;

/// The setting that holds the [`StandbyGroup`].
pub(crate) const REPLICATION: &str = "replication";
/// The setting that holds a standby's [`Watermarks`].
pub(crate) const WATERMARKS: &str = "replication_watermarks";
/// The setting that holds the [`ReadOnly`] state of a removed standby.
pub(crate) const READ_ONLY: &str = "read_only";
/// The setting that exists after `switchmode leader`.
pub(crate) const LEADER_MODE: &str = "leader_mode";

/// A cluster of the group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Site {
    /// The name by which operators refer to the cluster. It is unique in the group.
    pub alias: String,
    /// The cluster's own name, which other clusters may share.
    pub name: String,
    /// The nameserver addresses that the operator gave. They may forward to others, so they are never replaced.
    pub seeds: Vec<String>,
    /// The nameserver addresses that the cluster last reported.
    pub nameservers: Vec<String>,
}

impl Site {
    /// Returns the distinct addresses at which the cluster's nameservers may be reached.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let reported = self.nameservers.iter().filter(|address| !self.seeds.contains(address));
        self.seeds.iter().chain(reported).cloned().collect()
    }
}

/// The clusters of a group, and what they replicate. The primary decides it, and the standbys copy it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The primary and its standbys.
    pub sites: BTreeMap<ClusterId, Site>,
    /// The replicated databases. If the set is empty, all tables are replicated.
    pub databases: BTreeSet<String>,
    /// Whether the primary's users replace those of the standbys.
    pub users: bool,
}

impl Membership {
    /// Returns whether a database is replicated.
    #[must_use]
    pub fn covers(&self, db: &str) -> bool {
        self.databases.is_empty() || self.databases.contains(db)
    }

    /// Returns the cluster with this alias.
    #[must_use]
    pub fn find(&self, alias: &str) -> Option<(ClusterId, &Site)> {
        self.sites.iter().find(|(_, site)| site.alias == alias).map(|(id, site)| (*id, site))
    }

    /// Returns the alias of a cluster, or its ID if it is not a member.
    #[must_use]
    pub fn alias_of(&self, cluster: ClusterId) -> String {
        self.sites.get(&cluster).map_or_else(|| cluster.to_string(), |site| site.alias.clone())
    }
}

/// The version of the primary's metadata that a standby copies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct CatalogVersion {
    /// The generation of the primary.
    pub generation: Generation,
    /// The primary's [catalog index](State::catalog_index).
    pub index: u64,
}

/// The place of this cluster in a group of a primary and its standbys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StandbyGroup {
    /// A random number that identifies the group.
    pub group: u64,
    /// The role of this cluster.
    pub role: Role,
    /// The clusters of the group, including this one.
    pub membership: Membership,
    /// The highest version of the catalog from which this cluster has applied a change.
    pub mirrored: Option<CatalogVersion>,
    /// The last lineage whose primary had every replicated table of this cluster (X13).
    pub reconciled: Lineage,
}

impl StandbyGroup {
    /// Returns whether this cluster is a standby.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.role.mode() == Mode::Standby
    }

    /// Returns the primary's entry, unless this cluster has not learned it yet.
    #[must_use]
    pub fn primary(&self) -> Option<&Site> {
        self.membership.sites.get(&self.role.generation().primary)
    }

    /// Checks that this cluster is the primary, and is not draining.
    ///
    /// # Errors
    /// Returns [`Code::Standby`], with the primary's address.
    pub fn check_writable(&self) -> Result<(), Refusal> {
        let alias = self.membership.alias_of(self.role.generation().primary);
        self.role.check_writable(&alias, &self.primary().map(Site::addresses).unwrap_or_default())
    }
}

/// The times up to which a standby's tables are complete (X8). They outlive the memory of the tablets' leaders.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Watermarks {
    /// The lineage whose writes the times refer to.
    pub lineage: Lineage,
    /// For each table, the time in milliseconds, and the table's [rollback count](State::rollbacks) at that time.
    pub tables: BTreeMap<TableId, (u64, u64)>,
}

/// A change to the replication between clusters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StandbyChange {
    /// Sets OpenMLDB's mode, `leader` or `normal`. Only `addrepcluster` depends on it.
    SetLeaderMode(bool),
    /// Adds a standby that has joined. With the first one, this cluster becomes a primary.
    AddStandby {
        /// The group that the standby has joined.
        group: u64,
        /// The membership from which the group starts, if this is its first standby.
        membership: Membership,
        /// The ID of the standby.
        cluster: ClusterId,
        /// The alias and the addresses of the standby.
        site: Site,
    },
    /// Removes the standby with this alias. Without standbys, this cluster is no longer a primary.
    RemoveStandby(String),
    /// Makes this cluster a standby.
    Join {
        /// The group.
        group: u64,
        /// The primary's generation.
        generation: Generation,
        /// The clusters of the group, including this one.
        membership: Membership,
    },
    /// Makes this standby an independent cluster. If the primary orders that, it names its generation, and the cluster
    /// stays [`ReadOnly`].
    Leave(Option<Generation>),
    /// Adopts a generation that another cluster has announced (X2).
    Observe {
        /// The group of the other cluster.
        group: u64,
        /// The generation.
        generation: Generation,
        /// The primary of that generation.
        primary: Site,
    },
    /// Records the current nameservers of a cluster.
    SetNameservers(ClusterId, Vec<String>),
    /// Starts a switchover to the standby with this alias (X9).
    BeginSwitchover(String),
    /// Hands over to the successor, which has committed the seals of this generation (X9).
    CompleteSwitchover(Generation),
    /// Aborts the switchover (X10). The controller names the generation in which it timed out.
    AbortSwitchover(Option<Generation>),
    /// Promotes this standby, if it still follows this generation (X11).
    FailOver(Generation),
    /// Applies a change from the primary's catalog (X12).
    Mirror(CatalogVersion, Box<CatalogChange>),
    /// Stores a standby's watermarks.
    RecordWatermarks(Watermarks),
    /// Starts an epoch in which the leader of this epoch may rewind or replace its log (X7).
    ResetPartition(PartitionKey, Epoch),
    /// Raises a primary's catalog index above this one, which a standby has seen (X16).
    AdvanceCatalog(u64),
    /// Stores how many milliseconds a primary's clock is ahead, so that a standby knows its lag after a restart (X8).
    RecordClockSkew(ClusterId, i64),
    /// Replaces the list of a standby's diverged partitions (X15).
    RecordDivergence(BTreeMap<StreamId, BTreeSet<PartitionId>>),
    /// Starts replacing a table of this cluster with that of another one (X17).
    BeginRepair {
        /// The table.
        stream: StreamId,
        /// The order.
        repair: Repair,
        /// The standby's definition, if the primary has lost it.
        restored: Option<Box<RestoredTable>>,
    },
    /// Finishes a repair for some of its partitions.
    EndRepair {
        /// The ID of the repair.
        id: u64,
        /// The partitions.
        partitions: BTreeSet<PartitionId>,
    },
    /// Cancels the repair with this ID, unless it has finished.
    CancelRepair(u64),
    /// Lets a removed standby accept writes.
    Open,
}

impl StandbyChange {
    /// Returns the format level that the change requires.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Mirror(_, change) => match &**change {
                CatalogChange::Record(_) => REPAIR_LEVEL,
                CatalogChange::TableDefaults(..) => DEFAULTS_LEVEL,
                CatalogChange::CreateTable(table, _) | CatalogChange::Redefine(table) => {
                    table.declared_level().max(Level(4))
                }
                _ => Level(4),
            },
            Self::AdvanceCatalog(_)
            | Self::RecordClockSkew(..)
            | Self::RecordDivergence(_)
            | Self::BeginRepair { .. }
            | Self::EndRepair { .. }
            | Self::CancelRepair(_) => REPAIR_LEVEL,
            Self::Open => READ_ONLY_LEVEL,
            _ => Level(4),
        }
    }
}

/// One step by which a standby's metadata follows the primary's.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CatalogChange {
    /// Replaces the membership.
    Membership(Membership),
    /// Replaces the users.
    Users(BTreeMap<String, User>),
    /// Creates a database.
    CreateDatabase(String),
    /// Drops a database that has no tables.
    DropDatabase(String),
    /// Creates a table, with the tablets of each partition.
    CreateTable(Table, Vec<Vec<TabletId>>),
    /// Replaces the definition of a table, which may drop, undrop or rename it.
    Redefine(Table),
    /// Drops a table that the primary lacks, and stops replicating it.
    Unlink(StreamId),
    /// Records that the primary of this lineage has every replicated table of this cluster.
    Reconciled,
    /// Records the catalog's history, together with the tables that must not follow it (X16).
    Record(CatalogRecord),
    /// Replaces the defaults of a database for its new tables.
    TableDefaults(String, TableDefaults),
}

impl State {
    /// Returns the replication metadata, if this cluster is a primary or a standby.
    #[must_use]
    pub fn replication(&self) -> Option<StandbyGroup> {
        serde_json::from_str(&self.config.get(REPLICATION)?.value).ok()
    }

    /// Returns the databases that reject writes, if this cluster is a removed standby that has not been opened.
    #[must_use]
    pub fn read_only(&self) -> Option<ReadOnly> {
        serde_json::from_str(&self.config.get(READ_ONLY)?.value).ok()
    }

    /// Returns whether OpenMLDB's mode is `leader`.
    #[must_use]
    pub fn is_leader_mode(&self) -> bool {
        self.replication()
            .map_or(self.config.contains_key(LEADER_MODE), |replication| !replication.is_standby())
    }

    /// Returns the identity of this cluster among others.
    ///
    /// # Errors
    /// Fails below format level 4.
    pub fn site_id(&self) -> Result<ClusterId, Refusal> {
        ClusterId::from_cluster_id(self.cluster_id()).ok_or_else(|| {
            let text = format!(
                "replication between clusters needs format level 4, but cluster {} is at level {}: upgrade all of its servers and let the level rise (see stela cluster level)",
                self.cluster, self.level
            );
            Refusal::new(Code::LevelTooLow, text)
        })
    }

    /// Returns the replicated tables, including dropped ones.
    pub fn replicated_tables(&self) -> impl Iterator<Item = (StreamId, &Table)> {
        self.tables.values().filter_map(|table| Some((table.stream?, table)))
    }

    /// Returns a count that increases whenever a partition of the table may have lost committed entries.
    #[must_use]
    pub fn rollbacks(&self, tid: TableId) -> u64 {
        self.partitions_of(tid)
            .map(|(_, partition)| partition.uncleans_known())
            .fold(0, u64::wrapping_add)
    }

    /// Returns the stored watermarks, including outdated ones.
    pub(crate) fn stored_watermarks(&self) -> Option<Watermarks> {
        serde_json::from_str(&self.config.get(WATERMARKS)?.value).ok()
    }

    /// Returns the stored time up to which each table is complete, unless it is outdated.
    #[must_use]
    pub fn watermarks(&self, lineage: Lineage) -> BTreeMap<TableId, u64> {
        let tables =
            self.stored_watermarks().filter(|stored| stored.lineage == lineage).into_iter();
        tables
            .flat_map(|stored| stored.tables)
            .filter(|(tid, (_, rollbacks))| self.rollbacks(*tid) == *rollbacks)
            .map(|(tid, (time_ms, _))| (tid, time_ms))
            .collect()
    }
}
