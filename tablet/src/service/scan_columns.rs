//! Serves one batch of a [columnar scan](stela_engine::read::scan).

use std::time::Instant;

use prost::Message as _;
use stela_common::log::Log;
use stela_engine::format::ANCHOR_LEVEL;
use stela_engine::read::scan::{ScanView, is_lookup};
use stela_engine::read::view::KeyView;
use stela_engine::rows::error::{ReadFailure, ReadMemory};
use stela_proto::tablet::{self as pb, answer};
use stela_types::code::Refusal;
use stela_types::ids::Offset;

use super::read::{Read, ReplyMetadata, SessionRead, check_key, split_outcome};
use super::read_latency::ReadKind;
use super::requests::follower_bound;
use crate::node::Node;
use crate::node::workers::with_pause;
use crate::replica::LocalReplica;

impl Read for pb::ScanColumnsRequest {
    const KIND: ReadKind = ReadKind::ScanColumns;
    type Reply = pb::ScanColumnsReply;
    /// The view, and whether to pause afterwards, so that a scan of all keys leaves the cores to concurrent writes.
    type Found = (ScanView, bool);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn key(&self) -> Option<&[u8]> {
        let [key] = &self.keys[..] else { return None };
        Some(key)
    }

    fn is_large(&self) -> bool {
        !is_lookup(self)
    }

    fn is_long(&self) -> bool {
        !is_lookup(self)
    }

    fn extent(&self, replica: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        Some((replica.store.view_key(self.index, self.key()?, 0).ok()?, self.start, self.end))
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        if self.keys.is_empty() {
            replica.check_key_space(self.target())?;
        }
        let concurrent_writes =
            node.resources.recent_writes.are_expected(node.log.end(), Instant::now());

        // The view comes first, because it limits the number and the length of the keys.
        let view = replica.store.view_scan(self, concurrent_writes, node.time.now())?;
        let view = view.anchored_if(node.level() >= ANCHOR_LEVEL);
        for key in &self.keys {
            check_key(replica, self.target(), self.index, key)?;
        }
        Ok((view, concurrent_writes && self.keys.is_empty()))
    }

    fn returned_bytes(reply: &Self::Reply) -> usize {
        reply.encoded_len()
    }

    fn read(
        (view, pauses): Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(Self::Reply, usize), ReadFailure> {
        let read = || view.read(log, memory);
        if pauses { with_pause(read) } else { read() }
    }

    fn reply(outcome: Result<Self::Reply, Refusal>, metadata: ReplyMetadata) -> Self::Reply {
        let (reply, status) = split_outcome(outcome);
        pb::ScanColumnsReply { status, leader: metadata.leader, epoch: metadata.epoch.0, ..reply }
    }
}

impl SessionRead for pb::ScanColumnsRequest {
    fn answer(id: u64, reply: Self::Reply, message: &mut pb::SessionAnswer) {
        message.push(&pb::Answer { id, kind: Some(answer::Kind::ScanColumns(reply)) });
    }

    fn decoded_bytes(reply: &Self::Reply) -> usize {
        reply.encoded_len() + size_of_val(&reply.columns[..])
    }
}
