//! Replaces a leader that cannot commit, although some followers still receive its heartbeats (O23).
//!
//! Such a leader reaches only a minority, or the replies are too late for its lease, or its entries do not commit
//! because its links drop large packets or its disk hangs. It marks its heartbeats as stalled. The followers answer
//! these without resetting their election timers, and elect another leader if they form a quorum.
//!
//! openraft could instead make the leader fall silent. But a silent leader cannot learn that its quorum was merely late,
//! so every delay of half a second would end in an election.
//!
//! **Invariants**
//! * An answer to a stalled heartbeat confirms the leader's term, which is all that a read needs (R17). It does not
//!   grant openraft's lease, so nothing may use lease reads.
//! * A follower that waits for its own disk resets its timer. It could not store a vote, and may be the cause of the stall.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::ms;
use tokio::time::Instant;

use crate::host::{self, Mistake};
use crate::raft::network::channels::Channels;
use crate::raft::node::RaftNode;
use crate::raft::types::AppendRequest;

/// A leader is stalled once proposals have waited this long for its lease, or entries for its next commit.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The times since which a leader's changes have been waiting.
#[derive(Default)]
pub(in crate::raft) struct CommitProgress {
    awaits_commit_since: Mutex<Option<Instant>>,
    awaits_lease_since: Mutex<Option<Instant>>,
}

impl CommitProgress {
    /// Records that the log has an uncommitted entry.
    pub(in crate::raft) fn await_commit(&self) {
        self.awaits_commit_since.lock().get_or_insert_with(Instant::now);
    }

    /// Records a commit or a change of the leader.
    pub(in crate::raft) fn reset(&self) {
        *self.awaits_commit_since.lock() = None;
    }

    /// Awaits the lease, without which a proposal does not even reach the log (O2).
    pub(in crate::raft) async fn await_lease(&self, lease: impl Future<Output = ()>) {
        *self.awaits_lease_since.lock() = Some(Instant::now());
        lease.await;
        *self.awaits_lease_since.lock() = None;
    }

    /// Returns how long a change has been waiting. The result is meaningful only on the leader.
    pub(in crate::raft) fn wait_time(&self) -> Duration {
        let starts = [*self.awaits_commit_since.lock(), *self.awaits_lease_since.lock()];
        starts.into_iter().flatten().min().map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(in crate::raft) fn is_stalled(&self, channels: &Channels) -> bool {
        self.wait_time() >= channels.scale_timeout(STALL_TIMEOUT)
            && !host::makes(Mistake::NoStallTimeout)
    }
}

impl RaftNode {
    /// Returns whether this leader must mark its heartbeats, because it has had no quorum for as long as its followers
    /// would wait for it.
    pub(in crate::raft) fn is_stalled(&self) -> bool {
        let timeout = ms(self.config().raft.shortest_election_timeout_ms());
        self.supports_pre_vote()
            && self.time_without_quorum().is_some_and(|time| time >= timeout)
            && !host::makes(Mistake::LeaderWithoutQuorum)
    }

    /// Returns whether this follower can acknowledge a stalled heartbeat without passing it to openraft.
    pub(in crate::raft) fn can_acknowledge(&self, heartbeat: &AppendRequest) -> bool {
        // The vote changes in memory before it is granted, so no later leader has been elected with it yet.
        let is_from_leader = self.log().vote() == Some(heartbeat.vote);
        let matches_log =
            heartbeat.prev_log_id.is_none_or(|id| self.log().id_at(id.index) == Some(id));
        heartbeat.entries.is_empty() && is_from_leader && matches_log && self.log().is_synced()
    }
}
