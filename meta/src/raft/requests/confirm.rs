//! Confirms this nameserver's leadership, for leases and linearizable reads (R17).

use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ReadPolicy};
use stela_common::clock::ms;
use tokio::time::timeout;

use crate::raft::error::{NotLeading, REQUEST_TIMEOUT};
use crate::raft::node::RaftNode;
use crate::raft::types::Raft;

impl RaftNode {
    /// Confirms this nameserver's leadership with heartbeats that are sent after the call. Returns a locally applied
    /// index that covers everything acknowledged before the call. Concurrent calls share the heartbeats.
    ///
    /// # Errors
    /// Fails if this nameserver is not the leader, or no quorum responds before the followers would start an election.
    pub async fn confirm(&self) -> Result<u64, NotLeading> {
        let member = self.member().filter(|_| !self.has_state_mismatch());
        let Some(member) = member else { return Err(NotLeading { hint: None }) };

        let confirmed = timeout(REQUEST_TIMEOUT, self.apply_read_index(&member.raft)).await;
        confirmed.unwrap_or(Err(NotLeading { hint: None }))?;
        Ok(self.store().applied())
    }

    /// Obtains a read index from a quorum, and waits until it is applied.
    async fn apply_read_index(&self, raft: &Raft) -> Result<(), NotLeading> {
        let quorum_timeout = ms(self.config().raft.longest_election_timeout_ms());
        let options =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(quorum_timeout);

        match raft.get_read_linearizer(options).await {
            Ok(read) => {
                read.await_ready(raft).await.map(drop).map_err(|_| NotLeading { hint: None })
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(NotLeading { hint: to.leader_node.map(|peer| peer.endpoint) })
            }
            Err(_) => Err(NotLeading { hint: None }),
        }
    }
}
