//! The figures of the Raft group.

use openraft::ServerState;
use stela_common::fs;
use stela_common::guard::Guard;
use stela_common::metrics::Text;

use super::node::RaftNode;

/// A leader counts as one until no majority has answered for so long, in milliseconds.
const SILENT: u64 = 5000;
/// A majority that has answered nothing for this long may be gone, ms.
const SOON: u64 = 1000;

impl RaftNode {
    /// Whom this nameserver lets in.
    #[must_use]
    pub fn guard(&self) -> &Guard {
        &self.config().guard
    }

    /// Whether it was elected, and no majority has answered it for some time.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let metrics = member.raft.metrics();
        let now = metrics.borrow();
        now.state == ServerState::Leader
            && now.millis_since_quorum_ack.is_some_and(|silent| silent >= SILENT)
    }

    /// Whether it follows a leader, or leads and is answered by a majority. `false` within a second after that has ended.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let metrics = member.raft.metrics();
        let now = metrics.borrow();
        match now.state {
            ServerState::Leader => now.millis_since_quorum_ack.is_none_or(|silent| silent < SOON),
            _ => now.current_leader.is_some(),
        }
    }

    /// Writes the figures of the Raft group.
    pub(crate) fn raft_metrics(&self, text: &mut Text) {
        let Some(member) = self.member() else { return };
        let now = member.raft.metrics().borrow().clone();
        // Only known at the leader.
        let silent = now.millis_since_quorum_ack.filter(|_| now.state == ServerState::Leader);
        let leads = now.state == ServerState::Leader && silent.is_none_or(|silent| silent < SILENT);
        let (voters, nodes) = {
            let membership = now.membership_config.membership();
            (membership.voter_ids().count(), membership.nodes().count())
        };
        let index = |id: Option<openraft::LogId<u64>>| id.map_or(0, |id| id.index) as f64;
        for (name, help, value) in [
            ("is_leader", "1 at the nameserver that leads a majority.", f64::from(u8::from(leads))),
            (
                "has_leader",
                "1 while it votes and knows one that leads.",
                f64::from(u8::from(
                    now.current_leader.is_some()
                        && now.state != ServerState::Learner
                        && !self.is_cut_off(),
                )),
            ),
            ("term", "The term, which grows with each election.", now.current_term as f64),
            ("last_index", "The last entry of its log.", now.last_log_index.unwrap_or(0) as f64),
            ("applied_index", "The last entry that it has applied.", index(now.last_applied)),
            ("snapshot_index", "The last entry in its snapshot.", index(now.snapshot)),
            ("voters", "The nameservers that vote.", voters as f64),
            ("learners", "Those that only follow.", nodes.saturating_sub(voters) as f64),
            ("log_bytes", "The files of its log.", self.log().bytes() as f64),
            (
                "deadline_seconds",
                "The time that a message between nameservers has.",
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
            let help = "At the leading one: the time since a majority answered.";
            text.gauge("stela_raft_quorum_silent_seconds", help, silent as f64 / 1000.0);
        }
        let help = "How long syncs of the log took.";
        text.histogram("stela_raft_sync_seconds", help, &self.log().sync_times());
    }
}
