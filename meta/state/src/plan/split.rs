//! Splits the partitions of a table one after another (S1 to S3).
//!
//! The in-sync replicas of the next parent prepare, its leader is drained, and the election after its surrender creates
//! the child. Only that election changes the metadata. A split waits while its parent has an operation, so it never
//! delays a move or a recovery, and the job never fails.
//!
//! Each partition that shares a run keeps two bits for every row of it. A job therefore doubles the table once, and waits
//! until the shared runs are rewritten before it doubles the table again.

use stela_types::eligibility::EntryId;
use stela_types::ids::{JobId, PartitionId, PartitionKey, TableId, TabletId};
use stela_types::schema::Table;
use stela_types::split::{SPLIT_LEVEL, SplitPoint};

use super::Pass;
use crate::command::{Command, SplitPartition};
use crate::job::{Job, SplitJob};
use crate::mutations::NoMutations;
use crate::observed::{Observed, Report};
use crate::op::OpStatus;
use crate::state::{Partition, State};

/// An instruction to a replica to prepare for its split (S2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitPreparation {
    /// The parent.
    pub key: PartitionKey,
    /// The partition that the split creates.
    pub child: PartitionId,
    /// The tablet of the replica.
    pub tablet: TabletId,
}

/// The next split of a table.
struct NextSplit<'a> {
    table: &'a Table,
    key: PartitionKey,
    parent: &'a Partition,
    child: PartitionId,
    target: u32,
    job: Option<JobId>,
}

/// The reason why a split does not proceed.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("{0}")]
    Metadata(String),
    #[error("partition {0} has no serving leader (see stela doctor)")]
    NotServing(PartitionId),
    #[error("partition {0} is finishing its split")]
    Unfinished(PartitionId),
    #[error("partition {0} has another operation (see showopstatus)")]
    Busy(PartitionId),
    #[error("the leader of partition {0} is unreachable, held or stopping")]
    UnfitLeader(PartitionId),
    #[error(
        "partition {0} has too few in-sync replicas to accept writes: start or recover its tablets"
    )]
    BelowMinimums(PartitionId),
    #[error("the disk of {0} is full: free some space")]
    DiskFull(String),
    #[error(
        "partition {0} is rewriting its shared runs on {1}; if this persists, check the free space there, and that its snapshots are not paused"
    )]
    Rewriting(PartitionId, String),
}

/// Returns the replicas that must prepare for a split, or stay prepared.
#[must_use]
pub fn split_preparations(state: &State, observed: &Observed) -> Vec<SplitPreparation> {
    if state.split_jobs().next().is_none() && observed.split_requests.is_empty() {
        return Vec::new();
    }

    let pass = Pass::new(state, observed);
    let mut preparations = Vec::new();
    for next in pass.next_splits() {
        if pass.check_may_prepare(&next).is_ok() || pass.split_command(next.key).is_some() {
            let prepare = |tablet| SplitPreparation { key: next.key, child: next.child, tablet };
            preparations.extend(pass.seeding_tablets(next.parent).into_iter().map(prepare));
        }
    }
    preparations
}

impl<'a> Pass<'a> {
    /// Returns the parents whose leaders must surrender, because all of their in-sync replicas are prepared.
    pub(super) fn prepared_parents(&self) -> Vec<PartitionKey> {
        let mut splits = self.next_splits();
        splits.retain(|next| {
            self.check_may_prepare(next).is_ok() && self.unprepared_tablets(next).is_empty()
        });
        splits.iter().map(|next| next.key).collect()
    }

    /// Returns the command that splits a partition, if its leader has surrendered with its entire log committed (S3).
    pub(super) fn split_command(&self, key: PartitionKey) -> Option<Command> {
        if !self.has_surrendered(key, self.state.partitions.get(&key)?) {
            return None;
        }
        let next = self.next_split(key.tid).filter(|next| next.key == key)?;
        self.check_may_split(&next).ok()?;

        let report =
            self.report(key, next.parent.leader).filter(|report| report.commit == report.offset)?;
        let last = EntryId { epoch: report.last_epoch, offset: report.offset };
        Some(Command::SplitPartition(SplitPartition {
            key,
            expected: next.parent.version,
            point: SplitPoint { child: next.child, last },
            target: next.target,
            job: next.job,
        }))
    }

    /// Returns the command that ends a `split` job, once it is complete or has lost its table.
    pub(super) fn end_split_job(&self, id: JobId, split: &SplitJob) -> Option<Command> {
        let end = |status, reason: &str| Command::EndJob { job: id, status, why: reason.into() };
        let Some(table) = self.state.tables.get(&split.tid).filter(|table| table.hidden.is_none())
        else {
            return Some(end(OpStatus::Canceled, "the table was dropped"));
        };
        if self.state.follows_primary(table) {
            let reason =
                "this cluster has become a standby; the new primary finishes a partly split table";
            return Some(end(OpStatus::Canceled, reason));
        }

        let is_complete =
            table.partition_num >= split.target && self.check_last_split(table).is_ok();
        is_complete.then(|| end(OpStatus::Done, ""))
    }

    /// Returns the number of partitions that a `split` job has yet to create.
    pub(super) fn remaining_splits(&self, job: &Job) -> usize {
        let Some(split) = &job.split else { return 0 };
        let table = self.state.tables.get(&split.tid);
        table.map_or(0, |table| split.target.saturating_sub(table.partition_num) as usize)
    }

    /// Describes what a `split` job is waiting for.
    pub(super) fn describe_split(&self, job: &Job) -> String {
        let Some(table) = job.split.as_ref().and_then(|split| self.state.tables.get(&split.tid))
        else {
            return "the table was dropped".into();
        };

        let activity = match self.next_split(table.tid) {
            Some(next) => self.describe_next_split(&next),
            None => self.check_last_split(table).map(|()| "all partitions have split".to_owned()),
        };
        activity.unwrap_or_else(|obstacle| {
            self.describe_seeding(table).unwrap_or_else(|| obstacle.to_string())
        })
    }

    /// Names the tablets that have yet to report their replica of the table's latest child, if it does not serve.
    fn describe_seeding(&self, table: &Table) -> Option<String> {
        let pid = PartitionId(table.partition_num.saturating_sub(1));
        let key = PartitionKey { tid: table.tid, pid };
        if table.split.is_none() || self.serving_report(key).is_some() {
            return None;
        }

        let mut tablets = self.seeding_tablets(self.state.partitions.get(&key)?);
        tablets.retain(|tablet| self.report(key, *tablet).is_none());
        let endpoints: Vec<String> =
            tablets.into_iter().map(|tablet| self.endpoint(tablet)).collect();
        let hint = "if this persists, search the log there for \"cannot seed\"";
        (!endpoints.is_empty()).then(|| {
            format!("partition {pid} is being created on {}; {hint}", endpoints.join(", "))
        })
    }

    fn describe_next_split(&self, next: &NextSplit<'_>) -> Result<String, Obstacle> {
        let pid = next.key.pid;
        if self.split_command(next.key).is_none() {
            self.check_may_prepare(next)?;
        }

        let unprepared = self.unprepared_tablets(next).into_iter();
        let endpoints: Vec<String> = unprepared.map(|tablet| self.endpoint(tablet)).collect();
        if endpoints.is_empty() {
            return Ok(format!("partition {pid} is splitting"));
        }
        Ok(format!("partition {pid} is being prepared on {}", endpoints.join(", ")))
    }

    fn next_splits(&self) -> Vec<NextSplit<'a>> {
        let with_job = self.state.split_jobs().map(|(_, split)| split.tid);
        let tables = with_job.chain(self.observed.split_requests.keys().copied());
        tables.filter_map(|tid| self.next_split(tid)).collect()
    }

    /// Returns the split that the table's job, or else its primary, calls for.
    fn next_split(&self, tid: TableId) -> Option<NextSplit<'a>> {
        let state = self.state;
        let table = state.tables.get(&tid)?;
        let child = PartitionId(table.partition_num);
        let job = state.split_job(tid).map(|(id, _)| id);
        let target = match job {
            Some(_) => state.split_target(table)?,
            None => {
                self.observed
                    .split_requests
                    .get(&tid)
                    .filter(|request| request.child == child)?
                    .target
            }
        };
        if child.0 >= target || state.level < SPLIT_LEVEL {
            return None;
        }

        let key = PartitionKey { tid, pid: table.partitioning().next_parent().pid };
        Some(NextSplit { table, key, parent: state.partitions.get(&key)?, child, target, job })
    }

    /// Checks the conditions for preparing and draining the parent.
    fn check_may_prepare(&self, next: &NextSplit<'_>) -> Result<(), Obstacle> {
        if next.job.is_some() {
            self.check_last_split(next.table)?;
            self.check_runs_rewritten(next.table)?;
        }
        self.serving_report(next.key).ok_or(Obstacle::NotServing(next.key.pid))?;
        self.check_may_split(next)
    }

    /// Checks the conditions that must still hold after the leader has surrendered.
    fn check_may_split(&self, next: &NextSplit<'_>) -> Result<(), Obstacle> {
        let NextSplit { table, key, parent, target, job, .. } = *next;
        self.state
            .after_next_split(table, target, job)
            .map_err(|refusal| Obstacle::Metadata(refusal.text))?;
        if !parent.queue.is_empty() {
            return Err(Obstacle::Busy(key.pid));
        }
        if self.candidate::<NoMutations>(key, parent, parent.leader).is_none()
            || self.is_stopping(parent.leader)
        {
            return Err(Obstacle::UnfitLeader(key.pid));
        }

        // A standby that needs a snapshot receives its split entries only after all of its splits.
        if job.is_some() && !self.has_applied_splits(table, key) {
            return Err(Obstacle::Unfinished(key.pid));
        }

        let tablets = self.seeding_tablets(parent);
        if !self.state.meets_minimums(key, tablets.iter().copied()) {
            return Err(Obstacle::BelowMinimums(key.pid));
        }
        match tablets.into_iter().find(|tablet| self.available_disk_bytes(*tablet) == Some(0)) {
            Some(tablet) => Err(Obstacle::DiskFull(self.endpoint(tablet))),
            None => Ok(()),
        }
    }

    /// Checks that both halves of the table's latest split serve their own keys, so that a fault stops at one split.
    fn check_last_split(&self, table: &Table) -> Result<(), Obstacle> {
        let child = PartitionId(table.partition_num.saturating_sub(1));
        let Some(parent) = table.partitioning().parent_of(child) else { return Ok(()) };

        for pid in [parent, child] {
            let key = PartitionKey { tid: table.tid, pid };
            let partition = self.state.partitions.get(&key);
            if !partition.is_some_and(|partition| self.is_led(key, partition)) {
                return Err(Obstacle::NotServing(pid));
            }
            if self.serving_report(key).is_none() || !self.has_applied_splits(table, key) {
                return Err(Obstacle::Unfinished(pid));
            }
        }
        Ok(())
    }

    /// Checks that a table which begins a doubling shares no runs any more.
    fn check_runs_rewritten(&self, table: &Table) -> Result<(), Obstacle> {
        if table.split.is_none() || !table.partitioning().is_uniform() {
            return Ok(());
        }

        for (pid, partition) in self.state.partitions_of(table.tid) {
            let key = PartitionKey { tid: table.tid, pid };
            let is_rewriting = |tablet: &TabletId| {
                self.report(key, *tablet).is_some_and(|report| report.has_shared_runs)
            };
            if let Some(tablet) = self.seeding_tablets(partition).into_iter().find(is_rewriting) {
                return Err(Obstacle::Rewriting(pid, self.endpoint(tablet)));
            }
        }
        Ok(())
    }

    /// Returns the report of the partition's leader, if it serves in the current epoch and need not be replaced.
    pub(super) fn serving_report(&self, key: PartitionKey) -> Option<&'a Report> {
        let partition =
            self.state.partitions.get(&key).filter(|partition| self.is_led(key, partition))?;
        self.report(key, partition.leader)
            .filter(|report| report.serving && report.epoch == partition.epoch)
    }

    /// Returns whether the store of the partition's leader has given up the keys of all of its children (S4).
    pub(super) fn has_applied_splits(&self, table: &Table, key: PartitionKey) -> bool {
        let partitioning = table.partitioning();
        let key_space = partitioning.key_space(key.pid);
        let report = self
            .state
            .partitions
            .get(&key)
            .and_then(|partition| self.report(key, partition.leader));

        key_space == partitioning.first_key_space(key.pid)
            || report.is_some_and(|report| report.modulus == key_space.modulus)
    }

    /// Returns the tablet's free disk space above its reserve, if it has reported that.
    pub(super) fn available_disk_bytes(&self, tablet: TabletId) -> Option<u64> {
        let resources = self.observed.resources.get(&tablet)?;
        Some(resources.disk_free.saturating_sub(resources.disk_reserve))
    }

    /// Returns the members that stay in sync in the next epoch. The child serves only once they have seeded it.
    fn seeding_tablets(&self, parent: &Partition) -> Vec<TabletId> {
        let trusted = parent.in_sync.iter().filter(|member| !member.untrusted);
        trusted.map(|member| member.tablet).filter(|tablet| self.will_be_healthy(*tablet)).collect()
    }

    fn unprepared_tablets(&self, next: &NextSplit<'_>) -> Vec<TabletId> {
        let mut tablets = self.seeding_tablets(next.parent);
        tablets.retain(|tablet| {
            self.report(next.key, *tablet)
                .is_none_or(|report| report.prepared_child != next.child.0)
        });
        tablets
    }
}
