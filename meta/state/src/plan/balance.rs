//! Balances replicas and leaders over all tablets.
//!
//! Invariants: queued moves count as done. No partition has two replicas on one tablet. Nothing moves to a tablet that
//! is offline or being drained. Replicas are balanced when no tablet has two more than another. Leaders are then
//! balanced among the tablets that have a replica.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{PartitionKey, TabletId};

use crate::command::Work;
use crate::op::OpKind;
use crate::state::{Partition, State};

/// The replicas and leaders of each tablet, updated as moves are planned.
pub(super) struct Balance<'a> {
    state: &'a State,
    /// The eligible tablets: healthy and not being drained.
    tablets: Vec<TabletId>,
    holders: BTreeMap<PartitionKey, BTreeSet<TabletId>>,
    replicas: BTreeMap<TabletId, usize>,
    leaders: BTreeMap<TabletId, usize>,
}

impl<'a> Balance<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let taking_part = state.tablets.iter().filter(|(_, t)| t.healthy && !t.leaving);
        let mut this = Self {
            state,
            tablets: taking_part.map(|(id, _)| *id).collect(),
            holders: BTreeMap::new(),
            replicas: BTreeMap::new(),
            leaders: BTreeMap::new(),
        };
        for (key, partition) in &state.partitions {
            let mut holders: BTreeSet<TabletId> =
                partition.replicas.iter().map(|r| r.tablet).collect();
            for op in partition.queue.iter().filter_map(|id| state.ops.get(id)) {
                holders.extend(op.copies_to());
                if matches!(op.kind, OpKind::Migrate | OpKind::DelReplica) {
                    holders.remove(&op.tablet);
                }
            }
            for holder in &holders {
                *this.replicas.entry(*holder).or_default() += 1;
            }
            *this.leaders.entry(partition.leader).or_default() += 1;
            this.holders.insert(*key, holders);
        }
        this
    }

    fn load(&self, tablet: TabletId) -> usize {
        self.replicas.get(&tablet).copied().unwrap_or(0)
    }

    fn leader_count(&self, tablet: TabletId) -> usize {
        self.leaders.get(&tablet).copied().unwrap_or(0)
    }

    fn max_tablet_by(&self, by: impl Fn(TabletId) -> usize) -> Option<TabletId> {
        self.tablets.iter().copied().max_by_key(|t| (by(*t), std::cmp::Reverse(*t)))
    }

    fn min_tablet_by(&self, by: impl Fn(TabletId) -> usize) -> Option<TabletId> {
        self.tablets.iter().copied().min_by_key(|t| (by(*t), *t))
    }

    /// Returns the number of moves until everything is balanced. Leader moves count only once the replicas are
    /// balanced, and only while one is possible, since the new leader needs a replica.
    pub(super) fn moves_left(&mut self) -> usize {
        match self.moves_to_balance(|t| self.load(t)) {
            0 if self.next_leader(&BTreeSet::new()).is_some() => {
                // The move that was just found counts, too.
                1 + self.moves_to_balance(|t| self.leader_count(t))
            }
            0 => 0,
            moves => moves,
        }
    }

    /// Returns the number of moves until no tablet has two more than another.
    fn moves_to_balance(&self, by: impl Fn(TabletId) -> usize) -> usize {
        let counts: Vec<usize> = self.tablets.iter().map(|t| by(*t)).collect();
        let (sum, tablets) = (counts.iter().sum::<usize>(), counts.len().max(1));
        let (least, limit) = (sum / tablets, sum.div_ceil(tablets));
        let over: usize = counts.iter().map(|count| count.saturating_sub(limit)).sum();
        let under: usize = counts.iter().map(|count| least.saturating_sub(*count)).sum();
        over.max(under)
    }

    /// Returns the next replica moves for at most `limit` partitions that are not `busy`.
    pub(super) fn replica_moves(
        &mut self,
        busy: &BTreeSet<PartitionKey>,
        limit: usize,
    ) -> Vec<Work> {
        let mut all = Vec::new();
        let mut touched: BTreeSet<PartitionKey> = busy.clone();
        for _ in 0..limit {
            let Some(moved) = self.next_move(&touched) else { break };
            touched.extend(moved.first().map(|w| w.key));
            all.extend(moved);
        }
        all
    }

    /// Returns the next replica or leader moves for at most `limit` partitions that are not `busy`.
    pub(super) fn moves(&mut self, busy: &BTreeSet<PartitionKey>, limit: usize) -> Vec<Work> {
        let mut all = self.replica_moves(busy, limit);
        // Leaders move only when no replica moves.
        if all.is_empty() && busy.is_empty() {
            let (mut touched, mut count) = (busy.clone(), 0);
            while count < limit {
                let Some(handed) = self.next_leader(&touched) else { break };
                touched.insert(handed.key);
                all.push(handed);
                count += 1;
            }
        }
        all
    }

    /// Plans one move from the most loaded tablet to the least loaded one.
    fn next_move(&mut self, touched: &BTreeSet<PartitionKey>) -> Option<Vec<Work>> {
        let (from, to) =
            (self.max_tablet_by(|t| self.load(t))?, self.min_tablet_by(|t| self.load(t))?);
        if self.load(from) < self.load(to) + 2 {
            return None;
        }
        let movable = self.holders.iter().filter(|(key, holders)| {
            !touched.contains(key) && holders.contains(&from) && !holders.contains(&to)
        });
        // Prefer followers, because clients do not notice when they move.
        let key = *movable.min_by_key(|(key, _)| self.leads(**key, from)).map(|(key, _)| key)?;
        let partition = self.state.partitions.get(&key)?;
        Some(self.relocate(key, partition, from, to))
    }

    fn leads(&self, key: PartitionKey, tablet: TabletId) -> bool {
        self.state.partitions.get(&key).is_some_and(|p| p.leader == tablet)
    }

    /// Excludes the given tablets from balancing.
    pub(super) fn exclude(&mut self, tablets: &BTreeSet<TabletId>) {
        self.tablets.retain(|tablet| !tablets.contains(tablet));
    }

    /// Moves leaders to tablets that lead fewer partitions. With `auto_balance` on, this covers all leaders that no
    /// operator has chosen. Otherwise it covers only those elected by a failover.
    pub(super) fn spread_leaders(&mut self, limit: usize) -> Vec<Work> {
        let all = self.state.auto_balance();
        let stays = |p: &Partition| if all { p.is_leader_chosen() } else { !p.failed_over() };
        let chosen = self.state.partitions.iter().filter(|(_, p)| stays(p));
        let mut touched: BTreeSet<PartitionKey> = chosen.map(|(key, _)| *key).collect();
        let next = std::iter::from_fn(|| {
            let moved = self.next_leader(&touched)?;
            touched.insert(moved.key);
            Some(moved)
        });
        next.take(limit).collect()
    }

    /// Moves the replica on `from` to the least loaded tablet that has none. If `from` is offline and the partition
    /// exceeds its table's replication factor, the replica is only removed.
    pub(super) fn move_away(
        &mut self,
        key: PartitionKey,
        partition: &Partition,
        from: TabletId,
    ) -> Vec<Work> {
        let wanted = self.state.tables.get(&key.tid).map_or(0, |table| table.replica_num as usize);
        let offline = !self.state.is_healthy(from) && partition.leader != from;
        if offline && partition.replicas.len() > wanted {
            return vec![Work { kind: OpKind::DelReplica, key, tablet: from, to: None }];
        }
        let Some(to) = self.least_loaded_target(key) else { return Vec::new() };
        self.relocate(key, partition, from, to)
    }

    fn least_loaded_target(&self, key: PartitionKey) -> Option<TabletId> {
        let holders = self.holders.get(&key)?;
        let free = self.tablets.iter().copied().filter(|t| !holders.contains(t));
        free.min_by_key(|t| (self.load(*t), *t))
    }

    fn relocate(
        &mut self,
        key: PartitionKey,
        partition: &Partition,
        from: TabletId,
        to: TabletId,
    ) -> Vec<Work> {
        let work = |kind, tablet, to| Work { kind, key, tablet, to };
        if let Some(holders) = self.holders.get_mut(&key) {
            holders.remove(&from);
            holders.insert(to);
        }
        *self.replicas.entry(from).or_default() -= 1;
        *self.replicas.entry(to).or_default() += 1;
        if partition.leader != from {
            return vec![work(OpKind::Migrate, from, Some(to))];
        }
        if partition.replicas.len() == 1 {
            return vec![
                work(OpKind::AddReplica, to, Some(to)),
                work(OpKind::ChangeLeader, to, Some(to)),
                work(OpKind::DelReplica, from, None),
            ];
        }
        match self.successor(partition, from) {
            Some(next) => vec![
                work(OpKind::ChangeLeader, next, Some(next)),
                work(OpKind::Migrate, from, Some(to)),
            ],
            None => Vec::new(),
        }
    }

    /// Chooses the successor of leader `from`: the candidate that leads the fewest partitions.
    fn successor(&mut self, partition: &Partition, from: TabletId) -> Option<TabletId> {
        let others = partition.replicas.iter().map(|r| r.tablet).filter(|t| *t != from);
        let able = others.filter(|t| self.state.is_electable(partition, *t));
        let stays = |t: &TabletId| !self.tablets.contains(t);
        let next = able.min_by_key(|t| (stays(t), self.leader_count(*t), *t))?;
        *self.leaders.entry(next).or_default() += 1;
        if let Some(count) = self.leaders.get_mut(&from) {
            *count = count.saturating_sub(1);
        }
        Some(next)
    }

    /// Plans a switch to another replica. If there is none, a temporary replica is added first.
    pub(super) fn hand_over(&mut self, key: PartitionKey, partition: &Partition) -> Vec<Work> {
        let work = |kind, to| Work { kind, key, tablet: to, to: Some(to) };
        if partition.replicas.len() > 1 {
            let next = self.successor(partition, partition.leader);
            return next.map(|to| work(OpKind::ChangeLeader, to)).into_iter().collect();
        }
        let Some(to) = self.least_loaded_target(key) else { return Vec::new() };
        *self.replicas.entry(to).or_default() += 1;
        vec![work(OpKind::AddReplica, to), work(OpKind::ChangeLeader, to)]
    }

    fn next_leader(&mut self, touched: &BTreeSet<PartitionKey>) -> Option<Work> {
        if self.state.leaders_together() {
            return None;
        }
        let from = self.max_tablet_by(|t| self.leader_count(t))?;
        let limit = self.leader_count(from);
        let led = self.state.partitions.iter();
        let led = led.filter(|(key, p)| p.leader == from && !touched.contains(key));
        let choices = led.filter_map(|(key, partition)| {
            let others = partition.replicas.iter().map(|r| r.tablet);
            let able = others.filter(|t| {
                self.tablets.contains(t)
                    && self.leader_count(*t) + 2 <= limit
                    && self.state.is_electable(partition, *t)
            });
            let to = able.min_by_key(|t| (self.leader_count(*t), *t))?;
            Some((self.leader_count(to), *key, to))
        });
        let (_, key, to) = choices.min()?;
        *self.leaders.entry(to).or_default() += 1;
        *self.leaders.entry(from).or_default() -= 1;
        Some(Work { kind: OpKind::ChangeLeader, key, tablet: to, to: Some(to) })
    }
}
