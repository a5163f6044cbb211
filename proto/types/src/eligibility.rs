//! Eligible replicas, which have left the in-sync set but may still lead, because nothing has been committed without
//! them (R46). Kafka calls them eligible leader replicas.

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;

use crate::ids::{Epoch, Offset, TabletId};
use crate::level::Level;

/// The format level from which replicas stay eligible.
pub const ELIGIBILITY_LEVEL: Level = Level(5);

/// Identifies a log entry. Two logs that contain the same entry are identical up to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EntryId {
    /// The epoch in which the entry was written.
    pub epoch: Epoch,
    /// The offset of the entry. 0 stands for the start of the log.
    pub offset: Offset,
}

/// The meta group's decisions about the eligible replicas of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Eligibility {
    /// The eligible replicas. The commit offset does not advance while there are any (R47).
    pub replicas: Vec<TabletId>,
    /// The entry after which nothing is committed (R48). It is absent unless a replica is eligible.
    pub commit_limit: Option<EntryId>,
    /// Whether the leader must not serve yet, because a predecessor may still be serving reads (R50).
    pub awaits_fencing: bool,
}

/// The part of a leader's proposal that concerns eligibility.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EligibilityChange {
    /// The replicas that lose their eligibility, or leave the in-sync set without it.
    pub revoked: Vec<TabletId>,
    /// The new commit limit, or `None` to keep the current one.
    pub commit_limit: Option<EntryId>,
}

impl Eligibility {
    /// Returns whether nothing is recorded, as in a partition whose replicas are all in sync.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl EligibilityChange {
    /// Returns whether the change has no effect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<EntryId> for pb::EntryId {
    fn from(entry: EntryId) -> Self {
        Self { epoch: entry.epoch.0, offset: entry.offset.0 }
    }
}

impl From<pb::EntryId> for EntryId {
    fn from(entry: pb::EntryId) -> Self {
        Self { epoch: Epoch(entry.epoch), offset: Offset(entry.offset) }
    }
}
