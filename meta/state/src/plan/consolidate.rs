//! Consolidates leaders on as few tablets as can carry the load, if `leaders_together` is on.
//!
//! Each leading tablet writes, syncs and sends its own batches. A single tablet that leads everything handles the same
//! rows with fewer and larger batches.
//!
//! Invariants: nothing moves until every tablet's load has been measured since the last move. Two tablets are
//! consolidated only if their combined load is well below the threshold for splitting, so leaders do not move back and
//! forth. A leader that an operator chose is never moved.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{PartitionKey, TabletId};

use super::Pass;
use crate::command::Work;
use crate::op::OpKind;
use crate::state::Partition;

/// The load, as a percentage of thread time, at which a tablet hands leaders to another tablet until both lead equally
/// many.
const SPLIT_LOAD_PERCENT: u32 = 70;
/// The receiving tablet's load must be lower by at least this many percentage points.
const MIN_LOAD_GAP_PERCENT: u32 = 10;
/// The combined load up to which the leaders of two tablets are consolidated on one.
const MERGE_LOAD_PERCENT: u64 = 50;
/// The number of leaders that move in one pass.
const MAX_MOVES_PER_PASS: usize = 100;

impl Pass<'_> {
    /// Returns the next leader moves. Tablets in `excluded` receive no leaders.
    pub(super) fn consolidate_leaders(&self, excluded: &BTreeSet<TabletId>) -> Vec<Work> {
        let mut loads = BTreeMap::new();
        for (id, _) in self.state.tablets.iter().filter(|(_, t)| t.healthy) {
            let Some(load) = self.observed.loads.get(id) else { return Vec::new() };
            loads.insert(*id, *load);
        }
        let mut led: BTreeMap<TabletId, usize> = BTreeMap::new();
        for partition in self.state.partitions.values() {
            *led.entry(partition.leader).or_default() += 1;
        }
        let takes = |partition: &Partition, tablet: TabletId| {
            let leaves = self.state.tablets.get(&tablet).is_none_or(|t| t.leaving);
            !leaves
                && !excluded.contains(&tablet)
                && tablet != partition.leader
                && self.state.is_electable(partition, tablet)
        };
        let hand_over = |from: TabletId, to: TabletId, limit: usize| {
            let moved = self.led_by(from).filter(|(_, partition)| takes(partition, to));
            moved
                .map(|(key, _)| change_leader_op(key, to))
                .take(limit.min(MAX_MOVES_PER_PASS))
                .collect()
        };
        let count = |tablet: TabletId| led.get(&tablet).copied().unwrap_or(0);
        let full =
            loads.iter().filter(|(id, load)| **load >= SPLIT_LOAD_PERCENT && count(**id) > 1);
        if let Some((from, limit)) = full.max_by_key(|(id, load)| (**load, Reverse(**id))) {
            let able = self.led_by(*from).flat_map(|(_, p)| p.replicas.iter().map(move |r| (p, r)));
            let able = able.filter_map(|(p, r)| Some((*loads.get(&r.tablet)?, r.tablet, p)));
            let able =
                able.filter(|(load, to, p)| load + MIN_LOAD_GAP_PERCENT <= *limit && takes(p, *to));
            let Some((_, to)) = able.map(|(load, to, _)| (load, to)).min() else {
                return Vec::new();
            };
            return hand_over(*from, to, count(*from).saturating_sub(count(to)) / 2);
        }
        // Move leaders from the tablet that leads the fewest to the one that leads the most.
        let rank = |tablet: TabletId| (Reverse(count(tablet)), tablet);
        let threads = |tablet| u64::from(*self.observed.threads.get(&tablet).unwrap_or(&1)).max(1);
        let mut pairs = BTreeSet::new();
        for partition in self.state.partitions.values().filter(|p| is_movable(p)) {
            let from = partition.leader;
            let Some(load) = loads.get(&from) else { continue };
            for to in partition.replicas.iter().map(|r| r.tablet) {
                // The same work is a higher load for a tablet with fewer threads.
                let moved = u64::from(*load) * threads(from) / threads(to);
                let fits =
                    loads.get(&to).is_some_and(|own| moved + u64::from(*own) <= MERGE_LOAD_PERCENT);
                if fits && rank(to) < rank(from) && takes(partition, to) {
                    pairs.insert((Reverse(rank(from)), rank(to)));
                }
            }
        }
        let Some((Reverse((_, from)), (_, to))) = pairs.pop_first() else { return Vec::new() };
        hand_over(from, to, MAX_MOVES_PER_PASS)
    }

    /// Returns the partitions that a tablet leads and can hand over.
    fn led_by(&self, tablet: TabletId) -> impl Iterator<Item = (PartitionKey, &Partition)> {
        let led = self.state.partitions.iter().filter(move |(_, p)| p.leader == tablet);
        led.filter(|(_, p)| is_movable(p)).map(|(key, partition)| (*key, partition))
    }
}

fn is_movable(partition: &Partition) -> bool {
    partition.queue.is_empty() && !partition.is_leader_chosen()
}

fn change_leader_op(key: PartitionKey, to: TabletId) -> Work {
    Work { kind: OpKind::ChangeLeader, key, tablet: to, to: Some(to) }
}
