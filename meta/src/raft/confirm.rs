//! Confirms this nameserver's leadership, for leases and linearizable reads (R17).
//!
//! openraft processes one event at a time and waits for each log sync, so its leadership check queues behind every
//! entry, on the leader and on the followers. The leader therefore first asks the voters directly for their current
//! vote, which needs no disk access. A member updates its vote in memory before granting it, so if a majority reports
//! this leader's term, no other leader can have been elected before then. If this fast path fails, openraft's check is
//! used.

use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::error::{CheckIsLeaderError, RaftError};
use stela_proto::raft as pb;
use tokio::time::timeout;

use super::channels::Lane;
use super::codec;
use super::error::{NotLeading, REQUEST_TIMEOUT};
use super::node::RaftNode;
use super::types::{Peer, Raft, Vote};

/// Runs one confirmation round. Returns a read index: the local state is applied up to it, and it covers everything
/// committed before the call.
pub(super) async fn round(node: Weak<RaftNode>, raft: Raft) -> Result<u64, NotLeading> {
    if let Some(node) = node.upgrade() {
        let deadline = Duration::from_millis(node.config().raft.deadline_ms());
        if let Ok(Some(index)) = timeout(deadline, node.confirm_by_votes(&raft)).await {
            return Ok(index);
        }
    }

    // Retry once if no quorum responded within openraft's short deadline (O2).
    for _ in 0..2 {
        match timeout(REQUEST_TIMEOUT, raft.ensure_linearizable()).await {
            Ok(Ok(id)) => return Ok(id.map_or(0, |id| id.index)),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) => {}
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to)))) => {
                return Err(NotLeading { hint: to.leader_node.map(|peer| peer.endpoint) });
            }
            Ok(Err(RaftError::Fatal(_))) | Err(_) => break,
        }
    }
    Err(NotLeading { hint: None })
}

impl RaftNode {
    /// Confirms leadership by polling the voters. Returns `None` if the result is inconclusive: the leader has
    /// committed nothing in its term yet, the membership is changing, or too few voters agree. Nameservers of version
    /// 0.3 and earlier do not support the request.
    async fn confirm_by_votes(&self, raft: &Raft) -> Option<u64> {
        let id = self.member()?.id;
        let vote = self.log().vote()?;
        let committed = self.log().committed()?;
        let (leads, stored) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow();
            (
                metrics.state.is_leader() && metrics.running_state.is_ok(),
                metrics.membership_config.clone(),
            )
        };

        // The commit index is a valid read index only once this leader has committed an entry of its own term.
        let [voters] = &stored.membership().get_joint_config()[..] else { return None };
        let is_elected = leads && vote.committed && vote.leader_id.node_id == id;
        let has_committed_in_term = committed.leader_id == vote.leader_id;
        let is_membership_committed = *stored.log_id() <= Some(committed);
        let is_settled =
            is_elected && has_committed_in_term && is_membership_committed && voters.contains(&id);
        if !is_settled {
            return None;
        }

        // This nameserver's own vote completes the majority.
        let others = stored.nodes().filter(|(other, _)| **other != id && voters.contains(other));
        let mut answers: FuturesUnordered<_> =
            others.map(|(other, peer)| self.fetch_current_vote(id, *other, peer)).collect();
        let mut missing = voters.len() / 2;
        while missing > 0 {
            let peer_vote = answers.next().await?;
            if peer_vote.is_some_and(|peer_vote| peer_vote.leader_id == vote.leader_id) {
                missing -= 1;
            }
        }

        // The answers prove nothing if the local vote or the membership has changed in the meantime.
        let is_unchanged =
            self.log().vote() == Some(vote) && raft.metrics().borrow().membership_config == stored;
        if !is_unchanged {
            return None;
        }

        self.store().watch().wait_for(|applied| *applied >= committed.index).await.ok()?;
        Some(committed.index)
    }

    async fn fetch_current_vote(&self, id: u64, other: u64, peer: &Peer) -> Option<Vote> {
        let mut client =
            self.channels().client(&self.addresses().endpoint_of(peer), Lane::Control).ok()?;
        let from = Some(self.sender_identity(id).to(other, &peer.dir_uuid));
        let reply = client.current_vote(pb::CurrentVoteRequest { from }).await.ok()?;
        reply.get_ref().vote.as_ref().map(codec::decode_vote)
    }
}
