//! Finds the leader's read position of a partition, which covers every acknowledged write.

use std::sync::Arc;

use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_common::log::Log;
use stela_engine::rows::error::{ReadFailure, ReadMemory};
use stela_proto::tablet as pb;
use stela_shard::replica::ReadPosition;
use stela_types::code::Refusal;

use super::read::{Read, ReplyMetadata};
use super::read_latency::ReadKind;
use super::read_scheduling::serve_read;
use super::read_state::Reads;
use crate::node::Node;
use crate::replica::LocalReplica;

/// A request for the read position. It may refer to a dropped table.
struct ReadPositionRequest(pb::Target);

/// Returns the last visible offset, and the number of unclean elections so far.
pub(super) async fn leader_read_position(
    reads: Arc<Reads>,
    target: pb::Target,
) -> Result<ReadPosition, Refusal> {
    serve_read(&reads, &ReadPositionRequest(target), Millis::now(), &Account::default()).await
}

impl Read for ReadPositionRequest {
    const KIND: ReadKind = ReadKind::Changes;
    type Reply = Result<ReadPosition, Refusal>;
    type Found = ReadPosition;

    fn target(&self) -> pb::Target {
        self.0
    }

    fn find(&self, _: &Node, replica: &LocalReplica) -> Result<ReadPosition, Refusal> {
        Ok(replica.visible_position())
    }

    fn read(
        position: ReadPosition,
        _: &Log,
        _: &impl ReadMemory,
    ) -> Result<(Self::Reply, usize), ReadFailure> {
        Ok((Ok(position), 0))
    }

    fn reply(outcome: Result<Self::Reply, Refusal>, _: ReplyMetadata) -> Self::Reply {
        outcome.and_then(|reply| reply)
    }

    fn sees_dropped(&self) -> bool {
        true
    }
}
