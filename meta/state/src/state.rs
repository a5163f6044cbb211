//! The metadata that the nameservers replicate through Raft. Offsets, counts and sizes are not part of it.
//!
//! Invariants ([`crate::check`]): the epoch and the version of a partition only grow; its leader is in its in-sync set,
//! which is a subset of its replicas and never empty; ids are never reused (R37).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_types::ids::{
    Epoch, Incarnation, JobId, NodeId, Offset, OpId, PartitionId, PartitionKey, TableId, TabletId,
    Version,
};
use stela_types::level::Level;
use stela_types::position::Position;
use stela_types::schema::Table;
use stela_types::wire::{Member, View};

use crate::job::{Job, JobKind};
use crate::op::Op;

/// The whole state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The cluster's name, set by the first command of a group.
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
    /// The last reply to each client, for repeated requests.
    pub sessions: BTreeMap<u64, Session>,
    /// The last numbers that were assigned.
    pub counters: Counters,
    /// The nameserver that became controller last, and its epoch.
    pub controller: Controller,
    /// The last index applied.
    pub applied: u64,
    /// The format level in force; it only grows.
    #[serde(skip_serializing_if = "Level::is_first")]
    pub level: Level,
}

/// The last numbers that were assigned. They only grow (R37).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Tables.
    pub table: u32,
    /// Tablets.
    pub tablet: u32,
    /// Operations.
    pub op: u64,
    /// Jobs.
    pub job: u64,
    /// Client sessions. Orders their eviction.
    pub session: u64,
    /// Unclean elections of partitions that are gone. From level 3 on.
    #[serde(skip_serializing_if = "is_zero")]
    pub uncleans: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The controller. Every call to a tablet carries `epoch`, and tablets refuse lower ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Controller {
    /// Grows by one with each nameserver that becomes controller.
    pub epoch: u64,
    /// That nameserver.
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
    /// The run of the leader (R1).
    pub leader_incarnation: Incarnation,
    /// The in-sync set. Never empty.
    pub in_sync: Vec<Member>,
    /// The index of the last change of this partition. Decisions about it name the version on which they were made. The
    /// version also changes when a replica outside the set registers or is heard again, so that a proposal that was
    /// refused cannot take effect later (R7). Fields for display and for R20b do not change it.
    pub version: Version,
    /// Each epoch and how it began, limited to the last [`HISTORY`].
    pub history: Vec<Leadership>,
    /// Wall time of the last refusal of a removal that would have left one member while the removed were healthy, ms.
    /// That is refused once per 10 s (R20b).
    #[serde(default)]
    pub refused_shrink_at: u64,
    /// The epoch of that refusal. As long as it is the current epoch, the planner elects another replica. 0: a change
    /// of the set has succeeded in it since.
    #[serde(default)]
    pub refused_shrink_epoch: Epoch,
    /// The last epoch that began with an unclean election (R15, R16), even if the history no longer has it. 0: none.
    #[serde(default)]
    pub last_unclean: Epoch,
    /// The number of unclean elections (R35).
    #[serde(default)]
    pub uncleans: u64,
    /// The planned switch that is under way (R12).
    #[serde(default)]
    pub switch: Option<Switch>,
    /// Its open operations in the order of their execution, one at a time.
    #[serde(default)]
    pub queue: Vec<OpId>,
    /// Its table had `sync=interval` at some time. Since then a replica whose machine went down without a clean stop is
    /// not trusted (R14), whatever the option is now: writes that it acknowledged under the old option may be lost.
    #[serde(default)]
    pub may_lose_tail: bool,
    /// The metadata may be older than the last move of a replica, so tablets may have copies that it does not name. No
    /// leader is elected until `stela cluster adopt` has named them. From level 2 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies_unknown: bool,
    /// When the nameservers last began again with a state that may lack unclean elections. From level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_again: Option<Version>,
}

/// A planned switch that is under way (R12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Switch {
    /// The next leader; `None`: any suitable replica.
    pub target: Option<TabletId>,
    /// The operation that records it.
    pub op: OpId,
}

/// A replica of a partition on a tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The tablet.
    pub tablet: TabletId,
    /// It led, and was replaced while it was offline or held. It is shown as `leader`/`no` until it is in sync again.
    #[serde(default)]
    pub was_leader: bool,
    /// Held back by an operator, or by a restart while `auto_failover` was off (R21, R22).
    #[serde(default)]
    pub held: bool,
    /// Why it is untrusted as a member of the set.
    #[serde(default)]
    pub doubt: Option<Doubt>,
}

/// Why a member cannot prove that it has everything that it acknowledged (R14). Later variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Doubt {
    /// Its machine went down without a clean stop. Only writes that `sync=interval` had not synced may be lost.
    Tail,
    /// It joined its leader with fewer entries than it had acknowledged (R6).
    Lost,
    /// Its copy is damaged (R30).
    Damage,
    /// It has another disk than before, or an older image of it.
    Disk,
}

impl Doubt {
    /// A text for operators.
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

/// How an epoch began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// The epoch.
    pub epoch: Epoch,
    /// Its leader.
    pub leader: TabletId,
    /// Its leader may lack acknowledged writes: an operator ordered it (R16), or all members had lost their tails
    /// (R15).
    #[serde(default)]
    pub unclean: bool,
    /// The leader that had surrendered before (R12).
    #[serde(default)]
    pub surrendered: Option<TabletId>,
    /// The leader's log end when the epoch began, as it reported. For display.
    #[serde(default)]
    pub start: Option<Offset>,
    /// The cluster chose this leader, to spread them over the tablets, and not an operator. From level 3 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spread: bool,
}

/// A tablet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tablet {
    /// Its address. At level 1 it identifies the tablet, later its directory does.
    pub endpoint: String,
    /// The run that registered last.
    pub incarnation: Incarnation,
    /// The `starts` of that registration, by which late messages of earlier attempts are recognised (R14).
    pub starts: Vec<Incarnation>,
    /// The uuid of its directory.
    pub dir_uuid: String,
    /// The boot id of its machine.
    pub boot_id: String,
    /// Whether it is healthy. Otherwise it is offline.
    pub healthy: bool,
    /// Wall time (ms, from the proposer) of the last change of `healthy` or `incarnation`.
    pub since: u64,
    /// The index of its last change.
    pub version: Version,
    /// Runs that registrations named before `starts`, at most the last [`PAST`]. Their messages are late, too.
    #[serde(default)]
    pub past: Vec<Incarnation>,
    /// It is being emptied, or was: no replica is placed there.
    #[serde(default)]
    pub leaving: bool,
    /// The address for clients in other networks; empty: not set.
    #[serde(default)]
    pub sdk_endpoint: String,
    /// The highest format level that its run has reported; from level 2 on.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// Up to there its log is known to be on disk; from level 3 on. If it returns with less, it has an older image of its
    /// disk (R14).
    #[serde(default, skip_serializing_if = "Position::is_start")]
    pub synced: Position,
}

/// A replica that was removed from its partition, until its tablet has confirmed the deletion. Until then the tablet
/// gets no new replica of the partition, so that an order to delete the old one never hits a later one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removal {
    /// Identifies the creation of the table (R20).
    pub created_index: u64,
    /// The index of the removal.
    pub version: Version,
}

/// A dropped table, until every tablet that had a replica has confirmed the deletion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tombstone {
    /// Identifies the creation of the table (R20).
    pub created_index: u64,
    /// The tablets that have not confirmed yet.
    pub waiting: BTreeSet<TabletId>,
    /// The index of the drop.
    pub version: Version,
}

/// A setting, with its author and time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The value.
    pub value: String,
    /// The client's address, as far as known.
    pub by: String,
    /// Wall time, ms.
    pub at: u64,
}

/// The last reply to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The sequence number of the last request.
    pub seq: u64,
    /// Its answer.
    pub reply: crate::command::Reply,
    /// Orders eviction: the lowest is evicted first.
    pub used: u64,
}

/// The setting with the random ID that tells clusters of the same name apart. It is set once, from level 4 on.
pub const CLUSTER_ID: &str = "cluster_id";

/// The setting that lets the cluster spread replicas and leaders by itself. From level 3 on.
pub const AUTO_BALANCE: &str = "auto_balance";
/// The setting that keeps leaders together on few tablets. From level 3 on.
pub const LEADERS_TOGETHER: &str = "leaders_together";
/// The most sessions that are remembered.
pub const SESSIONS: usize = 10_000;
/// The most operations that are remembered. Finished ones are deleted first.
pub const OPS: usize = 10_000;
/// The most jobs that are remembered. Finished ones are deleted first.
pub const JOBS: usize = 100;
/// The most epochs in a partition's history.
pub const HISTORY: usize = 64;
/// The most past runs of a tablet that are remembered.
pub const PAST: usize = 64;
/// Stands before the address of a tablet whose address another one has taken.
pub(crate) const FORMER: &str = "former-";

impl Tablet {
    /// Returns whether another tablet has taken its address. It must register again.
    #[must_use]
    pub fn is_displaced(&self) -> bool {
        self.endpoint.starts_with(FORMER)
    }
}

impl State {
    /// The ID of the cluster, or an empty string below format level 4.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.config.get(CLUSTER_ID).map_or("", |setting| &setting.value)
    }

    /// Whether a tablet may register whose directory has this cluster ID. A directory that the metadata knows is accepted with
    /// any ID, because the metadata may have been restored from a file that is older than the ID.
    #[must_use]
    pub fn accepts_directory(&self, cluster_id: &str, dir_uuid: &str) -> bool {
        cluster_id.is_empty()
            || cluster_id == self.cluster_id()
            || self.tablets.values().any(|tablet| tablet.dir_uuid == dir_uuid)
    }

    /// Returns whether automatic failover is on.
    #[must_use]
    pub fn auto_failover(&self) -> bool {
        self.config.get("auto_failover").is_none_or(|s| s.value == "true")
    }

    /// Returns whether replicas and leaders are spread when tablets are added.
    #[must_use]
    pub fn auto_balance(&self) -> bool {
        self.level >= Level(3) && self.config.get(AUTO_BALANCE).is_none_or(|s| s.value == "true")
    }

    /// Returns whether leaders are kept together on few tablets.
    #[must_use]
    pub fn leaders_together(&self) -> bool {
        let on = self.config.get(LEADERS_TOGETHER).is_some_and(|s| s.value == "true");
        self.level >= Level(3) && on
    }

    /// Returns whether the cluster may act by itself (R21). That includes the time of a `recoverdata` job.
    #[must_use]
    pub fn acts_by_itself(&self) -> bool {
        let recovers = |job: &Job| job.kind == JobKind::RecoverData && !job.status.is_final();
        self.auto_failover() || self.jobs.values().any(recovers)
    }

    /// Returns whether the run that was elected as leader (R1) is registered and healthy.
    #[must_use]
    pub fn leader_runs(&self, partition: &Partition) -> bool {
        self.tablets
            .get(&partition.leader)
            .is_some_and(|t| t.healthy && t.incarnation == partition.leader_incarnation)
    }

    /// The address of a tablet; empty: it is unknown.
    #[must_use]
    pub fn endpoint(&self, tablet: TabletId) -> String {
        self.tablets.get(&tablet).map(|t| t.endpoint.clone()).unwrap_or_default()
    }

    /// The current operation of a partition. The others in its queue wait for it.
    #[must_use]
    pub fn current_op(&self, partition: &Partition) -> Option<(OpId, &Op)> {
        let id = *partition.queue.first()?;
        Some((id, self.ops.get(&id)?))
    }

    /// Returns whether an index of that table is being filled.
    #[must_use]
    pub fn is_filling(&self, tid: TableId) -> bool {
        self.tables.get(&tid).is_some_and(|t| t.filling().is_some())
    }

    /// The table that users see under that name.
    #[must_use]
    pub fn table(&self, db: &str, name: &str) -> Option<&Table> {
        self.tables.values().find(|t| t.db == db && t.name == name && t.hidden.is_none())
    }

    /// The tablet with that address.
    #[must_use]
    pub fn tablet(&self, endpoint: &str) -> Option<(TabletId, &Tablet)> {
        self.tablets.iter().find(|(_, t)| t.endpoint == endpoint).map(|(id, t)| (*id, t))
    }

    /// The tablet that registers from that address with that directory. From level 2 on a tablet is its directory,
    /// which may answer at another address than before. An unknown directory at a known address is that tablet with a
    /// new disk.
    #[must_use]
    pub fn registered(&self, endpoint: &str, dir_uuid: &str) -> Option<(TabletId, &Tablet)> {
        let moves = self.level >= Level(2) && !dir_uuid.is_empty();
        let same = self.tablets.iter().find(|(_, t)| moves && t.dir_uuid == dir_uuid);
        same.map(|(id, t)| (*id, t)).or_else(|| self.tablet(endpoint))
    }

    /// The partitions of a table, in order.
    pub fn partitions_of(&self, tid: TableId) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.partitions
            .range(
                PartitionKey { tid, pid: PartitionId(0) }..=PartitionKey {
                    tid,
                    pid: PartitionId(u32::MAX),
                },
            )
            .map(|(k, p)| (k.pid, p))
    }

    /// `is_alive` of a replica (R22): its tablet is healthy, it is in the in-sync set and not held.
    #[must_use]
    pub fn is_alive(&self, partition: &Partition, tablet: TabletId) -> bool {
        partition.member(tablet).is_some() && !partition.is_held(tablet) && self.is_healthy(tablet)
    }

    /// Returns whether the replica can be elected (R13): it is in the set as the registered run, trusted, healthy and
    /// not held.
    #[must_use]
    pub fn is_electable(&self, partition: &Partition, tablet: TabletId) -> bool {
        let registered = self.tablets.get(&tablet);
        !partition.is_held(tablet)
            && partition.member(tablet).is_some_and(|m| {
                !m.untrusted
                    && registered.is_some_and(|t| t.healthy && t.incarnation == m.incarnation)
            })
    }

    /// Returns whether that tablet is known and healthy.
    #[must_use]
    pub fn is_healthy(&self, tablet: TabletId) -> bool {
        self.tablets.get(&tablet).is_some_and(|t| t.healthy)
    }

    /// The view of a partition that tablets and clients get.
    #[must_use]
    pub fn view(&self, key: PartitionKey) -> Option<View> {
        self.partitions.get(&key).map(|p| p.view(key))
    }
}

impl Partition {
    /// The member of that tablet, if it is in sync.
    #[must_use]
    pub fn member(&self, tablet: TabletId) -> Option<&Member> {
        self.in_sync.iter().find(|m| m.tablet == tablet)
    }

    /// The replica on that tablet.
    #[must_use]
    pub fn replica(&self, tablet: TabletId) -> Option<&Replica> {
        self.replicas.iter().find(|r| r.tablet == tablet)
    }

    /// Why the member on that tablet is untrusted. If no reason is recorded, the worst one is assumed.
    #[must_use]
    pub fn doubt(&self, tablet: TabletId) -> Option<Doubt> {
        self.member(tablet).filter(|m| m.untrusted)?;
        Some(self.replica(tablet).and_then(|r| r.doubt).unwrap_or(Doubt::Disk))
    }

    /// Replaces the in-sync set. Doubts about members that leave are removed.
    pub(crate) fn set_in_sync(&mut self, in_sync: Vec<Member>) {
        self.in_sync = in_sync;
        for replica in &mut self.replicas {
            let doubted = self.in_sync.iter().any(|m| m.tablet == replica.tablet && m.untrusted);
            replica.doubt = replica.doubt.filter(|_| doubted);
        }
    }

    /// Returns whether the replica on that tablet is held (R22).
    #[must_use]
    pub fn is_held(&self, tablet: TabletId) -> bool {
        self.replica(tablet).is_some_and(|r| r.held)
    }

    /// Returns whether its leader took over because the one before it had failed. A planned switch is no failover.
    #[must_use]
    pub fn failed_over(&self) -> bool {
        self.history.len() > 1 && self.history.last().is_some_and(|l| l.surrendered.is_none())
    }

    /// Returns whether an operator has chosen its leader.
    #[must_use]
    pub fn is_leader_chosen(&self) -> bool {
        self.history.last().is_some_and(|l| l.surrendered.is_some() && !l.spread)
    }

    /// The number of unclean elections for tablets and clients (R35). Each takes an entry, so lost nameservers have told
    /// a lower number than the index with which the others began again.
    #[must_use]
    pub fn uncleans_known(&self) -> u64 {
        self.began_again.map_or(0, |index| index.0) + self.uncleans
    }

    /// The view of it that tablets and clients get.
    #[must_use]
    pub fn view(&self, key: PartitionKey) -> View {
        let began = self.history.last();
        View {
            key,
            epoch: self.epoch,
            version: self.version,
            leader: self.leader,
            leader_incarnation: self.leader_incarnation,
            in_sync: self.in_sync.clone(),
            replicas: self.replicas.iter().map(|r| r.tablet).collect(),
            last_unclean: self.last_unclean,
            uncleans: self.uncleans_known(),
            surrendered: began.and_then(|l| l.surrendered),
            held: self.replicas.iter().filter(|r| r.held).map(|r| r.tablet).collect(),
        }
    }
}
