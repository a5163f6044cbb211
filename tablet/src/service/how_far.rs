//! How far a partition can be read at its leader: everything that was acknowledged is up to there.

use std::sync::Arc;

use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_proto::tablet as pb;
use stela_shard::replica::ReadPosition;
use stela_types::code::Refusal;

use super::read::{self, About, Read};
use crate::node::Node;
use crate::read_latency::ReadKind;
use crate::replica::LocalReplica;
use crate::store::values::Damaged;

/// The request, which may be about a dropped table.
struct HowFar(pb::Target);

/// Returns the last readable entry, and the number of unclean elections until then.
pub(crate) async fn how_far(node: &Arc<Node>, target: pb::Target) -> Result<ReadPosition, Refusal> {
    read::served(node, &HowFar(target), Millis::now(), &Account::default()).await
}

impl Read for HowFar {
    const KIND: ReadKind = ReadKind::Changes;
    type Reply = Result<ReadPosition, Refusal>;
    type Found = ReadPosition;

    fn target(&self) -> pb::Target {
        self.0
    }

    fn find(&self, _: &Node, p: &LocalReplica) -> Result<ReadPosition, Refusal> {
        Ok(p.visible_position())
    }

    fn read(found: ReadPosition) -> Result<Self::Reply, Damaged> {
        Ok(Ok(found))
    }

    fn reply(outcome: Result<Self::Reply, Refusal>, _: About) -> Self::Reply {
        outcome.and_then(|reply| reply)
    }

    fn sees_dropped(&self) -> bool {
        true
    }
}
