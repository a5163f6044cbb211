//! Keeps a slow sync of the Raft log from causing an election.
//!
//! openraft waits for each sync before it does anything else (O1). Meanwhile a leader sends no heartbeats, and a
//! follower's election timer expires before it reads the heartbeats that have arrived. If all disks are slow, the
//! resulting election cannot finish either, because each vote needs a sync. One bookkeeping entry would then stop all
//! leases.
//!
//! **Invariants**
//! * A member does not stand for election during a slow append, or right after it.
//! * During a slow append, the leader sends empty `AppendEntries` requests itself. They carry no log position, so they
//!   only reset the followers' election timers.
//! * The leader stops doing so if its disk hangs, or if the followers' disks are fast. They then elect a better leader.

use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::channels::Lane;
use super::codec;
use super::node::RaftNode;

/// An append that takes longer than this counts as a hung disk.
const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches the appends until the node stops. `is_appending` changes whenever an append starts or finishes.
pub(super) async fn run(
    node: Weak<RaftNode>,
    mut is_appending: watch::Receiver<bool>,
    interval: Duration,
) {
    let mut followers_are_faster = false;
    while is_appending.wait_for(|is_appending| *is_appending).await.is_ok() {
        // An append is slow if it outlasts a heartbeat interval.
        let started = Instant::now();
        let mut slow_entry = None;
        while timeout(interval, is_appending.changed()).await.is_err() {
            let Some(node) = node.upgrade() else { return };
            slow_entry = node.log().bounds().last;
            node.postpone_election(interval * 3);
            if !followers_are_faster && started.elapsed() < HUNG_DISK_TIMEOUT {
                tokio::spawn(async move { timeout(interval, node.send_heartbeats()).await });
            }
        }

        let Some(entry) = slow_entry else { continue };
        let Some(node) = node.upgrade() else { return };

        // The leader sends an entry after its own sync, so a prompt commit shows that the followers sync quickly.
        let mut applied = node.store().watch();
        let committed = timeout(interval, applied.wait_for(|applied| *applied >= entry.index));
        followers_are_faster = committed.await.is_ok() && node.leadership().borrow().here;
    }
}

impl RaftNode {
    /// Sends an empty `AppendEntries` request to every other member, if this nameserver is the leader.
    async fn send_heartbeats(&self) -> Option<()> {
        let member = self.member()?;
        let vote = self.log().vote()?;
        if !vote.committed || vote.leader_id.node_id != member.id {
            return None;
        }

        let heartbeat = &AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let level = self.store().read(|state| state.level);

        let membership = member.raft.metrics().borrow().membership_config.clone();
        let others = membership.nodes().filter(|(id, _)| **id != member.id);
        join_all(others.map(|(id, peer)| async move {
            let mut client =
                self.channels().client(&self.addresses().endpoint_of(peer), Lane::Control).ok()?;
            let from = self.sender_identity(member.id).to(*id, &peer.dir_uuid);
            client.append_entries(codec::append(from, heartbeat, level)).await.ok()
        }))
        .await;
        Some(())
    }
}
