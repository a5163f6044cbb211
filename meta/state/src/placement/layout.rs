//! A model of where replicas and leaders are, on which the policy plans. Each planned move updates the model, so that
//! later moves take it into account.
//!
//! Tablets and partitions are addressed by their positions in the model, because a pass may examine 100,000 partitions.

use std::collections::BTreeSet;
use std::ops::Range;

use foldhash::HashMap;
use smallvec::SmallVec;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::schema::{Hidden, Table};

use super::capacity::{self, Footprint, Headroom};
use super::chosen_leaders::ChosenLeaders;
use super::conditions::{Conditions, Impairment, LeaderCount, Suitability};
use super::spread::{Concentration, DomainNumbers, Domains, NO_ZONE, ZoneId};
use super::{Move, MoveKind, locality_of};
use crate::command::Work;
use crate::observed::{Observed, Resources};
use crate::op::OpKind;
use crate::state::{Partition, State, Tablet};

/// The memory and disk capacity that is assumed if no tablet reports one.
const DEFAULT_CAPACITY: [f64; 2] = [(8_u64 << 30) as f64, (256_u64 << 30) as f64];

/// The position of a tablet in [`Layout::tablets`].
pub(super) type TabletIndex = usize;
/// The position of a partition in [`Layout::partitions`].
pub(super) type PartitionIndex = usize;

/// The position and the metadata of each tablet.
type TabletLookup<'a> = HashMap<TabletId, (TabletIndex, &'a Tablet)>;

/// The origin of the planned moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Initiator {
    /// The cluster moves automatically, and defers to the operator's earlier choices.
    Cluster,
    /// An operator has started a job.
    Operator,
}

pub(super) struct TabletModel {
    pub(super) id: TabletId,
    pub(super) domains: Domains,
    pub(super) healthy: bool,
    /// Whether the tablet is being drained or is lost for good.
    pub(super) leaving: bool,
    pub(super) impairment: Impairment,
    pub(super) resources: Option<Resources>,
    /// The memory and disk capacity to balance by.
    pub(super) capacity: [f64; 2],
    /// The total size of `replicas`.
    pub(super) stored: Footprint,
    /// The size of the planned and running copies to this tablet, which `resources` may not include yet.
    pub(super) incoming: Footprint,
    /// The size of the replicas that are moving away, which `resources` still includes.
    pub(super) outgoing: Footprint,
    /// The partitions with a replica on this tablet, in order.
    pub(super) replicas: Vec<PartitionIndex>,
    /// The partitions that this tablet leads, in order.
    pub(super) led: Vec<PartitionIndex>,
}

impl TabletModel {
    /// Returns whether the tablet may receive replicas.
    pub(super) fn is_eligible(&self) -> bool {
        self.healthy && !self.leaving
    }

    /// Returns the size of the largest replica that leaves `headroom`, or `None` if not even an empty one does.
    pub(super) fn room(&self, headroom: Headroom) -> Option<Footprint> {
        if self.impairment == Impairment::LowOnSpace {
            return None;
        }
        let Some(resources) = self.resources else {
            // A tablet of an earlier version reports only whether it is low on space.
            return Some(Footprint { memory: u64::MAX, disk: u64::MAX });
        };

        let mut expected = resources.after(self.incoming, Footprint::default());
        // The report may be older than the last completed copy.
        expected.memory_used = expected.memory_used.max(self.stored.memory);
        expected.room(self.stored.disk, headroom)
    }
}

#[derive(Clone, Copy)]
pub(super) struct ReplicaModel {
    pub(super) tablet: TabletIndex,
    /// Whether the replica is in sync and may be elected.
    pub(super) electable: bool,
}

pub(super) struct TableModel {
    pub(super) partitions: Range<PartitionIndex>,
    pub(super) leader_zone: ZoneId,
    pub(super) replication_factor: usize,
    pub(super) min_zones: usize,
    /// Whether the table is being restored, so that nothing of it may move.
    pub(super) restoring: bool,
    /// Whether automatic balancing must wait for the table's split, which each copy would delay.
    pub(super) awaits_split: bool,
}

pub(super) struct PartitionModel {
    pub(super) key: PartitionKey,
    /// The position of its table in [`Layout::tables`].
    pub(super) table: usize,
    pub(super) replicas: SmallVec<[ReplicaModel; 3]>,
    pub(super) leader: TabletIndex,
    /// The size of the leader's index and live rows, which is balanced. A new replica that replays the log can briefly
    /// be many times larger. If its size counted, each move would cause further moves.
    pub(super) size: Footprint,
    /// The size of the largest replica's index and files, which a copy needs.
    pub(super) copy_size: Footprint,
    /// Whether the partition has open or planned operations, or is being restored.
    pub(super) busy: bool,
    /// Whether an operator recently canceled a move of this partition or, in the forecast of a job, whether the
    /// partition has no leader.
    pub(super) paused: bool,
    /// Whether balancing must leave the leader where it is.
    pub(super) pinned: bool,
}

impl PartitionModel {
    pub(super) fn is_movable(&self) -> bool {
        !self.busy && !self.paused
    }

    pub(super) fn has_replica_on(&self, tablet: TabletIndex) -> bool {
        self.replicas.iter().any(|replica| replica.tablet == tablet)
    }

    /// Returns the followers that may be elected.
    pub(super) fn successors(&self) -> impl Iterator<Item = TabletIndex> {
        let others = self
            .replicas
            .iter()
            .filter(|replica| replica.electable && replica.tablet != self.leader);
        others.map(|replica| replica.tablet)
    }
}

/// The replicas and leaders of all tablets, and the moves planned so far.
pub(crate) struct Layout<'a> {
    pub(super) conditions: Conditions<'a>,
    pub(super) initiator: Initiator,
    /// All tablets, in the order of their endpoints.
    pub(super) tablets: Vec<TabletModel>,
    pub(super) tables: Vec<TableModel>,
    /// All partitions, in the order of their keys.
    pub(super) partitions: Vec<PartitionModel>,
    /// The memory and disk capacity of all eligible tablets.
    pub(super) total_capacity: [f64; 2],
    numbers: DomainNumbers,
    /// The planned moves, for display. One move may take several operations.
    moves: Vec<Move>,
    /// The operations that carry out the moves.
    work: Vec<Work>,
    /// The number of partitions with operations in `work`.
    planned: usize,
}

impl<'a> Layout<'a> {
    pub(crate) fn new(state: &'a State, observed: &'a Observed, initiator: Initiator) -> Self {
        let mut layout = Self {
            conditions: Conditions::new(state, observed),
            initiator,
            tablets: Vec::new(),
            tables: Vec::new(),
            partitions: Vec::with_capacity(state.partitions.len()),
            total_capacity: [0.0; 2],
            numbers: DomainNumbers::default(),
            moves: Vec::new(),
            work: Vec::new(),
            planned: 0,
        };

        layout.load_tablets();
        layout.load_partitions();
        layout
    }

    fn load_tablets(&mut self) {
        let Conditions { state, observed, .. } = self.conditions;
        let mut tablets: Vec<_> = state.tablets.iter().collect();
        tablets.sort_unstable_by_key(|(_, tablet)| &tablet.endpoint);

        let capacities = |capacity_of: fn(&Resources) -> u64, default| {
            let reported: Vec<_> =
                tablets.iter().map(|(id, _)| observed.resources.get(id).map(capacity_of)).collect();
            capacity::normalize(&reported, default)
        };
        let memory = capacities(|resources| resources.memory_limit, DEFAULT_CAPACITY[0]);
        let disk = capacities(|resources| resources.disk_total, DEFAULT_CAPACITY[1]);

        for (index, (id, tablet)) in tablets.into_iter().enumerate() {
            let model = TabletModel {
                id: *id,
                domains: self.numbers.domains(locality_of(state, observed, *id)),
                healthy: tablet.healthy,
                leaving: tablet.leaving || observed.gone.contains(id),
                impairment: self.conditions.impairment(*id),
                resources: observed.resources.get(id).copied(),
                capacity: [memory[index], disk[index]],
                stored: Footprint::default(),
                incoming: Footprint::default(),
                outgoing: Footprint::default(),
                replicas: Vec::new(),
                led: Vec::new(),
            };
            if model.is_eligible() {
                self.total_capacity[0] += memory[index];
                self.total_capacity[1] += disk[index];
            }
            self.tablets.push(model);
        }
    }

    /// Adds a table whose partitions are added next.
    pub(super) fn add_table(&mut self, table: &Table, partitions: usize) {
        let leader_zone = self.numbers.zone(table.options.leader_zone);
        self.tables.push(TableModel {
            partitions: self.partitions.len()..self.partitions.len() + partitions,
            leader_zone,
            replication_factor: table.replica_num as usize,
            min_zones: table.options.min_insync_zones as usize,
            restoring: matches!(table.hidden, Some(Hidden::Restoring(_))),
            awaits_split: self.initiator == Initiator::Cluster
                && table.hidden.is_none()
                && table.is_splitting(),
        });
    }

    fn load_partitions(&mut self) {
        let Conditions { state, observed, .. } = self.conditions;
        let positions = self.tablets.iter().map(|tablet| tablet.id).zip(0..);
        let tablets: TabletLookup<'_> =
            positions.map(|(id, index)| (id, (index, &state.tablets[&id]))).collect();
        let is_automatic = self.initiator == Initiator::Cluster;
        let chosen_leaders = ChosenLeaders::new(state);
        let mut reports = observed.replicas.iter().peekable();

        for table in state.tables.values() {
            self.add_table(table, state.partitions_of(table.tid).count());
            for (pid, partition) in state.partitions_of(table.tid) {
                let key = PartitionKey { tid: table.tid, pid };

                // Reports are sorted by partition, so one pass over them finds the sizes of each.
                let mut largest = Footprint::default();
                let mut leader_size = None;
                let mut file_bytes = 0;
                while let Some(((reported, tablet), report)) =
                    reports.next_if(|((reported, _), _)| *reported <= key)
                {
                    if *reported != key {
                        continue;
                    }

                    let size = Footprint { memory: report.memory, disk: report.live_bytes() };
                    largest.memory = largest.memory.max(size.memory);
                    largest.disk = largest.disk.max(size.disk);
                    file_bytes = report.disk.max(file_bytes);
                    if *tablet == partition.leader && !report.quarantined {
                        leader_size = Some(size);
                    }
                }

                let replicas = partition.replicas.iter().filter_map(|replica| {
                    let (tablet, registered) = *tablets.get(&replica.tablet)?;
                    let electable = registered.is_electable(partition, replica.tablet);
                    Some(ReplicaModel { tablet, electable })
                });

                let index = self.add_partition(PartitionModel {
                    key,
                    table: self.tables.len() - 1,
                    replicas: replicas.collect(),
                    leader: tablets.get(&partition.leader).map_or(0, |(index, _)| *index),
                    size: leader_size.unwrap_or(largest),
                    copy_size: Footprint { disk: largest.disk.max(file_bytes), ..largest },
                    busy: !partition.queue.is_empty()
                        || matches!(table.hidden, Some(Hidden::Restoring(_))),
                    paused: is_automatic && observed.paused.contains(&key),
                    pinned: is_automatic && chosen_leaders.contains(key, partition),
                });
                self.apply_queue(index, partition, &tablets);
            }
        }
    }

    pub(super) fn add_partition(&mut self, partition: PartitionModel) -> PartitionIndex {
        let index = self.partitions.len();
        for replica in &partition.replicas {
            let tablet = &mut self.tablets[replica.tablet];
            tablet.replicas.push(index);
            tablet.stored = tablet.stored.plus(partition.size);
        }

        if let Some(leader) = self.tablets.get_mut(partition.leader) {
            leader.led.push(index);
        }
        self.partitions.push(partition);
        index
    }

    /// Updates the model as if the partition's open operations had succeeded.
    fn apply_queue(
        &mut self,
        index: PartitionIndex,
        partition: &Partition,
        tablets: &TabletLookup<'_>,
    ) {
        let state = self.conditions.state;
        for op in partition.queue.iter().filter_map(|id| state.ops.get(id)) {
            let target = op.to.and_then(|to| tablets.get(&to)).map(|(index, _)| *index);
            match target {
                Some(to) if op.kind.is_transfer() => self.add_replica(index, to),
                Some(to) if op.kind.is_switch() => self.set_leader(index, to),
                _ => {}
            }

            if matches!(op.kind, OpKind::Migrate | OpKind::DelReplica)
                && let Some((from, _)) = tablets.get(&op.tablet)
            {
                self.remove_replica(index, *from);
            }
        }
    }

    pub(super) fn add_replica(&mut self, index: PartitionIndex, to: TabletIndex) {
        let partition = &mut self.partitions[index];
        let tablet = &mut self.tablets[to];
        tablet.incoming = tablet.incoming.plus(partition.copy_size);
        if let Err(position) = tablet.replicas.binary_search(&index) {
            tablet.replicas.insert(position, index);
            tablet.stored = tablet.stored.plus(partition.size);
        }

        partition.replicas.retain(|replica| replica.tablet != to);
        partition.replicas.push(ReplicaModel { tablet: to, electable: true });
    }

    pub(super) fn remove_replica(&mut self, index: PartitionIndex, from: TabletIndex) {
        let partition = &mut self.partitions[index];
        let tablet = &mut self.tablets[from];
        if let Ok(position) = tablet.replicas.binary_search(&index) {
            tablet.replicas.remove(position);
            tablet.stored = tablet.stored.minus(partition.size);
            tablet.outgoing = tablet.outgoing.plus(partition.copy_size);
            partition.replicas.retain(|replica| replica.tablet != from);
        }
    }

    fn set_leader(&mut self, index: PartitionIndex, to: TabletIndex) {
        let from = std::mem::replace(&mut self.partitions[index].leader, to);
        if let Ok(position) = self.tablets[from].led.binary_search(&index) {
            self.tablets[from].led.remove(position);
        }
        let led = &mut self.tablets[to].led;
        led.insert(led.partition_point(|other| *other < index), index);
    }

    /// Plans an operation, without updating the model.
    pub(super) fn plan_operation(
        &mut self,
        index: PartitionIndex,
        kind: OpKind,
        tablet: TabletIndex,
        to: Option<TabletIndex>,
    ) {
        let partition = &mut self.partitions[index];
        if !partition.busy {
            partition.busy = true;
            self.planned += 1;
        }

        let tablet = self.tablets[tablet].id;
        let to = to.map(|to| self.tablets[to].id);
        self.work.push(Work { kind, key: partition.key, tablet, to });
    }

    /// Records a move for display.
    pub(super) fn record_move(
        &mut self,
        index: PartitionIndex,
        kind: MoveKind,
        from: TabletIndex,
        to: Option<TabletIndex>,
    ) {
        let partition = &self.partitions[index];
        let bytes =
            if kind == MoveKind::Replica && to.is_some() { partition.copy_size.disk } else { 0 };
        let from = self.tablets[from].id;
        let to = to.map(|to| self.tablets[to].id);
        self.moves.push(Move { key: partition.key, kind, from, to, bytes });
    }

    /// Plans a leader switch.
    pub(super) fn move_leader(&mut self, index: PartitionIndex, to: TabletIndex) {
        self.record_move(index, MoveKind::Leader, self.partitions[index].leader, Some(to));
        self.plan_operation(index, OpKind::ChangeLeader, to, Some(to));
        self.set_leader(index, to);
    }

    /// Returns the number of partitions with planned operations. Planning methods stop when it reaches their `limit`.
    pub(crate) fn planned(&self) -> usize {
        self.planned
    }

    pub(crate) fn into_work(self) -> Vec<Work> {
        self.work
    }

    pub(crate) fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// Assumes that all open and planned operations have finished, so that a forecast can plan the next round.
    pub(crate) fn assume_finished(&mut self) {
        for partition in &mut self.partitions {
            partition.busy = self.tables[partition.table].restoring;
        }

        for tablet in &mut self.tablets {
            let incoming = std::mem::take(&mut tablet.incoming);
            let outgoing = std::mem::take(&mut tablet.outgoing);
            tablet.resources =
                tablet.resources.map(|resources| resources.after(incoming, outgoing));
        }

        self.work.clear();
        self.planned = 0;
    }

    /// Lets a forecast hand over to followers that are still catching up, where the leader has no other successor.
    pub(crate) fn assume_caught_up(&mut self) {
        let state = self.conditions.state;
        for partition in &mut self.partitions {
            let Some(stored) = state.partitions.get(&partition.key) else { continue };
            if !state.is_healthy(stored.leader) || partition.successors().next().is_some() {
                continue;
            }

            for replica in &mut partition.replicas {
                let tablet = &self.tablets[replica.tablet];
                replica.electable |= tablet.healthy && !stored.is_held(tablet.id);
            }
        }
    }

    /// Keeps a forecast from moving these partitions, because a copy needs a leader.
    pub(crate) fn assume_leaderless(&mut self, keys: &BTreeSet<PartitionKey>) {
        for partition in &mut self.partitions {
            partition.paused |= keys.contains(&partition.key);
        }
    }

    /// Returns whether a move must be clearly worthwhile, because it would end a period of rest. Without this
    /// hysteresis, sizes that fluctuate around a threshold would start moves.
    pub(super) fn is_at_rest(&self) -> bool {
        self.initiator == Initiator::Cluster && self.conditions.observed.at_rest
    }

    pub(super) fn table_of(&self, index: PartitionIndex) -> &TableModel {
        &self.tables[self.partitions[index].table]
    }

    /// Returns the number of the table's replicas on a tablet.
    pub(super) fn table_replicas(&self, table: &TableModel, tablet: TabletIndex) -> usize {
        count_within(&self.tablets[tablet].replicas, &table.partitions)
    }

    pub(super) fn leader_count(&self, table: &TableModel, tablet: TabletIndex) -> LeaderCount {
        let led = &self.tablets[tablet].led;
        LeaderCount { table: count_within(led, &table.partitions), total: led.len() }
    }

    pub(super) fn suitability(&self, table: &TableModel, tablet: TabletIndex) -> Suitability {
        let tablet = &self.tablets[tablet];
        Suitability {
            impairment: tablet.impairment,
            outside_zone: table.leader_zone != NO_ZONE && tablet.domains.zone != table.leader_zone,
        }
    }

    /// Returns the failure domains of the partition's replicas that match `filter`.
    pub(super) fn domains(
        &self,
        index: PartitionIndex,
        filter: impl Fn(&ReplicaModel) -> bool + Clone,
    ) -> impl Iterator<Item = Domains> + Clone {
        let replicas =
            self.partitions[index].replicas.iter().filter(move |replica| filter(replica));
        replicas.map(|replica| self.tablets[replica.tablet].domains)
    }

    pub(super) fn concentration(&self, index: PartitionIndex) -> Concentration {
        Concentration::of(self.domains(index, |_| true), self.table_of(index).leader_zone)
    }
}

fn count_within(sorted: &[PartitionIndex], range: &Range<PartitionIndex>) -> usize {
    sorted.partition_point(|index| *index < range.end)
        - sorted.partition_point(|index| *index < range.start)
}
