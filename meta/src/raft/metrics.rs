//! The metrics of the Raft group.

use std::time::Duration;

use openraft::ServerState;
use stela_common::fs;
use stela_common::guard::Guard;
use stela_common::metrics::MetricsText;

use super::health::CUT_OFF_TIMEOUT;
use super::node::RaftNode;
use super::types::{LogId, Metrics};

impl RaftNode {
    /// Returns the authentication and authorization layer of this nameserver.
    #[must_use]
    pub fn guard(&self) -> &Guard {
        &self.config().guard
    }

    /// Writes the metrics of the Raft group.
    pub(crate) fn raft_metrics(&self, text: &mut MetricsText) {
        let Some(member) = self.member() else { return };
        let metrics = member.metrics();
        let silence = self.time_without_quorum();

        self.write_state_gauges(&metrics, silence, text);
        self.write_link_gauges(text);
        self.write_disk_gauges(text);
        self.write_latencies(silence, text);
    }

    /// Writes the role, the log positions and the size of the group.
    fn write_state_gauges(
        &self,
        metrics: &Metrics,
        silence: Option<Duration>,
        text: &mut MetricsText,
    ) {
        let leads = metrics.state == ServerState::Leader
            && silence.is_none_or(|silence| silence < CUT_OFF_TIMEOUT);
        let has_leader = self.leadership().borrow().leader.is_some()
            && metrics.state != ServerState::Learner
            && !self.is_cut_off();

        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().count();
        let nodes = membership.nodes().count();
        let last_term = self.log().bounds().last.map_or(0, |id| id.leader_id.term);
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index) as f64;

        for (name, help, value) in [
            ("is_leader", "1 at the nameserver that leads a majority.", f64::from(u8::from(leads))),
            (
                "has_leader",
                "1 while this nameserver is a voter and knows a leader.",
                f64::from(u8::from(has_leader)),
            ),
            (
                "lacks_entries",
                "1 while no running nameserver has an entry that is known to be committed.",
                f64::from(u8::from(self.waiting().borrow().is_some())),
            ),
            ("term", "The term, which grows with each election.", metrics.current_term as f64),
            (
                "last_index",
                "The index of the last entry in the Raft log.",
                metrics.last_log_index.unwrap_or(0) as f64,
            ),
            ("last_term", "The term of the last entry in the Raft log.", last_term as f64),
            ("applied_index", "The index of the last applied entry.", index(metrics.last_applied)),
            (
                "snapshot_index",
                "The index of the last entry in the snapshot.",
                index(metrics.snapshot),
            ),
            ("voters", "The nameservers that vote.", voters as f64),
            (
                "learners",
                "The nameservers that are non-voting learners.",
                nodes.saturating_sub(voters) as f64,
            ),
            ("log_bytes", "The size of the Raft log on disk.", self.log().bytes() as f64),
            (
                "deadline_seconds",
                "The longest round trip at which the leader keeps its lease.",
                self.config().raft.deadline_ms() as f64 / 1000.0,
            ),
        ] {
            text.gauge(&format!("stela_raft_{name}"), help, value);
        }
    }

    /// Writes which of the other members this one can call.
    fn write_link_gauges(&self, text: &mut MetricsText) {
        let links = self.channels().links().states();
        let labels: Vec<_> =
            links.iter().map(|(endpoint, _)| [("peer", endpoint.as_str())]).collect();
        let states = links.iter().map(|(_, is_up)| f64::from(u8::from(*is_up)));

        let help = "1 if another nameserver has answered the last probe of this one.";
        text.gauges("stela_raft_peer_up", help, labels.iter().map(|label| &label[..]).zip(states));
    }

    /// Writes the size and the free space of the data directory's disk.
    fn write_disk_gauges(&self, text: &mut MetricsText) {
        let fs::DiskSpace { available: free, total: size } =
            fs::free_bytes(&self.config().dir).unwrap_or_default();
        for (name, help, value) in [
            ("disk_free_bytes", "The free space of the disk of a nameserver.", free),
            ("disk_bytes", "The size of that disk.", size),
        ] {
            text.gauge(&format!("stela_nameserver_{name}"), help, value as f64);
        }
    }

    /// Writes the network and disk latencies. `silence` is the leader's time without a quorum.
    fn write_latencies(&self, silence: Option<Duration>, text: &mut MetricsText) {
        if let Some((round_trip, _)) = self.channels().links().longest_round_trip() {
            let help = "The longest round trip to another nameserver that answers.";
            text.gauge("stela_raft_round_trip_seconds", help, round_trip.as_secs_f64());
        }
        if let Some(silence) = silence {
            let help = "The time since a quorum acknowledged the leader or, if its entries are stalled, committed one.";
            text.gauge("stela_raft_quorum_silent_seconds", help, silence.as_secs_f64());
        }

        let help = "How long the running sync of the log has taken; 0 if none runs.";
        text.gauge(
            "stela_raft_sync_running_seconds",
            help,
            self.log().running_sync().as_secs_f64(),
        );

        let help = "How long syncs of the log took.";
        text.histogram("stela_raft_sync_seconds", help, &self.log().sync_times());
    }
}
