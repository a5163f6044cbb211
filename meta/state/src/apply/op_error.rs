//! The reasons why an operation fails.
//!
//! The messages are stored in the replicated state. Every version must produce the same text, or the checksums of the
//! nameservers' states differ during an upgrade.

use stela_types::code::{Code, Refusal};

/// A precondition of an operation that does not hold.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpError {
    #[error("{}", .0.text)]
    Rejected(Refusal),
    #[error("{}", .0.failure_reason())]
    IneligibleCandidate(Ineligible),
    #[error("{endpoint} holds no replica")]
    NoReplicaAt { endpoint: String },
    #[error("src_endpoint has no replica")]
    NoSourceReplica,
    #[error("cannot migrate leader")]
    MigratesLeader,
    #[error("a former replica is still being dropped there")]
    RemovalPending,
    #[error("a replica is there already")]
    ReplicaExists,
    #[error("no replica is there")]
    NoReplica,
    #[error("can not del leader")]
    RemovesLeader,
    #[error("the partition has no leader")]
    NoLeader,
    #[error("the table wants {min_insync} replicas in sync: min_insync")]
    BelowMinInSync { min_insync: usize },
    #[error("the table needs replicas in {zones} zones: lower min_insync_zones first")]
    BelowMinZones { zones: usize },
}

impl From<Code> for OpError {
    fn from(code: Code) -> Self {
        Self::Rejected(Refusal::new(code, code.text()))
    }
}

/// The reason why a tablet cannot become the leader in a planned switch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ineligible {
    NoReplica,
    Held,
    Offline,
}

impl Ineligible {
    /// Returns the error with which a command is rejected.
    pub(super) fn refusal(self) -> Refusal {
        match self {
            Self::NoReplica => Code::PidNotFound.into(),
            Self::Held => Refusal::new(Code::InvalidParameter, "candidate is held"),
            Self::Offline => Code::TabletNotHealthy.into(),
        }
    }

    /// Returns the reason that is stored in a failed operation.
    pub(super) fn failure_reason(self) -> &'static str {
        match self {
            Self::NoReplica => "the candidate has no replica",
            Self::Held => "the candidate is held",
            Self::Offline => "the candidate is offline",
        }
    }
}
