//! Automatic maintenance: decides when the [placement policy](crate::placement) moves replicas and leaders, and how
//! many at a time.
//!
//! **Invariants**
//! * Maintenance skips partitions that have other operations. With `auto_failover` off, it only brings tables to their
//!   declared replica counts.
//! * Leaders leave a slow or nearly full tablet immediately, and the replicas of a lost tablet are rebuilt. All other
//!   moves need `auto_balance`.
//! * Repair and balancing wait until the cluster has been stable for some time.
//! * While a job other than a split is open, only urgent leader moves are made.

use stela_types::level::Level;

use super::Pass;
use super::jobs::MAX_CONCURRENT_PARTITIONS;
use crate::command::Command;
use crate::job::JobKind;
use crate::placement::{Initiator, Layout, Tolerance};

/// The number of partitions that are copied concurrently for balancing. It is low because no data is at risk.
const MAX_CONCURRENT_REBALANCES: usize = 2;
/// The number of leaders that are moved in one pass for a reason other than their count.
const MAX_LEADER_MOVES: usize = 100;

impl Pass<'_> {
    pub(super) fn maintain(&mut self) {
        let state = self.state;
        let observed = self.observed;
        if state.level < Level(2) || !self.commands.is_empty() {
            return;
        }

        // A layout covers all partitions, so it is built only if there may be something to move.
        let job = state.jobs.values().find(|job| job.is_exclusive()).map(|job| job.kind);
        // Only the scaling jobs never move a leader to an impaired tablet.
        let is_automatic = state.auto_failover();
        let evacuates = is_automatic
            && matches!(job, None | Some(JobKind::ScaleOut | JobKind::ScaleIn))
            && !observed.switch_failed
            && self.has_leaders_to_evacuate();
        let needs_copies =
            !observed.gone.is_empty() || (state.auto_balance() && !observed.exhausted.is_empty());
        // Level 2 has no `auto_balance` setting, and only spreads the leaders that a failover has concentrated.
        let balances = observed.settled && (state.auto_balance() || state.level < Level(3));
        let has_other_moves = job.is_none()
            && ((is_automatic && (needs_copies || balances)) || self.has_pending_targets());
        if !evacuates && !has_other_moves {
            return;
        }

        let mut layout = Layout::new(state, observed, Initiator::Cluster);
        if evacuates {
            layout.evacuate_leaders(MAX_LEADER_MOVES);
        }
        if job.is_none() && layout.planned() == 0 && !observed.awaits_reports {
            self.plan_moves(&mut layout, balances);
        }

        if layout.planned() > 0 {
            self.commands.push(Command::Maintain { work: layout.into_work() });
        }
    }

    /// Returns whether a slow or nearly full tablet leads a partition that a better tablet could lead.
    fn has_leaders_to_evacuate(&self) -> bool {
        let observed = self.observed;
        let is_unimpaired = observed.slow.is_empty()
            && observed.flapping.is_empty()
            && observed.low_on_space.is_empty();
        if is_unimpaired {
            return false;
        }

        let mut partitions = self.state.partitions.values();
        partitions
            .any(|partition| partition.queue.is_empty() && self.needs_urgent_switch(partition))
    }

    /// Plans the most important kind of move that is possible.
    fn plan_moves(&self, layout: &mut Layout<'_>, balances: bool) {
        let busy =
            self.state.partitions.values().filter(|partition| !partition.queue.is_empty()).count();
        let max_copies = MAX_CONCURRENT_PARTITIONS.saturating_sub(busy);
        if !self.state.auto_failover() {
            return self.resize(layout, max_copies);
        }
        let moves_replicas = self.state.auto_balance();

        // Missing replicas, and those on lost or exhausted tablets, come before any balancing.
        layout.drain(&self.observed.gone, max_copies, |key, tablet| self.may_remove(key, tablet));
        self.resize(layout, max_copies);
        if moves_replicas {
            layout.evacuate_replicas(max_copies);
        }
        if !balances || layout.planned() > 0 {
            return;
        }

        if moves_replicas {
            layout.move_leaders_to_preferred_tablets(MAX_LEADER_MOVES);
            if layout.planned() == 0 {
                layout.balance_load(MAX_LEADER_MOVES);
            }
            layout.repair(max_copies);
            if layout.planned() == 0 {
                layout.balance_replicas(
                    Tolerance::TenPercent,
                    MAX_CONCURRENT_REBALANCES.saturating_sub(busy),
                );
            }
        }

        // Leaders are evened out last, because replica moves change their counts.
        if layout.planned() == 0 && busy == 0 {
            layout.balance_leaders(MAX_CONCURRENT_PARTITIONS.max(self.state.tablets.len()));
        }
    }
}
