//! Explains to operators why partitions have no leader.
//!
//! Invariant: whenever a partition has no leader and the planner elects none, this module gives a reason that names
//! what the partition is waiting for, or the remedy.

use stela_types::ids::{PartitionKey, TabletId};
use stela_types::wire::Member;

use super::Pass;
use super::elect::LeaderCounts;
use crate::mutations::NoMutations;
use crate::observed::{Observed, Report};
use crate::state::{Doubt, Partition, State};

/// Returns the reason for each leaderless partition, except those for which the next pass elects a leader.
#[must_use]
pub fn obstacles(state: &State, observed: &Observed) -> Vec<(PartitionKey, String)> {
    let keys: Vec<PartitionKey> = state.partitions.keys().copied().collect();
    obstacles_of(state, observed, &keys)
}

/// Like [`obstacles`], but only for the given partitions.
pub(super) fn obstacles_of(
    state: &State,
    observed: &Observed,
    keys: &[PartitionKey],
) -> Vec<(PartitionKey, String)> {
    let pass = Pass::new(state, observed);
    keys.iter().filter_map(|key| pass.reason_to_wait(*key).map(|reason| (*key, reason))).collect()
}

/// Returns whether a partition's leader needs more members before it serves (R48).
#[must_use]
pub fn awaits_members(state: &State, observed: &Observed, key: PartitionKey) -> bool {
    let Some(partition) = state.partitions.get(&key) else { return false };
    let pass = Pass::new(state, observed);
    pass.has_leader(key, partition) && pass.tail_obstacle(key, partition).is_some()
}

/// Describes the known log end of each replica. The text is recorded with an election that may lose writes (R15, R16).
#[must_use]
pub fn logs(state: &State, observed: &Observed, key: PartitionKey) -> String {
    let pass = Pass::new(state, observed);
    state.partitions.get(&key).map(|partition| pass.logs(key, partition)).unwrap_or_default()
}

impl Pass<'_> {
    /// Returns why a partition is not served, or `None` if it has a leader or is about to get one.
    fn reason_to_wait(&self, key: PartitionKey) -> Option<String> {
        let partition = self.state.partitions.get(&key)?;
        let has_leader = self.has_leader(key, partition);
        if has_leader && partition.eligibility.awaits_fencing {
            return self.fencing_obstacle(partition);
        }

        if has_leader && let Some(obstacle) = self.tail_obstacle(key, partition) {
            return Some(obstacle);
        }

        // A leader whose proposal to remove all other members was rejected keeps leading if no other replica can
        // (R20b).
        if has_leader && !self.is_stalled(key, partition) {
            return None;
        }
        if self.election::<NoMutations>(key, partition, &LeaderCounts::default()).is_some() {
            return None;
        }
        Some(self.obstacle(key, partition))
    }

    /// Names the former leaders that keep the elected one from serving (R50).
    fn fencing_obstacle(&self, partition: &Partition) -> Option<String> {
        let former = self.unfenced_leaders(partition).into_iter();
        let former: Vec<String> = former.map(|tablet| self.endpoint(tablet)).collect();
        (!former.is_empty())
            .then(|| format!("waits for the lease of {} to expire", former.join(", ")))
    }

    /// Returns the partitions whose leader needs more members before it serves (R48).
    pub(super) fn awaiting_members(&self) -> impl Iterator<Item = PartitionKey> {
        let partitions = self.state.partitions.iter();
        partitions.filter_map(|(key, partition)| self.tail_obstacle(*key, partition).map(|_| *key))
    }

    /// Explains why a new leader that lacks the table's minimums does not even serve reads (R48).
    fn tail_obstacle(&self, key: PartitionKey, partition: &Partition) -> Option<String> {
        let members = partition.in_sync.iter().map(|member| member.tablet);
        if partition.eligibility.replicas.is_empty() || self.state.meets_minimums(key, members) {
            return None;
        }

        let report = self.report(key, partition.leader)?;
        let has_tail = report.offset > report.commit;
        if report.epoch != partition.epoch || !report.waits_for_others || !has_tail {
            return None;
        }

        let replicas = partition.replicas.iter().map(|replica| replica.tablet);
        let others = replicas.filter(|tablet| partition.member(*tablet).is_none());
        let others: Vec<String> = others.map(|tablet| self.endpoint(tablet)).collect();
        Some(format!(
            "waits for {}, because {} cannot know whether its last entries were acknowledged, and min_insync forbids \
             it to commit them alone",
            others.join(" or "),
            self.endpoint(partition.leader)
        ))
    }

    /// Explains why a partition gets no leader. If several reasons apply, it names the first to resolve.
    fn obstacle(&self, key: PartitionKey, partition: &Partition) -> String {
        // `changeleader` is no remedy if an election is already ordered, or if it could only be an unclean one.
        let is_intact = |member: &Member| !member.untrusted && self.will_be_healthy(member.tablet);
        let is_lost = |member: &Member| {
            partition.doubt(member.tablet).is_some_and(|doubt| doubt > Doubt::Tail)
        };
        let in_sync = &partition.in_sync;
        let has_other_obstacle = self.is_recovering(partition)
            || (!in_sync.iter().any(is_intact) && in_sync.iter().any(is_lost));
        if !self.state.allows_automatic_changes() && !has_other_obstacle {
            return "auto_failover is off: changeleader elects a leader".into();
        }
        if partition.copies_unknown {
            return "the metadata may be older than its copies: start all tablets, then run stela cluster adopt".into();
        }

        // An untrusted member counts as absent until it has reported its log.
        let members = || partition.in_sync.iter().map(|member| member.tablet);
        let doubt = |tablet| match partition.doubt(tablet) {
            None if self.is_quarantined(key, tablet) => Some(Doubt::Damage),
            doubt => doubt,
        };
        let is_absent = |tablet: &TabletId| {
            let has_reported = self.final_report(key, partition, *tablet).is_some();
            let awaits_report = doubt(*tablet).is_some() && !has_reported;
            !self.is_alive(*tablet) || awaits_report
        };
        let absent: Vec<String> = members().filter(is_absent).map(|id| self.endpoint(id)).collect();
        let eligible = partition.eligibility.replicas.iter().copied();
        let absent_eligible: Vec<String> =
            eligible.filter(|tablet| !self.is_alive(*tablet)).map(|id| self.endpoint(id)).collect();
        if !absent.is_empty() {
            let alternatives = [vec![absent.join(", ")], absent_eligible].concat();
            return format!("waits for {}", alternatives.join(" or "));
        }

        // All members are present, but they may be unable to lead yet. A release is no remedy for lost data.
        let is_held = |tablet: &TabletId| {
            partition.is_held(*tablet) && doubt(*tablet).is_none_or(|doubt| doubt <= Doubt::Tail)
        };
        let candidates = || members().chain(partition.eligibility.replicas.iter().copied());
        let held_back: Vec<String> =
            candidates().filter(is_held).map(|id| self.endpoint(id)).collect();
        if !held_back.is_empty() {
            return format!("{} is held back: updatetablealive releases it", held_back.join(", "));
        }

        let is_loading = |id: &TabletId| self.report(key, *id).is_some_and(|report| report.loading);
        let loading: Vec<String> =
            candidates().filter(is_loading).map(|id| self.endpoint(id)).collect();
        if !loading.is_empty() {
            return format!("{} is loading its copy", loading.join(", "));
        }
        if !absent_eligible.is_empty() {
            return format!("waits for {}", absent_eligible.join(" or "));
        }

        // No replica is left to wait for.
        let doubted =
            |id| doubt(id).map(|doubt| format!("{}: {}", self.endpoint(id), doubt.text()));
        let doubted: Vec<String> = members().filter_map(doubted).collect();
        if doubted.len() == partition.in_sync.len() {
            let unassigned = self.observed.unassigned_copies(self.state, key);
            let unassigned =
                unassigned.map(|(id, _)| format!("{} has an unassigned copy", self.endpoint(id)));
            let reason = [doubted, unassigned.collect()].concat().join("; ");
            return format!(
                "no copy is known to be intact ({reason}): see stela ops elect --unclean"
            );
        }

        let leader = self.endpoint(partition.leader);
        format!("{leader} does not come to serve, and no other replica can lead")
    }

    /// Describes the known log end of each replica and each unassigned copy.
    pub(super) fn logs(&self, key: PartitionKey, partition: &Partition) -> String {
        let log = |(tablet, report): (TabletId, Option<&Report>)| {
            let endpoint = self.endpoint(tablet);
            match report {
                Some(report) => {
                    format!("{endpoint} {} of epoch {}", report.offset, report.last_epoch)
                }
                None => format!("{endpoint} unknown"),
            }
        };

        let tablets = partition.replicas.iter().map(|replica| replica.tablet);
        let replicas = tablets.map(|tablet| (tablet, self.report(key, tablet)));
        let unassigned = self.observed.unassigned_copies(self.state, key);
        let copies = replicas.chain(unassigned.map(|(tablet, copy)| (tablet, Some(copy))));
        copies.map(log).collect::<Vec<_>>().join(", ")
    }
}
