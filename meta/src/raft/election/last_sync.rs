//! Keeps a nameserver with a slow disk from interrupting the election in which it has just voted (O17).
//!
//! openraft's election timer keeps running while openraft waits for the sync of a vote. If that sync takes longer than
//! the timeout, a candidate would start the next election before the replies to its first one arrive, and would reset
//! the timers of all voters each time. A slow voter would likewise grant the candidate's next pre-vote just as its vote
//! arrives. In both cases, no leader would ever be elected.
//!
//! **Invariant**: the delay follows only a slow sync, and ends within one election timeout. It therefore never delays the
//! failover from a leader that was established meanwhile.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::ms;
use tokio::time::Instant;

use crate::host::{self, Mistake};
use crate::raft::node::RaftNode;

/// After its own sync, a member waits for two more: the voters', and the one with which the winner starts to lead.
const AWAITED_SYNCS: u32 = 2;

/// The sync of the last vote.
#[derive(Default)]
pub(in crate::raft) struct LastSync(Mutex<Phase>);

#[derive(Default)]
enum Phase {
    #[default]
    NoVote,
    Running,
    Done {
        ended_at: Instant,
        duration: Duration,
    },
}

impl LastSync {
    /// Awaits the sync of a vote.
    pub(in crate::raft) async fn measure<T>(&self, sync: impl Future<Output = T>) -> T {
        let started_at = Instant::now();
        *self.0.lock() = Phase::Running;
        let outcome = sync.await;
        *self.0.lock() = Phase::Done { ended_at: Instant::now(), duration: started_at.elapsed() };
        outcome
    }
}

impl RaftNode {
    /// Returns whether this nameserver must neither start another election yet, nor grant a pre-vote for one.
    pub(in crate::raft) fn defers_elections(&self) -> bool {
        let election_timeout = ms(self.config().raft.longest_election_timeout_ms());
        match *self.log().last_sync().0.lock() {
            _ if host::makes(Mistake::NoVoteDelay) => false,
            Phase::NoVote => false,
            Phase::Running => true,
            Phase::Done { ended_at, duration } => {
                ended_at.elapsed() < election_timeout.min(duration * AWAITED_SYNCS)
            }
        }
    }
}
