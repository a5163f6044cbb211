//! Tracks how long each tablet has been offline, and how long the set of healthy tablets has been stable.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::Observed;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};

/// How long operations wait for a tablet that is offline, because it may only be paused or cut off (R19c).
const SILENT_TABLET_TIMEOUT: Duration = Duration::from_secs(60);
/// How long operations wait for a tablet whose process has exited, because it may be restarting (R19c).
const EXITED_TABLET_TIMEOUT: Duration = Duration::from_secs(10);

/// The health of the tablets, as this controller has seen it.
#[derive(Debug, Default)]
pub(super) struct HealthHistory {
    /// The registered incarnation of each tablet, and whether it is healthy.
    tablets: BTreeMap<TabletId, (Incarnation, bool)>,
    /// The time of the last change that delays rebalancing.
    pub(super) changed: Millis,
    /// The time when each offline tablet was first seen to be offline.
    offline: BTreeMap<TabletId, Millis>,
}

impl HealthHistory {
    /// Records the current health of the tablets.
    pub(super) fn update(&mut self, state: &State, now: Millis) {
        let tablets = state.tablets.iter();
        let tablets: BTreeMap<_, _> =
            tablets.map(|(id, tablet)| (*id, (tablet.incarnation, tablet.healthy))).collect();
        if tablets != self.tablets {
            self.tablets = tablets;
            self.changed = now;
        }

        self.offline.retain(|id, _| state.tablets.get(id).is_some_and(|tablet| !tablet.healthy));
        for (id, _) in state.tablets.iter().filter(|(_, tablet)| !tablet.healthy) {
            self.offline.entry(*id).or_insert(now);
        }
    }

    /// Marks the tablets that have been offline only briefly, and those that have been offline for `replace_after`,
    /// unless that is zero. Returns the next time at which either may change.
    pub(super) fn mark_offline(
        &self,
        observed: &mut Observed,
        replace_after: Duration,
        now: Millis,
    ) -> Option<Millis> {
        observed.briefly_offline.clear();
        observed.gone.clear();

        let mut deadlines = Vec::new();
        for (id, since) in &self.offline {
            let has_exited = observed.tablets.get(id).is_some_and(|liveness| liveness.refused);
            let timeout = if has_exited { EXITED_TABLET_TIMEOUT } else { SILENT_TABLET_TIMEOUT };
            let awaited_until = since.plus(timeout);
            if now < awaited_until {
                observed.briefly_offline.insert(*id);
                deadlines.push(awaited_until);
            }

            let replaced_at = since.plus(replace_after);
            if now < replaced_at {
                deadlines.push(replaced_at);
            } else if !replace_after.is_zero() {
                observed.gone.insert(*id);
            }
        }
        deadlines.into_iter().min()
    }
}
