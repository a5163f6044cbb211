//! Plans the next operations of a job and decides when it ends.
//!
//! Invariants: both decisions follow from the state alone, so a job continues under the next controller. Only a few
//! partitions are worked on concurrently, each with one operation at a time. A job ends when it reaches its goal, when
//! no further progress is possible, or when too many operations have failed.

use std::collections::BTreeSet;

use stela_types::ids::{JobId, PartitionKey, TableId, TabletId};

use super::Pass;
use super::scaling::MAX_COUNTED_MOVES;
use crate::command::{Command, Work};
use crate::job::{Job, JobKind, MovedLeader};
use crate::observed::Observed;
use crate::op::{OpKind, OpStatus};
use crate::placement::{Initiator, Layout};
use crate::state::{Partition, State};

/// The number of partitions that a job works on concurrently.
pub(super) const MAX_CONCURRENT_PARTITIONS: usize = 8;
/// A job fails when its failed operations exceed both this number and its successful operations.
const MAX_FAILED_OPS: u32 = 20;

/// The progress of a job. A job is stalled if this value does not change, unless it awaits a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JobProgress {
    /// The steps that are left. It is 0 for jobs that advance only through operations.
    pub remaining_steps: usize,
    /// The operations that have succeeded or failed.
    pub finished_ops: u32,
    /// Whether a replica that the job needs is loading or catching up, and makes progress.
    pub awaits_replica: bool,
}

/// Returns the number of steps that a job has left.
#[must_use]
pub fn remaining(state: &State, observed: &Observed, job: &Job) -> usize {
    Pass::new(state, observed).remaining(job)
}

/// Returns a value that changes whenever the job makes progress, for detecting stalled jobs.
#[must_use]
pub fn progress(state: &State, observed: &Observed, job: &Job) -> JobProgress {
    let remaining_steps = match job.kind {
        JobKind::RecoverData => remaining(state, observed, job),
        // These jobs make progress through operations only.
        JobKind::ScaleOut
        | JobKind::ScaleIn
        | JobKind::PreUpgrade
        | JobKind::PostUpgrade
        | JobKind::Split => 0,
    };
    let is_awaited = |key: &PartitionKey| {
        state.partitions.get(key).is_some_and(|partition| concerns(job, partition))
    };
    let awaits_replica = observed.catching_up.iter().any(is_awaited);
    JobProgress { remaining_steps, finished_ops: job.done + job.failed, awaits_replica }
}

/// Returns whether a job may have to wait for the replicas of this partition.
fn concerns(job: &Job, partition: &Partition) -> bool {
    job.tablets.is_empty() || job.tablets.iter().any(|id| partition.replica(*id).is_some())
}

/// Describes what an open job is waiting for.
#[must_use]
pub fn waits_for(state: &State, observed: &Observed, job: &Job) -> String {
    let pass = Pass::new(state, observed);
    let remaining = pass.describe_remaining(job);
    match pass.describe_copies(|_, partition| job.split.is_none() && concerns(job, partition)) {
        Some(copies) => format!("{remaining}; {copies}"),
        None => remaining,
    }
}

fn work(kind: OpKind, key: PartitionKey, tablet: TabletId, to: Option<TabletId>) -> Work {
    Work { kind, key, tablet, to }
}

impl Pass<'_> {
    pub(super) fn advance_jobs(&mut self) {
        for (id, job) in self.state.jobs.iter().filter(|(_, job)| !job.status.is_final()) {
            if let Some(command) = self.advance(*id, job) {
                self.commands.push(command);
            }
        }
    }

    /// Returns the command that continues or ends a job, or `None` if the job has to wait.
    fn advance(&self, id: JobId, job: &Job) -> Option<Command> {
        if let Some(split) = &job.split {
            return self.end_split_job(id, split);
        }

        let may_copy =
            matches!(job.kind, JobKind::ScaleOut | JobKind::ScaleIn | JobKind::PreUpgrade);
        if may_copy && self.observed.awaits_reports {
            return None;
        }

        let busy =
            self.state.partitions.iter().filter(|(_, partition)| !partition.queue.is_empty());
        let busy: BTreeSet<PartitionKey> = busy.map(|(key, _)| *key).collect();
        let in_progress = busy.iter().filter(|key| self.has_op_of_job(**key, id)).count();

        // The job fills its free slots with partitions that are neither busy nor being restored.
        let mut work = Vec::new();
        if in_progress < MAX_CONCURRENT_PARTITIONS {
            let restoring = self.restoring();
            let waiting = self.state.partitions.keys().filter(|key| restoring.contains(&key.tid));
            let busy = busy.iter().chain(waiting).copied().collect();
            work = self.next_work(job, &busy, MAX_CONCURRENT_PARTITIONS - in_progress);
        }

        let end = |status, reason: String| Some(Command::EndJob { job: id, status, why: reason });
        if work.is_empty() && in_progress == 0 && self.has_reached_goal(job) {
            return end(OpStatus::Done, String::new());
        }
        if job.failed > MAX_FAILED_OPS && job.failed > job.done {
            return end(
                OpStatus::Failed,
                format!("{} operations failed: showopstatus", job.failed),
            );
        }
        if !work.is_empty() {
            return Some(Command::ContinueJob { job: id, work });
        }
        if in_progress == 0
            && self.observed.stalled_jobs.contains(&id)
            && !self.awaits_maintenance_copy(job)
        {
            return end(OpStatus::Failed, self.describe_stall(job));
        }
        None
    }

    /// Returns whether the partition's queue has an operation of the job.
    fn has_op_of_job(&self, key: PartitionKey, job: JobId) -> bool {
        let Some(partition) = self.state.partitions.get(&key) else { return false };
        partition
            .queue
            .iter()
            .any(|id| self.state.ops.get(id).is_some_and(|op| op.job == Some(job)))
    }

    fn has_reached_goal(&self, job: &Job) -> bool {
        match job.kind {
            JobKind::ScaleOut => self.scale_out_moves(1) == 0,
            JobKind::RecoverData
            | JobKind::ScaleIn
            | JobKind::PreUpgrade
            | JobKind::PostUpgrade
            | JobKind::Split => self.remaining(job) == 0,
        }
    }

    /// Returns whether the cluster has started a copy that may do the job's work, or must precede it.
    fn awaits_maintenance_copy(&self, job: &Job) -> bool {
        self.state.partitions.values().any(|partition| {
            let current_op = self.state.current_op(partition);
            current_op.is_some_and(|(_, op)| op.maintains && op.kind.is_transfer())
                && (job.kind == JobKind::ScaleOut || self.is_needed_by_job(partition))
        })
    }

    /// Returns the number of steps that remain until the job reaches its goal.
    fn remaining(&self, job: &Job) -> usize {
        let restoring = self.restoring();
        let partitions = self.state.partitions.iter();
        let partitions = partitions.filter(|(key, _)| !restoring.contains(&key.tid));

        match job.kind {
            // Recovery does not wait for dropped tables.
            JobKind::RecoverData => partitions
                .filter(|(key, _)| self.is_visible(key.tid))
                .map(|(key, partition)| self.unrecovered_replicas(*key, partition))
                .sum(),
            JobKind::ScaleOut => self.scale_out_moves(MAX_COUNTED_MOVES),
            JobKind::Split => self.remaining_splits(job),
            JobKind::ScaleIn => {
                let replicas_to_move = |partition: &Partition| {
                    partition
                        .replicas
                        .iter()
                        .filter(|replica| job.tablets.contains(&replica.tablet))
                        .count()
                };
                let dropping = self.state.removals.values().flat_map(|removals| removals.keys());
                let dropping = dropping
                    .filter(|id| job.tablets.contains(id) && self.state.is_healthy(**id))
                    .count();
                partitions.map(|(_, partition)| replicas_to_move(partition)).sum::<usize>()
                    + dropping
            }
            JobKind::PreUpgrade => partitions
                .filter(|(key, _)| !self.state.is_dropped_without_leader(**key))
                .filter(|(_, partition)| self.needs_handover(job, partition))
                .count(),
            JobKind::PostUpgrade => {
                let awaits_handback = |moved: &&MovedLeader| {
                    self.state.partitions.get(&moved.key).is_some_and(|partition| {
                        job.tablets.iter().any(|home| self.needs_handback(partition, moved, *home))
                    })
                };
                let handbacks = job.moved.iter().filter(awaits_handback).map(|moved| moved.key);
                let handbacks = handbacks.filter(|key| !self.state.is_dropped_without_leader(*key));
                let recoveries = self.unrecovered_on(job).map(|(key, ..)| key);
                handbacks.chain(recoveries).collect::<BTreeSet<_>>().len()
            }
        }
    }

    /// Returns the number of the partition's replicas that are not in the desired state. Without a serving leader, all
    /// of them count.
    fn unrecovered_replicas(&self, key: PartitionKey, partition: &Partition) -> usize {
        let serves = self.report(key, partition.leader).is_some_and(|report| {
            report.serving
                && report.epoch == partition.epoch
                && report.incarnation == partition.leader_incarnation
        });
        if !serves || !self.is_led(key, partition) {
            return partition.replicas.len();
        }

        // A new replica is left to the operation that copies it.
        let is_new = |tablet| {
            self.state.running_ops(partition).any(|(_, op)| op.copies_to() == Some(tablet))
        };
        let is_missing = |tablet| !self.state.is_alive(partition, tablet) && !is_new(tablet);
        partition.replicas.iter().filter(|replica| is_missing(replica.tablet)).count()
    }

    /// Returns the replicas on a job's tablets that are not in sync, or whose partitions have no leader.
    fn unrecovered_on(
        &self,
        job: &Job,
    ) -> impl Iterator<Item = (PartitionKey, &Partition, TabletId)> {
        let home = job.tablets.first().copied();
        self.state.partitions.iter().filter_map(move |(key, partition)| {
            let home = partition.replica(home?)?.tablet;
            let is_recovered =
                self.state.is_electable(partition, home) && self.has_leader(*key, partition);
            (!is_recovered && self.is_visible(key.tid)).then_some((*key, partition, home))
        })
    }

    /// Returns the operations that recover the replicas on a job's tablet, where the cluster does not do that itself.
    fn recovery_work(
        &self,
        job: &Job,
        busy: &BTreeSet<PartitionKey>,
    ) -> impl Iterator<Item = Work> {
        self.unrecovered_on(job).filter_map(|(key, partition, home)| {
            let is_loaded = self.report(key, home).is_some_and(|report| !report.quarantined);
            let must_lead = is_loaded
                && self.state.is_electable(partition, home)
                && !self.state.auto_failover();
            let is_due = (partition.is_held(home) || must_lead) && self.is_alive(home);
            (is_due && !busy.contains(&key)).then(|| work(OpKind::RecoverTable, key, home, None))
        })
    }

    fn is_visible(&self, tid: TableId) -> bool {
        self.state.tables.get(&tid).is_some_and(|table| table.hidden.is_none())
    }

    /// Returns whether `pre-upgrade` still has to move the partition's leader off the job's tablets.
    pub(super) fn needs_handover(&self, job: &Job, partition: &Partition) -> bool {
        let stays = job.allow_single_replica && partition.replicas.len() == 1;
        job.tablets.contains(&partition.leader) && !stays
    }

    /// Returns whether `post-upgrade` still has to return the leadership to `home`, the upgraded tablet, or to remove
    /// the temporary replica that `pre-upgrade` added.
    fn needs_handback(&self, partition: &Partition, moved: &MovedLeader, home: TabletId) -> bool {
        partition.replica(home).is_some()
            && (partition.leader != home
                || moved.extra.is_some_and(|extra| partition.replica(extra).is_some()))
    }

    fn next_work(&self, job: &Job, busy: &BTreeSet<PartitionKey>, limit: usize) -> Vec<Work> {
        let tablets = job.tablets.iter().copied().collect();
        let layout = || Layout::new(self.state, self.observed, Initiator::Operator);

        match job.kind {
            // The cluster recovers automatically. Held replicas were released when the job started.
            JobKind::RecoverData => Vec::new(),
            // A split queues no operations.
            JobKind::Split => Vec::new(),
            JobKind::ScaleOut | JobKind::ScaleIn => {
                let mut layout = layout();
                let is_idle =
                    self.state.partitions.values().all(|partition| partition.queue.is_empty());
                self.plan_round(&mut layout, job.kind, &tablets, limit, is_idle);
                layout.into_work()
            }
            JobKind::PreUpgrade => {
                let mut layout = layout();
                layout.hand_over(&tablets, job.allow_single_replica, limit);
                layout.into_work()
            }
            JobKind::PostUpgrade => {
                let recoveries: Vec<Work> = self.recovery_work(job, busy).take(limit).collect();
                if !recoveries.is_empty() {
                    return recoveries;
                }

                let idle = job.moved.iter().filter(|moved| !busy.contains(&moved.key));
                let handbacks = idle.filter_map(|moved| self.handback_work(job, moved));
                handbacks.filter(|work| self.may_begin(work)).take(limit).flatten().collect()
            }
        }
    }

    /// Returns the operations that undo what `pre-upgrade` did to a partition, if any are needed.
    fn handback_work(&self, job: &Job, moved: &MovedLeader) -> Option<Vec<Work>> {
        let partition = self.state.partitions.get(&moved.key)?;
        let home = *job.tablets.first()?;
        if self.state.is_dropped_without_leader(moved.key) {
            return None;
        }

        // A switch would time out while the replica is still catching up.
        if !self.needs_handback(partition, moved, home) || !self.state.is_electable(partition, home)
        {
            return None;
        }

        let mut steps = Vec::new();
        if partition.leader != home {
            steps.push(work(OpKind::ChangeLeader, moved.key, home, Some(home)));
        }
        if let Some(extra) = moved.extra
            && partition.replica(extra).is_some()
        {
            steps.push(work(OpKind::DelReplica, moved.key, extra, None));
        }
        Some(steps)
    }

    /// Describes the remaining work of a running job.
    fn describe_remaining(&self, job: &Job) -> String {
        match (self.remaining(job), job.kind) {
            (_, JobKind::Split) => self.describe_split(job),
            (0, _) => "the last operations are finishing".into(),
            (count, JobKind::RecoverData) => self.not_recovered(count),
            (count, JobKind::ScaleIn) => format!("{count} replicas left to move"),
            (count @ MAX_COUNTED_MOVES.., JobKind::ScaleOut) => {
                format!("at least {count} moves left")
            }
            (count, JobKind::ScaleOut) => format!("{count} moves left"),
            (count, JobKind::PreUpgrade) => format!("{count} partitions left to hand over"),
            (count, JobKind::PostUpgrade) => format!("{count} partitions left to hand back"),
        }
    }

    /// Describes why a job cannot make progress, and the remedy.
    fn describe_stall(&self, job: &Job) -> String {
        match (self.remaining(job), job.kind) {
            (_, JobKind::Split) => self.describe_split(job),
            (0, _) => "the last operations are finishing".into(),
            (count, JobKind::RecoverData) => self.not_recovered(count),
            (count, JobKind::ScaleIn) => {
                let tablets = job.tablets.iter().copied().collect();
                let blocked = self.layout_without_leaderless(&tablets).drain_obstacles(&tablets);
                let subject = if count == 1 { "replica was" } else { "replicas were" };
                let mut lines = vec![format!("{count} {subject} not moved")];
                lines.extend(self.describe_drain_obstacles(&blocked));
                lines.join("; ")
            }
            (count, JobKind::ScaleOut) => format!("{count} moves are not possible now: try again"),
            (count, JobKind::PreUpgrade) => format!(
                "{count} partitions have no other replica that could lead: bring their replicas back (recoverdata), and try again"
            ),
            (count, JobKind::PostUpgrade) => format!(
                "{count} partitions have not returned to their former leader, or are not in sync on it: \
                 start the tablet, and try again"
            ),
        }
    }

    fn not_recovered(&self, count: usize) -> String {
        let mut text = format!("{count} replicas are not in sync");
        let mut obstacles = super::obstacles(self.state, self.observed);
        obstacles.retain(|(key, _)| self.is_visible(key.tid));
        if let Some((key, first)) = obstacles.first() {
            text += &format!(", {} partitions have no leader ({key} {first})", obstacles.len());
        }

        let offline = self.state.tablets.values().filter(|tablet| !tablet.healthy);
        let offline: Vec<&str> = offline.map(|tablet| tablet.endpoint.as_str()).collect();
        if !offline.is_empty() {
            text += &format!("; offline: {}", offline.join(", "));
        }
        text
    }
}
