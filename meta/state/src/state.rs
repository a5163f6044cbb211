//! The metadata that the nameservers replicate through Raft. Offsets, counts and sizes are not part of it.
//!
//! Invariants ([`crate::check`]): the epoch and the version of a partition never decrease. Its leader is in its in-sync
//! set, which is a non-empty subset of its replicas. Ids are never reused (R37).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_types::ids::{
    Incarnation, JobId, NodeId, OpId, PartitionId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::level::Level;
use stela_types::locality::{Locality, Zone};
pub use stela_types::options::MAJORITY;
use stela_types::position::Position;
use stela_types::schema::{Hidden, Table};
use stela_types::wire::View;

use crate::event::Event;
use crate::job::{Job, JobKind};
use crate::op::Op;
use crate::partition::is_zero;
pub use crate::partition::{Doubt, Leadership, MAX_HISTORY_EPOCHS, Partition, Replica, Switch};
use crate::reply::Reply;

/// The complete metadata of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The cluster's name, set by the first command of a Raft group.
    pub cluster: String,
    /// Databases by name, with the version that created them.
    pub databases: BTreeMap<String, Version>,
    /// Tables.
    pub tables: BTreeMap<TableId, Table>,
    /// Partitions.
    pub partitions: BTreeMap<PartitionKey, Partition>,
    /// Tablets.
    pub tablets: BTreeMap<TabletId, Tablet>,
    /// Dropped tables whose deletion some tablet has not confirmed yet (R37).
    pub tombstones: BTreeMap<TableId, Tombstone>,
    /// Replicas that were removed from their partitions and whose deletion the tablet has not confirmed yet.
    pub removals: BTreeMap<PartitionKey, BTreeMap<TabletId, Removal>>,
    /// Recorded operations, including finished ones.
    pub ops: BTreeMap<OpId, Op>,
    /// Jobs, including finished ones.
    pub jobs: BTreeMap<JobId, Job>,
    /// Settings.
    pub config: BTreeMap<String, Setting>,
    /// The last reply to each client, for deduplicating retries.
    pub sessions: BTreeMap<u64, Session>,
    /// The most recently assigned ids.
    pub counters: Counters,
    /// The most recent controller and its epoch.
    pub controller: Controller,
    /// The last applied Raft index.
    pub applied: u64,
    /// The active format level, which never decreases.
    #[serde(skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// The events of the [timeline](crate::timeline) by ID. Set from level 5 on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub timeline: BTreeMap<u64, Event>,
}

/// The most recently assigned ids. They never decrease (R37).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// The last table id.
    pub table: u32,
    /// The last tablet id.
    pub tablet: u32,
    /// The last operation id.
    pub op: u64,
    /// The last job id.
    pub job: u64,
    /// The number of client requests so far, which orders the eviction of sessions.
    pub session: u64,
    /// The number of unclean elections in partitions that no longer exist. Counted from level 3 on.
    #[serde(skip_serializing_if = "is_zero")]
    pub uncleans: u64,
    /// The controller epoch in which the last table was created (R37). Set from level 6 on.
    #[serde(skip_serializing_if = "is_zero")]
    pub table_epoch: u64,
}

/// The nameserver that acts as controller. Every call to a tablet carries `epoch`, and tablets reject lower epochs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Controller {
    /// The controller epoch, incremented whenever a nameserver takes over.
    pub epoch: u64,
    /// The nameserver that took over last.
    pub node: NodeId,
}

/// A tablet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tablet {
    /// The tablet's address. It identifies the tablet at level 1. At higher levels, the directory does.
    pub endpoint: String,
    /// The most recently registered incarnation.
    pub incarnation: Incarnation,
    /// The `starts` of the last registration, used to recognize delayed messages from earlier attempts (R14).
    pub starts: Vec<Incarnation>,
    /// The UUID of the tablet's directory.
    pub dir_uuid: String,
    /// The boot id of the tablet's machine.
    pub boot_id: String,
    /// Whether the tablet is healthy, as opposed to offline.
    pub healthy: bool,
    /// When `healthy` or `incarnation` last changed, in the proposer's wall-clock milliseconds.
    pub since: u64,
    /// The Raft index of the last change.
    pub version: Version,
    /// Up to [`MAX_PAST_INCARNATIONS`] incarnations that precede `starts`. Their messages are stale too.
    #[serde(default)]
    pub past: Vec<Incarnation>,
    /// Whether the tablet is being drained or has been drained. No new replica is placed on it.
    #[serde(default)]
    pub leaving: bool,
    /// The address for clients in other networks, or empty if not set.
    #[serde(default)]
    pub sdk_endpoint: String,
    /// The highest format level that the incarnation supports. Set from level 2 on.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// The position up to which the tablet's log is known to be on disk. A tablet that returns with a shorter log has a
    /// stale disk snapshot (R14). Set from level 3 on.
    #[serde(default, skip_serializing_if = "Position::is_start")]
    pub synced: Position,
    /// The failure domains that the tablet last reported. Set from level 4 on.
    #[serde(default, skip_serializing_if = "Locality::is_default")]
    pub locality: Locality,
    /// Whether a `pre-upgrade` has announced the tablet's next start, which then does not hold its replicas
    /// (R21). Set from level 6 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restart_is_planned: bool,
}

/// A removed replica whose deletion the tablet has not confirmed yet. Until it does, the tablet gets no new replica of
/// the partition, so that an instruction to delete the old replica never hits a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removal {
    /// The Raft index at which the table was created, which identifies it (R20).
    pub created_index: u64,
    /// The Raft index of the removal.
    pub version: Version,
}

/// A dropped table. It is kept until every tablet that had a replica has confirmed the deletion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tombstone {
    /// The Raft index at which the table was created, which identifies it (R20).
    pub created_index: u64,
    /// The tablets that have not confirmed yet.
    pub waiting: BTreeSet<TabletId>,
    /// The Raft index of the last change.
    pub version: Version,
}

/// A setting, with its author and time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The value.
    pub value: String,
    /// The address of the client that set the value, if known.
    pub by: String,
    /// When the value was set, in wall-clock milliseconds.
    pub at: u64,
}

/// The last reply to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The sequence number of the last request.
    pub seq: u64,
    /// The reply to the last request.
    pub reply: Reply,
    /// The session counter at the last use. The session with the lowest value is evicted first.
    pub used: u64,
}

/// The setting that holds a random ID, which distinguishes clusters of the same name. It is set once, from level 4 on.
pub const CLUSTER_ID: &str = "cluster_id";

/// The setting that enables automatic balancing of replicas and leaders. Available from level 3 on.
pub const AUTO_BALANCE: &str = "auto_balance";
/// The setting that keeps leaders together on few tablets. Available from level 3 on.
pub const LEADERS_TOGETHER: &str = "leaders_together";
/// The setting that determines `min_insync` for new tables that do not specify it: `1` or [`MAJORITY`].
/// Available from level 5 on.
pub const DEFAULT_MIN_INSYNC: &str = "default_min_insync";

/// The setting that holds the backup schedule. An empty value means no schedule.
pub const BACKUP_SCHEDULE: &str = "backup_schedule";
/// The setting that holds the time of the last successful scheduled backup, in Unix milliseconds.
pub const BACKUP_LAST: &str = "backup_last";
/// The setting that identifies the cluster in its backups. Only its first value is kept.
pub(crate) const BACKUP_IDENTITY: &str = "backup_id";
/// The backup settings that exist from level 2 on.
pub const BACKUP_SETTINGS: [&str; 3] = [BACKUP_SCHEDULE, BACKUP_LAST, BACKUP_IDENTITY];
/// The setting that describes the last backup of the entire cluster, as JSON.
pub const BACKUP_MADE: &str = "backup_made";
/// The setting that describes the last backup verified by a test restore, as JSON.
pub const BACKUP_PROVEN: &str = "backup_proven";
/// The backup settings that exist from level 3 on.
pub const NEWER_BACKUP_SETTINGS: [&str; 2] = [BACKUP_MADE, BACKUP_PROVEN];

/// The maximum number of retained client sessions.
pub const MAX_SESSIONS: usize = 10_000;
/// The maximum number of retained operations. Only finished ones are deleted, oldest first.
pub const MAX_RETAINED_OPS: usize = 10_000;
/// The maximum number of retained jobs. Only finished ones are deleted, oldest first.
pub const MAX_RETAINED_JOBS: usize = 100;
/// The maximum number of past incarnations retained per tablet.
pub const MAX_PAST_INCARNATIONS: usize = 64;
/// The endpoint prefix of a tablet whose address another tablet has taken.
pub(crate) const DISPLACED_PREFIX: &str = "former-";

impl Tablet {
    /// Like [`State::is_electable`], for a caller that has already looked up the tablet with this `id`.
    pub(crate) fn is_electable(&self, partition: &Partition, id: TabletId) -> bool {
        let Some(member) = partition.member(id) else { return false };
        let is_trusted = !member.untrusted && member.incarnation == self.incarnation;
        is_trusted && self.healthy && !partition.is_held(id)
    }

    /// Returns whether another tablet has taken this tablet's address. A displaced tablet must register again.
    #[must_use]
    pub fn is_displaced(&self) -> bool {
        self.endpoint.starts_with(DISPLACED_PREFIX)
    }
}

impl State {
    /// Returns whether the cluster has never had a controller, so that its access policy is still undecided.
    #[must_use]
    pub fn is_new_cluster(&self) -> bool {
        self.controller.epoch == 0
    }

    /// Returns the cluster ID, or an empty string below format level 4.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.config.get(CLUSTER_ID).map_or("", |setting| &setting.value)
    }

    /// Returns whether a tablet whose directory has this cluster ID may register. A directory that the metadata knows
    /// is accepted with any ID, because the metadata may have been restored from a file that is older than the ID.
    #[must_use]
    pub fn accepts_directory(&self, cluster_id: &str, dir_uuid: &str) -> bool {
        cluster_id.is_empty()
            || cluster_id == self.cluster_id()
            || self.tablets.values().any(|tablet| tablet.dir_uuid == dir_uuid)
    }

    /// Returns whether automatic failover is on.
    #[must_use]
    pub fn auto_failover(&self) -> bool {
        self.config.get("auto_failover").is_none_or(|setting| setting.value == "true")
    }

    /// Returns whether replicas and leaders are rebalanced automatically, for example when tablets are added.
    #[must_use]
    pub fn auto_balance(&self) -> bool {
        self.level >= Level(3)
            && self.config.get(AUTO_BALANCE).is_none_or(|setting| setting.value == "true")
    }

    /// Returns whether leaders are kept together on few tablets.
    #[must_use]
    pub fn leaders_together(&self) -> bool {
        let is_enabled =
            self.config.get(LEADERS_TOGETHER).is_some_and(|setting| setting.value == "true");
        self.level >= Level(3) && is_enabled
    }

    /// Returns the value of the setting [`DEFAULT_MIN_INSYNC`].
    #[must_use]
    pub fn default_min_insync(&self) -> &str {
        self.config.get(DEFAULT_MIN_INSYNC).map_or("1", |setting| &setting.value)
    }

    /// Returns whether the cluster may fail over automatically: `auto_failover` is on, or a `recoverdata` job is
    /// running (R21).
    #[must_use]
    pub fn allows_automatic_changes(&self) -> bool {
        let recovers = |job: &Job| job.kind == JobKind::RecoverData && !job.status.is_final();
        self.auto_failover() || self.jobs.values().any(recovers)
    }

    /// Returns whether the incarnation that was elected as leader (R1) is registered and healthy.
    #[must_use]
    pub fn is_leader_running(&self, partition: &Partition) -> bool {
        self.tablets.get(&partition.leader).is_some_and(|tablet| {
            tablet.healthy && tablet.incarnation == partition.leader_incarnation
        })
    }

    /// Returns the address of a tablet, or an empty string if the tablet is unknown.
    #[must_use]
    pub fn endpoint(&self, tablet: TabletId) -> String {
        self.tablets.get(&tablet).map(|tablet| tablet.endpoint.clone()).unwrap_or_default()
    }

    /// Returns the operation at the head of a partition's queue. Only recovery does not wait for it.
    #[must_use]
    pub fn current_op(&self, partition: &Partition) -> Option<(OpId, &Op)> {
        let id = *partition.queue.first()?;
        Some((id, self.ops.get(&id)?))
    }

    /// Returns whether an index of the table is being backfilled.
    #[must_use]
    pub fn is_filling(&self, tid: TableId) -> bool {
        self.tables.get(&tid).is_some_and(|table| table.filling().is_some())
    }

    /// Returns whether the table is dropped, and is kept only so that it can be undropped.
    #[must_use]
    pub fn is_dropped(&self, tid: TableId) -> bool {
        self.tables.get(&tid).is_some_and(|table| matches!(table.hidden, Some(Hidden::Dropped(_))))
    }

    /// Returns whether a partition belongs to a dropped table and has no running leader. It may have lost its last
    /// replica, which no command can repair, so a planned restart does not wait for it.
    pub(crate) fn is_dropped_without_leader(&self, key: PartitionKey) -> bool {
        let partition = self.partitions.get(&key);
        self.is_dropped(key.tid) && partition.is_some_and(|it| !self.is_leader_running(it))
    }

    /// Returns the visible table with the given name.
    #[must_use]
    pub fn table(&self, db: &str, name: &str) -> Option<&Table> {
        self.tables
            .values()
            .find(|table| table.db == db && table.name == name && table.hidden.is_none())
    }

    /// Returns the tablet with the given address.
    #[must_use]
    pub fn tablet(&self, endpoint: &str) -> Option<(TabletId, &Tablet)> {
        self.tablets
            .iter()
            .find(|(_, tablet)| tablet.endpoint == endpoint)
            .map(|(id, tablet)| (*id, tablet))
    }

    /// Returns the known tablet that a registration with this address and directory belongs to. From level 2 on, a
    /// tablet is identified by its directory, and its address may change. An unknown directory at a known address is
    /// that tablet with a new disk.
    #[must_use]
    pub fn registered(&self, endpoint: &str, dir_uuid: &str) -> Option<(TabletId, &Tablet)> {
        let may_move = self.level >= Level(2) && !dir_uuid.is_empty();
        let same_directory =
            self.tablets.iter().find(|(_, tablet)| may_move && tablet.dir_uuid == dir_uuid);
        same_directory.map(|(id, tablet)| (*id, tablet)).or_else(|| self.tablet(endpoint))
    }

    /// Returns the partitions of a table, in order.
    pub fn partitions_of(&self, tid: TableId) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.partitions
            .range(
                PartitionKey { tid, pid: PartitionId(0) }..=PartitionKey {
                    tid,
                    pid: PartitionId(u32::MAX),
                },
            )
            .map(|(key, partition)| (key.pid, partition))
    }

    /// Returns whether a replica is alive: its tablet is healthy, and it is in the in-sync set and not held (R22).
    #[must_use]
    pub fn is_alive(&self, partition: &Partition, tablet: TabletId) -> bool {
        partition.member(tablet).is_some() && !partition.is_held(tablet) && self.is_healthy(tablet)
    }

    /// Returns whether the replica can be elected: it is in the in-sync set under its registered incarnation, and is
    /// trusted, healthy and not held (R13).
    #[must_use]
    pub fn is_electable(&self, partition: &Partition, tablet: TabletId) -> bool {
        self.tablets
            .get(&tablet)
            .is_some_and(|registered| registered.is_electable(partition, tablet))
    }

    /// Returns the tablets whose replicas are out of sync although nothing keeps them from catching up.
    pub fn recovering_replicas(&self, partition: &Partition) -> impl Iterator<Item = TabletId> {
        let is_behind = |replica: &&Replica| {
            !replica.held
                && partition.member(replica.tablet).is_none_or(|member| member.untrusted)
                && self.is_healthy(replica.tablet)
        };
        partition.replicas.iter().filter(is_behind).map(|replica| replica.tablet)
    }

    /// Returns whether the tablet is known and healthy.
    #[must_use]
    pub fn is_healthy(&self, tablet: TabletId) -> bool {
        self.tablets.get(&tablet).is_some_and(|tablet| tablet.healthy)
    }

    /// Returns how many replicas of a partition must be in sync for writes (R36).
    #[must_use]
    pub fn min_insync(&self, key: PartitionKey) -> usize {
        let counted = self.partitions.get(&key).map_or(0, Partition::counted_replicas);
        self.tables.get(&key.tid).map_or(1, |table| table.options.min_insync_of(counted))
    }

    /// Returns whether replicas on these tablets are as many, and in as many zones, as the partition requires for
    /// writes (R36).
    #[must_use]
    pub fn meets_minimums(
        &self,
        key: PartitionKey,
        tablets: impl Iterator<Item = TabletId> + Clone,
    ) -> bool {
        let counted = self.partitions.get(&key).map_or(0, Partition::counted_replicas);
        self.tables
            .get(&key.tid)
            .is_none_or(|table| self.meets_minimums_of(table, counted, tablets))
    }

    /// Like [`meets_minimums`](Self::meets_minimums), for a partition that would have `counted` replicas.
    pub(crate) fn meets_minimums_of(
        &self,
        table: &Table,
        counted: usize,
        tablets: impl Iterator<Item = TabletId> + Clone,
    ) -> bool {
        let options = &table.options;
        tablets.clone().count() >= options.min_insync_of(counted)
            && (options.min_insync_zones <= 1
                || self.zone_count(tablets) >= options.min_insync_zones as usize)
    }

    /// Returns the view of a partition that is sent to tablets and clients.
    #[must_use]
    pub fn view(&self, key: PartitionKey) -> Option<View> {
        let partition = self.partitions.get(&key)?;
        Some(View { zones: self.zone_numbers(partition), ..partition.view(key) })
    }

    /// Returns the number of distinct zones of the given tablets, which is at least 1.
    #[must_use]
    pub fn zone_count(&self, tablets: impl IntoIterator<Item = TabletId>) -> usize {
        let zones = tablets.into_iter().filter_map(|id| Some(self.tablets.get(&id)?.locality.zone));
        zones.filter(|zone| !zone.is_none()).collect::<BTreeSet<_>>().len().max(1)
    }

    /// Numbers the zones of a partition's replicas, as [`View::zones`] describes.
    fn zone_numbers(&self, partition: &Partition) -> Vec<u32> {
        let zone_of = |replica: &Replica| {
            self.tablets.get(&replica.tablet).map_or(Zone::NONE, |tablet| tablet.locality.zone)
        };
        let zones: Vec<Zone> = partition.replicas.iter().map(zone_of).collect();
        if zones.iter().all(Zone::is_none) {
            return Vec::new();
        }

        let number = |zone: &Zone| {
            let first = zones.iter().zip(1..).find(|(other, _)| *other == zone && !zone.is_none());
            first.map_or(0, |(_, number)| number)
        };
        zones.iter().map(number).collect()
    }
}
