//! The dry run of `scaleout` and `scalein`. The state machine starts the job on a copy of the state, and the job's
//! planner then runs until it has no further move.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::plural::pluralize;
use stela_types::survival::Survival;

use super::Pass;
use crate::command::{Batch, Command, Proposal};
use crate::job::JobKind;
use crate::observed::Observed;
use crate::order::Order;
use crate::placement::{DrainObstacle, Initiator, Layout, Move};
use crate::reply::Reply;
use crate::state::State;

const MAX_LISTED_MOVES: usize = 2_000;
const MAX_LISTED_OBSTACLES: usize = 10;

/// The forecast of a `scaleout` or `scalein` job.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DryRun {
    /// The moves, in order. The job may choose differently if sizes change or its copies finish in another order.
    pub moves: Vec<Move>,
    /// Whether the job would make more moves than those listed.
    pub truncated: bool,
    /// The number of replicas that `scalein` could not move.
    pub blocked_replicas: usize,
    /// The reasons why the job would not start or finish, each with its remedy.
    pub obstacles: Vec<String>,
    /// The names of the dropped tables that `scalein` would delete permanently.
    pub purged_tables: Vec<String>,
    /// The tables that would survive a different failure afterwards.
    pub changes: Vec<SurvivalChange>,
}

/// The effect of a job on the fault tolerance of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SurvivalChange {
    /// The table.
    pub tid: TableId,
    /// The failure that the table survives before the job.
    pub before: Survival,
    /// The failure that the table survives after the job.
    pub after: Survival,
}

/// Forecasts a job without starting it.
///
/// # Errors
/// Fails if the job is neither `scaleout` nor `scalein`, or if it would be rejected for its arguments.
pub fn dry_run(
    state: &State,
    observed: &Observed,
    kind: JobKind,
    endpoints: &[String],
) -> Result<DryRun, Refusal> {
    if !matches!(kind, JobKind::ScaleOut | JobKind::ScaleIn) {
        let text = format!("{} has no dry run: only scaleout and scalein have one", kind.word());
        return Err(Refusal::new(Code::InvalidParameter, text));
    }

    let tablets = state.resolve_job(kind, endpoints)?.into_iter().collect();
    let started = start_on_copy(state, kind, endpoints)?;
    let purged = state.tables.values().filter(|table| !started.tables.contains_key(&table.tid));
    let observed = release_purged_space(state, &started, observed);

    // A drain is planned to its end, because its last replica may be the one that fits nowhere.
    let max_moves = if kind == JobKind::ScaleIn { usize::MAX } else { MAX_LISTED_MOVES + 1 };
    let pass = Pass::new(&started, &observed);
    let mut layout = pass.layout_without_leaderless(&tablets);
    if kind == JobKind::ScaleIn {
        layout.assume_caught_up();
    }
    let before = layout.survival();
    pass.forecast(&mut layout, kind, &tablets, max_moves);

    let open_jobs = state.jobs.iter().filter(|(_, job)| job.is_exclusive());
    let open_jobs = open_jobs.map(|(id, job)| {
        format!(
            "job {id} ({}) is still running: wait for it with stela ops show {id} --wait",
            job.kind.word()
        )
    });
    let blocked = layout.drain_obstacles(&tablets);
    let changes = before.into_iter().zip(layout.survival().into_values());
    let changes = changes.map(|((tid, before), after)| SurvivalChange { tid, before, after });

    Ok(DryRun {
        moves: layout.moves().iter().take(MAX_LISTED_MOVES).copied().collect(),
        truncated: layout.moves().len() > MAX_LISTED_MOVES,
        blocked_replicas: blocked.values().sum(),
        obstacles: open_jobs.chain(pass.describe_drain_obstacles(&blocked)).collect(),
        purged_tables: purged.map(|table| table.full_name()).collect(),
        changes: changes.filter(|change| change.before != change.after).collect(),
    })
}

/// Returns the state right after the start of a job. Open jobs are left out, so that a job can be previewed meanwhile.
fn start_on_copy(state: &State, kind: JobKind, endpoints: &[String]) -> Result<State, Refusal> {
    let mut started = state.clone();
    started.jobs.retain(|_, job| job.status.is_final());

    let order =
        Order::StartJob { kind, endpoints: endpoints.to_vec(), allow_single_replica: false };
    started.try_order(order)?;
    Ok(started)
}

impl State {
    /// Applies an order to a state that is only a copy.
    pub(super) fn try_order(&mut self, order: Order) -> Result<(), Refusal> {
        let proposal = Proposal { request: None, now: 0, command: Command::Order(order) };
        let replies = self.apply(self.applied + 1, &Batch { commands: vec![proposal] });
        replies.iter().find_map(Reply::refusal).map_or(Ok(()), Err)
    }
}

/// Returns what the tablets will report once they have deleted the tables that the start of the job purged.
fn release_purged_space(before: &State, after: &State, observed: &Observed) -> Observed {
    let mut expected = observed.clone();
    for ((key, tablet), report) in &observed.replicas {
        let is_purged =
            before.tables.contains_key(&key.tid) && !after.tables.contains_key(&key.tid);
        if is_purged && let Some(resources) = expected.resources.get_mut(tablet) {
            resources.memory_used = resources.memory_used.saturating_sub(report.memory);
            resources.disk_free = resources.disk_free.saturating_add(report.disk);
        }
    }
    expected
}

impl Pass<'_> {
    /// Returns a layout in which partitions stay where they are if they have no leader to copy from, and would get
    /// none from an election or from draining `tablets`.
    pub(super) fn layout_without_leaderless(&self, tablets: &BTreeSet<TabletId>) -> Layout<'_> {
        let stays_leaderless = |key: &PartitionKey| {
            self.state.partitions.get(key).is_some_and(|partition| {
                let has_successor = partition.replicas.iter().any(|replica| {
                    replica.tablet != partition.leader
                        && self.state.is_electable(partition, replica.tablet)
                });
                let is_handed_over = has_successor && tablets.contains(&partition.leader);
                !self.has_leader(*key, partition) && !is_handed_over
            })
        };
        let without_election =
            super::obstacles(self.state, self.observed).into_iter().map(|(key, _)| key);

        let mut layout = Layout::new(self.state, self.observed, Initiator::Operator);
        layout.assume_finished();
        layout.assume_leaderless(&without_election.filter(stays_leaderless).collect());
        layout
    }

    /// Names the tables that block a drain, each with the cause and the remedy.
    pub(super) fn describe_drain_obstacles(
        &self,
        blocked: &BTreeMap<(TableId, DrainObstacle), usize>,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        for ((tid, obstacle), count) in blocked.iter().take(MAX_LISTED_OBSTACLES) {
            let Some(table) = self.state.tables.get(tid) else { continue };
            let replicas = pluralize(count, "replica", "replicas");
            let cause = match obstacle {
                DrainObstacle::NoLeader => format!(
                    "there is no leader from which to copy {replicas}: start the offline tablets, and run stela ops \
                     recoverdata"
                ),
                DrainObstacle::NoSuccessor => format!(
                    "no in-sync follower can take over the leadership of {replicas}: let the followers catch up, or \
                     start the offline tablets and run stela ops recoverdata"
                ),
                DrainObstacle::TooFewTablets => format!(
                    "no other tablet can take {replicas}: add a tablet, because the others are offline, are drained \
                     or hold the same partitions"
                ),
                DrainObstacle::TooFewSpares => format!(
                    "the spare tablets can take either {replicas} of this tablet or those of another offline one: add \
                     a tablet"
                ),
                DrainObstacle::TooFewZones => format!(
                    "no other tablet can take {replicas}: add a tablet in the same zone, or lower min_insync_zones"
                ),
                DrainObstacle::NoSpace => format!(
                    "no other tablet can take {replicas}: add a tablet with enough disk space and memory, or remove \
                     fewer tablets"
                ),
            };
            let dropped = if table.hidden.is_some() { "dropped " } else { "" };
            lines.push(format!("{dropped}table {}: {cause}", table.full_name()));
        }

        if blocked.len() > MAX_LISTED_OBSTACLES {
            lines.push(format!("and {} more", blocked.len() - MAX_LISTED_OBSTACLES));
        }
        lines
    }
}
