//! Judges the placement of a converged cluster. Each check looks for one move that the controller should have made.

use stela_meta_state::check;
use stela_meta_state::job::JobKind;
use stela_meta_state::op::OpStatus;
use stela_types::ids::{PartitionKey, TableId, TabletId};

use super::balance;
use super::survey::{Candidate, Survey, replicas_of};
use crate::placement::cluster::Cluster;
use crate::placement::coverage::Counter;
use crate::placement::tablet::Tablet;
use crate::placement::violation::{Invariant, Verdict};

/// A check of one partition, which describes the violation if there is one.
type PartitionCheck = fn(&Survey<'_>, PartitionKey) -> Option<String>;

/// Checks everything that the settings of the cluster promise. Returns the checks that applied.
pub fn check_outcome(cluster: &Cluster) -> Verdict<Vec<Counter>> {
    let state = &cluster.state;
    let survey = Survey::new(cluster);

    // These invariants hold even with `auto_balance` off.
    check::state(state)
        .map_err(|error| cluster.violation(Invariant::StaysConsistent, error.to_string()))?;
    check_finished_scalein(cluster)?;
    check_all(&survey, Invariant::ReplacesLostReplicas, find_lost_replica)?;
    check_all(&survey, Invariant::RelievesLeaders, find_impaired_leader)?;

    let mut applied = Vec::new();
    if cluster.tablets.values().any(is_impaired) {
        applied.push(Counter::ImpairedTabletChecked);
    }
    if !state.auto_balance() {
        return Ok(applied);
    }

    check_all(&survey, Invariant::SpreadsReplicas, find_better_spread)?;
    check_all(&survey, Invariant::RelievesSpace, find_replica_on_low_tablet)?;
    check_all(&survey, Invariant::HonorsLeaderZone, find_move_into_leader_zone)?;
    check_all(&survey, Invariant::BalancesBytes, balance::find_byte_imbalance)?;
    applied.extend([Counter::SpreadChecked, Counter::ByteBalanceChecked]);

    // Load and `leaders_together` are valid reasons for another distribution of the leaders.
    if !state.leaders_together() && balance::is_lightly_loaded(cluster) {
        check_all(&survey, Invariant::HonorsLeaderZone, find_leader_outside_zone)?;
        check_all(&survey, Invariant::BalancesLeaders, balance::find_leader_imbalance)?;
        applied.push(Counter::LeaderBalanceChecked);
        if state.tables.values().any(|table| !table.options.leader_zone.is_none()) {
            applied.push(Counter::LeaderZoneChecked);
        }
    }
    Ok(applied)
}

/// Checks that a table that the policy has just placed needs no repair.
pub fn check_new_table(cluster: &Cluster, tid: TableId) -> Verdict {
    let keys = cluster.state.partitions.range(PartitionKey::all_of(tid)).map(|(key, _)| *key);
    check_partitions(&Survey::new(cluster), keys, Invariant::SpreadsReplicas, find_better_spread)
}

/// Checks that a `scalein` of these tablets, which has just ended, left only replicas that cannot move.
pub fn check_drained(cluster: &Cluster, tablets: &[TabletId]) -> Verdict {
    let keys = cluster.state.partitions.keys().copied();
    check_partitions(&Survey::new(cluster), keys, Invariant::DrainsTablets, |survey, key| {
        let replicas = replicas_of(&cluster.state.partitions[&key]).into_iter();
        let mut remaining = replicas.filter(|id| tablets.contains(id));
        let from = remaining.find(|id| survey.is_movable(key, *id))?;
        let to = *survey.targets(key).first()?;
        Some(format!("the scalein left {key} on tablet {from}, although it fits on tablet {to}"))
    })
}

/// Checks that the tablets of a successful `scalein` are empty, unless a `scaleout` has taken them back.
fn check_finished_scalein(cluster: &Cluster) -> Verdict {
    let jobs = cluster.state.jobs.values().rev().take_while(|job| job.kind != JobKind::ScaleOut);
    let done = jobs.filter(|job| job.kind == JobKind::ScaleIn && job.status == OpStatus::Done);
    for id in done.flat_map(|job| &job.tablets) {
        if let Some((key, _)) =
            cluster.state.partitions.iter().find(|(_, partition)| partition.replica(*id).is_some())
        {
            let description = format!("tablet {id} has a replica of {key} after its scalein");
            return Err(cluster.violation(Invariant::DrainsTablets, description));
        }
    }
    Ok(())
}

fn check_all(survey: &Survey<'_>, invariant: Invariant, check: PartitionCheck) -> Verdict {
    check_partitions(survey, survey.cluster.state.partitions.keys().copied(), invariant, check)
}

fn check_partitions(
    survey: &Survey<'_>,
    mut keys: impl Iterator<Item = PartitionKey>,
    invariant: Invariant,
    check: impl Fn(&Survey<'_>, PartitionKey) -> Option<String>,
) -> Verdict {
    let description = keys.find_map(|key| check(survey, key));
    description.map_or(Ok(()), |description| Err(survey.cluster.violation(invariant, description)))
}

fn is_impaired(tablet: &Tablet) -> bool {
    tablet.is_up() && (tablet.has_slow_disk || tablet.is_low_on_space())
}

fn find_lost_replica(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let state = &survey.cluster.state;
    let mut healthy = replicas_of(&state.partitions[&key]);
    healthy.retain(|id| state.is_healthy(*id));
    let count = healthy.len();
    let replica_num = state.tables[&key.tid].replica_num as usize;
    if count >= replica_num || !survey.cluster.is_served(key) {
        return None;
    }

    let to = *survey.targets(key).first()?;
    Some(format!("{key} has {count} of {replica_num} replicas, although one fits on tablet {to}"))
}

fn find_impaired_leader(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let partition = &survey.cluster.state.partitions[&key];
    let leader = partition.leader;
    let successor = *survey.successors(partition).first()?;
    is_impaired(&survey.cluster.tablets[&leader]).then(|| {
        format!("the impaired tablet {leader} leads {key}, although tablet {successor} can")
    })
}

fn find_better_spread(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let current = survey.tolerance(key);
    let (Candidate { from, to }, better) =
        survey.candidates(key).into_iter().find(|(_, tolerance)| *tolerance > current)?;
    Some(format!("moving {key} from tablet {from} to {to} would raise {current:?} to {better:?}"))
}

fn find_replica_on_low_tablet(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    // Moving an empty replica frees no space.
    survey.cluster.workloads.get(&key).filter(|workload| workload.disk > 0)?;
    let current = survey.tolerance(key);
    let (Candidate { from, to }, _) =
        survey.candidates(key).into_iter().find(|(candidate, tolerance)| {
            survey.cluster.tablets[&candidate.from].is_low_on_space()
                && *tolerance >= current
                && !survey.leaves_leader_zone(key, *candidate)
        })?;
    Some(format!("{key} stays on tablet {from}, which is low on space, but fits on tablet {to}"))
}

fn find_move_into_leader_zone(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let replicas = replicas_of(&survey.cluster.state.partitions[&key]);
    if replicas.iter().any(|id| survey.is_in_leader_zone(key, *id)) {
        return None;
    }

    let current = survey.tolerance(key);
    let mut candidates = survey.candidates(key).into_iter();
    let (Candidate { from, to }, _) = candidates.find(|(candidate, tolerance)| {
        survey.is_in_leader_zone(key, candidate.to) && *tolerance >= current
    })?;
    Some(format!(
        "{key} has no replica in its leader_zone, but can move from tablet {from} to {to}"
    ))
}

fn find_leader_outside_zone(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let partition = &survey.cluster.state.partitions[&key];
    let mut successors = survey.successors(partition).into_iter();
    let leader = partition.leader;
    let local = successors.find(|id| survey.is_in_leader_zone(key, *id))?;
    (!survey.is_in_leader_zone(key, leader)).then(|| {
        format!("tablet {leader} leads {key}, although tablet {local} is in its leader_zone")
    })
}
