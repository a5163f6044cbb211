//! Starts `split` jobs, and splits partitions (S1, S3).
//!
//! Invariants: a table has at most one open `split` job. Its partition count rises by one in the same step in which the
//! parent starts a new epoch and the child is created, so a failure at any time leaves nothing to undo.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{JobId, PartitionKey, TableId, TabletId};
use stela_types::schema::{SplitCounts, Table};
use stela_types::split::BOUNDED_SPLIT_LEVEL;

use super::ops::OpParams;
use super::{Outcome, Step, stale};
use crate::command::SplitPartition;
use crate::job::{Job, JobKind, SplitJob};
use crate::object::Key;
use crate::op::{OpKind, OpStatus};
use crate::order::TableRef;
use crate::reply::Reply;

impl Step<'_> {
    /// Starts the split that an operator has ordered. If it is running already, it stops depending on `auto_failover`.
    pub(super) fn split_table(&mut self, table: &TableRef, target: u32) -> Outcome {
        let table = self.table_of(table)?.clone();
        self.state.check_split(&table, target)?;

        let Some((id, _)) = self.state.split_job(table.tid) else {
            return Ok(self.add_split_job(table, target, 0));
        };
        self.update_split_job(id, |split| split.size_limit_mb = 0);
        Ok(Reply::Job(id))
    }

    /// Starts the job that the planner has proposed for a partly split or an oversized table.
    pub(super) fn start_split(&mut self, tid: TableId, target: u32) -> Outcome {
        let table = self.table_of(&TableRef::Id(tid))?.clone();
        self.state.check_split(&table, target)?;
        if self.state.split_job(tid).is_some() {
            return Err(Code::OpExists.into());
        }
        if table.is_splitting() {
            return Ok(self.add_split_job(table, target, 0));
        }

        let size_limit_mb = table.options.split_size_mb;
        if size_limit_mb == 0 || !self.state.auto_failover() {
            return Err(stale("automatic splits have been turned off"));
        }
        Ok(self.add_split_job(table, target, size_limit_mb))
    }

    pub(super) fn add_split_job(&mut self, table: Table, target: u32, size_limit_mb: u32) -> Reply {
        let job = self.new_job(JobKind::Split);
        let split = SplitJob {
            tid: table.tid,
            db: table.db,
            name: table.name,
            start_count: table.partition_num,
            target,
            size_limit_mb,
            progress_time: job.start,
        };
        self.insert_job(Job { split: Some(split), ..job })
    }

    fn update_split_job(&mut self, id: JobId, update: impl FnOnce(&mut SplitJob)) {
        let version = self.version();
        if let Some(job) = self.state.jobs.get_mut(&id)
            && let Some(split) = &mut job.split
        {
            update(split);
            job.version = version;
            self.changed.insert(Key::Job(id));
        }
    }

    /// Prepares the cancelation of a job. If it is a split that has changed its table, the table's target is lowered to
    /// the end of the current doubling, which the planner finishes in a new job if necessary.
    pub(super) fn stop_split(&mut self, id: JobId) -> Result<(), Refusal> {
        let Some((_, split)) = self.state.split_jobs().find(|(open, _)| *open == id) else {
            return Ok(());
        };
        let Some(table) = self.state.tables.get(&split.tid) else { return Ok(()) };
        if !table.is_splitting() && table.partition_num <= split.start_count {
            return Ok(());
        }

        let partitioning = table.partitioning();
        let target = partitioning.end_of_doubling();
        let obstacle = if self.state.level < BOUNDED_SPLIT_LEVEL {
            Some("after its first partition has split")
        } else {
            (target >= split.target).then_some("during its last doubling")
        };
        if let Some(obstacle) = obstacle {
            let text = format!(
                "a split cannot be canceled {obstacle}: table {} has {} of {} partitions",
                table.full_name(),
                table.partition_num,
                split.target
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let split = Some(SplitCounts { initial: partitioning.initial(), target });
        let stopped = Table { split, ..table.clone() };
        if stopped.stream.is_some() {
            self.revise_catalog();
        }
        self.redefine(stopped);
        Ok(())
    }

    /// Raises the table's partition count, starts the parent's next epoch, and creates the child in that epoch.
    pub(super) fn split_partition(&mut self, split: &SplitPartition) -> Outcome {
        let SplitPartition { key, expected, point, target, job } = *split;
        let table = self.state.tables.get(&key.tid).ok_or(Code::TableNotFound)?;
        if point.child.0 != table.partition_num || key.pid != table.partitioning().next_parent().pid
        {
            return Err(stale("another partition splits next"));
        }
        let grown = self.state.after_next_split(table, target, job)?;

        // The child would inherit the extra replica of a move, but not the operation that removes it.
        if !self.partition(key)?.queue.is_empty() {
            return Err(Code::OpExists.into());
        }
        self.reelect_leader(key, expected)?;

        let child_key = PartitionKey { pid: point.child, ..key };
        let child = self.partition(key)?.child(point);
        self.record_split(key, child.leader, job);
        self.state.partitions.insert(child_key, child);
        self.changed.insert(Key::Partition(child_key));

        // An eligible replica may have uncommitted entries after the split point. As the parent's leader it would
        // commit them, and the child would lack their rows. The child's replicas end at the split point.
        if let Some(parent) = self.state.partitions.get_mut(&key) {
            parent.revoke_all_eligibility();
            parent.split_points.push(point);
        }

        if grown.stream.is_some() {
            self.revise_catalog();
        }
        self.redefine(grown);
        self.inherit_replication(key, child_key);
        self.inherit_moved_leader(key, child_key);
        Ok(Reply::Version(self.version()))
    }

    /// Records a split as a finished operation of its job.
    fn record_split(&mut self, key: PartitionKey, leader: TabletId, job: Option<JobId>) {
        let params = OpParams { job, ..OpParams::tablet(leader) };
        let op = self.insert_op(OpKind::SplitPartition, key, params, job.is_none());
        self.mark_started(op);
        self.end_op(op, OpStatus::Done, "");

        if let Some(id) = job {
            let now_seconds = self.now / 1000;
            self.update_split_job(id, |split| split.progress_time = now_seconds);
        }
    }
}
