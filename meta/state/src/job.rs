//! Jobs: work over many partitions that an operator starts with one command and the leading nameserver carries out.
//!
//! Invariants: a job is desired state, and its next step follows from the state ([`crate::plan`]). So it continues
//! under the next controller, and an operator's program that is interrupted leaves nothing half-done. A job acts
//! through operations only, and never changes the `auto_failover` setting. At most one job is open at a time.

use serde::{Deserialize, Serialize};
use stela_types::ids::{PartitionKey, TabletId, Version};

use crate::op::OpStatus;

/// The purpose of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JobKind {
    /// Every replica on a healthy tablet is recovered, and every partition gets a leader.
    RecoverData,
    /// Replicas and leaders are spread over all tablets.
    ScaleOut,
    /// Tablets are emptied.
    ScaleIn,
    /// All leaders move away from a tablet.
    PreUpgrade,
    /// The leaders that a `pre-upgrade` moved away move back.
    PostUpgrade,
}

impl JobKind {
    /// Its name in commands.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::RecoverData => "recoverdata",
            Self::ScaleOut => "scaleout",
            Self::ScaleIn => "scalein",
            Self::PreUpgrade => "pre-upgrade",
            Self::PostUpgrade => "post-upgrade",
        }
    }

    /// The kind with that name.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [Self::RecoverData, Self::ScaleOut, Self::ScaleIn, Self::PreUpgrade, Self::PostUpgrade]
            .into_iter()
            .find(|kind| kind.word() == word)
    }
}

/// A leader that a `pre-upgrade` moves away, so that the `post-upgrade` can move it back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Moved {
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that got an additional replica for this time.
    #[serde(default)]
    pub extra: Option<TabletId>,
}

/// A job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Job {
    /// Its purpose.
    pub kind: JobKind,
    /// The tablets that it is about. Empty for `recoverdata` and `scaleout`.
    pub tablets: Vec<TabletId>,
    /// A `pre-upgrade` leaves the leaders of partitions with one replica where they are.
    #[serde(default)]
    pub allow_single_replica: bool,
    /// Its status.
    pub status: OpStatus,
    /// The leaders that a `pre-upgrade` moved away.
    #[serde(default)]
    pub moved: Vec<Moved>,
    /// The number of its operations that succeeded.
    #[serde(default)]
    pub done: u32,
    /// The number of its operations that failed. They are repeated, up to a limit.
    #[serde(default)]
    pub failed: u32,
    /// When it began, in seconds of wall time.
    pub start: u64,
    /// When it ended, in seconds of wall time; 0: it is open.
    #[serde(default)]
    pub end: u64,
    /// The reason for its final status, for operators.
    #[serde(default)]
    pub why: String,
    /// The index of its last change.
    pub version: Version,
}
