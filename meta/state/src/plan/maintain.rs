//! Automatic maintenance: rebuilds the replicas of a lost tablet on other tablets, and rebalances replicas and leaders.
//!
//! A tablet with a slow disk gives up its leaders whenever other tablets can take them. Leaders are not rebalanced if
//! the cluster keeps them [together](super::consolidate).
//!
//! Invariants: maintenance runs only with `auto_failover` on and while no job is open. It works on only a few
//! partitions at a time, and skips those with other operations. Rebalancing waits until no tablet has come or gone, and
//! no operation has failed, for some time. Leaders move last. Rebalancing never moves a leader that an operator chose.
//!
//! With `auto_balance` on, replicas and leaders are rebalanced when two tablets differ by more than 10% of the average
//! and by at least two. Each move reduces the difference, so nothing moves back.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::Pass;
use super::balance::Balance;
use super::jobs::MAX_CONCURRENT_PARTITIONS;
use crate::command::{Command, Work};
use crate::job::{Job, JobKind};
use crate::op::{OpKind, OpStatus};
use crate::state::State;

/// The number of partitions that are moved concurrently for rebalancing. It is low because no data is at risk.
const MAX_CONCURRENT_REBALANCES: usize = 2;
/// The number of leaders that are moved off slow disks in one pass.
const MAX_SLOW_DISK_HANDOVERS: usize = 100;

impl Pass<'_> {
    pub(super) fn maintain(&mut self) {
        let is_open = |job: &Job| !job.status.is_final();
        if self.state.level < Level(2)
            || !self.state.auto_failover()
            || !self.commands.is_empty()
            || self.state.jobs.values().any(is_open)
        {
            return;
        }
        let mut excluded = upgrading_tablets(self.state);
        excluded.extend(&self.observed.slow);
        let work = self.move_leaders_off_slow_disks(&excluded);
        if !work.is_empty() {
            self.commands.push(Command::Maintain { work });
            return;
        }
        if self.observed.gone.is_empty() && !self.observed.settled {
            return;
        }
        if self.observed.settled && self.state.leaders_together() {
            let work = self.consolidate_leaders(&excluded);
            if !work.is_empty() {
                self.commands.push(Command::Maintain { work });
                return;
            }
        }
        let uneven = match self.observed.settled {
            true => self.imbalance(),
            false => Imbalance::default(),
        };
        if self.observed.gone.is_empty() && !uneven.replicas && !uneven.leaders {
            return;
        }
        let queued = self.state.partitions.iter().filter(|(_, p)| !p.queue.is_empty());
        let busy: BTreeSet<PartitionKey> = queued.map(|(key, _)| *key).collect();
        let limit = MAX_CONCURRENT_PARTITIONS.saturating_sub(busy.len());
        let mut balance = Balance::new(self.state);
        let mut work = Vec::new();
        for (key, partition) in self.state.partitions.iter().filter(|(key, _)| !busy.contains(key))
        {
            if work.len() >= limit {
                break;
            }
            let gone = partition.replicas.iter().map(|r| r.tablet);
            let gone = gone.filter(|t| self.observed.gone.contains(t) && *t != partition.leader);
            if let Some(from) = gone.min() {
                let moved = balance.move_away(*key, partition, from);
                work.extend(Some(moved).filter(|moved| self.may_begin(moved)).unwrap_or_default());
            }
        }
        balance.exclude(&excluded);
        if uneven.replicas && work.is_empty() {
            let limit = MAX_CONCURRENT_REBALANCES.saturating_sub(busy.len());
            let restoring = self.restoring();
            let waiting = self.state.partitions.keys().filter(|key| restoring.contains(&key.tid));
            let untouched = busy.iter().chain(waiting).copied().collect();
            work = balance.replica_moves(&untouched, limit);
        }
        if uneven.leaders && work.is_empty() && busy.is_empty() {
            work = balance.spread_leaders(limit);
        }
        if !work.is_empty() {
            self.commands.push(Command::Maintain { work });
        }
    }

    /// Moves leaders off tablets with slow disks, because each of their writes waits for that disk. Tablets in
    /// `excluded` receive no leaders.
    fn move_leaders_off_slow_disks(&self, excluded: &BTreeSet<TabletId>) -> Vec<Work> {
        let slow = &self.observed.slow;
        if slow.is_empty() || self.observed.failed {
            return Vec::new();
        }
        let mut led: BTreeMap<TabletId, usize> = BTreeMap::new();
        for partition in self.state.partitions.values() {
            *led.entry(partition.leader).or_default() += 1;
        }
        let free = self.state.partitions.iter().filter(|(_, p)| p.queue.is_empty());
        let waiting = free.filter(|(_, p)| slow.contains(&p.leader));
        let handed = waiting.filter_map(|(key, partition)| {
            let able = partition.replicas.iter().map(|r| r.tablet).filter(|tablet| {
                !excluded.contains(tablet) && self.state.is_electable(partition, *tablet)
            });
            let to = able.min_by_key(|tablet| (led.get(tablet).copied().unwrap_or(0), *tablet))?;
            *led.entry(to).or_default() += 1;
            Some(Work { kind: OpKind::ChangeLeader, key: *key, tablet: to, to: Some(to) })
        });
        handed.take(MAX_SLOW_DISK_HANDOVERS).collect()
    }

    /// Returns what is out of balance. This must be cheap, because it runs in every pass.
    fn imbalance(&self) -> Imbalance {
        let taking_part = self.state.tablets.iter().filter(|(_, t)| t.healthy && !t.leaving);
        let mut led: BTreeMap<TabletId, usize> = taking_part.map(|(id, _)| (*id, 0)).collect();
        let mut held = led.clone();
        let mut failed_over = false;
        for partition in self.state.partitions.values() {
            failed_over |= partition.failed_over();
            if let Some(count) = led.get_mut(&partition.leader) {
                *count += 1;
            }
            for replica in &partition.replicas {
                if let Some(count) = held.get_mut(&replica.tablet) {
                    *count += 1;
                }
            }
        }
        let spreads = self.state.auto_balance();
        Imbalance {
            replicas: spreads && is_imbalanced(&held),
            leaders: !self.state.leaders_together()
                && ((failed_over && difference(&led) > 1) || (spreads && is_imbalanced(&led))),
        }
    }
}

/// Whether replicas and leaders are unevenly distributed across the tablets.
#[derive(Default)]
struct Imbalance {
    replicas: bool,
    leaders: bool,
}

fn difference(counts: &BTreeMap<TabletId, usize>) -> usize {
    let (least, limit) = (counts.values().min(), counts.values().max());
    least.zip(limit).map_or(0, |(least, limit)| limit - least)
}

fn is_imbalanced(counts: &BTreeMap<TabletId, usize>) -> bool {
    let average = counts.values().sum::<usize>() / counts.len().max(1);
    difference(counts) > 1.max(average / 10)
}

/// Returns the tablets that have had a `pre-upgrade` but no `post-upgrade` yet, and so must not receive leaders.
fn upgrading_tablets(state: &State) -> BTreeSet<TabletId> {
    let mut without = BTreeSet::new();
    for job in state.jobs.values().filter(|job| job.status != OpStatus::Canceled) {
        match job.kind {
            JobKind::PreUpgrade => without.extend(job.tablets.iter().copied()),
            JobKind::PostUpgrade => without.retain(|tablet| !job.tablets.contains(tablet)),
            JobKind::RecoverData | JobKind::ScaleOut | JobKind::ScaleIn => {}
        }
    }
    without
}
