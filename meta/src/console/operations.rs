//! Running and recently failed operations and jobs.
//!
//! **Invariant**: at most [`MAX_RUNNING`] running and [`MAX_FAILED`] failed operations are sent, but all are counted.

use serde::Serialize;
use stela_meta_state::job::Job;
use stela_meta_state::op::{Op, OpStatus};
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

/// The maximum number of unfinished operations in a response.
const MAX_RUNNING: usize = 20;
/// The maximum number of failed operations in a response.
const MAX_FAILED: usize = 10;
/// The maximum number of tablets listed for one operation.
const MAX_LISTED_TABLETS: usize = 4;

/// A truncated list of running or failed operations.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub(super) struct Operations {
    /// The first running operations, or the most recently failed ones.
    pub rows: Vec<Operation>,
    /// The number of operations before truncation.
    pub all: usize,
}

/// An operation or a job.
#[derive(Serialize, PartialEq, Eq, Debug, Default)]
pub(super) struct Operation {
    pub id: u64,
    /// The kind as printed by `showopstatus`, or the command name of a job.
    pub kind: String,
    pub db: String,
    pub table: String,
    /// The partition, or `null` if the operation does not apply to one.
    pub pid: Option<u32>,
    /// The affected tablets, including the destination if there is one.
    pub tablets: Vec<String>,
    /// The running or failed task, or the progress of a job.
    pub task: String,
    /// The seconds since the operation started or, if finished, since it ended. `null` while it is queued.
    pub age_s: Option<u64>,
    /// The reason for the failure.
    #[serde(rename = "why")]
    pub reason: String,
}

/// A recorded operation or job.
#[derive(Clone, Copy)]
enum Recorded<'a> {
    Op(u64, &'a Op),
    Job(u64, &'a Job),
}

/// Returns the unfinished operations (running before queued) and the failed operations (newest first). `now` is Unix
/// time in seconds.
pub(super) fn operations(state: &State, now: u64) -> (Operations, Operations) {
    let ops = state.ops.iter().map(|(id, op)| Recorded::Op(id.0, op));
    let jobs = state.jobs.iter().map(|(id, job)| Recorded::Job(id.0, job));
    let records: Vec<Recorded> = jobs.chain(ops).collect();

    let with_status =
        |status| records.iter().copied().filter(move |record| record.status() == status);
    let running = with_status(OpStatus::Doing).chain(with_status(OpStatus::Inited)).collect();
    let mut failed: Vec<Recorded> = with_status(OpStatus::Failed).collect();
    failed.sort_by_key(|record| std::cmp::Reverse(record.times().1));

    let truncate = |recorded: Vec<Recorded>, limit| Operations {
        rows: recorded.iter().take(limit).map(|record| record.describe(state, now)).collect(),
        all: recorded.len(),
    };
    (truncate(running, MAX_RUNNING), truncate(failed, MAX_FAILED))
}

/// Returns the endpoints of the first few tablets that have one.
fn endpoints(state: &State, tablets: impl Iterator<Item = TabletId>) -> Vec<String> {
    tablets
        .map(|tablet| state.endpoint(tablet))
        .filter(|endpoint| !endpoint.is_empty())
        .take(MAX_LISTED_TABLETS)
        .collect()
}

/// Describes how far a job has come.
fn job_progress(state: &State, job: &Job) -> String {
    if let Some(split) = &job.split
        && let Some(table) = state.tables.get(&split.tid)
    {
        return format!("{} of {} partitions", table.partition_num, split.target);
    }
    format!("{} operations done, {} failed", job.done, job.failed)
}

impl Recorded<'_> {
    fn status(self) -> OpStatus {
        match self {
            Self::Op(_, op) => op.status,
            Self::Job(_, job) => job.status,
        }
    }

    /// Returns the start and end as Unix time in seconds. Each is 0 until it has happened.
    fn times(self) -> (u64, u64) {
        match self {
            Self::Op(_, op) => (op.start, op.end),
            Self::Job(_, job) => (job.start, job.end),
        }
    }

    fn describe(self, state: &State, now: u64) -> Operation {
        let (start, end) = self.times();
        let since = if end == 0 { start } else { end };
        let age_s = (self.status() != OpStatus::Inited).then(|| now.saturating_sub(since));

        match self {
            Self::Op(id, op) => Operation {
                id,
                kind: op.kind.word().into(),
                db: op.db.clone(),
                table: op.name.clone(),
                pid: (op.key.tid.0 != 0).then_some(op.key.pid.0),
                tablets: endpoints(
                    state,
                    std::iter::once(op.tablet).chain(op.to.filter(|to| *to != op.tablet)),
                ),
                task: op.task.clone(),
                age_s,
                reason: op.reason.clone(),
            },
            Self::Job(id, job) => Operation {
                id,
                kind: job.kind.word().into(),
                db: job.split.as_ref().map(|split| split.db.clone()).unwrap_or_default(),
                table: job.split.as_ref().map(|split| split.name.clone()).unwrap_or_default(),
                tablets: endpoints(state, job.tablets.iter().copied()),
                task: job_progress(state, job),
                age_s,
                reason: job.reason.clone(),
                ..Operation::default()
            },
        }
    }
}
