//! The moves of `scaleout` and `scalein`, and the forecast of all moves that such a job makes.

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::survival::Survival;

use super::jobs::MAX_CONCURRENT_PARTITIONS;
use super::{Observed, Pass};
use crate::job::JobKind;
use crate::placement::{Initiator, Layout, Move, Tolerance};
use crate::state::State;

/// A dry run stops after about this many moves.
const MAX_DRY_RUN_MOVES: usize = 2_000;
/// The remaining moves of a running job are counted up to about this many, because the controller is blocked meanwhile.
pub(super) const MAX_COUNTED_MOVES: usize = 50;
/// Each round of a forecast examines all partitions, so it plans one move for this many of them, or more.
const PARTITIONS_PER_FORECAST_MOVE: usize = 100;

/// The forecast of a `scaleout` or `scalein` job.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DryRun {
    /// The moves, in order. The job may choose differently if sizes change or its copies finish in another order.
    pub moves: Vec<Move>,
    /// Whether the job would make more moves than those listed.
    pub truncated: bool,
    /// The replicas that `scalein` could move to no other tablet.
    pub blocked_replicas: usize,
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
    Ok(forecast(state, observed, kind, &tablets, MAX_DRY_RUN_MOVES))
}

/// Plans round after round until the job is done or has made `max_moves` moves.
pub(super) fn forecast(
    state: &State,
    observed: &Observed,
    kind: JobKind,
    tablets: &BTreeSet<TabletId>,
    max_moves: usize,
) -> DryRun {
    let mut layout = Layout::new(state, observed, Initiator::Operator);
    layout.assume_leaving(|id, is_leaving| {
        tablets.contains(&id) || (is_leaving && kind == JobKind::ScaleIn)
    });
    layout.assume_finished();
    let before = layout.survival();
    let round =
        MAX_CONCURRENT_PARTITIONS.max(state.partitions.len() / PARTITIONS_PER_FORECAST_MOVE);
    let truncated = loop {
        plan_round(&mut layout, kind, tablets, round.min(max_moves), true, |_, _| true);
        let is_done = layout.planned() == 0;
        layout.assume_finished();
        if is_done || layout.moves().len() >= max_moves {
            break !is_done;
        }
    };
    let changes = before.into_iter().zip(layout.survival().into_values());
    let changes = changes.map(|((tid, before), after)| SurvivalChange { tid, before, after });
    DryRun {
        moves: layout.moves().to_vec(),
        truncated,
        blocked_replicas: if truncated { 0 } else { layout.replicas_on(tablets) },
        changes: changes.filter(|change| change.before != change.after).collect(),
    }
}

/// Plans the next moves of a job for at most `limit` partitions. Leaders are evened out only once `is_idle`, because
/// replica moves change their counts.
pub(super) fn plan_round(
    layout: &mut Layout<'_>,
    kind: JobKind,
    tablets: &BTreeSet<TabletId>,
    limit: usize,
    is_idle: bool,
    may_remove: impl Fn(PartitionKey, TabletId) -> bool,
) {
    if kind == JobKind::ScaleIn {
        return layout.drain(tablets, limit, may_remove);
    }
    layout.evacuate_replicas(limit);
    layout.repair(limit);
    layout.balance_replicas(Tolerance::None, limit);
    if layout.planned() == 0 && is_idle {
        layout.move_leaders_to_preferred_tablets(limit);
        layout.balance_leaders(limit);
    }
}

impl Pass<'_> {
    /// Returns the number of moves that `scaleout` has left, up to about `max_moves`.
    pub(super) fn scale_out_moves(&self, max_moves: usize) -> usize {
        forecast(self.state, self.observed, JobKind::ScaleOut, &BTreeSet::new(), max_moves)
            .moves
            .len()
    }
}
