//! The operator's commands, and the nameservers' part in a switchover.

use stela_meta_state::standby::StandbyChange;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::role::Mode;

use super::mistake::Mistake;
use super::oracle::{Announcement, Verdict};
use super::partition::Partition;
use super::report::Event;
use super::world::World;

/// What the failover command shows before the operator confirms it.
#[derive(Clone)]
pub(super) struct FailoverPreview {
    generation: Generation,
    /// The time up to which each partition is complete, if it is known.
    complete_until_ms: Vec<Option<u64>>,
}

impl World {
    /// Issues a random command. The cluster rejects those that do not fit its role.
    pub(super) fn act_as_operator(&mut self, cluster: usize) {
        let other = self.random.index(self.clusters.len());
        match self.random.below(10) {
            0..5 => _ = self.change(cluster, StandbyChange::BeginSwitchover(other.to_string())),
            5 if self.change(cluster, StandbyChange::AbortSwitchover(None)) => {
                let generation = self.clusters[cluster].role.generation();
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

    /// Reads the status of a standby, and checks the lag that it shows.
    pub(super) fn check_status(&mut self, cluster: usize, partition: usize) -> Verdict {
        let role = self.clusters[cluster].role;
        let state = &self.clusters[cluster].partitions[partition];
        let watermark =
            state.completeness.latest(role.generation(), &state.leader.committed_history());
        let Some(watermark) = watermark.filter(|_| role.mode() == Mode::Standby) else {
            return Ok(());
        };

        self.oracle.check_status(
            partition,
            watermark,
            &state.leader.log[..state.leader.committed],
        )?;
        self.record(Event::CheckedStatus, cluster, format_args!("partition {partition}"));
        Ok(())
    }

    fn preview_failover(&self, cluster: usize) -> FailoverPreview {
        let generation = self.clusters[cluster].role.generation();
        let complete_until = |state: &Partition| {
            state
                .completeness
                .latest(generation, &state.leader.committed_history())
                .map(|watermark| watermark.time_ms)
        };

        let complete_until_ms =
            self.clusters[cluster].partitions.iter().map(complete_until).collect();
        FailoverPreview { generation, complete_until_ms }
    }

    fn confirm_failover(&mut self, cluster: usize, preview: &FailoverPreview) {
        if !self.change(cluster, StandbyChange::FailOver(preview.generation)) {
            return;
        }

        let lineage = self.clusters[cluster].role.generation().lineage;
        self.record(Event::Failover, cluster, format_args!("{lineage:?}"));
        if self.clusters[cluster].partitions.iter().any(|state| state.leader.log.is_empty()) {
            self.record(Event::PromotionWithoutCopy, cluster, format_args!("{lineage:?}"));
        }

        // The oracle holds the failover to the times that its preview has shown.
        for (partition, until) in preview.complete_until_ms.iter().enumerate() {
            let Some(complete_until_ms) = *until else { continue };
            let details = format_args!("partition {partition} until {complete_until_ms}");
            self.record(Event::AnnouncedCompleteness, cluster, details);
            let announcement =
                Announcement { abandoned: preview.generation.lineage, complete_until_ms };
            self.oracle.on_failover(lineage, partition, announcement);
        }
    }

    /// Runs one pass of the cluster's controller.
    pub(super) fn act_as_nameserver(&mut self, cluster: usize) {
        self.end_repairs(cluster);
        if self.clusters[cluster].role.mode() == Mode::Standby {
            self.follow_catalog(cluster);
        }
        self.complete_switchover(cluster);
    }

    /// Completes the cluster's switchover if the successor has reported the catalog and all seals.
    fn complete_switchover(&mut self, cluster: usize) {
        if self.makes(Mistake::PromoteWithoutHandover) {
            self.promote_if_sealed(cluster);
        }

        let state = &self.clusters[cluster];
        let Mode::Draining { successor } = state.role.mode() else { return };
        let reported =
            |partition| state.controller.seals.get(&(successor.0 as usize, partition)).copied();
        let visible =
            (0..self.streams.len()).filter(|partition| self.is_visible(cluster, *partition));
        let mut seals: Vec<_> = visible.map(reported).collect();

        let current = state.role.generation();
        if self.makes(Mistake::CompleteAfterFirstSeal) && seals.contains(&Some(current)) {
            seals.fill(Some(current));
        }
        if self.makes(Mistake::ReuseAbortedSeals) {
            for generation in seals.iter_mut().flatten() {
                *generation = current;
            }
        }

        let catalog = (current, state.state.catalog_record().revisions);
        let has_catalog = state.controller.applied.get(&(successor.0 as usize)) == Some(&catalog);
        let is_drained = has_catalog && seals.iter().all(|seal| *seal == Some(current));
        if is_drained && self.change(cluster, StandbyChange::CompleteSwitchover(current)) {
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
        let state = &self.clusters[cluster];
        let generation = state.role.generation();
        let is_sealed =
            |partition: &Partition| partition.leader.committed_history().seal() == Some(generation);
        if state.role.mode() == Mode::Standby && state.partitions.iter().all(is_sealed) {
            self.observe(cluster, generation.after_switchover(ClusterId(cluster as u64)));
        }
    }
}
