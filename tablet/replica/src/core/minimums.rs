//! Checks the in-sync set against the table options `min_insync` and `min_insync_zones` (R36).
//!
//! Invariants: only trusted members of the decided in-sync set count. Each of them has every committed entry (R6, R8,
//! R10), so a committed write is stored on enough replicas and in enough zones whenever they meet both minimums. A
//! candidate does not count before its addition is decided, and a member stops counting as soon as it is known to have
//! lost entries. The leader caches the result, and refreshes it whenever the view, the options or its trust in a member
//! change, so that a write only tests two flags.

use stela_types::ids::TabletId;
use stela_types::schema::Options;
use stela_types::wire::{Member, View};

use super::base::CommonState;
use super::leader::Leader;
use crate::mutations::Mutations;

/// The minimums of a table that a set of members meets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Minimums {
    /// Whether the set has at least `min_insync` members.
    pub(super) has_replicas: bool,
    /// Whether the set spans at least `min_insync_zones` zones.
    pub(super) has_zones: bool,
}

impl Minimums {
    /// Returns the minimums that the replicas on `tablets` meet. Their zones are those in `view`.
    pub(super) fn of_tablets(
        tablets: impl Iterator<Item = TabletId> + Clone,
        view: &View,
        options: &Options,
    ) -> Self {
        Self {
            has_replicas: tablets.clone().count() >= options.min_insync_of(view.counted_replicas()),
            has_zones: options.min_insync_zones <= 1
                || view.zone_count(tablets) >= options.min_insync_zones as usize,
        }
    }

    /// Returns whether the set meets both minimums.
    pub(super) fn are_met(self) -> bool {
        self.has_replicas && self.has_zones
    }
}

impl Leader {
    /// Returns the minimums that the trusted ones among `members` meet. Their zones are those in `view`.
    pub(super) fn minimums_of(
        &self,
        members: &[Member],
        view: &View,
        base: &CommonState,
    ) -> Minimums {
        let is_trusted = |member: &&Member| {
            member.tablet == base.me.tablet
                || !(member.untrusted
                    || self.follower(member.tablet).is_some_and(|follower| follower.untrusted))
        };

        let trusted = members.iter().filter(is_trusted).map(|member| member.tablet);
        Minimums::of_tablets(trusted, view, &base.me.options)
    }

    /// Checks the decided in-sync set again.
    pub(super) fn refresh_minimums(&mut self, base: &CommonState) {
        if let Some(view) = &base.view {
            self.minimums = self.minimums_of(&view.in_sync, view, base);
        }
    }
}

/// Returns whether a write may be acknowledged before it is committed (R34). The leader alone is in only one zone.
pub(super) fn allows_leader_ack<V: Mutations>(options: &Options) -> bool {
    options.min_insync_zones <= 1 || V::leader_ack_ignores_zones()
}
