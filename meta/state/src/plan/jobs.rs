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

/// The progress of a job. A job is stalled if this value does not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JobProgress {
    /// The steps that are left. It is 0 for jobs that advance only through operations.
    pub remaining_steps: usize,
    /// The operations that have succeeded or failed.
    pub finished_ops: u32,
}

/// Returns the number of steps that a job has left.
#[must_use]
pub fn remaining(state: &State, observed: &Observed, job: &Job) -> usize {
    Pass::new(state, observed).remaining(job)
}

/// Returns a value that changes whenever the job makes progress, for detecting stalled jobs.
#[must_use]
pub fn progress(state: &State, observed: &Observed, job: &Job) -> JobProgress {
    let left = match job.kind {
        JobKind::RecoverData => remaining(state, observed, job),
        // These jobs make progress through operations only.
        JobKind::ScaleOut | JobKind::ScaleIn | JobKind::PreUpgrade | JobKind::PostUpgrade => 0,
    };
    JobProgress { remaining_steps: left, finished_ops: job.done + job.failed }
}

/// Describes what an open job is waiting for.
#[must_use]
pub fn waits_for(state: &State, observed: &Observed, job: &Job) -> String {
    Pass::new(state, observed).describe_remaining(job)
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

    fn advance(&self, id: JobId, job: &Job) -> Option<Command> {
        let may_copy =
            matches!(job.kind, JobKind::ScaleOut | JobKind::ScaleIn | JobKind::PreUpgrade);
        if may_copy && self.observed.awaits_reports {
            return None;
        }
        let end = |status, reason: String| Some(Command::EndJob { job: id, status, why: reason });
        let busy: BTreeSet<PartitionKey> = self
            .state
            .partitions
            .iter()
            .filter(|(_, p)| !p.queue.is_empty())
            .map(|(key, _)| *key)
            .collect();
        let ours = |key: &PartitionKey| {
            let mut queue = self.state.partitions.get(key).into_iter().flat_map(|p| &p.queue);
            queue.any(|op| self.state.ops.get(op).is_some_and(|op| op.job == Some(id)))
        };
        let open = busy.iter().filter(|key| ours(key)).count();
        let is_done = || match job.kind {
            JobKind::ScaleOut => self.scale_out_moves(1) == 0,
            JobKind::RecoverData
            | JobKind::ScaleIn
            | JobKind::PreUpgrade
            | JobKind::PostUpgrade => self.remaining(job) == 0,
        };
        let mut work = Vec::new();
        if open < MAX_CONCURRENT_PARTITIONS {
            let restoring = self.restoring();
            let waiting = self.state.partitions.keys().filter(|key| restoring.contains(&key.tid));
            let busy = busy.iter().chain(waiting).copied().collect();
            work = self.next_work(job, &busy, MAX_CONCURRENT_PARTITIONS - open);
        }
        if work.is_empty() && open == 0 && is_done() {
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
        // A replacement that the cluster started may do the job's work, or precede it.
        let awaits_copy = || {
            self.state.partitions.values().any(|p| {
                self.state
                    .current_op(p)
                    .is_some_and(|(_, op)| op.maintains && op.kind.is_transfer())
                    && (job.kind == JobKind::ScaleOut || self.is_needed_by_job(p))
            })
        };
        if open == 0 && self.observed.stalled_jobs.contains(&id) && !awaits_copy() {
            return end(OpStatus::Failed, self.describe_stall(job));
        }
        None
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
                .map(|(key, p)| self.unrecovered_replicas(*key, p))
                .sum(),
            JobKind::ScaleOut => self.scale_out_moves(MAX_COUNTED_MOVES),
            JobKind::ScaleIn => {
                let here = |p: &Partition| {
                    p.replicas.iter().filter(|r| job.tablets.contains(&r.tablet)).count()
                };
                let dropping = self.state.removals.values().flat_map(|gone| gone.keys());
                let dropping = dropping
                    .filter(|t| job.tablets.contains(t) && self.state.is_healthy(**t))
                    .count();
                partitions.map(|(_, p)| here(p)).sum::<usize>() + dropping
            }
            JobKind::PreUpgrade => partitions.filter(|(_, p)| self.needs_handover(job, p)).count(),
            JobKind::PostUpgrade => {
                let back = |m: &&MovedLeader| {
                    self.state.partitions.get(&m.key).is_some_and(|p| {
                        job.tablets.iter().any(|home| self.needs_handback(p, m, *home))
                    })
                };
                job.moved.iter().filter(back).count()
            }
        }
    }

    /// Returns the number of the partition's replicas that are not in the desired state. Without a serving leader, all
    /// of them count.
    fn unrecovered_replicas(&self, key: PartitionKey, partition: &Partition) -> usize {
        let serves = self.report(key, partition.leader).is_some_and(|r| {
            r.serving && r.epoch == partition.epoch && r.incarnation == partition.leader_incarnation
        });
        if !serves || !self.is_led(key, partition) {
            return partition.replicas.len();
        }
        // A new replica is left to the operation that copies it.
        let is_new = |tablet| {
            self.state.running_ops(partition).any(|(_, op)| op.copies_to() == Some(tablet))
        };
        let missing = |tablet| !self.state.is_alive(partition, tablet) && !is_new(tablet);
        partition.replicas.iter().filter(|r| missing(r.tablet)).count()
    }

    fn is_visible(&self, tid: TableId) -> bool {
        self.state.tables.get(&tid).is_some_and(|table| table.hidden.is_none())
    }

    pub(super) fn needs_handover(&self, job: &Job, partition: &Partition) -> bool {
        let stays = job.allow_single_replica && partition.replicas.len() == 1;
        job.tablets.contains(&partition.leader) && !stays
    }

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
            JobKind::ScaleOut | JobKind::ScaleIn => {
                let mut layout = layout();
                let is_idle = self.state.partitions.values().all(|p| p.queue.is_empty());
                self.plan_round(&mut layout, job.kind, &tablets, limit, is_idle);
                layout.into_work()
            }
            JobKind::PreUpgrade => {
                let mut layout = layout();
                layout.hand_over(&tablets, job.allow_single_replica, limit);
                layout.into_work()
            }
            JobKind::PostUpgrade => {
                let free = job.moved.iter().filter(|m| !busy.contains(&m.key));
                let back = free.filter_map(|m| {
                    let partition = self.state.partitions.get(&m.key)?;
                    let home = *job.tablets.first()?;
                    self.needs_handback(partition, m, home).then(|| {
                        let back = work(OpKind::ChangeLeader, m.key, home, Some(home));
                        let extra = m.extra.filter(|extra| partition.replica(*extra).is_some());
                        let gone = extra.map(|extra| work(OpKind::DelReplica, m.key, extra, None));
                        let back = (partition.leader != home).then_some(back);
                        back.into_iter().chain(gone).collect::<Vec<_>>()
                    })
                });
                let back = back.filter(|work| self.may_begin(work));
                back.take(limit).flatten().collect()
            }
        }
    }

    /// Describes the remaining work of a running job.
    fn describe_remaining(&self, job: &Job) -> String {
        match (self.remaining(job), job.kind) {
            (0, _) => "the last operations are finishing".into(),
            (left, JobKind::RecoverData) => self.not_recovered(left),
            (left, JobKind::ScaleIn) => format!("{left} replicas left to move"),
            (left @ MAX_COUNTED_MOVES.., JobKind::ScaleOut) => {
                format!("at least {left} moves left")
            }
            (left, JobKind::ScaleOut) => format!("{left} moves left"),
            (left, JobKind::PreUpgrade) => format!("{left} partitions left to hand over"),
            (left, JobKind::PostUpgrade) => format!("{left} partitions left to hand back"),
        }
    }

    /// Describes why a job cannot make progress, and the remedy.
    fn describe_stall(&self, job: &Job) -> String {
        match (self.remaining(job), job.kind) {
            (0, _) => "the last operations are finishing".into(),
            (left, JobKind::RecoverData) => self.not_recovered(left),
            (left, JobKind::ScaleIn) => {
                let tablets = job.tablets.iter().copied().collect();
                let blocked = self.layout_without_leaderless(&tablets).drain_obstacles(&tablets);
                let subject = if left == 1 { "replica was" } else { "replicas were" };
                let mut lines = vec![format!("{left} {subject} not moved")];
                lines.extend(self.describe_drain_obstacles(&blocked));
                lines.join("; ")
            }
            (left, JobKind::ScaleOut) => format!("{left} moves are not possible now: try again"),
            (left, JobKind::PreUpgrade) => format!(
                "{left} partitions have no other replica that could lead: bring their replicas back (recoverdata), and try again"
            ),
            (left, JobKind::PostUpgrade) => format!(
                "{left} partitions have not returned to their former leader: start the tablet, and try again"
            ),
        }
    }

    fn not_recovered(&self, left: usize) -> String {
        let mut text = format!("{left} replicas are not in sync");
        let mut reason = super::obstacles(self.state, self.observed);
        reason.retain(|(key, _)| self.is_visible(key.tid));
        if let Some((key, first)) = reason.first() {
            text += &format!(", {} partitions have no leader ({key} {first})", reason.len());
        }
        let offline = self.state.tablets.values().filter(|t| !t.healthy);
        let offline: Vec<&str> = offline.map(|t| t.endpoint.as_str()).collect();
        if !offline.is_empty() {
            text += &format!("; offline: {}", offline.join(", "));
        }
        text
    }
}
