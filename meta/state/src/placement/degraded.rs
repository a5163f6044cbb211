//! Places a new table that must not wait for unavailable tablets.
//!
//! If too few tablets are available, the remaining replicas are assigned to unavailable ones. The table then looks like
//! any other after a failure, so the same mechanisms report, recover or replace these replicas.

use std::collections::BTreeSet;

use stela_types::ids::TabletId;
use stela_types::schema::Table;

use super::create::place_without;
use crate::command::Command;
use crate::observed::Observed;
use crate::state::State;

/// Returns the command that creates a table with the replicas that are available.
#[must_use]
pub fn plan_degraded_table(state: &State, observed: &Observed, table: &Table) -> Command {
    let staying = state.tablets.iter().filter(|(_, tablet)| !tablet.leaving).map(|(id, _)| *id);
    let is_online = |id: &TabletId| state.is_healthy(*id) && !observed.gone.contains(id);

    // A tablet without recent heartbeats would delay the first writes until it is declared offline. It is still used if
    // the minimums need it, or if the controller has just taken over and the tablet may only be reconnecting.
    let (responsive, mut unresponsive): (BTreeSet<TabletId>, BTreeSet<TabletId>) = staying
        .clone()
        .filter(is_online)
        .partition(|id| observed.tablets.get(id).is_none_or(|liveness| liveness.alive));
    let replicas = table.replica_num as usize;
    let are_enough = state.meets_minimums_of(table, replicas, responsive.iter().copied());
    if observed.awaits_reports || !are_enough {
        unresponsive.clear();
    }

    let (available, unavailable): (Vec<TabletId>, Vec<TabletId>) =
        staying.partition(|id| is_online(id) && !unresponsive.contains(id));
    let replica_num = table.replica_num.min(u32::try_from(available.len()).unwrap_or(u32::MAX));
    let reduced = Table { replica_num, ..table.clone() };
    let placement = place_without(state, observed, &reduced, &unresponsive)
        .and_then(|placement| add_missing_replicas(state, observed, table, placement, unavailable))
        .unwrap_or_default();

    Command::CreateDegradedTable { table: table.clone(), placement, unresponsive }
}

/// Completes each partition with `candidates`, or returns `None` if there are too few. It prefers those that are
/// expected to return, then those that add a zone, and then the least recently chosen.
fn add_missing_replicas(
    state: &State,
    observed: &Observed,
    table: &Table,
    mut placement: Vec<Vec<TabletId>>,
    mut candidates: Vec<TabletId>,
) -> Option<Vec<Vec<TabletId>>> {
    let zone_of = |id: &TabletId| state.tablets.get(id).map(|tablet| tablet.locality.zone);
    for tablets in &mut placement {
        while tablets.len() < table.replica_num as usize {
            let unused = candidates.iter().copied().filter(|id| !tablets.contains(id));
            let chosen = unused.min_by_key(|id| {
                let in_same_zone = tablets.iter().filter(|other| zone_of(other) == zone_of(id));
                (observed.gone.contains(id), in_same_zone.count())
            })?;

            // The first candidate wins a tie, so the chosen one moves to the end of the list.
            tablets.push(chosen);
            candidates.retain(|id| *id != chosen);
            candidates.push(chosen);
        }
    }
    Some(placement)
}
