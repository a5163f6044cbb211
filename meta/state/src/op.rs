//! Operations: recorded changes to one partition, named as in OpenMLDB.
//!
//! An operation describes a desired state and the progress towards it. Its next step follows from the metadata and the
//! tablets' reports ([`crate::plan`]), never from having observed the previous step. A new controller therefore
//! continues where the last one stopped, and repeating a step is harmless.
//!
//! Invariants: a finished operation never changes. An open operation is in its partition's queue, and only the head of
//! the queue and recoveries can be running.

use serde::{Deserialize, Serialize};
use stela_types::ids::{JobId, OpId, PartitionKey, TabletId, Version};

/// The reason that is recorded with an operation that `cancelop` ended.
pub const CANCELED_BY_OPERATOR: &str = "by an operator";

/// The status of an operation, with OpenMLDB's names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpStatus {
    /// Queued.
    Inited,
    /// Running.
    Doing,
    /// Succeeded.
    Done,
    /// Failed.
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

    /// Returns the name shown by `showopstatus`.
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
    /// The entire cluster is backed up. This operation belongs to no partition.
    Backup,
    /// A partition has split. This operation is only recorded, and never queued.
    SplitPartition,
}

impl OpKind {
    /// Returns the name shown by `showopstatus`.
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
            Self::SplitPartition => "kSplitPartitionOP",
        }
    }

    /// Returns whether the operation copies a partition to a tablet. Only a few transfers run concurrently.
    #[must_use]
    pub fn is_transfer(self) -> bool {
        matches!(self, Self::AddReplica | Self::Migrate)
    }

    /// Returns whether the operation changes the leader.
    #[must_use]
    pub fn is_switch(self) -> bool {
        matches!(self, Self::ChangeLeader | Self::ReLoadTable)
    }

    /// Returns the task with which the operation starts.
    #[must_use]
    pub fn first_task(self) -> Task {
        match self {
            Self::ChangeLeader | Self::SplitPartition => Task::SelectLeader,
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
    /// Rows are read and sent to the partitions that own their keys in the new index.
    ExtractIndexData,
}

impl Task {
    /// Returns the name shown by `showopstatus`.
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
    /// The kind of operation.
    pub kind: OpKind,
    /// The database of the table. It is kept when the table is dropped.
    pub db: String,
    /// The table.
    pub name: String,
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that the operation acts on.
    pub tablet: TabletId,
    /// The status of the operation.
    pub status: OpStatus,
    /// Whether the cluster started the operation automatically (R21).
    pub auto: bool,
    /// The name of the current task or of the task that failed. Empty if there is none.
    #[serde(default)]
    pub task: String,
    /// The start time in Unix seconds, or 0 if the operation has not started.
    pub start: u64,
    /// The end time in Unix seconds, or 0 while the operation is open.
    pub end: u64,
    /// The Raft index of the last change.
    pub version: Version,
    /// The target tablet, which receives the new replica or becomes the leader.
    #[serde(default)]
    pub to: Option<TabletId>,
    /// The operation that started this one.
    #[serde(default)]
    pub parent: Option<OpId>,
    /// The job that started this operation.
    #[serde(default)]
    pub job: Option<JobId>,
    /// How many operations of this kind may run concurrently for the tablet. 0 means unlimited.
    #[serde(default)]
    pub limit: u32,
    /// Whether the former leader is held after the switch (`offlineendpoint`).
    #[serde(default)]
    pub hold: bool,
    /// The reason for the final status, for operators.
    #[serde(default)]
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the cluster started the operation to rebuild or rebalance replicas. Turning that feature off cancels it
    /// if it is still queued. Set from level 3 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintains: bool,
}

impl Op {
    /// Returns whether the operation is a step of a move that the cluster or a job planned.
    #[must_use]
    pub fn is_automatic_move(&self) -> bool {
        self.maintains || self.job.is_some()
    }

    /// Returns the tablet to which the operation copies the partition, if it is a transfer.
    #[must_use]
    pub fn copies_to(&self) -> Option<TabletId> {
        self.to.filter(|_| self.kind.is_transfer())
    }
}
