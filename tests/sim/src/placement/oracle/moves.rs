//! Judges each batch of commands by how it changes the partitions.

use std::collections::BTreeMap;

use stela_meta_state::object::{Changed, Key};
use stela_meta_state::op::{Op, OpKind};
use stela_meta_state::state::Partition;
use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::survey::{Survey, replicas_of};
use super::tolerance::Tolerance;
use crate::placement::cluster::Cluster;
use crate::placement::coverage::Counter;
use crate::placement::machine::DISK_RESERVE_BYTES;
use crate::placement::violation::{Invariant, Verdict};
use crate::placement::workload::Workload;

/// The policy fills a tablet's memory to at most 90%.
const MAX_MEMORY_PERCENT: u64 = 90;

/// The controller sees sizes with noise, which may be this much of the nominal size.
const MIN_OBSERVED_SIZE_PER_MILLE: u64 = 980;

/// Compares the partitions before and after each batch.
#[derive(Default)]
pub struct MoveOracle {
    partitions: BTreeMap<PartitionKey, Previous>,
    /// The number of operations that have been judged.
    judged_ops: u64,
}

/// A partition as of the previous batch.
struct Previous {
    replicas: Vec<TabletId>,
    in_sync: Vec<TabletId>,
    leader: TabletId,
    /// The replicas before the current move added one.
    original: Vec<TabletId>,
    /// If the current move drains a tablet, the tolerance that was clearly achievable when the move was planned.
    scalein: Option<Achievable>,
}

/// The best tolerance that a move off a leaving tablet can achieve, if any target clearly qualifies.
struct Achievable(Option<Tolerance>);

impl MoveOracle {
    /// Judges the batch that was just applied. Returns the movements in it.
    pub fn judge(&mut self, cluster: &Cluster, changed: &Changed) -> Verdict<Vec<Counter>> {
        let mut movements = Vec::new();
        let new_ops = cluster.state.ops.range(OpId(self.judged_ops + 1)..).map(|(_, op)| op);
        for op in new_ops.filter(|op| is_move(op)) {
            movements.push(Counter::MoveQueued);
            if let Some(previous) = self.partitions.get_mut(&op.key) {
                check_auto_balance(cluster, op, previous)?;
                if op.kind.is_transfer() {
                    previous.scalein = achievable_by_scalein(cluster, op.key);
                }
            }
        }
        self.judged_ops = cluster.state.counters.op;

        for key in changed {
            if let Key::Partition(key) = key {
                self.judge_partition(cluster, *key, &mut movements)?;
            }
        }
        Ok(movements)
    }

    fn judge_partition(
        &mut self,
        cluster: &Cluster,
        key: PartitionKey,
        movements: &mut Vec<Counter>,
    ) -> Verdict {
        let partition = &cluster.state.partitions[&key];
        let replicas = replicas_of(partition);
        let previous = self.partitions.entry(key).or_insert_with(|| Previous {
            replicas: replicas.clone(),
            in_sync: members_of(partition),
            leader: partition.leader,
            original: replicas.clone(),
            scalein: None,
        });

        for target in replicas.iter().filter(|id| !previous.replicas.contains(id)) {
            check_fit(cluster, key, *target)?;
            movements.push(Counter::CopyStarted);
        }
        for source in previous.replicas.iter().filter(|id| !replicas.contains(id)) {
            movements.extend(check_removal(cluster, key, *source, previous)?);
            movements.push(classify_removal(cluster, *source, previous));
        }
        if partition.leader != previous.leader {
            movements.push(Counter::LeaderMoved);
        }

        // While a move has added an extra replica, the original set stays the baseline for its removal.
        if partition.queue.is_empty() || replicas.len() <= replication_factor(cluster, key) {
            previous.original.clone_from(&replicas);
        }
        previous.replicas = replicas;
        previous.in_sync = members_of(partition);
        previous.leader = partition.leader;
        Ok(())
    }
}

fn is_move(op: &Op) -> bool {
    op.kind.is_transfer() || matches!(op.kind, OpKind::ChangeLeader | OpKind::DelReplica)
}

fn members_of(partition: &Partition) -> Vec<TabletId> {
    partition.in_sync.iter().map(|member| member.tablet).collect()
}

fn replication_factor(cluster: &Cluster, key: PartitionKey) -> usize {
    cluster.state.tables[&key.tid].replica_num as usize
}

/// Checks that the controller has a reason for an automatic move while `auto_balance` is off.
fn check_auto_balance(cluster: &Cluster, op: &Op, previous: &Previous) -> Verdict {
    if !op.maintains || cluster.state.auto_balance() {
        return Ok(());
    }

    let leader = &cluster.tablets[&previous.leader];
    let relieves_leader = op.kind == OpKind::ChangeLeader
        && (leader.has_slow_disk || leader.is_nearly_low_on_space());
    let replaces = previous.replicas.iter().any(|id| !cluster.state.is_healthy(*id));
    let finishes_move = previous.replicas.len() > replication_factor(cluster, op.key);
    if relieves_leader || replaces || finishes_move {
        return Ok(());
    }

    let description = format!("{:?} of {} was queued with auto_balance off", op.kind, op.key);
    Err(cluster.violation(Invariant::RespectsAutoBalance, description))
}

/// Checks that a tablet can hold all its replicas once they are complete, including the one that it has just received.
fn check_fit(cluster: &Cluster, key: PartitionKey, target: TabletId) -> Verdict {
    let tablet = &cluster.tablets[&target];
    let workloads = cluster.workloads.iter();
    let workloads =
        workloads.filter(|(key, _)| cluster.state.partitions[*key].replica(target).is_some());
    let needed: Workload = workloads.map(|(_, workload)| *workload).sum();
    let needed = needed.scaled(MIN_OBSERVED_SIZE_PER_MILLE);

    let problem = if needed.memory * 100 > tablet.machine.memory_limit * MAX_MEMORY_PERCENT {
        "exceeds 90% of its memory limit"
    } else if tablet.disk_free(needed) < DISK_RESERVE_BYTES {
        "uses up its disk reserve"
    } else if tablet.is_short(tablet.usage()) {
        "started although it is short of space"
    } else {
        return Ok(());
    };
    let description = format!("the copy of {key} to tablet {target} {problem}");
    Err(cluster.violation(Invariant::CopiesFit, description))
}

/// Returns what a move can achieve if the partition has a replica on a leaving tablet.
fn achievable_by_scalein(cluster: &Cluster, key: PartitionKey) -> Option<Achievable> {
    let replicas = replicas_of(&cluster.state.partitions[&key]);
    let from = *replicas.iter().find(|id| cluster.state.tablets[*id].leaving)?;
    let survey = Survey::new(cluster);
    let targets = survey.targets(key).into_iter().filter(|_| survey.is_movable(key, from));
    Some(Achievable(targets.map(|to| Tolerance::after_move(cluster, &replicas, from, to)).max()))
}

/// Checks that the in-sync set tolerates as much after the removal of a replica as it would without the move. Failures
/// that happen during the move count on both sides.
fn check_removal(
    cluster: &Cluster,
    key: PartitionKey,
    source: TabletId,
    previous: &Previous,
) -> Verdict<Option<Counter>> {
    let is_healthy = |id: &TabletId| cluster.state.is_healthy(*id);
    let mut before = previous.in_sync.clone();
    before.retain(|id| is_healthy(id) && previous.original.contains(id));
    let mut after = members_of(&cluster.state.partitions[&key]);
    after.retain(is_healthy);

    // Removing a replica that did not count, or a surplus one, is always allowed.
    let replica_num = replication_factor(cluster, key);
    if !before.contains(&source) || (before.len() > replica_num && after.len() >= replica_num) {
        return Ok(None);
    }

    let old = Tolerance::of(cluster, &before);
    let new = Tolerance::of(cluster, &after);
    if new >= old {
        return Ok((new > old).then_some(Counter::SpreadImproved));
    }

    // Only a `scalein` may lower the tolerance, and no further than it has to.
    let mut description = format!(
        "{key} went from tablets {before:?} with {old:?} to tablets {after:?} with {new:?}"
    );
    match previous.scalein.as_ref().filter(|_| after.len() >= before.len()) {
        Some(Achievable(Some(best))) if after.len() == replica_num && *best > new => {
            description += &format!(", although the scalein could have kept {best:?}");
        }
        Some(_) => return Ok(Some(Counter::SpreadForcedLower)),
        None => {}
    }
    Err(cluster.violation(Invariant::KeepsFaultTolerance, description))
}

fn classify_removal(cluster: &Cluster, source: TabletId, previous: &Previous) -> Counter {
    if !previous.original.contains(&source) {
        Counter::CopyAborted
    } else if !cluster.state.is_healthy(source) {
        Counter::ReplicaReplaced
    } else if cluster.tablets[&source].is_low_on_space() {
        Counter::ReplicaEvacuated
    } else {
        Counter::ReplicaMoved
    }
}
