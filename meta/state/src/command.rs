//! The commands that change the metadata.
//!
//! The proposer supplies ids, placement and time with the command. The state machine checks every precondition again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_types::access::{Role, Token, User};
use stela_types::defaults::{DEFAULTS_LEVEL, MIN_INSYNC};
use stela_types::drill::{DRILL, DRILL_LEVEL};
use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange};
use stela_types::ids::{
    Epoch, Incarnation, JobId, NodeId, Offset, OpId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::options::{MAJORITY, REPLICA_COUNT_LEVEL};
use stela_types::position::Position;
use stela_types::schema::{OptionChanges, Table};
use stela_types::split::{SPLIT_LEVEL, SplitPoint};
use stela_types::wire::Member;

use crate::event::{ATTRIBUTION_LEVEL, TIMELINE_LEVEL};
use crate::op::{OpKind, OpStatus};
use crate::order::Order;
use crate::roster::Roster;
use crate::standby::StandbyChange;
use crate::state::{AUTO_BALANCE, DEFAULT_MIN_INSYNC};

/// The format level from which a table can be created while some of its tablets are unavailable.
pub const DEGRADED_CREATION_LEVEL: Level = Level(5);
/// The format level from which a proposal for an in-sync set names the members that the nameserver has found silent.
pub const SILENT_MEMBERS_LEVEL: Level = Level(6);

/// The commands of one Raft entry. Each gets its own reply. A rejected command changes nothing and does not affect the
/// others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The commands, in order.
    pub commands: Vec<Proposal>,
}

/// A command, together with its request id if the client may retry it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    /// The client id and sequence number. A retry gets the reply of the first attempt.
    #[serde(default)]
    pub request: Option<RequestId>,
    /// The proposer's wall-clock time in milliseconds.
    pub now: u64,
    /// The command.
    pub command: Command,
}

/// The id of one request of one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number, chosen by the client.
    pub client: u64,
    /// The sequence number, which starts at 1 and increases.
    pub seq: u64,
}

/// A change to the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Names the cluster. This is the first command of a Raft group.
    #[serde(rename = "Found")]
    Bootstrap {
        /// The cluster's name.
        cluster: String,
    },
    /// Makes a nameserver the controller and increments the controller epoch.
    TakeOver {
        /// The nameserver.
        node: NodeId,
    },
    /// Changes a setting (`confset`).
    SetConfig {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// Who changed the setting, for auditing.
        by: String,
    },
    /// Creates a database (`createdb`).
    CreateDatabase {
        /// The database name.
        name: String,
    },
    /// Drops a database (`dropdb`). Rejected while the database has tables.
    DropDatabase {
        /// The database name.
        name: String,
    },
    /// Creates a table atomically (`create`). The state machine assigns its `tid` and `created_index`.
    CreateTable {
        /// The table.
        table: Table,
        /// The tablets of each partition, leader first. Empty if there were too few healthy tablets.
        placement: Vec<Vec<TabletId>>,
    },
    /// Drops a table (`drop`).
    DropTable {
        /// The database name.
        db: String,
        /// The table name.
        name: String,
    },
    /// Confirms that a tablet has deleted all data of a dropped table.
    ConfirmDropped {
        /// The table.
        tid: TableId,
        /// The tablet.
        tablet: TabletId,
    },
    /// Registers an incarnation of a tablet (R14).
    Register(Register),
    /// Declares an incarnation of a tablet offline. A later incarnation is not affected. Elections for the partitions
    /// that it led follow as [`Command::Elect`] in the same batch.
    Offline {
        /// The tablet.
        tablet: TabletId,
        /// The incarnation.
        incarnation: Incarnation,
        /// Whether the cluster decided this automatically.
        auto: bool,
    },
    /// Declares an offline tablet online, because its registered incarnation sends heartbeats again.
    Online {
        /// The tablet.
        tablet: TabletId,
        /// The incarnation.
        incarnation: Incarnation,
    },
    /// Elects a leader (R13).
    Elect(Elect),
    /// Starts a planned switch (R12). The leader is drained first, and the election follows its surrender.
    Switch {
        /// The partition.
        key: PartitionKey,
        /// The next leader, or `None` for any suitable replica.
        target: Option<TabletId>,
    },
    /// Cancels a planned switch that timed out. Its operation fails.
    EndSwitch {
        /// The partition.
        key: PartitionKey,
        /// The operation of the switch.
        op: OpId,
        /// The reason, for operators.
        why: String,
    },
    /// Changes the options of a table (`stela table set`).
    SetTable {
        /// The database name.
        db: String,
        /// The table name.
        name: String,
        /// The changes, serialized inline with the other fields.
        #[serde(flatten)]
        changes: OptionChanges,
    },
    /// Changes an in-sync set (R7, R8).
    ChangeInSync(ChangeInSync),
    /// Records that a leader has started serving (R10). For display only.
    Started {
        /// The partition.
        key: PartitionKey,
        /// The leader's epoch.
        epoch: Epoch,
        /// The leader's log end when the epoch began.
        start: Offset,
    },
    /// Executes an operator command.
    Order(Order),
    /// Starts the first operation in a partition's queue.
    StartOp {
        /// The operation.
        op: OpId,
    },
    /// Removes the old replica, as the second step of a migration.
    #[serde(rename = "TakeAway")]
    RemoveReplica {
        /// The operation.
        op: OpId,
    },
    /// Ends an operation. If it did not succeed, its partial work is rolled back.
    EndOp {
        /// The operation.
        op: OpId,
        /// Its final status.
        status: OpStatus,
        /// The reason, for operators.
        why: String,
    },
    /// Confirms that a tablet has deleted all data of a removed replica.
    ConfirmRemoved {
        /// The partition.
        key: PartitionKey,
        /// The tablet.
        tablet: TabletId,
    },
    /// Queues the next operations of a job. Those of one partition run in the given order.
    #[serde(rename = "GoOn")]
    ContinueJob {
        /// The job.
        job: JobId,
        /// The operations.
        work: Vec<Work>,
    },
    /// Ends a job.
    EndJob {
        /// The job.
        job: JobId,
        /// Its final status.
        status: OpStatus,
        /// The reason, for operators.
        why: String,
    },
    /// Changes the status or the task of a recorded operation.
    UpdateOp {
        /// The operation.
        op: OpId,
        /// The new status.
        status: OpStatus,
        /// The name of the current task.
        task: String,
    },
    /// Queues maintenance operations, which the cluster starts automatically. Those of one partition run in the given
    /// order.
    Maintain {
        /// The operations.
        work: Vec<Work>,
    },
    /// Raises the active format level.
    SetLevel {
        /// The new level.
        level: Level,
    },
    /// Permanently removes a dropped table, or a table whose restore was abandoned.
    Purge {
        /// The table.
        tid: TableId,
    },
    /// Records the progress of a scheduled backup, for display.
    NoteBackup {
        /// The backup location.
        place: String,
        /// The status of the backup.
        status: OpStatus,
        /// A description of the progress.
        task: String,
        /// The reason for the final status.
        why: String,
    },
    /// Changes the access policy.
    ChangeAccess(AccessChange),
    /// Finishes a restore from a backup: the tables become visible and are served.
    EndRestore {
        /// For each table and partition, the replicas that have the restored rows.
        restored: BTreeMap<TableId, Vec<Vec<Member>>>,
    },
    /// Records how far the tablets' logs are synced to disk (R14).
    NoteSynced {
        /// One entry for each tablet whose log has grown.
        logs: Vec<SyncedLog>,
    },
    /// Marks a member as untrusted because it lacks entries that another replica knows to be committed (R14). The
    /// member can then neither lead nor count as in sync. An eligible replica loses its eligibility instead.
    Distrust {
        /// The partition.
        key: PartitionKey,
        /// The partition version on which the decision was based.
        expected: Version,
        /// The member.
        tablet: TabletId,
    },
    /// Records the failure domains that a tablet reports.
    SetLocality {
        /// The tablet.
        tablet: TabletId,
        /// The incarnation that reported them.
        incarnation: Incarnation,
        /// The zone and the host.
        locality: Locality,
    },
    /// Changes the quota of a database (`stela quota set`). `None` leaves a limit unchanged, and 0 removes it.
    SetQuota {
        /// The database name, or empty for the tables that belong to no database.
        db: String,
        /// See [`Quota::max_bytes`](stela_types::quota::Quota::max_bytes).
        max_bytes: Option<u64>,
        /// See [`Quota::write_bytes_per_second`](stela_types::quota::Quota::write_bytes_per_second).
        write_bytes_per_second: Option<u64>,
    },
    /// Changes the replication between clusters.
    Replication(StandbyChange),
    /// Records that an eligible replica has the entry at the commit limit, so that it can be elected (R48).
    ConfirmEligible {
        /// The partition.
        key: PartitionKey,
        /// The partition version for which the replica has reported the entry.
        expected: Version,
        /// The eligible replica.
        tablet: TabletId,
    },
    /// Records that no former leader can serve reads any longer, so that the current one may start serving (R50).
    ConfirmFenced {
        /// The partition.
        key: PartitionKey,
        /// The partition version on which the decision was based.
        expected: Version,
    },
    /// Changes the defaults of a database for its new tables (`stela defaults set`).
    SetTableDefaults {
        /// The database name.
        db: String,
        /// The new values by name. An empty value removes a default.
        changes: BTreeMap<String, String>,
        /// Whether the database is created in the same step, so that no table can precede its defaults.
        creates_database: bool,
    },
    /// Creates a table whose replicas on unavailable tablets start outside the in-sync set, as if these tablets had
    /// failed just afterwards. The other replicas must meet the table's minimums (R36).
    CreateDegradedTable {
        /// The table.
        table: Table,
        /// The tablets of each partition, of which the first available one leads. Empty if there were too few.
        placement: Vec<Vec<TabletId>>,
        /// The tablets that count as unavailable in addition to the offline ones.
        unresponsive: BTreeSet<TabletId>,
    },
    /// Applies another command, and gives its events in the timeline a cause that only the proposer knows.
    Explained {
        /// The command, which must not be explained itself.
        command: Box<Command>,
        /// The cause, for operators.
        cause: String,
    },
    /// Records the status of the nameservers, for the timeline.
    NoteNameservers {
        /// All nameservers.
        roster: Roster,
    },
    /// Records in the timeline that a nameserver has had no quorum until now.
    NoteQuorumLoss {
        /// The nameserver's address.
        endpoint: String,
        /// The duration of the loss.
        duration_ms: u64,
    },
    /// Starts a job that finishes a partly split table, or that doubles one whose partitions exceed `split_size_mb`.
    StartSplit {
        /// The table.
        tid: TableId,
        /// The number of partitions at the end of the job.
        target: u32,
    },
    /// Splits a partition whose leader has surrendered (S3).
    SplitPartition(SplitPartition),
    /// Raises the replica count of a table towards the declared one, because more tablets have joined (R22d).
    CompleteReplicas {
        /// The table.
        tid: TableId,
        /// The new count.
        replicas: u32,
    },
    /// Applies another command, and names the user who has given it in its events in the timeline.
    ByUser {
        /// The command, which must not name a user itself.
        command: Box<Command>,
        /// The user's name.
        user: String,
    },
}

impl Command {
    /// Attaches a cause for the timeline, if there is one and the `active` format level can store it.
    #[must_use]
    pub fn explained(self, cause: Option<String>, active: Level) -> Self {
        match cause {
            Some(cause) if active >= TIMELINE_LEVEL => {
                Self::Explained { command: Box::new(self), cause }
            }
            _ => self,
        }
    }

    /// Attaches the user for the timeline, if there is one and the `active` format level can store it.
    #[must_use]
    pub fn by_user(self, user: Option<String>, active: Level) -> Self {
        match user {
            Some(user) if active >= ATTRIBUTION_LEVEL => {
                Self::ByUser { command: Box::new(self), user }
            }
            _ => self,
        }
    }

    /// Returns the format level that must be active before this command is proposed. A nameserver that supports only a
    /// lower level would not understand the command, or would drop part of it.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Register(register) if !register.log_end.is_start() => Level(3),
            Self::Register(register) if !register.level.is_first() => Level(2),
            Self::Order(order) => order.level(),
            Self::Maintain { .. }
            | Self::Purge { .. }
            | Self::EndRestore { .. }
            | Self::NoteBackup { .. } => Level(2),
            Self::ChangeAccess(AccessChange::ServersTls(_) | AccessChange::Bring { .. })
            | Self::NoteSynced { .. }
            | Self::Distrust { .. } => Level(3),
            Self::ChangeAccess(_) => Level(2),
            // The state machine sets the `escaped` flag of a new table's indexes itself and ignores the value in the
            // command.
            Self::CreateTable { table, .. } if table.hidden.is_none() => table.declared_level(),
            Self::CreateTable { table, .. } => {
                Level(2).max(table.level()).max(table.options.level())
            }
            Self::CreateDegradedTable { table, .. } => {
                DEGRADED_CREATION_LEVEL.max(table.declared_level())
            }
            Self::SetTable { changes, .. } => changes.level(),
            Self::SetLocality { .. } | Self::SetQuota { .. } => Level(4),
            Self::SetTableDefaults { changes, .. }
                if changes.get(MIN_INSYNC).is_some_and(|value| value == MAJORITY) =>
            {
                REPLICA_COUNT_LEVEL
            }
            Self::SetTableDefaults { .. } => DEFAULTS_LEVEL,
            Self::Explained { command, .. } => TIMELINE_LEVEL.max(command.level()),
            Self::NoteNameservers { .. } | Self::NoteQuorumLoss { .. } => TIMELINE_LEVEL,
            Self::StartSplit { .. } | Self::SplitPartition(_) => SPLIT_LEVEL,
            Self::CompleteReplicas { .. } => REPLICA_COUNT_LEVEL,
            Self::ByUser { command, .. } => ATTRIBUTION_LEVEL.max(command.level()),
            Self::Replication(change) => change.level(),
            Self::ChangeInSync(change) if !change.silent.is_empty() => SILENT_MEMBERS_LEVEL,
            Self::ChangeInSync(change) if !change.eligibility.is_empty() => ELIGIBILITY_LEVEL,
            Self::ConfirmEligible { .. } | Self::ConfirmFenced { .. } => ELIGIBILITY_LEVEL,
            Self::SetConfig { key, .. } if key == DRILL => DRILL_LEVEL,
            Self::SetConfig { key, .. } if key == DEFAULT_MIN_INSYNC => Level(5),
            Self::SetConfig { key, .. } if key == AUTO_BALANCE => Level(3),
            // `SetLevel` is proposed only when every process supports the new level, and any such version understands
            // the command.
            Self::SetLevel { .. }
            | Self::Bootstrap { .. }
            | Self::TakeOver { .. }
            | Self::SetConfig { .. }
            | Self::CreateDatabase { .. }
            | Self::DropDatabase { .. }
            | Self::DropTable { .. }
            | Self::ConfirmDropped { .. }
            | Self::Register(_)
            | Self::Offline { .. }
            | Self::Online { .. }
            | Self::Elect(_)
            | Self::Switch { .. }
            | Self::EndSwitch { .. }
            | Self::ChangeInSync(_)
            | Self::Started { .. }
            | Self::StartOp { .. }
            | Self::RemoveReplica { .. }
            | Self::EndOp { .. }
            | Self::ConfirmRemoved { .. }
            | Self::ContinueJob { .. }
            | Self::EndJob { .. }
            | Self::UpdateOp { .. } => Level::FIRST,
        }
    }
}

/// A change to the access policy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AccessChange {
    /// Switches authentication or TLS on or off (`stela access`). `None` leaves a setting unchanged.
    Switch {
        /// Whether authentication is required.
        on: Option<bool>,
        /// Whether connections must be encrypted.
        tls: Option<bool>,
    },
    /// Creates a user.
    Create {
        /// The user name.
        name: String,
        /// The user's password hash, roles and tokens.
        user: User,
    },
    /// Changes a user.
    Change {
        /// The user name.
        name: String,
        /// The hash of the new password. An empty string removes the password, and `None` leaves it unchanged.
        password: Option<String>,
        /// The new roles by database. `None` revokes a role.
        roles: BTreeMap<String, Option<Role>>,
        /// The new tokens by name. `None` revokes a token.
        tokens: BTreeMap<String, Option<Token>>,
    },
    /// Removes a user.
    Remove {
        /// The user name.
        name: String,
    },
    /// Sets whether connections between servers must use TLS.
    ServersTls(bool),
    /// Imports the users of a backup into a cluster that has none.
    Bring {
        /// The users by name.
        users: BTreeMap<String, User>,
    },
}

/// The synced log position of one tablet incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SyncedLog {
    /// The tablet.
    pub tablet: TabletId,
    /// The incarnation.
    pub incarnation: Incarnation,
    /// Everything before this position is on disk.
    pub upto: Position,
}

/// An operation to be queued for a job or for maintenance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Work {
    /// The kind of operation.
    pub kind: OpKind,
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that the operation acts on.
    pub tablet: TabletId,
    /// The target tablet, if this kind of operation has one.
    pub to: Option<TabletId>,
}

/// Registers one incarnation of a tablet process (R14).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Register {
    /// The tablet's address.
    pub endpoint: String,
    /// The last incarnation known to be registered, those that have tried to register since, and finally the current
    /// one. Never empty.
    pub starts: Vec<Incarnation>,
    /// The UUID of the tablet's directory.
    pub dir_uuid: String,
    /// The boot id of the tablet's machine.
    pub boot_id: String,
    /// Whether the last shutdown was clean.
    pub clean: bool,
    /// The partitions with corruption that is not proven harmless (R30).
    #[serde(rename = "damaged")]
    pub corrupt: Vec<PartitionKey>,
    /// The highest table id for which the tablet has data on disk. New tables get higher ids (R37).
    #[serde(default)]
    pub highest: TableId,
    /// The highest format level that this incarnation supports. Set from level 2 on.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// The end of the tablet's log at its first start after its last registration. Set from level 3 on.
    #[serde(default, skip_serializing_if = "Position::is_start")]
    pub log_end: Position,
}

/// Elects a leader, which starts a new epoch (R13).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Elect {
    /// The partition.
    pub key: PartitionKey,
    /// The partition version on which the decision was based.
    pub expected: Version,
    /// The new leader.
    pub leader: TabletId,
    /// The incarnation of the new leader.
    pub incarnation: Incarnation,
    /// Whether the cluster decided this automatically. Automatic elections are rejected while `auto_failover` is off
    /// (R21).
    pub auto: bool,
    /// The leader that has surrendered (R12).
    pub surrendered: Option<TabletId>,
    /// Set if the new leader may lack acknowledged writes. The text records the known log end of every replica. Such an
    /// election is either an operator's decision (R16) or, with `auto`, the election of the longest log after all
    /// members lost their tails (R15).
    #[serde(default)]
    pub unclean: Option<String>,
}

impl Elect {
    /// Returns an automatic, clean election of the given replica.
    #[must_use]
    pub fn automatic(
        key: PartitionKey,
        expected: Version,
        (leader, incarnation): (TabletId, Incarnation),
    ) -> Self {
        Self { key, expected, leader, incarnation, auto: true, surrendered: None, unclean: None }
    }
}

/// Elects the surrendered leader of a partition again, and creates the partition's child in the same epoch (S3).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SplitPartition {
    /// The parent.
    pub key: PartitionKey,
    /// The version of the parent on which the decision was based.
    pub expected: Version,
    /// The child, and the last entry of the leader, which the proposer knows to be committed.
    pub point: SplitPoint,
    /// The number of partitions at the end of the table's split.
    pub target: u32,
    /// The job, or `None` if a standby follows its primary (S13).
    pub job: Option<JobId>,
}

/// A proposal for a new in-sync set (R7, R8).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeInSync {
    /// The partition.
    pub key: PartitionKey,
    /// The epoch of the proposing leader.
    pub epoch: Epoch,
    /// The partition version on which the proposal is based.
    pub expected: Version,
    /// The new set. The leader marks a member as untrusted if it has lost entries that it had acknowledged (R6). A
    /// member that is already untrusted stays untrusted, regardless of the proposal.
    pub in_sync: Vec<Member>,
    /// The proposing tablet.
    pub by: TabletId,
    /// The incarnation of the proposing tablet.
    pub by_incarnation: Incarnation,
    /// The change to the eligible replicas (R47, R48). Set from level 5 on.
    #[serde(default, skip_serializing_if = "EligibilityChange::is_empty")]
    pub eligibility: EligibilityChange,
    /// The removed members whose heartbeats the proposing nameserver has missed too (R20b). Set from level 6 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<TabletId>,
}
