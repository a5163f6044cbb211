//! Decides when a replica from outside the in-sync set leads (R49), and supplies the two proofs that the state machine
//! cannot check: that the replica has the entry at the commit limit (R48), and that its predecessors are fenced (R50).

use std::collections::BTreeSet;

use stela_types::ids::{PartitionKey, TabletId};

use super::Pass;
use crate::command::Command;
use crate::mutations::{Mutations, NoMutations};
use crate::observed::{LeaseHolders, Observed};
use crate::state::{Partition, State};

/// Returns the partitions whose leader does not reach enough replicas to accept writes, although the other replicas
/// would be enough and one of them is eligible.
#[must_use]
pub fn isolated_partitions(state: &State, observed: &Observed) -> Vec<PartitionKey> {
    let pass = Pass::new(state, observed);
    let isolated = state.partitions.iter().filter(|(key, partition)| {
        !partition.eligibility.replicas.is_empty() && pass.is_leader_isolated(**key, partition)
    });
    isolated.map(|(key, _)| *key).collect()
}

impl Pass<'_> {
    /// Returns whether the replica is eligible, and is known or reports to have every committed entry.
    pub(super) fn has_proven_eligibility<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> bool {
        let has_reported = self
            .report(key, tablet)
            .is_some_and(|report| report.eligible_version == partition.version);
        partition.is_confirmed_eligible(tablet)
            || (partition.is_eligible(tablet) && (has_reported || R::confirm_without_proof()))
    }

    /// Records the proofs of a partition that needs a leader. Operator commands that elect directly depend on them too.
    pub(super) fn confirm_eligible<R: Mutations>(
        &mut self,
        key: PartitionKey,
        partition: &Partition,
    ) {
        for tablet in partition.eligibility.replicas.iter().copied() {
            if !partition.is_confirmed_eligible(tablet)
                && self.has_proven_eligibility::<R>(key, partition, tablet)
            {
                self.commands.push(Command::ConfirmEligible {
                    key,
                    expected: partition.version,
                    tablet,
                });
            }
        }
    }

    /// Returns whether an eligible replica should be elected, given that no member is a candidate. A member whose
    /// heartbeat is merely outstanding is waited for, because it would not have to wait for fencing.
    pub(super) fn needs_eligible_leader(&self, key: PartitionKey, partition: &Partition) -> bool {
        let is_expected = |tablet: TabletId| {
            self.is_reconnecting(tablet) && self.state.is_electable(partition, tablet)
        };
        (!self.has_leader(key, partition) || self.is_stalled(key, partition))
            && !partition.in_sync.iter().any(|member| is_expected(member.tablet))
    }

    fn is_leader_isolated(&self, key: PartitionKey, partition: &Partition) -> bool {
        // The leader reaches all trusted members. This check needs no reports, and nearly all partitions pass it.
        let trusted = partition.in_sync.iter().filter(|member| !member.untrusted);
        if self.state.meets_minimums(key, trusted.map(|member| member.tablet)) {
            return false;
        }

        let leader = partition.leader;
        let has_started = self.report(key, leader).is_some_and(|report| {
            // A lone leader may be deferring its commit limit (R48).
            let is_waiting = report.waits_for_others && !partition.eligibility.awaits_fencing;
            report.epoch == partition.epoch && (report.serving || is_waiting)
        });
        if !has_started || !self.has_leader(key, partition) {
            return false;
        }

        let replicas = partition.replicas.iter().map(|replica| replica.tablet);
        let reached =
            replicas.clone().filter(|tablet| self.is_reached_by_leader(key, partition, *tablet));
        let others = replicas.filter(|tablet| {
            *tablet != leader && self.is_alive(*tablet) && !partition.is_held(*tablet)
        });
        let can_lead = |tablet: &TabletId| {
            self.eligible_candidate::<NoMutations>(key, partition, *tablet).is_some()
        };

        !self.state.meets_minimums(key, reached)
            && self.state.meets_minimums(key, others)
            && partition.eligibility.replicas.iter().any(can_lead)
    }

    /// Returns whether the replica is a member, or is catching up with the leader. An eligible replica has nothing to
    /// catch up on, so it would be a member by now if the leader reached it.
    fn is_reached_by_leader(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> bool {
        if let Some(member) = partition.member(tablet) {
            return !member.untrusted;
        }

        let is_linked =
            self.observed.links.get(&tablet).is_some_and(|peers| peers.contains(&partition.leader));
        is_linked
            && self.is_alive(tablet)
            && !partition.is_held(tablet)
            && !self.has_proven_eligibility::<NoMutations>(key, partition, tablet)
            && self.report(key, tablet).is_some_and(|report| report.epoch == partition.epoch)
    }

    /// Lets the leaders serve whose predecessors are fenced. The partitions of the others count as open.
    pub(super) fn confirm_fenced(&mut self) {
        // Only the keys that `elect` added to `open` are sorted, so the search excludes those appended below.
        let leaderless_count = self.open.len();
        for (key, partition) in &self.state.partitions {
            if !partition.eligibility.awaits_fencing
                || self.open[..leaderless_count].binary_search(key).is_ok()
            {
                continue;
            }

            if self.unfenced_leaders(partition).is_empty() {
                self.commands
                    .push(Command::ConfirmFenced { key: *key, expected: partition.version });
            } else {
                self.open.push(*key);
            }
        }
    }

    /// Returns the former leaders that may still serve reads. A leader that has served had fenced all earlier ones.
    pub(super) fn unfenced_leaders(&self, partition: &Partition) -> BTreeSet<TabletId> {
        let former = partition.history.split_last().map_or(&[][..], |(_, former)| former);
        let last_served =
            former.iter().rposition(|leadership| leadership.start.is_some()).unwrap_or(0);
        let leaders = former[last_served..].iter().map(|leadership| leadership.leader);

        leaders.filter(|tablet| !self.is_fenced(partition, *tablet)).collect()
    }

    /// Returns whether every incarnation of the tablet knows of the current epoch, or has no lease. A later lease is
    /// valid only together with that knowledge (R17).
    fn is_fenced(&self, partition: &Partition, id: TabletId) -> bool {
        let Some(tablet) = self.state.tablets.get(&id) else { return true };
        let is_informed = self.observed.known.get(&id).is_some_and(|(incarnation, index)| {
            *incarnation == tablet.incarnation && *index >= partition.version.0
        });

        match self.liveness(id).map(|liveness| liveness.lease_holders) {
            Some(LeaseHolders::AllExpired) => true,
            Some(LeaseHolders::OnlyRegistered) => is_informed,
            Some(LeaseHolders::Any) | None => false,
        }
    }
}
