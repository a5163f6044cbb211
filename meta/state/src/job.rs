//! Jobs: work on many partitions that an operator starts with one command and the leading nameserver executes.
//!
//! Invariants: a job describes a desired state, and its next step follows from the metadata ([`crate::plan`]). It
//! therefore continues under the next controller, and interrupting the operator's CLI leaves nothing half-done. A job
//! acts only through operations and never changes the `auto_failover` setting. At most one job is open at a time,
//! except that `recoverdata` may run beside another one (R22b), and that each table may have its own split.

use serde::{Deserialize, Serialize};
use stela_types::ids::{PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;

use crate::op::OpStatus;

/// The format level from which a tablet that restarts after a `pre-upgrade` rejoins although `auto_failover` is off.
pub(crate) const PLANNED_RESTART_LEVEL: Level = Level(6);

/// The purpose of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JobKind {
    /// Recovers every replica on a healthy tablet and gives every partition a leader.
    RecoverData,
    /// Balances replicas and leaders across all tablets.
    ScaleOut,
    /// Moves all replicas off the given tablets.
    ScaleIn,
    /// Moves all leaders off a tablet.
    PreUpgrade,
    /// Moves back the leaders that a `pre-upgrade` moved.
    PostUpgrade,
    /// Multiplies the partitions of a table.
    Split,
}

impl JobKind {
    /// Returns the name that commands use for this kind.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::RecoverData => "recoverdata",
            Self::ScaleOut => "scaleout",
            Self::ScaleIn => "scalein",
            Self::PreUpgrade => "pre-upgrade",
            Self::PostUpgrade => "post-upgrade",
            Self::Split => "split",
        }
    }

    /// Returns the kind with the given name, unless it is `split`, which has its own request.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [Self::RecoverData, Self::ScaleOut, Self::ScaleIn, Self::PreUpgrade, Self::PostUpgrade]
            .into_iter()
            .find(|kind| kind.word() == word)
    }
}

/// A leader that a `pre-upgrade` moves away, so that the `post-upgrade` can move it back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MovedLeader {
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that received a temporary extra replica.
    #[serde(default)]
    pub extra: Option<TabletId>,
}

/// The table and the goal of a `split` job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SplitJob {
    /// The table.
    pub tid: TableId,
    /// The database of the table. It is kept when the table is dropped.
    pub db: String,
    /// The name of the table.
    pub name: String,
    /// The number of partitions at the start of the job.
    pub start_count: u32,
    /// The number of partitions at the end of the job.
    pub target: u32,
    /// The value of `split_size_mb` that has started the job automatically, or 0.
    pub size_limit_mb: u32,
    /// When the job started or last split a partition, in Unix seconds.
    pub progress_time: u64,
}

/// A job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Job {
    /// The kind of job.
    pub kind: JobKind,
    /// The tablets that the job acts on. Empty for `recoverdata` and `scaleout`.
    pub tablets: Vec<TabletId>,
    /// Whether a `pre-upgrade` leaves the leaders of single-replica partitions in place.
    #[serde(default)]
    pub allow_single_replica: bool,
    /// The status of the job.
    pub status: OpStatus,
    /// The leaders that a `pre-upgrade` moved away.
    #[serde(default)]
    pub moved: Vec<MovedLeader>,
    /// The number of operations that succeeded.
    #[serde(default)]
    pub done: u32,
    /// The number of operations that failed. They are retried, up to a limit.
    #[serde(default)]
    pub failed: u32,
    /// The start time in Unix seconds.
    pub start: u64,
    /// The end time in Unix seconds, or 0 while the job is open.
    #[serde(default)]
    pub end: u64,
    /// The reason for the final status, for operators.
    #[serde(default)]
    #[serde(rename = "why")]
    pub reason: String,
    /// The Raft index of the last change.
    pub version: Version,
    /// The parameters of a `split`. Set from level 5 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitJob>,
}

impl Job {
    /// Returns whether the job is open and keeps other jobs from starting. A split runs beside any other job.
    pub(crate) fn is_exclusive(&self) -> bool {
        !self.status.is_final() && self.kind != JobKind::Split
    }
}
