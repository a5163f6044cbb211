//! Tells what keeps the replicas of offline tablets from being rebuilt on others, so that the doctor promises only what
//! the planner will do.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::TabletId;

use super::Pass;
use crate::observed::Observed;
use crate::state::State;

/// Returns the obstacles to a rebuild for each offline tablet that has any, each with its remedy.
#[must_use]
pub fn rebuild_obstacles(state: &State, observed: &Observed) -> BTreeMap<TabletId, Vec<String>> {
    let offline = state.tablets.iter().filter(|(_, tablet)| !tablet.healthy);
    let offline: BTreeSet<TabletId> = offline.map(|(id, _)| *id).collect();
    if offline.is_empty() {
        return BTreeMap::new();
    }

    let pass = Pass::new(state, observed);
    let layout = pass.layout_without_leaderless(&offline);
    let obstacles = offline
        .iter()
        .map(|tablet| (*tablet, pass.describe_drain_obstacles(&layout.rebuild_obstacles(*tablet))));
    obstacles.filter(|(_, lines)| !lines.is_empty()).collect()
}
