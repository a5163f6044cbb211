//! The metadata that the nameservers replicate through Raft. Offsets, counts and sizes are not part of it.
//!
//! Invariants ([`crate::check`]): the epoch and the version of a partition never decrease. Its leader is in its in-sync
//! set, which is a non-empty subset of its replicas. Ids are never reused (R37).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_types::eligibility::Eligibility;
use stela_types::ids::{
    Epoch, Incarnation, JobId, NodeId, Offset, OpId, PartitionId, PartitionKey, TableId, TabletId,
    Version,
};
use stela_types::level::Level;
use stela_types::locality::{Locality, Zone};
use stela_types::position::Position;
use stela_types::schema::Table;
use stela_types::wire::{Member, View};

use crate::event::Event;
use crate::job::{Job, JobKind};
use crate::op::Op;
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
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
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

/// A partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Partition {
    /// Replicas, in placement order.
    pub replicas: Vec<Replica>,
    /// The current epoch.
    pub epoch: Epoch,
    /// The leader of that epoch.
    pub leader: TabletId,
    /// The leader's incarnation, to which the epoch belongs (R1).
    pub leader_incarnation: Incarnation,
    /// The in-sync set. Never empty.
    pub in_sync: Vec<Member>,
    /// The Raft index of the last change to this partition. Every decision about the partition names the version on
    /// which it was based. The version also changes when a replica outside the in-sync set registers or comes back
    /// online, so that a rejected proposal cannot take effect later (R7). Fields that are only for display, those that
    /// record a rejected shrink (R20b), and `confirmed_eligible` do not change it.
    pub version: Version,
    /// The last [`MAX_HISTORY_EPOCHS`] epochs and how each began.
    pub history: Vec<Leadership>,
    /// When a shrink was last rejected, in wall-clock milliseconds. A proposal that removes all other members although
    /// they are healthy is rejected once per 10 s (R20b).
    #[serde(default)]
    pub refused_shrink_at: u64,
    /// The epoch of the last rejected shrink. While this is the current epoch, the planner elects another replica. A
    /// successful change of the in-sync set resets it to 0.
    #[serde(default)]
    pub refused_shrink_epoch: Epoch,
    /// The last epoch that began with an unclean election (R15, R16), even if it is no longer in the history, or 0 if
    /// there was none.
    #[serde(default)]
    pub last_unclean: Epoch,
    /// The number of unclean elections (R35).
    #[serde(default)]
    pub uncleans: u64,
    /// The number of epochs in which a standby's leader could rewind or replace its log (X7). Tablets and clients treat
    /// them as unclean elections. Set from level 4 on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub resets: u64,
    /// The number of failovers between clusters in the partition's history. Each of them invalidates the tokens of
    /// readers, like an unclean election. Set from level 4 on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failovers: u64,
    /// The planned switch in progress (R12).
    #[serde(default)]
    pub switch: Option<Switch>,
    /// The open operations. They run one at a time in this order, except that recovery overtakes the others (R22b).
    #[serde(default)]
    pub queue: Vec<OpId>,
    /// Whether the table has ever had `sync=interval`. If so, a replica whose machine went down without a clean
    /// shutdown is not trusted (R14), regardless of the current option, because writes acknowledged under the old
    /// option may be lost.
    #[serde(default)]
    pub may_lose_tail: bool,
    /// Whether tablets may have replicas that are not listed here, because the metadata may predate the last replica
    /// move. No leader is elected until `stela cluster adopt` has added them. Set from level 2 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies_unknown: bool,
    /// The Raft index at which the nameservers were last recovered from a state that may lack unclean elections. Set
    /// from level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_again: Option<Version>,
    /// The replicas outside the in-sync set that may still lead (R46). Set from level 5 on.
    #[serde(default, skip_serializing_if = "Eligibility::is_empty")]
    pub eligibility: Eligibility,
    /// The eligible replicas that have proven, in this epoch and incarnation, that they have the entry at the commit
    /// limit (R48). Set from level 5 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confirmed_eligible: Vec<TabletId>,
}

/// A planned switch in progress (R12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Switch {
    /// The next leader, or `None` for any suitable replica.
    pub target: Option<TabletId>,
    /// The operation that tracks the switch.
    pub op: OpId,
}

/// A replica of a partition on a tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The tablet.
    pub tablet: TabletId,
    /// Whether the replica was replaced as leader while it was offline or held. It is shown as `leader`/`no` until it
    /// is in sync again.
    #[serde(default)]
    pub was_leader: bool,
    /// Whether the replica is held, either by an operator or by a restart while `auto_failover` was off (R21, R22). A
    /// held replica is neither elected nor added to the in-sync set.
    #[serde(default)]
    pub held: bool,
    /// The reason why the replica is untrusted, if it is an untrusted member of the in-sync set.
    #[serde(default)]
    pub doubt: Option<Doubt>,
}

/// The reason why a member cannot prove that it has every write it acknowledged (R14). Later variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Doubt {
    /// The machine went down without a clean shutdown. Only writes that `sync=interval` had not synced may be lost.
    Tail,
    /// The replica rejoined its leader with fewer entries than it had acknowledged (R6).
    Lost,
    /// The replica is corrupt (R30).
    Damage,
    /// The disk was replaced, or restored from a stale snapshot.
    Disk,
}

impl Doubt {
    /// Returns a description for operators.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Tail => "its last writes may be lost",
            Self::Lost => "it lost acknowledged writes",
            Self::Damage => "its copy is damaged",
            Self::Disk => "it is on another disk, or on an older image of its disk",
        }
    }
}

/// The record of an epoch and how it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// The epoch.
    pub epoch: Epoch,
    /// The leader of the epoch.
    pub leader: TabletId,
    /// Whether the leader may lack acknowledged writes, because an operator forced the election (R16) or all members
    /// had lost their tails (R15).
    #[serde(default)]
    pub unclean: bool,
    /// The previous leader, if it had surrendered (R12).
    #[serde(default)]
    pub surrendered: Option<TabletId>,
    /// The leader's reported log end at the start of the epoch. For display only.
    #[serde(default)]
    pub start: Option<Offset>,
    /// Whether the cluster chose this leader for balancing, as opposed to an operator. Set from level 3 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spread: bool,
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
/// The setting that determines `min_insync` for new tables that do not specify it. Available from level 5 on.
pub const DEFAULT_MIN_INSYNC: &str = "default_min_insync";
/// The value of [`DEFAULT_MIN_INSYNC`] that gives tables with three or more replicas a majority. The other value is
/// `1`.
pub const MAJORITY: &str = "majority";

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
/// The maximum number of epochs in a partition's history.
pub const MAX_HISTORY_EPOCHS: usize = 64;
/// The maximum number of past incarnations retained per tablet.
pub const MAX_PAST_INCARNATIONS: usize = 64;
/// The endpoint prefix of a tablet whose address another tablet has taken.
pub(crate) const DISPLACED_PREFIX: &str = "former-";

impl Tablet {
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

    /// Returns `min_insync` for a new table with this many replicas that does not specify it. A majority of two
    /// replicas would be both of them, so that any failure would stop writes.
    #[must_use]
    pub fn min_insync_of_new_table(&self, replicas: u32) -> u32 {
        if self.default_min_insync() == MAJORITY && replicas >= 3 { replicas / 2 + 1 } else { 1 }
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
        let registered = self.tablets.get(&tablet);
        !partition.is_held(tablet)
            && partition.member(tablet).is_some_and(|member| {
                !member.untrusted
                    && registered.is_some_and(|tablet| {
                        tablet.healthy && tablet.incarnation == member.incarnation
                    })
            })
    }

    /// Returns whether the tablet is known and healthy.
    #[must_use]
    pub fn is_healthy(&self, tablet: TabletId) -> bool {
        self.tablets.get(&tablet).is_some_and(|tablet| tablet.healthy)
    }

    /// Returns whether replicas on these tablets are as many, and in as many zones, as the table requires for writes
    /// (R36).
    #[must_use]
    pub fn meets_minimums(
        &self,
        tid: TableId,
        tablets: impl Iterator<Item = TabletId> + Clone,
    ) -> bool {
        self.tables.get(&tid).is_none_or(|table| self.meets_minimums_of(table, tablets))
    }

    /// Like [`meets_minimums`](Self::meets_minimums), for a table that need not exist yet.
    pub(crate) fn meets_minimums_of(
        &self,
        table: &Table,
        tablets: impl Iterator<Item = TabletId> + Clone,
    ) -> bool {
        let options = &table.options;
        tablets.clone().count() >= options.min_insync as usize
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

impl Partition {
    /// Returns the member of the in-sync set on the given tablet.
    #[must_use]
    pub fn member(&self, tablet: TabletId) -> Option<&Member> {
        self.in_sync.iter().find(|member| member.tablet == tablet)
    }

    /// Returns the replica on the given tablet.
    #[must_use]
    pub fn replica(&self, tablet: TabletId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.tablet == tablet)
    }

    /// Returns why the member on the given tablet is untrusted, or `None` if it is trusted or not a member. If no
    /// reason is recorded, the worst one is assumed.
    #[must_use]
    pub fn doubt(&self, tablet: TabletId) -> Option<Doubt> {
        self.member(tablet).filter(|member| member.untrusted)?;
        Some(self.replica(tablet).and_then(|replica| replica.doubt).unwrap_or(Doubt::Disk))
    }

    /// Replaces the in-sync set, and clears the doubts about members that leave it. From level 5 on, trusted members
    /// that leave stay eligible.
    pub(crate) fn set_in_sync(&mut self, in_sync: Vec<Member>, level: Level) {
        let former = std::mem::replace(&mut self.in_sync, in_sync);
        self.update_eligibility(&former, level);
        for replica in &mut self.replicas {
            let is_untrusted = self
                .in_sync
                .iter()
                .any(|member| member.tablet == replica.tablet && member.untrusted);
            replica.doubt = replica.doubt.filter(|_| is_untrusted);
        }
    }

    /// Returns whether the replica on the given tablet is held (R22).
    #[must_use]
    pub fn is_held(&self, tablet: TabletId) -> bool {
        self.replica(tablet).is_some_and(|replica| replica.held)
    }

    /// Returns whether the current leader was elected by a failover, as opposed to a planned switch.
    #[must_use]
    pub fn failed_over(&self) -> bool {
        self.history.len() > 1
            && self.history.last().is_some_and(|leadership| leadership.surrendered.is_none())
    }

    /// Returns whether an operator chose the current leader.
    #[must_use]
    pub fn is_leader_chosen(&self) -> bool {
        self.history
            .last()
            .is_some_and(|leadership| leadership.surrendered.is_some() && !leadership.spread)
    }

    /// Returns the unclean election count that is sent to tablets and clients, which must never repeat (R35). After a
    /// recovery it starts at the recovery's Raft index. Each election takes a Raft entry, so the lost nameservers can
    /// only have sent lower counts.
    #[must_use]
    pub fn uncleans_known(&self) -> u64 {
        let own = self.began_again.map_or(0, |index| index.0) + self.uncleans + self.resets;
        // Each cluster counts on its own, so a failover must exceed every count that another one has sent.
        own.saturating_add(self.failovers.saturating_mul(1 << 40))
    }

    /// Returns the view of this partition without the zones of its replicas.
    fn view(&self, key: PartitionKey) -> View {
        let current = self.history.last();
        View {
            key,
            epoch: self.epoch,
            version: self.version,
            leader: self.leader,
            leader_incarnation: self.leader_incarnation,
            in_sync: self.in_sync.clone(),
            replicas: self.replicas.iter().map(|replica| replica.tablet).collect(),
            last_unclean: self.last_unclean,
            uncleans: self.uncleans_known(),
            surrendered: current.and_then(|leadership| leadership.surrendered),
            held: self
                .replicas
                .iter()
                .filter(|replica| replica.held)
                .map(|replica| replica.tablet)
                .collect(),
            zones: Vec::new(),
            eligibility: self.eligibility.clone(),
        }
    }
}
