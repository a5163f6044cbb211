//! The metrics and quorum status of the Raft group.

use openraft::ServerState;
use stela_common::fs;
use stela_common::guard::Guard;
use stela_common::metrics::MetricsText;

use super::node::RaftNode;

/// A leader that has had no quorum acknowledgement for this long is reported as cut off.
const CUT_OFF_TIMEOUT_MS: u64 = 5000;
/// A leader that has had no quorum acknowledgement for this long may have lost its majority.
const QUORUM_ACK_TIMEOUT_MS: u64 = 1000;

impl RaftNode {
    /// Returns the authentication and authorization layer of this nameserver.
    #[must_use]
    pub fn guard(&self) -> &Guard {
        &self.config().guard
    }

    /// Returns whether this nameserver is the leader but has had no quorum acknowledgement for several seconds.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let metrics = member.raft.metrics();
        let now = metrics.borrow();
        now.state == ServerState::Leader
            && now.millis_since_quorum_ack.is_some_and(|silent| silent >= CUT_OFF_TIMEOUT_MS)
    }

    /// Returns whether this nameserver follows a leader, or leads and is acknowledged by a quorum. It returns `false`
    /// within a second of that ceasing to hold.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let metrics = member.raft.metrics();
        let now = metrics.borrow();
        match now.state {
            ServerState::Leader => {
                now.millis_since_quorum_ack.is_none_or(|silent| silent < QUORUM_ACK_TIMEOUT_MS)
            }
            _ => now.current_leader.is_some(),
        }
    }

    /// Writes the metrics of the Raft group.
    pub(crate) fn raft_metrics(&self, text: &mut MetricsText) {
        let Some(member) = self.member() else { return };
        let now = member.raft.metrics().borrow().clone();
        // Only the leader tracks quorum acknowledgements.
        let silent = now.millis_since_quorum_ack.filter(|_| now.state == ServerState::Leader);
        let leads = now.state == ServerState::Leader
            && silent.is_none_or(|silent| silent < CUT_OFF_TIMEOUT_MS);
        let (voters, nodes) = {
            let membership = now.membership_config.membership();
            (membership.voter_ids().count(), membership.nodes().count())
        };
        let index = |id: Option<openraft::LogId<u64>>| id.map_or(0, |id| id.index) as f64;
        for (name, help, value) in [
            ("is_leader", "1 at the nameserver that leads a majority.", f64::from(u8::from(leads))),
            (
                "has_leader",
                "1 while this nameserver is a voter and knows a leader.",
                f64::from(u8::from(
                    now.current_leader.is_some()
                        && now.state != ServerState::Learner
                        && !self.is_cut_off(),
                )),
            ),
            ("term", "The term, which grows with each election.", now.current_term as f64),
            (
                "last_index",
                "The index of the last entry in the Raft log.",
                now.last_log_index.unwrap_or(0) as f64,
            ),
            ("applied_index", "The index of the last applied entry.", index(now.last_applied)),
            ("snapshot_index", "The index of the last entry in the snapshot.", index(now.snapshot)),
            ("voters", "The nameservers that vote.", voters as f64),
            (
                "learners",
                "The nameservers that are non-voting learners.",
                nodes.saturating_sub(voters) as f64,
            ),
            ("log_bytes", "The size of the Raft log on disk.", self.log().bytes() as f64),
            (
                "deadline_seconds",
                "The deadline of a message between nameservers.",
                self.config().raft.deadline_ms() as f64 / 1000.0,
            ),
        ] {
            text.gauge(&format!("stela_raft_{name}"), help, value);
        }
        let fs::DiskSpace { available: free, total: size } =
            fs::free_bytes(&self.config().dir).unwrap_or_default();
        for (name, help, value) in [
            ("disk_free_bytes", "The free space of the disk of a nameserver.", free),
            ("disk_bytes", "The size of that disk.", size),
        ] {
            text.gauge(&format!("stela_nameserver_{name}"), help, value as f64);
        }
        if let Some(distance) = self.distance() {
            let help = "The longest round trip to another nameserver that answers.";
            text.gauge("stela_raft_round_trip_seconds", help, distance.as_secs_f64());
        }
        if let Some(silent) = silent {
            let help = "The time since the leader was last acknowledged by a quorum.";
            text.gauge("stela_raft_quorum_silent_seconds", help, silent as f64 / 1000.0);
        }
        let help = "How long syncs of the log took.";
        text.histogram("stela_raft_sync_seconds", help, &self.log().sync_times());
    }
}
