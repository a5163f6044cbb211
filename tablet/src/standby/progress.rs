//! Reports the progress of the partitions that a standby's tablet leads.

use std::sync::Arc;

use stela_proto::heartbeat as pb;

use super::leader::Leader;
use super::reset::{self, Goal, Reset};
use crate::node::Node;

/// Collects the reports, and triggers a heartbeat when the nameserver is waiting for one of them.
#[derive(Default)]
pub(super) struct Reporter {
    /// The numbers of sealed partitions and of requested resets in the last reports.
    awaited: (usize, usize),
}

impl Reporter {
    pub(super) fn report(&mut self, node: &Arc<Node>) {
        let Some(role) = node.sites.standby_role() else { return self.awaited = (0, 0) };
        let (sources, mut partitions, mut unsaved) = (node.sites.sources(), Vec::new(), Vec::new());
        for mut shard in node.shards() {
            let leaders =
                shard.partitions.iter_mut().filter_map(|(key, p)| Leader::new(p, *key, role));
            for leader in leaders {
                if sources.abandoned.contains(&leader.stream)
                    && !leader.replica.remote.fetch.is_saved
                {
                    unsaved.push(leader.key);
                }
                partitions.push(report(&leader));
            }
        }
        unsaved.into_iter().for_each(|key| reset::start(node, key, Goal::Save));
        let count = |is_awaited: fn(&&pb::StandbyReport) -> bool| {
            partitions.iter().filter(is_awaited).count()
        };
        let awaited = (count(|report| report.sealed), count(|report| report.wants_reset));
        let generation = Some(role.generation().into());
        *node.sites.reports.lock() = Some(pb::StandbyReports { generation, partitions });
        if std::mem::replace(&mut self.awaited, awaited) != awaited {
            node.report.notify_one();
        }
    }
}

fn report(leader: &Leader<'_>) -> pb::StandbyReport {
    let (committed, generation) = (leader.committed(), leader.view.role.generation());
    let (state, reset) = (&leader.replica.remote.fetch, leader.replica.remote.reset);
    let watermark = state.completeness.latest(generation, &committed);
    let missing_entries = state.source_last.0.saturating_sub(committed.last().0);
    pb::StandbyReport {
        tid: leader.key.tid.0,
        pid: leader.key.pid.0,
        epoch: leader.view.epoch.0,
        commit: committed.last().0,
        complete_until: watermark.map_or(0, |watermark| watermark.time_ms),
        filled_version: watermark.map_or(0, |watermark| watermark.filled_version),
        sealed: committed.seal() == Some(generation),
        lag_bytes: missing_entries.saturating_mul(state.entry_bytes.into()),
        entry_bytes: state.entry_bytes,
        wants_reset: matches!(reset, Some(Reset::Requested(..))),
        saved: state.is_saved,
        problem: state.problem.clone().unwrap_or_default(),
    }
}
