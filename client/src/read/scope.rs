//! Chooses the partition for each attempt of a read, and the replicas that may serve it after a split.

use stela_proto::tablet::{self as pb, call};
use stela_types::code::{Code, Refusal};
use stela_types::split::{KeySpace, Partitioning};

use super::ReadFrom;
use crate::table::destination::{Destination, KeySpaceState};

/// The rows that a read covers.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The rows of one key, which the read follows to its partition.
    Key(&'a [u8]),
    /// Rows of one partition. The read fails with `PartitionSplit` if the routes show that it has split.
    KeySpace(KeySpace),
    /// The log of a partition, which its splits do not change.
    Log(u32),
}

impl<'a> Scope<'a> {
    /// Returns the partition and the key that select among equally good replicas.
    pub(super) fn affinity(self) -> (u32, &'a [u8]) {
        match self {
            Self::Key(key) => (0, key),
            Self::KeySpace(key_space) => (key_space.pid.0, &[]),
            Self::Log(pid) => (pid, &[]),
        }
    }

    /// Returns the partition of the next attempt, or `None` if the routes lack the split that has created it.
    pub(super) fn destination(
        self,
        partitioning: Partitioning,
    ) -> Result<Option<Destination>, Refusal> {
        match self {
            Self::Key(key) => Ok(Some(Destination::of_key(partitioning, key))),
            Self::Log(pid) => {
                Ok((pid < partitioning.count()).then_some(Destination { pid, partitioning }))
            }
            Self::KeySpace(key_space) => match KeySpaceState::of(key_space, partitioning) {
                KeySpaceState::Current => {
                    Ok(Some(Destination { pid: key_space.pid.0, partitioning }))
                }
                KeySpaceState::Split => Err(Code::PartitionSplit.into()),
                KeySpaceState::Unknown => Ok(None),
            },
        }
    }
}

impl ReadFrom {
    /// Returns whether a split may have separated the write of the token from the rows that are read. Its offset then
    /// means nothing to the replicas, and only their leader is certain to have all earlier writes.
    pub(super) fn has_foreign_token(self, destination: Destination) -> bool {
        let Self::After(token) = self else { return false };
        let initial = destination.partitioning.initial();
        token.pid != destination.pid && token.pid % initial == destination.pid % initial
    }
}

/// Changes a read so that only the leader serves it.
pub(super) fn restrict_to_leader(call: &mut call::Kind) {
    let from = match call {
        call::Kind::Get(request) => &mut request.from,
        call::Kind::Scan(request) => &mut request.from,
        call::Kind::Count(request) => &mut request.from,
        call::Kind::Aggregate(request) => &mut request.from,
        call::Kind::ScanColumns(request) => &mut request.from,
        _ => return,
    };
    *from = pb::ReadFrom::Leader.into();
}
