//! The operator's commands, and the nameservers' part in a switchover.

use stela_standby::generation::{ClusterId, Generation};
use stela_standby::role::Mode;

use super::mistake::Mistake;
use super::oracle::Announcement;
use super::partition::Partition;
use super::report::Event;
use super::world::World;

/// What the failover command shows before the operator confirms it.
pub(super) struct FailoverPreview {
    generation: Generation,
    /// The time up to which each partition is complete, if it is known.
    complete_until_ms: Vec<Option<u64>>,
}

impl World {
    /// Issues a random command. The cluster rejects those that do not fit its role.
    pub(super) fn act_as_operator(&mut self, cluster: usize) {
        let other = ClusterId(self.random.below(self.clusters.len() as u64));
        let role = &mut self.clusters[cluster].role;
        match self.random.below(10) {
            0..5 => _ = role.begin_switchover(other),
            5 if role.abort_switchover().is_ok() => {
                let generation = role.generation();
                self.record(Event::AbortedSwitchover, cluster, format_args!("{generation:?}"));
            }
            6 if self.allows_failovers => match self.clusters[cluster].preview.take() {
                Some(preview) => self.confirm_failover(cluster, &preview),
                None => {
                    let preview = self.preview_failover(cluster);
                    if self.random.chance(500) {
                        self.confirm_failover(cluster, &preview);
                    } else {
                        self.clusters[cluster].preview = Some(preview);
                    }
                }
            },
            _ => {}
        }
    }

    fn preview_failover(&self, cluster: usize) -> FailoverPreview {
        let generation = self.clusters[cluster].role.generation();
        let complete_until = |state: &Partition| {
            state
                .completeness
                .latest(generation, &state.leader.committed_history())
                .map(|w| w.time_ms)
        };
        let complete_until_ms =
            self.clusters[cluster].partitions.iter().map(complete_until).collect();
        FailoverPreview { generation, complete_until_ms }
    }

    fn confirm_failover(&mut self, cluster: usize, preview: &FailoverPreview) {
        if self.clusters[cluster].role.fail_over(preview.generation).is_err() {
            return;
        }
        let lineage = self.clusters[cluster].role.generation().lineage;
        self.record(Event::Failover, cluster, format_args!("{lineage:?}"));
        for (partition, until) in preview.complete_until_ms.iter().enumerate() {
            let Some(complete_until_ms) = *until else { continue };
            let details = format_args!("partition {partition} until {complete_until_ms}");
            self.record(Event::AnnouncedCompleteness, cluster, details);
            let announcement =
                Announcement { abandoned: preview.generation.lineage, complete_until_ms };
            self.oracle.on_failover(lineage, partition, announcement);
        }
    }

    /// Completes the cluster's switchover if the successor has reported all seals.
    pub(super) fn act_as_nameserver(&mut self, cluster: usize) {
        if self.makes(Mistake::PromoteWithoutHandover) {
            self.promote_if_sealed(cluster);
        }
        let state = &self.clusters[cluster];
        let Mode::Draining { successor } = state.role.mode() else { return };
        let reported = |partition| state.seals.get(&(successor.0 as usize, partition)).copied();
        let mut seals: Vec<_> = (0..self.partitions).map(reported).collect();
        let current = state.role.generation();
        if self.makes(Mistake::CompleteAfterFirstSeal) && seals.contains(&Some(current)) {
            seals.fill(Some(current));
        }
        if self.makes(Mistake::ReuseAbortedSeals) {
            seals.iter_mut().flatten().for_each(|generation| *generation = current);
        }
        if self.clusters[cluster].role.complete_switchover(seals).is_ok() {
            // The old primary's leaders are most dangerous while they do not know of the successor.
            if self.random.chance(500) {
                self.stalled = Some(cluster);
            }
            self.record(
                Event::CompletedSwitchover,
                cluster,
                format_args!("to cluster {successor}"),
            );
        }
    }

    fn promote_if_sealed(&mut self, cluster: usize) {
        let state = &mut self.clusters[cluster];
        let generation = state.role.generation();
        let is_sealed = |p: &Partition| p.leader.committed_history().seal() == Some(generation);
        if state.role.mode() == Mode::Standby && state.partitions.iter().all(is_sealed) {
            state.role.observe(generation.after_switchover(ClusterId(cluster as u64)));
        }
    }
}
