//! Recorded operations: changes of one partition, under OpenMLDB's names.
//!
//! An operation is desired state, with its progress. Its next step follows from the state and from what tablets report
//! ([`crate::plan`]), never from having seen the last step. So the next controller continues where the last one
//! stopped, and a repeated step does no harm.
//!
//! Invariants: an operation that has ended never changes. An open one is in the queue of its partition, and only the
//! first of a queue has begun.

use serde::{Deserialize, Serialize};
use stela_types::ids::{JobId, OpId, PartitionKey, TabletId, Version};

/// The status of an operation, with OpenMLDB's names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpStatus {
    /// Queued.
    Inited,
    /// Running.
    Doing,
    /// It succeeded.
    Done,
    /// It failed.
    Failed,
    /// Stopped by an operator, or because `auto_failover` was turned off.
    Canceled,
}

impl OpStatus {
    /// Returns whether the operation has ended.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Canceled)
    }

    /// The name in `showopstatus`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Inited => "kInited",
            Self::Doing => "kDoing",
            Self::Done => "kDone",
            Self::Failed => "kFailed",
            Self::Canceled => "kCanceled",
        }
    }
}

/// The kind of an operation, with OpenMLDB's names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum OpKind {
    /// Another replica becomes the leader.
    ChangeLeader,
    /// A replica is held and leaves the in-sync set: its tablet is offline, or will be stopped.
    OfflineReplica,
    /// A replica returns to the in-sync set.
    ReAddReplica,
    /// A replica is recovered by an operator's command.
    RecoverTable,
    /// The leader makes a snapshot.
    MakeSnapshot,
    /// A replica is added.
    AddReplica,
    /// A replica is deleted.
    DelReplica,
    /// A replica moves to another tablet.
    Migrate,
    /// The only replica of a partition becomes the leader again.
    ReLoadTable,
    /// The only replica of a partition is held.
    UpdatePartitionStatus,
    /// The rows of a partition are added to a new index.
    AddIndex,
    /// A backup of the whole cluster; it belongs to no partition.
    Backup,
}

impl OpKind {
    /// The name in `showopstatus`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::ChangeLeader => "kChangeLeaderOP",
            Self::OfflineReplica => "kOfflineReplicaOP",
            Self::ReAddReplica => "kReAddReplicaOP",
            Self::RecoverTable => "kRecoverTableOP",
            Self::MakeSnapshot => "kMakeSnapshotOP",
            Self::AddReplica => "kAddReplicaOP",
            Self::DelReplica => "kDelReplicaOP",
            Self::Migrate => "kMigrateOP",
            Self::ReLoadTable => "kReLoadTableOP",
            Self::UpdatePartitionStatus => "kUpdatePartitionStatusOP",
            Self::AddIndex => "kAddIndexOP",
            Self::Backup => "kBackupOP",
        }
    }

    /// Returns whether it copies a partition to a tablet. Only a few of these run at a time.
    #[must_use]
    pub fn is_transfer(self) -> bool {
        matches!(self, Self::AddReplica | Self::Migrate)
    }

    /// Returns whether it changes the leader.
    #[must_use]
    pub fn is_switch(self) -> bool {
        matches!(self, Self::ChangeLeader | Self::ReLoadTable)
    }

    /// Its first task.
    #[must_use]
    pub fn first_task(self) -> Task {
        match self {
            Self::ChangeLeader => Task::SelectLeader,
            Self::OfflineReplica | Self::DelReplica => Task::DelReplica,
            Self::ReAddReplica | Self::ReLoadTable => Task::LoadTable,
            Self::RecoverTable => Task::RecoverTable,
            Self::MakeSnapshot | Self::Backup => Task::MakeSnapshot,
            Self::AddReplica | Self::Migrate => Task::AddTableInfo,
            Self::UpdatePartitionStatus => Task::UpdatePartitionStatus,
            Self::AddIndex => Task::ExtractIndexData,
        }
    }
}

/// A task of an operation, with OpenMLDB's names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Task {
    /// The replica is recorded.
    AddTableInfo,
    /// The leader sends its snapshot.
    SendSnapshot,
    /// The replica loads its data.
    LoadTable,
    /// The replica catches up with the leader's log.
    CheckBinlogSyncProgress,
    /// A replica leaves the in-sync set.
    DelReplica,
    /// The data of a replica is deleted.
    DropTable,
    /// A new leader is elected, after the old one was drained.
    SelectLeader,
    /// The way to recover a replica is selected.
    RecoverTable,
    /// A snapshot is made.
    MakeSnapshot,
    /// A replica is held or released.
    UpdatePartitionStatus,
    /// Rows are read and sent to the partitions where the index has them.
    ExtractIndexData,
}

impl Task {
    /// The name in `showopstatus`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::AddTableInfo => "kAddTableInfo",
            Self::SendSnapshot => "kSendSnapshot",
            Self::LoadTable => "kLoadTable",
            Self::CheckBinlogSyncProgress => "kCheckBinlogSyncProgress",
            Self::DelReplica => "kDelReplica",
            Self::DropTable => "kDropTable",
            Self::SelectLeader => "kSelectLeader",
            Self::RecoverTable => "kRecoverTable",
            Self::MakeSnapshot => "kMakeSnapshot",
            Self::UpdatePartitionStatus => "kUpdatePartitionStatus",
            Self::ExtractIndexData => "kExtractIndexData",
        }
    }
}

/// A recorded operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Op {
    /// Its kind.
    pub kind: OpKind,
    /// The database of the table. It is kept when the table is dropped.
    pub db: String,
    /// The table.
    pub name: String,
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that it is about.
    pub tablet: TabletId,
    /// Its status.
    pub status: OpStatus,
    /// The cluster started it by itself (R21).
    pub auto: bool,
    /// The name of the current task, or of the task that failed. Empty: none.
    #[serde(default)]
    pub task: String,
    /// When it began, in seconds of wall time; 0: it has not begun.
    pub start: u64,
    /// When it ended, in seconds of wall time; 0: it is open.
    pub end: u64,
    /// The index of its last change.
    pub version: Version,
    /// The other tablet: the place of the new replica, or the next leader.
    #[serde(default)]
    pub to: Option<TabletId>,
    /// The operation that started it.
    #[serde(default)]
    pub parent: Option<OpId>,
    /// The job that started it.
    #[serde(default)]
    pub job: Option<JobId>,
    /// How many operations of its kind may run for its tablet at a time; 0: any number.
    #[serde(default)]
    pub limit: u32,
    /// The former leader is held after the change (`offlineendpoint`).
    #[serde(default)]
    pub hold: bool,
    /// The reason for its final status, for operators.
    #[serde(default)]
    pub why: String,
    /// The cluster began it to rebuild replicas or to spread them. It ends when that is turned off. From level 3 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintains: bool,
}

impl Op {
    /// The tablet to which it copies the partition while it runs.
    #[must_use]
    pub fn copies_to(&self) -> Option<TabletId> {
        self.to.filter(|_| self.kind.is_transfer())
    }
}
