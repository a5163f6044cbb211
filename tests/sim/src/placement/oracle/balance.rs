//! Looks for a move that would clearly improve the balance of bytes or of leaders.

use stela_types::ids::{PartitionKey, TabletId};

use super::survey::{Candidate, Survey};
use crate::placement::cluster::Cluster;
use crate::placement::machine::DISK_RESERVE_BYTES;
use crate::placement::workload::Workload;

/// A move is overdue if its source would still be this many times as full as its target afterwards. The policy rounds
/// each of the two capacities by up to 10%, and tolerates a difference of 10% so that it does not oscillate. With 2% of
/// noise, that explains a ratio of 1.4.
const MAX_UTILIZATION_RATIO: f64 = 1.5;

/// A replica below this share of the average on its tablet need not be worth a move.
const MIN_RELEVANT_SHARE: f64 = 0.25;

/// Below this load, no tablet has a reason to shed leaders.
const LIGHT_LOAD_PERCENT: u64 = 40;

/// Returns whether even the weakest tablet would be lightly loaded if it led every partition.
pub fn is_lightly_loaded(cluster: &Cluster) -> bool {
    let millicores: u64 = cluster.workloads.values().map(|workload| workload.millicores).sum();
    let threads = cluster.tablets.values().map(|tablet| tablet.machine.threads).min().unwrap_or(1);
    millicores < u64::from(threads) * 10 * LIGHT_LOAD_PERCENT
}

/// Looks for a follower whose tablet leads at least two partitions of the table fewer than the leader's tablet.
pub fn find_leader_imbalance(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let state = &survey.cluster.state;
    let partition = &state.partitions[&key];
    let from = Some(partition.leader).filter(|id| survey.is_unimpaired(*id))?;

    let leader_count = |id: TabletId| {
        state.partitions_of(key.tid).filter(|(_, partition)| partition.leader == id).count()
    };
    let to = survey.successors(partition).into_iter().find(|&to| {
        leader_count(to) + 2 <= leader_count(from)
            && !survey.leaves_leader_zone(key, Candidate { from, to })
    })?;

    Some(format!(
        "tablet {from} leads {} partitions of the table, and tablet {to}, which can lead {key}, only {}",
        leader_count(from),
        leader_count(to)
    ))
}

/// Looks for a move after which the source is still clearly fuller than the target, in memory and on disk alike. Such a
/// move is an improvement however a policy weighs the two resources.
pub fn find_byte_imbalance(survey: &Survey<'_>, key: PartitionKey) -> Option<String> {
    let current = survey.tolerance(key);
    let (Candidate { from, to }, _) =
        survey.candidates(key).into_iter().find(|(candidate, tolerance)| {
            *tolerance >= current
                && !survey.leaves_leader_zone(key, *candidate)
                && is_overdue(survey, key, *candidate)
        })?;
    Some(format!("tablet {from} would be much fuller than tablet {to} even after giving it {key}"))
}

fn is_overdue(survey: &Survey<'_>, key: PartitionKey, Candidate { from, to }: Candidate) -> bool {
    let source = &survey.cluster.tablets[&from];
    let target = &survey.cluster.tablets[&to];

    // Whether or not the reserve and other applications reduce the capacity, the source is at least this full and the
    // target at most.
    let usable_disk = target.disk_free(Workload::default()).saturating_sub(DISK_RESERVE_BYTES);
    let source_capacity = Workload::idle(source.machine.disk_capacity, source.machine.memory_limit);
    let target_capacity = Workload::idle(usable_disk, target.machine.memory_limit);

    let replicas = source.replicas.len() as f64;
    let resources: [fn(Workload) -> f64; 2] =
        [|workload| workload.memory as f64, |workload| workload.disk as f64];
    resources.into_iter().all(|bytes| {
        let moved = bytes(survey.weight(key));
        let source_bytes = bytes(survey.committed(from));
        let target_bytes = bytes(survey.committed(to));
        let source_utilization = (source_bytes - moved) / bytes(source_capacity);
        let target_utilization = (target_bytes + moved) / bytes(target_capacity);
        moved >= source_bytes / replicas * MIN_RELEVANT_SHARE
            && source_utilization > target_utilization * MAX_UTILIZATION_RATIO
    })
}
