//! Operations and jobs that run, and the last ones that failed.
//!
//! **Invariant**: at most [`RUNNING`] and [`FAILED`] of them are sent. All are counted.

use serde::Serialize;
use stela_meta_state::job::Job;
use stela_meta_state::op::{Op, OpStatus};
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

/// The most open operations that are sent.
const RUNNING: usize = 20;
/// The most failed operations that are sent.
const FAILED: usize = 10;

/// Operations of one status.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub(super) struct Operations {
    /// Some of them: the first ones that run, or the last ones that failed.
    pub rows: Vec<Operation>,
    /// The number of all.
    pub all: usize,
}

/// An operation or a job.
#[derive(Serialize, PartialEq, Eq, Debug, Default)]
pub(super) struct Operation {
    pub id: u64,
    /// Its kind, as in `showopstatus`; of a job, its name in commands.
    pub kind: String,
    pub db: String,
    pub table: String,
    /// Its partition; `null`: it belongs to none.
    pub pid: Option<u32>,
    /// The tablet that it is about, and the other one, if there is one.
    pub tablets: Vec<String>,
    /// The task that runs or has failed, or the progress of a job.
    pub task: String,
    /// For how long it has run, or since when it has ended, in seconds; `null`: it waits for others.
    pub age_s: Option<u64>,
    /// Why it failed.
    pub why: String,
}

/// A recorded operation or job.
#[derive(Clone, Copy)]
enum Recorded<'a> {
    Op(u64, &'a Op),
    Job(u64, &'a Job),
}

/// The open operations, those that have begun first, and the failed ones, the last one first. `now` is in seconds since
/// 1970.
pub(super) fn operations(state: &State, now: u64) -> (Operations, Operations) {
    let ops = state.ops.iter().map(|(id, op)| Recorded::Op(id.0, op));
    let jobs = state.jobs.iter().map(|(id, job)| Recorded::Job(id.0, job));
    let all: Vec<Recorded> = jobs.chain(ops).collect();
    let with = |status| all.iter().copied().filter(move |r| r.status() == status);
    let running = with(OpStatus::Doing).chain(with(OpStatus::Inited)).collect();
    let mut failed: Vec<Recorded> = with(OpStatus::Failed).collect();
    failed.sort_by_key(|r| std::cmp::Reverse(r.times().1));
    let first = |recorded: Vec<Recorded>, most| Operations {
        rows: recorded.iter().take(most).map(|r| r.show(state, now)).collect(),
        all: recorded.len(),
    };
    (first(running, RUNNING), first(failed, FAILED))
}

impl Recorded<'_> {
    fn status(self) -> OpStatus {
        match self {
            Self::Op(_, op) => op.status,
            Self::Job(_, job) => job.status,
        }
    }

    /// When it began and ended, in seconds since 1970; 0: it has not.
    fn times(self) -> (u64, u64) {
        match self {
            Self::Op(_, op) => (op.start, op.end),
            Self::Job(_, job) => (job.start, job.end),
        }
    }

    fn show(self, state: &State, now: u64) -> Operation {
        let (start, end) = self.times();
        let since = if end == 0 { start } else { end };
        let age_s = (self.status() != OpStatus::Inited).then(|| now.saturating_sub(since));
        let endpoints = |tablets: &mut dyn Iterator<Item = TabletId>| {
            tablets.map(|t| state.endpoint(t)).filter(|e| !e.is_empty()).take(4).collect()
        };
        match self {
            Self::Op(id, op) => Operation {
                id,
                kind: op.kind.word().into(),
                db: op.db.clone(),
                table: op.name.clone(),
                pid: (op.key.tid.0 != 0).then_some(op.key.pid.0),
                tablets: endpoints(
                    &mut std::iter::once(op.tablet).chain(op.to.filter(|to| *to != op.tablet)),
                ),
                task: op.task.clone(),
                age_s,
                why: op.why.clone(),
            },
            Self::Job(id, job) => Operation {
                id,
                kind: job.kind.word().into(),
                tablets: endpoints(&mut job.tablets.iter().copied()),
                task: format!("{} operations done, {} failed", job.done, job.failed),
                age_s,
                why: job.why.clone(),
                ..Operation::default()
            },
        }
    }
}
