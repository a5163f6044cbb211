//! Determines what a starting or stopping tablet has to wait for, so that a rolling restart keeps partitions available.
//!
//! **Invariants**
//! * A tablet waits only for what other, running tablets can do. A cold start therefore cannot deadlock, and neither
//!   can stopping all tablets concurrently.
//! * With `auto_failover` off, no leader moves automatically (R21), so a stopping tablet does not wait.

use std::collections::BTreeMap;

use stela_types::ids::{PartitionKey, TabletId};

use super::Pass;
use crate::job::PLANNED_RESTART_LEVEL;
use crate::mutations::NoMutations;
use crate::observed::{Observed, Phase, Report};
use crate::placement::Impairment;
use crate::state::{Partition, State};

/// What a joining or stopping tablet still waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pending {
    /// The phase of the tablet.
    pub phase: Phase,
    /// The number of partitions.
    pub partitions: u32,
    /// The reason why one of a joining tablet's replicas will not catch up soon, with the remedy.
    pub obstacle: Option<&'static str>,
}

/// Returns what each joining or stopping tablet waits for.
#[must_use]
pub fn pending_partitions(state: &State, observed: &Observed) -> BTreeMap<TabletId, Pending> {
    let phases = observed.phases.keys().filter_map(|id| Some((*id, observed.phase(state, *id)?)));
    let mut pending: BTreeMap<TabletId, Pending> =
        phases.map(|(id, phase)| (id, Pending { phase, partitions: 0, obstacle: None })).collect();
    if pending.is_empty() {
        return pending;
    }

    let pass = Pass::new(state, observed);
    for (key, partition) in &state.partitions {
        for tablet in partition.replicas.iter().map(|replica| replica.tablet) {
            let Some(waiting) = pending.get_mut(&tablet) else { continue };
            match waiting.phase {
                Phase::Joining if pass.has_yet_to_join(*key, partition, tablet) => {
                    waiting.partitions += 1;
                    waiting.obstacle =
                        waiting.obstacle.or_else(|| pass.join_obstacle(*key, partition, tablet));
                }
                Phase::Joining => {}
                Phase::Stopping => {
                    let is_needed =
                        state.auto_failover() && pass.is_handing_over(*key, partition, tablet);
                    waiting.partitions += u32::from(is_needed);
                }
            }
        }
    }
    pending
}

impl Pass<'_> {
    pub(super) fn is_stopping(&self, tablet: TabletId) -> bool {
        self.observed.phase(self.state, tablet) == Some(Phase::Stopping)
    }

    /// Returns whether the leader is stopping, and a replica on a tablet that keeps running can take over.
    pub(super) fn must_hand_over(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.is_stopping(partition.leader)
            && self.state.auto_failover()
            && partition.in_sync.iter().any(|member| {
                !self.is_stopping(member.tablet)
                    && self.candidate::<NoMutations>(key, partition, member.tablet).is_some()
            })
    }

    /// Returns whether a stopping tablet is still needed: as the leader, or because its successor does not serve until
    /// all members have confirmed its log (R10).
    fn is_handing_over(&self, key: PartitionKey, partition: &Partition, tablet: TabletId) -> bool {
        if partition.leader == tablet {
            let may_succeed =
                |id| self.is_reconnecting(id) && self.state.is_electable(partition, id);
            let mut others =
                partition.in_sync.iter().map(|member| member.tablet).filter(|id| *id != tablet);
            return self.must_hand_over(key, partition) || others.any(may_succeed);
        }

        let report = self.report(key, partition.leader);
        partition.history.last().is_some_and(|epoch| epoch.surrendered == Some(tablet))
            && partition.member(tablet).is_some()
            && (self.is_alive(partition.leader) || self.is_reconnecting(partition.leader))
            && !report.is_some_and(|report| report.epoch == partition.epoch && report.serving)
    }

    /// Returns whether a healthy tablet has no heartbeat stream, although nothing shows that it has failed. That is the
    /// state of every tablet just after the nameservers have changed their leader.
    pub(super) fn is_reconnecting(&self, id: TabletId) -> bool {
        self.state.is_healthy(id)
            && self.liveness(id).is_none_or(|liveness| {
                !liveness.alive && !liveness.suspected && liveness.may_hold_lease()
            })
    }

    /// Returns whether a replica is not in sync yet, and another replica can bring it up to date. A member of the
    /// in-sync set counts only once a leader has reached it since its tablet started.
    fn has_yet_to_join(&self, key: PartitionKey, partition: &Partition, tablet: TabletId) -> bool {
        let report = self.report(key, tablet);
        let has_joined =
            self.state.is_electable(partition, tablet) && report.is_some_and(Report::is_proven);
        // Lower levels hold the replicas of a planned restart too, and `post-upgrade` follows the tablet's readiness.
        let is_excused = partition.is_held(tablet) && self.state.level < PLANNED_RESTART_LEVEL;

        let has_source = || {
            let mut others =
                partition.in_sync.iter().map(|member| member.tablet).filter(|id| *id != tablet);
            others.any(|id| {
                self.state.is_electable(partition, id)
                    && self
                        .report(key, id)
                        .is_none_or(|report| !report.quarantined || report.loading)
            })
        };
        let is_visible =
            || self.state.tables.get(&key.tid).is_some_and(|table| table.hidden.is_none());

        !has_joined && !is_excused && has_source() && is_visible()
    }

    /// Returns what keeps a replica that has yet to join out of the in-sync set, other than the entries that it lacks.
    fn join_obstacle(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<&'static str> {
        if partition.is_held(tablet) {
            Some(
                "they are held because auto_failover is off: run recoverendpoint, or stela ops recoverdata",
            )
        } else if self.report(key, tablet).is_some_and(|report| report.set_aside) {
            Some("a leader lacks entries that this tablet has: see stela doctor")
        } else if self.conditions.impairment(tablet) >= Impairment::Slow {
            Some("it is slow, or low on memory or disk space: see stela doctor")
        } else {
            None
        }
    }
}
