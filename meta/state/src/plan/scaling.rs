//! The moves of `scaleout` and `scalein`. A job and its dry run plan them with the same function.

use std::collections::BTreeSet;

use stela_types::ids::TabletId;

use super::Pass;
use super::jobs::MAX_CONCURRENT_PARTITIONS;
use crate::job::JobKind;
use crate::placement::{Initiator, Layout, Tolerance};

/// The remaining moves of a running job are counted up to about this many, because the controller is blocked meanwhile.
pub(super) const MAX_COUNTED_MOVES: usize = 50;
/// Each round of a forecast examines all partitions, so it plans one move for this many of them, or more.
const PARTITIONS_PER_FORECAST_MOVE: usize = 100;

impl Pass<'_> {
    /// Plans the next moves of a job for at most `limit` partitions. Leaders are evened out only once `is_idle`,
    /// because replica moves change their counts.
    pub(super) fn plan_round(
        &self,
        layout: &mut Layout<'_>,
        kind: JobKind,
        tablets: &BTreeSet<TabletId>,
        limit: usize,
        is_idle: bool,
    ) {
        if kind == JobKind::ScaleIn {
            return layout.drain(tablets, limit, |key, tablet| self.may_remove(key, tablet));
        }

        layout.evacuate_replicas(limit);
        layout.repair(limit);
        layout.balance_replicas(Tolerance::None, limit);
        if layout.planned() == 0 && is_idle {
            layout.move_leaders_to_preferred_tablets(limit);
            layout.balance_leaders(limit);
        }
    }

    /// Plans round after round, until the job has no further move or has made at least `max_moves`.
    pub(super) fn forecast(
        &self,
        layout: &mut Layout<'_>,
        kind: JobKind,
        tablets: &BTreeSet<TabletId>,
        max_moves: usize,
    ) {
        let round = MAX_CONCURRENT_PARTITIONS
            .max(self.state.partitions.len() / PARTITIONS_PER_FORECAST_MOVE);
        layout.assume_finished();
        while layout.moves().len() < max_moves {
            let is_idle = true;
            self.plan_round(layout, kind, tablets, round.min(max_moves), is_idle);
            if layout.planned() == 0 {
                return;
            }
            layout.assume_finished();
        }
    }

    /// Returns the number of moves that `scaleout` has left, up to about `max_moves`.
    pub(super) fn scale_out_moves(&self, max_moves: usize) -> usize {
        let mut layout = Layout::new(self.state, self.observed, Initiator::Operator);
        self.forecast(&mut layout, JobKind::ScaleOut, &BTreeSet::new(), max_moves);
        layout.moves().len()
    }
}
