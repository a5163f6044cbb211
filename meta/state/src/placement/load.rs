//! Moves leaders by CPU load: off overloaded tablets and, if `leaders_together` is on, onto as few tablets as can carry
//! the load.
//!
//! Each leading tablet writes, syncs and sends its own batches. A single tablet that leads everything handles the same
//! rows with fewer and larger batches.
//!
//! Invariants: nothing moves until the loads have been measured since the last move. Other leader moves keep their
//! target well below the threshold for shedding, so leaders do not move back and forth. Because the
//! load of a partition is only an estimate, a tablet also does not get back what it has shed while it stays busy.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::layout::{Layout, PartitionIndex, TabletIndex};
use super::targets::ordered;

/// The load, as a percentage of thread time, at which a tablet sheds leaders.
pub const SHED_LOAD_PERCENT: u32 = 70;
/// Shedding starts only if it lowers the highest of the two loads by this many percentage points, or more.
const MIN_LOAD_GAP_PERCENT: f64 = 10.0;
/// The load up to which a tablet receives leaders to even out their number.
const BALANCE_LOAD_PERCENT: f64 = 60.0;
/// The combined load up to which the leaders of two tablets are consolidated on one.
const MERGE_LOAD_PERCENT: f64 = 50.0;
/// A partition below this fraction of the average load on its leader is considered idle.
const IDLE_FRACTION: f64 = 0.25;
/// Tablets report each partition's share of their load in thousandths.
const PER_MILLE: u32 = 1000;

/// The estimated load of each tablet, updated as leader moves are planned.
pub(super) struct Loads {
    tablets: Vec<TabletLoad>,
    /// Whether the loads have yet to be measured since leaders last moved.
    are_stale: bool,
}

#[derive(Clone, Copy)]
struct TabletLoad {
    /// The reported load, if any.
    measured: Option<f64>,
    /// The load once the planned moves are done.
    expected: f64,
    threads: f64,
    /// The share of the measured load of each partition that is not reported individually.
    default_share: f64,
    /// The number of leaders during the measurement.
    leaders: usize,
}

impl Loads {
    pub(super) fn new(layout: &Layout<'_>) -> Self {
        let observed = layout.conditions.observed;
        let tablets = layout.tablets.iter().map(|tablet| {
            let measured = observed.loads.get(&tablet.id).map(|load| f64::from(*load));
            let shares = observed.load_shares.get(&tablet.id);
            let reported: u32 = shares.into_iter().flat_map(|shares| shares.values()).sum();
            let others = tablet.led.len().saturating_sub(shares.map_or(0, |shares| shares.len()));

            TabletLoad {
                measured,
                expected: measured.unwrap_or_default(),
                threads: f64::from(observed.threads.get(&tablet.id).copied().unwrap_or(1).max(1)),
                default_share: f64::from(PER_MILLE.saturating_sub(reported))
                    / f64::from(PER_MILLE)
                    / others.max(1) as f64,
                leaders: tablet.led.len(),
            }
        });
        Self { tablets: tablets.collect(), are_stale: observed.loads_are_stale }
    }

    /// Returns whether leaders have just moved in a busy cluster, so that the effect must be measured first.
    pub(super) fn may_be_changing(&self) -> bool {
        self.are_stale && self.tablets.iter().any(|tablet| tablet.expected >= BALANCE_LOAD_PERCENT)
    }

    /// Returns the partition's share of its leader's load.
    fn share(&self, layout: &Layout<'_>, index: PartitionIndex) -> f64 {
        let partition = &layout.partitions[index];
        let shares =
            layout.conditions.observed.load_shares.get(&layout.tablets[partition.leader].id);
        let share = shares.and_then(|shares| shares.get(&partition.key));
        share.map_or(self.tablets[partition.leader].default_share, |per_mille| {
            f64::from(*per_mille) / f64::from(PER_MILLE)
        })
    }

    fn is_idle(&self, layout: &Layout<'_>, index: PartitionIndex) -> bool {
        let leaders = self.tablets[layout.partitions[index].leader].leaders;
        self.share(layout, index) * (leaders as f64) < IDLE_FRACTION
    }

    /// Returns the load that leading the partition causes on a tablet. The same work is a higher load for a tablet with
    /// fewer threads.
    fn load_on(&self, layout: &Layout<'_>, index: PartitionIndex, tablet: TabletIndex) -> f64 {
        let leader = self.tablets[layout.partitions[index].leader];
        leader.measured.unwrap_or_default() * self.share(layout, index) * leader.threads
            / self.tablets[tablet].threads
    }

    /// Returns the expected load of `to` once it also leads the partition.
    fn load_with(&self, layout: &Layout<'_>, index: PartitionIndex, to: TabletIndex) -> f64 {
        self.tablets[to].expected + self.load_on(layout, index, to)
    }

    /// Returns whether `to` can lead the partition without being overloaded, or without becoming the busier tablet.
    pub(super) fn tolerates(
        &self,
        layout: &Layout<'_>,
        index: PartitionIndex,
        to: TabletIndex,
    ) -> bool {
        let from = layout.partitions[index].leader;
        let source = self.tablets[from].expected - self.load_on(layout, index, from);
        self.share(layout, index) == 0.0
            || self.load_with(layout, index, to) <= BALANCE_LOAD_PERCENT.max(source)
    }

    /// Updates the loads. It must be called before the layout moves the leader.
    pub(super) fn record_move(
        &mut self,
        layout: &Layout<'_>,
        index: PartitionIndex,
        to: TabletIndex,
    ) {
        let from = layout.partitions[index].leader;
        self.tablets[to].expected += self.load_on(layout, index, to);
        self.tablets[from].expected -= self.load_on(layout, index, from);
    }
}

impl Layout<'_> {
    /// Sheds leaders from an overloaded tablet. If none is overloaded and `leaders_together` is on, consolidates them.
    pub(crate) fn balance_load(&mut self, limit: usize) {
        let mut loads = Loads::new(self);
        if loads.are_stale {
            return;
        }

        let mut overloaded: Vec<TabletIndex> = (0..self.tablets.len())
            .filter(|index| {
                self.tablets[*index].healthy
                    && loads.tablets[*index].expected >= f64::from(SHED_LOAD_PERCENT)
            })
            .collect();

        // A tablet of an earlier version does not report which partitions cause its load, so a busy one could move on
        // endlessly. Only consolidated leaders must be shed in any case.
        let together = self.conditions.state.leaders_together();
        if !together {
            let load_shares = &self.conditions.observed.load_shares;
            overloaded.retain(|index| {
                load_shares.get(&self.tablets[*index].id).is_some_and(|shares| !shares.is_empty())
            });
        }

        // Only one tablet sheds in a pass: the busiest one that can.
        overloaded.sort_by_key(|tablet| Reverse(ordered(loads.tablets[*tablet].expected)));
        let planned = self.planned();
        for from in overloaded {
            self.shed(from, &mut loads, limit);
            if self.planned() > planned {
                return;
            }
        }

        let is_measured = |index: TabletIndex| {
            !self.tablets[index].healthy || loads.tablets[index].measured.is_some()
        };
        if together && (0..self.tablets.len()).all(is_measured) {
            self.consolidate(&loads, limit);
        }
    }

    /// Moves the busiest leaders from `from` to the least loaded tablet that can take any, until the loads are even.
    fn shed(&mut self, from: TabletIndex, loads: &mut Loads, limit: usize) {
        let mut led = self.tablets[from].led.clone();
        led.retain(|index| self.is_leader_movable(*index) && !loads.is_idle(self, *index));
        led.sort_by_key(|index| Reverse(ordered(loads.share(self, *index))));

        let pairs =
            led.iter().flat_map(|index| self.peers_of_leader(*index).map(move |to| (*index, to)));
        let useful = pairs.filter(|(index, to)| {
            loads.tablets[*to].measured.is_some()
                && loads.load_with(self, *index, *to) + MIN_LOAD_GAP_PERCENT
                    <= loads.tablets[from].expected
        });
        let target =
            useful.map(|(_, to)| to).min_by_key(|to| (ordered(loads.tablets[*to].expected), *to));
        let Some(to) = target else { return };

        // Only the first move must clear the minimum gap.
        let mut gap = MIN_LOAD_GAP_PERCENT;
        for index in led {
            if self.planned() < limit
                && loads.load_with(self, index, to) + gap <= loads.tablets[from].expected
                && self.peers_of_leader(index).any(|peer| peer == to)
            {
                loads.record_move(self, index, to);
                self.move_leader(index, to);
                gap = 0.0;
            }
        }
    }

    /// Moves the leaders of the tablet that leads the fewest partitions to the one that leads the most.
    fn consolidate(&mut self, loads: &Loads, limit: usize) {
        // A tablet with more leaders has a lower rank, and its index breaks ties. Leaders move only to a lower rank,
        // so two tablets never exchange them.
        let rank = |tablet: TabletIndex| (Reverse(self.tablets[tablet].led.len()), tablet);

        // Collect the (source, target) pairs whose combined load fits on the target. The first pair in the set has
        // the source with the fewest leaders and, among its targets, the one with the most.
        let mut pairs = BTreeSet::new();
        for index in (0..self.partitions.len()).filter(|index| self.is_leader_movable(*index)) {
            let from = self.partitions[index].leader;
            for to in self.peers_of_leader(index).filter(|to| rank(*to) < rank(from)) {
                let source = loads.tablets[from];
                let target = loads.tablets[to];
                let combined_load =
                    source.expected * source.threads / target.threads + target.expected;
                if combined_load <= MERGE_LOAD_PERCENT {
                    pairs.insert((Reverse(rank(from)), rank(to)));
                }
            }
        }

        let Some((Reverse((_, from)), (_, to))) = pairs.pop_first() else { return };
        for index in self.tablets[from].led.clone() {
            if self.planned() < limit
                && self.is_leader_movable(index)
                && self.peers_of_leader(index).any(|peer| peer == to)
            {
                self.move_leader(index, to);
            }
        }
    }
}
