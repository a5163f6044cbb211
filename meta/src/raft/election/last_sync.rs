//! Keeps a nameserver with a slow disk from interrupting an election or a leader that is waiting for this disk (O17).
//!
//! openraft's election timer keeps running during a sync. If the sync of a vote takes longer than the timeout, a
//! candidate would start the next election before the replies to its first one arrive, and a voter would grant the next
//! pre-vote just as its vote arrives. A follower also answers heartbeats only after the sync of its entries, and the
//! leader sends no further heartbeat until then. The follower would take that silence for the leader's failure.
//!
//! **Invariant**: the delay ends within one election timeout after the sync, and is negligible with a fast disk.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::ms;
use tokio::time::Instant;

use crate::host::{self, Mistake};
use crate::raft::node::RaftNode;

/// After its own sync, a member waits for two more: the voters', and the one with which the winner starts to lead.
const AWAITED_SYNCS: u32 = 2;

/// The end and the duration of the last sync of a vote or of entries.
#[derive(Default)]
pub(in crate::raft) struct LastSync(Mutex<Option<(Instant, Duration)>>);

impl LastSync {
    /// Awaits a sync, and records it.
    pub(in crate::raft) async fn measure<T>(&self, sync: impl Future<Output = T>) -> T {
        let started_at = Instant::now();
        let outcome = sync.await;
        *self.0.lock() = Some((Instant::now(), started_at.elapsed()));
        outcome
    }
}

impl RaftNode {
    /// Returns whether this nameserver must neither start an election yet, nor grant a pre-vote for one.
    pub(in crate::raft) fn defers_elections(&self) -> bool {
        let election_timeout = ms(self.config().raft.longest_election_timeout_ms());
        let last_sync = *self.log().last_sync().0.lock();
        let has_just_synced = last_sync.is_some_and(|(ended_at, duration)| {
            ended_at.elapsed() < election_timeout.min(duration * AWAITED_SYNCS)
        });
        (has_just_synced || !self.log().is_synced()) && !host::makes(Mistake::NoVoteDelay)
    }
}
