//! Decides whether this nameserver is part of a quorum, and whether the quorum can rely on it.
//!
//! **Invariant**: a leader has a quorum only while it can commit. Answered heartbeats alone do not show that.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use stela_doctor::readiness::{DISK_HANGS, LAGS};
use tokio::time::timeout;

use super::membership::quorum_silence;
use super::node::RaftNode;

/// A leader that has had no quorum for this long is reported as cut off.
pub(super) const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);
/// A leader that has had no quorum acknowledgement for this long may have lost its majority.
const QUORUM_ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of the read with which a readiness check proves that this nameserver has caught up. On a follower, it
/// takes up to seven round trips.
const READINESS_TIMEOUT: Duration = Duration::from_secs(3);

impl RaftNode {
    /// Checks that this nameserver has stored every committed entry, and can store more.
    ///
    /// # Errors
    /// Returns the reason why the group cannot rely on this nameserver yet.
    pub async fn check_ready(&self) -> Result<(), &'static str> {
        let check_timeout = self.channels().scale_timeout(READINESS_TIMEOUT);
        let caught_up = async {
            self.has_majority()
                && matches!(timeout(check_timeout, self.linearizable()).await, Ok(Ok(_)))
        };
        let disk_answer = timeout(check_timeout, self.disk_probe.wait_for_answer());
        let (has_caught_up, disk_answer) = tokio::join!(caught_up, disk_answer);

        if disk_answer.is_err() {
            return Err(DISK_HANGS);
        }
        if !has_caught_up {
            return Err(LAGS);
        }
        if !matches!(timeout(check_timeout, self.log().synced()).await, Ok(Ok(()))) {
            return Err(DISK_HANGS);
        }
        if self.replaces_voter() {
            return Err("it has not taken over the vote of its previous directory yet");
        }
        Ok(())
    }

    /// Returns whether an earlier directory at this address is still a voter in the committed membership (O13).
    fn replaces_voter(&self) -> bool {
        let membership = self.store().membership();
        let mut voters = membership.voter_ids().filter_map(|id| membership.get_node(&id));
        voters.any(|peer| {
            peer.dir_uuid != self.dir_uuid()
                && self.addresses().endpoint_of(peer) == self.endpoint()
        })
    }

    /// Returns whether this nameserver is the leader but has had no quorum for several seconds.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.time_without_quorum().is_some_and(|time| time >= CUT_OFF_TIMEOUT)
    }

    /// Returns whether this nameserver follows a leader, or leads a quorum. With the default timing, it returns `false`
    /// within a second after the heartbeats have stopped.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        match self.time_without_quorum() {
            Some(time) => time < QUORUM_ACK_TIMEOUT,
            None => self.leadership().borrow().leader.is_some(),
        }
    }

    /// Returns the address to which callers should turn, or an empty string if they must search for the leader. A leader
    /// without a quorum does not name itself, because a tablet would never try another nameserver.
    #[must_use]
    pub fn leader_hint(&self) -> String {
        let leader = self.leadership().borrow().leader.clone();
        leader.filter(|_| self.has_majority()).unwrap_or_default()
    }

    /// Returns the time since a quorum last acknowledged this leader or, if its entries are stalled, since it last
    /// committed one. Returns `None` if this nameserver is not the leader.
    pub(super) fn time_without_quorum(&self) -> Option<Duration> {
        let metrics = self.member()?.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() {
            return None;
        }

        // A leader that was never acknowledged has been waiting for its first entry since it was elected.
        let progress = self.log().commit_progress();
        let silence = quorum_silence(&metrics).unwrap_or_else(|| progress.wait_time());
        if progress.is_stalled(self.channels()) {
            return Some(silence.max(progress.wait_time()));
        }
        Some(silence)
    }
}
