//! Keeps a nameserver with a slow disk from interrupting the election in which it has just voted (O17).
//!
//! openraft's election timer keeps running while openraft waits for the sync of a vote. If that sync takes longer than
//! the timeout, a candidate would start the next election before the replies to its first one arrive, and would reset
//! the timers of all voters each time. No leader would ever be elected.
//!
//! **Invariant**: the delay follows only a slow sync, and ends within one election timeout. It therefore never delays the
//! failover from a leader that was established meanwhile.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// After its own sync, a member waits for two more: the voters', and the one with which the winner starts to lead.
const AWAITED_SYNCS: u32 = 2;

/// The sync of the last vote.
#[derive(Default)]
pub(in crate::raft) struct VoteSync(Mutex<Phase>);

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

impl VoteSync {
    /// Awaits the sync of a vote.
    pub(in crate::raft) async fn measure<T>(&self, sync: impl Future<Output = T>) -> T {
        let started_at = Instant::now();
        *self.0.lock() = Phase::Running;
        let outcome = sync.await;
        *self.0.lock() = Phase::Done { ended_at: Instant::now(), duration: started_at.elapsed() };
        outcome
    }

    /// Returns whether this nameserver must not start an election yet.
    pub(super) fn delays_election(&self, election_timeout: Duration) -> bool {
        match *self.0.lock() {
            Phase::NoVote => false,
            Phase::Running => true,
            Phase::Done { ended_at, duration } => {
                ended_at.elapsed() < election_timeout.min(duration * AWAITED_SYNCS)
            }
        }
    }
}
