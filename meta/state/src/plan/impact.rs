//! Tells which partitions would stop serving or lose a guarantee without some of their replicas (R22c). Every planned
//! command that takes capacity away asks here, and so does `stela ops ok-to-stop`.
//!
//! Invariants: only replicas that are live and complete now count as remaining. The loss of a replica that has already
//! failed harms nothing, so no reaction to a failure is ever refused.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{PartitionKey, TabletId};
use stela_types::plural::pluralize;

use super::Pass;
use crate::observed::{Observed, Phase};
use crate::op::{Op, OpKind};
use crate::state::{Partition, State};

/// The number of partitions that a description names.
const MAX_NAMED_PARTITIONS: usize = 3;

/// The way in which replicas are taken away.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// Their tablets stop.
    Stop,
    /// Their tablets stop together with so many nameservers that these lose their quorum.
    StopWithQuorum,
    /// Their tablets stop after a `pre-upgrade`, which moves the leaders and copies single replicas.
    Upgrade,
    /// They are held, and other replicas take over as leaders.
    Hold,
    /// They are deleted.
    Removal,
    /// They are deleted once this tablet has a complete copy.
    Move(TabletId),
}

/// The effect of a loss on one partition. Earlier variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Harm {
    /// No replica that could lead would remain.
    NoReplica,
    /// The remaining replicas would not meet `min_insync` or `min_insync_zones`.
    RejectsWrites,
    /// The remaining replicas would meet `min_insync=majority` only because a deletion lowers that majority.
    LosesMajority,
    /// The leader would stop and not be replaced, because `auto_failover` is off.
    NoFailover,
    /// The other replicas would wait for the stopped one, because no nameserver could remove it from the in-sync set.
    NoQuorum,
    /// The leader would stop, and each possible successor rejects puts for lack of disk space.
    FullDisks,
    /// The partition has only this replica, so it cannot serve while its tablet is stopped.
    Unreplicated,
    /// The partition would serve, and acknowledge writes that only one disk holds.
    SingleDisk,
}

impl Harm {
    /// Returns whether reads, writes or a guarantee would fail. The other harm only deserves a warning, because the
    /// table's `min_insync` accepts it.
    #[must_use]
    pub fn is_unsafe(self) -> bool {
        self != Self::SingleDisk
    }

    /// Returns what would happen to a partition.
    pub(super) fn effect(self) -> &'static str {
        match self {
            Self::NoReplica => "would have no live replica that is in sync",
            Self::RejectsWrites => "would reject writes for lack of in-sync replicas",
            Self::LosesMajority => {
                "would no longer have acknowledged writes on a majority of the replicas"
            }
            Self::NoFailover => "would have no leader, because auto_failover is off",
            Self::NoQuorum => {
                "would stop serving, because nothing fails over without the nameservers"
            }
            Self::FullDisks => "would reject writes, because the remaining disks are full",
            Self::Unreplicated => "would stop serving, for lack of a second replica",
            Self::SingleDisk => "would acknowledge writes from a single disk",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::NoReplica | Self::RejectsWrites | Self::LosesMajority => {
                "bring the other replicas back in sync (stela doctor says how), or add replicas with stela table set"
            }
            Self::NoFailover => "move the leaders first with stela ops pre-upgrade",
            Self::NoQuorum => "stop the tablets before the nameservers",
            Self::FullDisks => "free disk space on the other tablets",
            Self::Unreplicated => {
                "add replicas with stela table set, or a temporary one with stela ops pre-upgrade"
            }
            Self::SingleDisk => "the table's min_insync allows that",
        }
    }
}

/// The partitions that a loss would harm.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Impact(pub BTreeMap<Harm, Vec<PartitionKey>>);

impl Impact {
    /// Describes each harm that `is_selected` accepts, with its partitions and its remedy.
    #[must_use]
    pub fn describe(&self, state: &State, is_selected: impl Fn(Harm) -> bool) -> Vec<String> {
        let selected = self.0.iter().filter(|(harm, _)| is_selected(**harm));
        let describe = |(harm, keys): (&Harm, &Vec<PartitionKey>)| {
            let count = pluralize(keys.len(), "partition", "partitions");
            format!("{count} {} ({}): {}", harm.effect(), names(state, keys), harm.remedy())
        };
        selected.map(describe).collect()
    }
}

fn names(state: &State, keys: &[PartitionKey]) -> String {
    let name = |key: &PartitionKey| {
        let table = state.tables.get(&key.tid).map(|table| table.full_name()).unwrap_or_default();
        format!("{table} pid {}", key.pid)
    };
    let mut names: Vec<String> = keys.iter().take(MAX_NAMED_PARTITIONS).map(name).collect();
    if keys.len() > MAX_NAMED_PARTITIONS {
        names.push(format!("and {} more", keys.len() - MAX_NAMED_PARTITIONS));
    }
    names.join(", ")
}

/// Returns the effect of losing the replicas that `tablets` have of the selected partitions. Hidden tables serve
/// nobody, and do not count.
#[must_use]
pub fn impact(
    state: &State,
    observed: &Observed,
    loss: Loss,
    tablets: &BTreeSet<TabletId>,
    is_selected: impl Fn(PartitionKey) -> bool,
) -> Impact {
    let pass = Pass::new(state, observed);
    let mut impact = Impact::default();
    for (key, partition) in state.partitions.iter().filter(|(key, _)| is_selected(**key)) {
        if let Some(harm) = pass.harm(*key, partition, loss, tablets) {
            impact.0.entry(harm).or_default().push(*key);
        }
    }
    impact
}

/// A voting nameserver, as far as the quorum depends on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voter {
    /// Its address.
    pub endpoint: String,
    /// Whether it is running, and is to be stopped.
    pub stops: bool,
    /// Whether it has caught up, and has a working disk and working links.
    pub is_ready: bool,
}

/// Describes why the nameservers would lose their quorum, if they would.
#[must_use]
pub fn quorum_loss(voters: &[Voter]) -> Option<String> {
    let others = voters.iter().filter(|voter| !voter.stops);
    let remaining = others.clone().filter(|voter| voter.is_ready).count();
    if 2 * remaining > voters.len() || voters.iter().all(|voter| !voter.stops) {
        return None;
    }

    let unready = others.filter(|voter| !voter.is_ready);
    let unready: Vec<&str> = unready.map(|voter| voter.endpoint.as_str()).collect();
    let remedy = match unready[..] {
        [] if voters.len() < 3 => "add nameservers with stela cluster add".to_owned(),
        [] => "stop fewer of them at a time".to_owned(),
        _ => format!("wait until /readyz succeeds on {}", unready.join(", ")),
    };
    Some(format!(
        "the nameservers would lose their quorum, with {remaining} of {} voters left: {remedy}",
        voters.len()
    ))
}

impl Pass<'_> {
    /// Returns the worst effect on a partition of losing its replicas on `tablets`.
    fn harm(
        &self,
        key: PartitionKey,
        partition: &Partition,
        loss: Loss,
        tablets: &BTreeSet<TabletId>,
    ) -> Option<Harm> {
        let table = self.state.tables.get(&key.tid).filter(|table| table.hidden.is_none())?;
        if !tablets.iter().any(|tablet| self.is_needed(key, partition, *tablet, loss)) {
            return None;
        }
        if partition.replicas.len() == 1 {
            return matches!(loss, Loss::Stop | Loss::StopWithQuorum | Loss::Hold)
                .then_some(Harm::Unreplicated);
        }

        let others = partition.replicas.iter().filter(|replica| !tablets.contains(&replica.tablet));
        let live = others.clone().filter(|replica| self.is_live(key, partition, replica.tablet));
        let mut remaining: Vec<TabletId> = live.map(|replica| replica.tablet).collect();

        // A new replica that is taken away may have begun to count by then (R36c).
        let staying = others.clone().filter(|replica| !replica.is_new).count();
        let before = staying + partition.replicas.len() - others.count();
        let after = match loss {
            Loss::Stop | Loss::StopWithQuorum | Loss::Upgrade | Loss::Hold => before,
            Loss::Removal => staying,
            Loss::Move(target) => {
                let copy = partition.replica(target);
                remaining.extend(copy.is_none().then_some(target));
                staying + usize::from(copy.is_none_or(|copy| copy.is_new))
            }
        };

        let suffice_for = |counted: usize| {
            self.state.meets_minimums_of(table, counted, remaining.iter().copied())
        };
        let loses_leader = loss == Loss::Stop && tablets.contains(&partition.leader);
        if remaining.is_empty() {
            Some(Harm::NoReplica)
        } else if !suffice_for(after) {
            Some(Harm::RejectsWrites)
        } else if loss == Loss::Removal && !suffice_for(before) {
            Some(Harm::LosesMajority)
        } else if loses_leader && !self.state.auto_failover() {
            Some(Harm::NoFailover)
        } else if loss == Loss::StopWithQuorum {
            Some(Harm::NoQuorum)
        } else if loses_leader
            && !self.is_full(partition.leader)
            && remaining.iter().all(|id| self.is_full(*id))
        {
            Some(Harm::FullDisks)
        } else {
            (remaining.len() == 1).then_some(Harm::SingleDisk)
        }
    }

    /// Returns whether a tablet would reject puts as a leader, because its free disk space is below its reserve.
    fn is_full(&self, tablet: TabletId) -> bool {
        let resources = self.observed.resources.get(&tablet);
        resources.is_some_and(|resources| resources.disk_free < resources.disk_reserve)
    }

    /// Returns why deleting the replica on `tablet` would be unsafe, if it would.
    pub(super) fn harm_of_deletion(
        &self,
        key: PartitionKey,
        partition: &Partition,
        loss: Loss,
        tablet: TabletId,
    ) -> Option<Harm> {
        self.harm(key, partition, loss, &BTreeSet::from([tablet])).filter(|harm| harm.is_unsafe())
    }

    /// Returns whether the partition may depend on its replica on `tablet`. Only a stop takes something from a
    /// replica that is still catching up: the others would wait longer for it.
    fn is_needed(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
        loss: Loss,
    ) -> bool {
        // A new controller has not heard from every running tablet yet.
        let may_be_running = self.is_alive(tablet)
            || (self.observed.awaits_reports && self.state.is_healthy(tablet));
        let is_corrupt =
            self.report(key, tablet).is_some_and(|report| report.quarantined && !report.loading);
        let takes_part = match loss {
            Loss::Stop | Loss::StopWithQuorum | Loss::Upgrade => {
                partition.replica(tablet).is_some_and(|own| !own.held)
            }
            Loss::Hold | Loss::Removal | Loss::Move(_) => {
                self.state.is_electable(partition, tablet)
            }
        };
        may_be_running && takes_part && !is_corrupt
    }

    /// Returns whether a replica is running, has every acknowledged write, and is not about to be taken away.
    pub(super) fn is_live(&self, key: PartitionKey, partition: &Partition, id: TabletId) -> bool {
        let is_intact = self
            .report(key, id)
            .is_some_and(|report| !report.quarantined && !report.set_aside && report.is_proven());

        self.state.is_electable(partition, id)
            && self.is_alive(id)
            && is_intact
            && self.observed.phase(self.state, id) != Some(Phase::Stopping)
            && !self.is_taken_away(partition, id)
    }

    /// Returns whether an open operation deletes or holds the replica.
    pub(super) fn is_taken_away(&self, partition: &Partition, id: TabletId) -> bool {
        self.state.open_ops(partition).any(|(_, op)| op.tablet == id && takes_replica_away(op))
    }
}

/// Returns whether an operation deletes or holds the replica on its tablet. The planner checks its own moves again
/// before their last step.
fn takes_replica_away(op: &Op) -> bool {
    match op.kind {
        OpKind::DelReplica | OpKind::Migrate => !op.is_automatic_move(),
        OpKind::OfflineReplica | OpKind::UpdatePartitionStatus => true,
        _ => op.hold,
    }
}
