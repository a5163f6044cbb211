//! Places the partitions of a new or restored table.
//!
//! The future size of the table is unknown, so each tablet gets a share of its replicas that is proportional to the
//! tablet's capacity, as far as the failure domains allow.

use std::collections::BTreeSet;

use stela_types::ids::{PartitionId, PartitionKey, TabletId};
use stela_types::schema::Table;

use super::capacity::{Footprint, Headroom};
use super::layout::{Initiator, Layout, PartitionModel, ReplicaModel, TableModel, TabletIndex};
use super::spread::{Concentration, NO_ZONE};
use super::targets::ordered;
use crate::observed::Observed;
use crate::state::State;

/// Returns the tablets of each partition, leader first, or `None` if there are fewer healthy tablets than replicas.
#[must_use]
pub fn place(state: &State, observed: &Observed, table: &Table) -> Option<Vec<Vec<TabletId>>> {
    place_without(state, observed, table, &BTreeSet::new())
}

/// Like [`place`], but uses none of the `excluded` tablets.
pub(super) fn place_without(
    state: &State,
    observed: &Observed,
    table: &Table,
    excluded: &BTreeSet<TabletId>,
) -> Option<Vec<Vec<TabletId>>> {
    let mut layout = Layout::new(state, observed, Initiator::Operator);
    let eligible: Vec<TabletIndex> = (0..layout.tablets.len())
        .filter(|index| {
            layout.tablets[*index].is_eligible() && !excluded.contains(&layout.tablets[*index].id)
        })
        .collect();
    if table.replica_num == 0 || eligible.len() < table.replica_num as usize {
        return None;
    }

    // Each partition is added to the layout, so that the next one is placed with it in mind.
    layout.add_table(table, table.partition_num as usize);
    let mut placement = Vec::new();
    for pid in 0..table.partition_num {
        let tablets = layout.place_partition(layout.tables.last()?, &eligible)?;
        placement.push(tablets.iter().map(|tablet| layout.tablets[*tablet].id).collect());
        layout.add_partition(PartitionModel {
            key: PartitionKey { tid: table.tid, pid: PartitionId(pid) },
            table: layout.tables.len() - 1,
            replicas: tablets
                .iter()
                .map(|index| ReplicaModel { tablet: *index, electable: true })
                .collect(),
            leader: *tablets.first()?,
            size: Footprint::default(),
            copy_size: Footprint::default(),
            busy: false,
            paused: false,
            pinned: false,
        });
    }
    Some(placement)
}

impl Layout<'_> {
    /// Returns the leader, then the followers in cyclic order after it.
    fn place_partition(
        &self,
        table: &TableModel,
        eligible: &[TabletIndex],
    ) -> Option<Vec<TabletIndex>> {
        let leader = self.place_leader(table, eligible)?;
        let distance =
            |tablet: TabletIndex| (tablet + self.tablets.len() - leader) % self.tablets.len();

        // Followers are chosen one at a time, by failure domains first and by balance last.
        let mut replicas = vec![leader];
        while replicas.len() < table.replication_factor {
            let domains = replicas.iter().map(|tablet| self.tablets[*tablet].domains);
            let concentration = Concentration::of(domains.clone(), table.leader_zone);
            let unused = eligible.iter().copied().filter(|tablet| !replicas.contains(tablet));
            let follower = unused.min_by_key(|index| {
                let tablet = &self.tablets[*index];
                (
                    concentration.with(tablet.domains, domains.clone(), table.leader_zone),
                    tablet.impairment,
                    tablet.room(Headroom::AMPLE).is_none(),
                    self.relative_to_capacity(self.table_replicas(table, *index), *index),
                    self.coarse_fullness(*index),
                    distance(*index),
                )
            })?;
            replicas.push(follower);
        }

        replicas.sort_by_key(|tablet| distance(*tablet));
        Some(replicas)
    }

    /// Selects the leader of a new partition. The criteria, in order: it has a zone, if the replicas can span zones; it
    /// is suitable; it has ample space; it balances the leaders; it has few replicas of the table; it is the emptiest.
    fn place_leader(&self, table: &TableModel, eligible: &[TabletIndex]) -> Option<TabletIndex> {
        let mut zones = eligible
            .iter()
            .map(|index| self.tablets[*index].domains.zone)
            .filter(|zone| *zone != NO_ZONE);
        let spans_zones = table.replication_factor > 1
            && zones.next().is_some_and(|first| zones.any(|zone| zone != first));
        let together = self.conditions.state.leaders_together();

        eligible.iter().copied().min_by_key(|index| {
            let tablet = &self.tablets[*index];
            let leader_count = self.leader_count(table, *index);
            (
                // A tablet without a zone may share one with every follower.
                spans_zones && tablet.domains.zone == NO_ZONE,
                self.suitability(table, *index),
                tablet.room(Headroom::AMPLE).is_none(),
                if together { 0 } else { self.relative_to_capacity(leader_count.table, *index) },
                self.conditions.balance_rank(leader_count),
                self.table_replicas(table, *index),
                self.coarse_fullness(*index),
            )
        })
    }

    /// Returns the sort key of a tablet's utilization with one more replica. Small amounts of data are ignored, so that
    /// the placement in a nearly empty cluster is predictable.
    fn coarse_fullness(&self, tablet: TabletIndex) -> u64 {
        let tablet = &self.tablets[tablet];
        let [memory, disk] = tablet.stored.rounded_down().weighted(tablet.replicas.len() + 1);
        ordered((memory / tablet.capacity[0]).max(disk / tablet.capacity[1]))
    }

    /// Returns the sort key of a count on a tablet, relative to the tablet's share of the scarcer resource.
    fn relative_to_capacity(&self, count: usize, tablet: TabletIndex) -> u64 {
        let share = |resource: usize| {
            self.tablets[tablet].capacity[resource] / self.total_capacity[resource]
        };
        // The added half makes a larger tablet win even while all counts are zero.
        ordered((count as f64 + 0.5) / share(0).min(share(1)))
    }
}
