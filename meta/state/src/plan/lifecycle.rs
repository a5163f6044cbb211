//! Determines what a starting or stopping tablet has to wait for, so that a rolling restart keeps partitions available.
//!
//! **Invariants**
//! * A tablet waits only for what other, running tablets can do. A cold start therefore cannot deadlock, and neither
//!   can stopping all tablets concurrently.
//! * With `auto_failover` off, no replica rejoins and no leader moves automatically (R21), so a tablet never waits.

use std::collections::BTreeMap;

use stela_types::ids::{PartitionKey, TabletId};

use super::Pass;
use crate::mutations::NoMutations;
use crate::observed::{Observed, Phase};
use crate::placement::Impairment;
use crate::state::{Partition, State};

/// Returns the phase of each joining or stopping tablet, with the number of partitions that it still waits for.
#[must_use]
pub fn pending_partitions(state: &State, observed: &Observed) -> BTreeMap<TabletId, (Phase, u32)> {
    let phases = observed.phases.keys().filter_map(|id| Some((*id, observed.phase(state, *id)?)));
    let mut pending: BTreeMap<_, _> = phases.map(|(id, phase)| (id, (phase, 0))).collect();
    if pending.is_empty() || !state.auto_failover() {
        return pending;
    }

    let pass = Pass::new(state, observed);
    for (key, partition) in &state.partitions {
        for replica in &partition.replicas {
            if let Some((phase, count)) = pending.get_mut(&replica.tablet) {
                *count += u32::from(match phase {
                    Phase::Joining => pass.is_about_to_join(*key, partition, replica.tablet),
                    Phase::Stopping => pass.is_handing_over(*key, partition, replica.tablet),
                });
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
    fn is_about_to_join(&self, key: PartitionKey, partition: &Partition, tablet: TabletId) -> bool {
        let report = self.report(key, tablet);
        // A leader of an idle partition stays unproven, because its commit offset does not advance.
        let has_joined = self.state.is_electable(partition, tablet)
            && report.is_some_and(|report| !report.unproven || report.serving);
        let is_kept_out = partition.is_held(tablet)
            || report.is_some_and(|report| report.set_aside)
            || self.conditions.impairment(tablet) >= Impairment::Slow;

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

        !has_joined && !is_kept_out && has_source() && is_visible()
    }
}
