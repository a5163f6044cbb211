//! Replaces a leader whose heartbeats are answered, but whose entries do not commit (O23).
//!
//! This happens if the leader's links drop large packets, or if its disk hangs while it reaches a bare majority. The
//! leader then marks its heartbeats as stalled, and every follower that could commit without it rejects them. If such
//! followers form a quorum, they elect another leader.
//!
//! **Invariant**: a follower that is itself the cause of the stall accepts the heartbeats. An election would not help
//! it, and could not even finish while its disk is too slow to store a vote.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::network::channels::Channels;
use crate::raft::node::RaftNode;
use crate::raft::types::AppendRequest;

/// A leader is stalled once it has had uncommitted entries for this long without committing any.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time since which a log has been waiting for its next commit. Clones share it.
#[derive(Clone, Default)]
pub(in crate::raft) struct CommitProgress(Arc<Mutex<Option<Instant>>>);

impl CommitProgress {
    /// Records that the log has an uncommitted entry.
    pub(in crate::raft) fn await_commit(&self) {
        self.0.lock().get_or_insert_with(Instant::now);
    }

    /// Records a commit or a change of the leader.
    pub(in crate::raft) fn reset(&self) {
        *self.0.lock() = None;
    }

    /// Returns how long the log has been waiting. The result is meaningful only on the leader.
    pub(in crate::raft) fn wait_time(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(in crate::raft) fn is_stalled(&self, channels: &Channels) -> bool {
        self.wait_time() >= channels.scale_timeout(STALL_TIMEOUT)
    }
}

impl RaftNode {
    /// Returns whether this follower could commit without the leader that has sent this heartbeat, because it has all
    /// committed entries and is not waiting for its own disk.
    pub(in crate::raft) fn could_commit_without(&self, heartbeat: &AppendRequest) -> bool {
        // A deposed leader must get a reply, from which it learns the later term.
        let is_from_leader = self.log().vote() == Some(heartbeat.vote);
        let matched = heartbeat.prev_log_id;
        let has_caught_up = matched.is_some() && matched >= heartbeat.leader_commit;
        is_from_leader && has_caught_up && self.log().is_synced()
    }
}
