//! Balances the bytes on each tablet relative to its capacity.
//!
//! Every move reduces one global measure: the sum over tablets of stored bytes times utilization, for memory and for
//! disk. The sum is lowest when all tablets are equally full, and the scarcer resource dominates it.

use std::cmp::Reverse;

use super::layout::{Layout, PartitionIndex, TabletIndex};
use super::targets::{Candidate, Purpose, ordered};

/// A move reduces the measure if the target is emptier than the source after half of the replica has moved. Requiring
/// more than half keeps small changes in size from reversing the move.
const MOVED_FRACTION: f64 = 0.75;
/// A replica below this fraction of the average on its tablet hardly affects the balance of bytes, and moves only to
/// even out the number of replicas.
const SIGNIFICANT_FRACTION: f64 = 0.125;

/// At rest (no operation has started since the planner last found nothing to move), the target of a move counts as this
/// much fuller, and a replica as this much less significant.
const AT_REST_MARGIN: f64 = 1.04;

/// The imbalance that is not worth moving data for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tolerance {
    /// Every move that improves the balance is made.
    None,
    /// The target must be at least 10% emptier than the source.
    TenPercent,
}

impl Tolerance {
    fn factor(self) -> f64 {
        match self {
            Self::None => 1.0,
            Self::TenPercent => 0.9,
        }
    }
}

impl Layout<'_> {
    /// Moves replicas from the fullest tablets to the emptiest ones.
    pub(crate) fn balance_replicas(&mut self, tolerance: Tolerance, limit: usize) {
        let mut sources: Vec<TabletIndex> =
            (0..self.tablets.len()).filter(|tablet| self.tablets[*tablet].is_eligible()).collect();

        while self.planned() < limit {
            let shortlist = self.shortlist(Purpose::Relief);
            // The fullest tablet sorts last. Among equally full ones, that is the one with the lowest index.
            sources.sort_by_cached_key(|tablet| (self.fullness(*tablet), Reverse(*tablet)));

            // The fullest source is tried first. One without a useful move is not tried again.
            loop {
                let Some(from) = sources.last().copied() else { return };
                let mut moves = shortlist
                    .iter()
                    .filter_map(|to| Some((self.best_replica(from, *to, tolerance)?, to.tablet)));
                if let Some((index, to)) = moves.next() {
                    self.move_replica(index, from, to);
                    break;
                }
                sources.pop();
            }
        }
    }

    /// Returns the replica whose move from `from` to `to` is the most useful. Followers come first, because clients do
    /// not notice when they move. Then come the tables that are the most unevenly spread over the two tablets.
    fn best_replica(
        &self,
        from: TabletIndex,
        to: Candidate,
        tolerance: Tolerance,
    ) -> Option<PartitionIndex> {
        // No replica needs to be examined unless the target is emptier in at least one resource.
        let source = self.utilizations(from);
        let target = self.utilizations(to.tablet);
        if source.iter().zip(target).all(|(source, target)| target >= source * tolerance.factor()) {
            return None;
        }

        let useful = self.tablets[from].replicas.iter().filter_map(|index| {
            let partition = &self.partitions[*index];
            let gain = self.gain(*index, from, to.tablet, tolerance)?;
            let is_pinned = partition.pinned && partition.leader == from;
            let is_allowed = !is_pinned
                && !self.table_of(*index).awaits_split
                && self.is_acceptable(*index, from, to, Purpose::Relief)
                && self.can_release(*index, from, Purpose::Relief);
            is_allowed.then_some((*index, gain))
        });

        // The smallest key wins: a follower, then the table with the largest surplus on `from`, then the largest gain.
        let best = useful.min_by_key(|(index, gain)| {
            let replicas = |tablet| self.table_replicas(self.table_of(*index), tablet);
            let surplus = replicas(from).saturating_sub(replicas(to.tablet));
            (self.partitions[*index].leader == from, Reverse(surplus), Reverse(ordered(*gain)))
        });
        best.map(|(index, _)| index)
    }

    /// Returns how much a move improves the balance, or `None` if it is not worth making.
    fn gain(
        &self,
        index: PartitionIndex,
        from: TabletIndex,
        to: TabletIndex,
        tolerance: Tolerance,
    ) -> Option<f64> {
        let size = self.partitions[index].size;
        let margin = if self.is_at_rest() { AT_REST_MARGIN } else { 1.0 };
        let gain =
            self.cost(from, size, -MOVED_FRACTION) - margin * self.cost(to, size, MOVED_FRACTION);
        if gain <= 0.0
            || margin * self.cost(to, size, 0.0) >= self.cost(from, size, 0.0) * tolerance.factor()
        {
            return None;
        }

        // A small replica moves only if that also evens out the number of replicas. This takes a difference of two,
        // because with a difference of one the tablets would merely swap their counts.
        let count = self.tablets[from].replicas.len();
        let totals = self.tablets[from].stored.weighted(count);
        let is_significant = size
            .weighted(1)
            .iter()
            .zip(totals)
            .any(|(size, total)| *size >= margin * SIGNIFICANT_FRACTION * total / count as f64);
        (is_significant || count >= self.tablets[to].replicas.len() + 2).then_some(gain)
    }
}
