//! Reports the progress of the partitions that a standby's tablet leads, or that a primary's tablet repairs.

use std::sync::Arc;

use stela_proto::heartbeat as pb;

use super::reset::{self, Goal};
use super::{Standby, repair};
use crate::replica::standby_state::Reset;
use crate::write::standby_leader::Leader;

/// Collects the reports, and triggers a heartbeat when the nameserver is waiting for one of them.
#[derive(Default)]
pub(super) struct Reporter {
    /// The counts in the last reports.
    awaited: AwaitedCounts,
}

/// The numbers of partitions in the states that the nameserver waits for.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct AwaitedCounts {
    sealed: usize,
    requested_resets: usize,
    requested_splits: usize,
}

impl Reporter {
    pub(super) fn report(&mut self, standby: &Arc<Standby>) {
        let node = &standby.node;
        let Some(role) = node.cluster.standby.copying_role() else {
            self.awaited = AwaitedCounts::default();
            return;
        };

        let sources = node.cluster.standby.sources();
        let mut partitions = Vec::new();
        let mut goals = Vec::new();
        for mut shard in node.shards() {
            let leaders = shard
                .partitions
                .iter_mut()
                .filter_map(|(key, replica)| Leader::new(node, replica, *key, role));
            for leader in leaders.filter(Leader::is_copying) {
                let must_save = sources.abandoned.contains(&leader.stream)
                    && !leader.replica.standby.fetch.is_saved;
                let goal = repair::pending_goal(node, &leader).or(must_save.then_some(Goal::Save));
                if let Some(goal) = goal {
                    goals.push((leader.key, goal));
                }
                partitions.push(report(&leader));
            }
        }

        // Starting a reset locks the shard, so it cannot happen in the loop above.
        for (key, goal) in goals {
            reset::start(standby, key, goal);
        }

        let awaited = AwaitedCounts {
            sealed: partitions.iter().filter(|report| report.sealed).count(),
            requested_resets: partitions.iter().filter(|report| report.wants_reset).count(),
            requested_splits: partitions.iter().filter(|report| report.awaited_child != 0).count(),
        };
        let generation = Some(role.generation().into());
        *standby.reports.lock() = Some(pb::StandbyReports { generation, partitions });
        if std::mem::replace(&mut self.awaited, awaited) != awaited {
            node.signals.report.notify_one();
        }
    }
}

fn report(leader: &Leader<'_>) -> pb::StandbyReport {
    let committed = leader.committed();
    let generation = leader.view.role.generation();
    let state = &leader.replica.standby.fetch;
    let reset = leader.replica.standby.reset;
    let watermark = state.completeness.latest(generation, &committed);
    let missing_entries = state.source_last.0.saturating_sub(committed.last().0);

    pb::StandbyReport {
        tid: leader.key.tid.0,
        pid: leader.key.pid.0,
        epoch: leader.view.epoch.0,
        commit: committed.last().0,
        complete_until: watermark.map_or(0, |watermark| watermark.time_ms),
        filled_version: watermark.map_or(0, |watermark| watermark.filled_version),
        sealed: committed.seal() == Some(generation) && state.is_diverged != Some(true),
        lag_bytes: missing_entries.saturating_mul(state.entry_bytes.into()),
        entry_bytes: state.entry_bytes,
        wants_reset: matches!(reset, Some(Reset::Requested(..))),
        saved: state.is_saved,
        problem: state.problem.clone().unwrap_or_default(),
        diverged: state.is_diverged,
        repaired: leader.replica.standby.repaired,
        awaited_child: state.awaited_child.map_or(0, |child| child.0),
    }
}
