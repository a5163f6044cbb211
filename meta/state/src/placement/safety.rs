//! Determines the failures that each table survives.

use std::collections::BTreeMap;

use stela_types::ids::{TableId, TabletId};
use stela_types::locality::Locality;
use stela_types::schema::Table;
use stela_types::survival::Survival;

use super::layout::{Initiator, Layout, PartitionIndex};
use super::spread::zone_count;
use super::targets::IdealConcentrations;
use crate::observed::Observed;
use crate::state::State;

/// The fault tolerance of a table, which is that of its weakest partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableSafety {
    /// The failure after which every partition still has an in-sync replica.
    pub survives: Survival,
    /// The failure after which every partition also still meets `min_insync` and `min_insync_zones`.
    pub accepts_writes: Survival,
    /// The value of `survives` with the best placement on the healthy tablets.
    pub achievable: Survival,
    /// The number of partitions whose replicas could be spread better.
    pub misplaced_partitions: usize,
    /// The lowest number of zones in an in-sync set.
    pub in_sync_zones: usize,
    /// The number of partitions that are led from outside of the table's `leader_zone`.
    pub leaders_outside_zone: usize,
}

/// Returns the zone and the resolved host of a tablet.
#[must_use]
pub fn locality_of(state: &State, observed: &Observed, tablet: TabletId) -> Locality {
    let endpoint = state.tablets.get(&tablet).map_or("", |tablet| &tablet.endpoint);
    observed.locality(state, tablet).map(|locality| locality.resolve(endpoint)).unwrap_or_default()
}

/// Returns the failure that each visible table survives right now.
#[must_use]
pub fn table_survival(state: &State, observed: &Observed) -> BTreeMap<TableId, Survival> {
    let localities: BTreeMap<TabletId, Locality> =
        state.tablets.keys().map(|id| (*id, locality_of(state, observed, *id))).collect();
    let survival = |table: &Table| {
        let partitions = state.partitions_of(table.tid).map(|(_, partition)| {
            let members = partition
                .in_sync
                .iter()
                .filter(|member| state.is_electable(partition, member.tablet));
            let members: Vec<&Locality> =
                members.filter_map(|member| localities.get(&member.tablet)).collect();
            Survival::of(&members, |survivors| !survivors.is_empty())
        });
        (table.tid, partitions.min().unwrap_or(Survival::Nothing))
    };

    state.tables.values().filter(|table| table.hidden.is_none()).map(survival).collect()
}

/// Returns the fault tolerance of each visible table.
#[must_use]
pub fn table_safety(state: &State, observed: &Observed) -> BTreeMap<TableId, TableSafety> {
    let layout = Layout::new(state, observed, Initiator::Operator);
    let localities = layout.localities();
    let by_id: BTreeMap<TabletId, usize> =
        layout.tablets.iter().zip(0..).map(|(tablet, index)| (tablet.id, index)).collect();
    let survival = table_survival(state, observed);

    // The best achievable survival is cached by replication factor.
    let mut achievable = BTreeMap::new();
    let mut ideal = IdealConcentrations::default();
    let mut tables = BTreeMap::new();
    for (table, model) in state.tables.values().zip(&layout.tables) {
        let Some(survives) = survival.get(&table.tid).copied() else { continue };
        let achievable = *achievable.entry(model.replication_factor).or_insert_with(|| {
            let tablets = layout.ideal_placement(model.replication_factor, model.leader_zone);
            let servers: Vec<&Locality> = tablets.iter().map(|index| &localities[*index]).collect();
            Survival::of(&servers, |survivors| !survivors.is_empty())
        });

        let mut safety = TableSafety {
            survives,
            accepts_writes: survives,
            achievable,
            misplaced_partitions: model
                .partitions
                .clone()
                .filter(|index| ideal.is_misplaced(&layout, *index))
                .count(),
            in_sync_zones: usize::MAX,
            leaders_outside_zone: 0,
        };

        // The weakest partition determines the table's values.
        for (_, partition) in state.partitions_of(table.tid) {
            let members = partition
                .in_sync
                .iter()
                .filter(|member| state.is_electable(partition, member.tablet));
            let members: Vec<usize> =
                members.filter_map(|member| by_id.get(&member.tablet).copied()).collect();
            let servers: Vec<&Locality> =
                members.iter().map(|member| &localities[*member]).collect();
            let counted = partition.counted_replicas();
            let writable =
                Survival::of(&servers, |survivors| accepts_writes(table, counted, survivors));
            let zones = zone_count(members.iter().map(|member| layout.tablets[*member].domains));
            let suitability = layout.conditions.suitability(table.tid, partition.leader);

            safety.accepts_writes = safety.accepts_writes.min(writable);
            safety.in_sync_zones = safety.in_sync_zones.min(zones);
            safety.leaders_outside_zone += usize::from(suitability.outside_zone);
        }
        tables.insert(table.tid, safety);
    }
    tables
}

fn accepts_writes(table: &Table, counted: usize, replicas: &[&Locality]) -> bool {
    let is_new_zone = |(earlier, replica): &(usize, &&Locality)| {
        !replica.zone.is_none()
            && replicas[..*earlier].iter().all(|other| other.zone != replica.zone)
    };
    let zones = replicas.iter().enumerate().filter(is_new_zone).count().max(1);
    replicas.len() >= table.options.min_insync_of(counted)
        && zones >= table.options.min_insync_zones as usize
}

impl Layout<'_> {
    fn localities(&self) -> Vec<Locality> {
        let state = self.conditions.state;
        let observed = self.conditions.observed;
        self.tablets.iter().map(|tablet| locality_of(state, observed, tablet.id)).collect()
    }

    /// Returns the failure that each table survives in this layout.
    pub(crate) fn survival(&self) -> BTreeMap<TableId, Survival> {
        let localities = self.localities();
        let survival = |index: PartitionIndex| {
            let members =
                self.partitions[index].replicas.iter().filter(|replica| replica.electable);
            let members: Vec<&Locality> =
                members.map(|replica| &localities[replica.tablet]).collect();
            Survival::of(&members, |survivors| !survivors.is_empty())
        };

        let tables = self.conditions.state.tables.keys().zip(&self.tables);
        tables
            .filter_map(|(tid, table)| Some((*tid, table.partitions.clone().map(survival).min()?)))
            .collect()
    }
}
