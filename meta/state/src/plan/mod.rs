//! The planner of the leading nameserver, which derives commands from the state and from observations of the tablets.
//!
//! **Invariants**
//! * The planner is level-triggered: nothing depends on having seen an event. As long as a step is needed and possible,
//!   each call returns it again. If there is nothing to do, the plan is empty.
//! * Suspecting a leader is enough to start an election (R18). Elections are safe because only a replica with every
//!   committed entry is elected (R13), and no leader reads without the permits of the other members (R11) or, if other
//!   replicas are eligible, without its lease (R50).
//! * A command carries the version or incarnation on which it was based, and is rejected if that has changed.
//! * A leader that does not start serving is passed over (R23). This too only chooses among safe candidates.
//! * With `auto_failover` off, no role changes automatically (R21). Tablets are still recorded as offline or online.

mod abort;
mod catch_up;
mod dry_run;
mod elect;
mod eligibility;
mod impact;
mod jobs;
mod lifecycle;
mod longest_log;
mod maintain;
mod ops;
mod purge;
mod rebuild;
mod replica_count;
mod replica_safety;
mod scaling;
mod split;
mod split_start;
mod stale_replicas;
mod switch;
mod wait;

use std::collections::BTreeSet;

use foldhash::HashMap;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

pub use self::catch_up::recovery_progress;
pub use self::dry_run::{DryRun, SurvivalChange, dry_run};
pub use self::eligibility::isolated_partitions;
pub use self::impact::{Harm, Impact, Loss, Voter, impact, quorum_loss};
pub use self::jobs::{JobProgress, progress, remaining, waits_for};
pub use self::lifecycle::{Pending, pending_partitions};
pub use self::purge::MAX_DROPPED_PARTITIONS;
pub use self::purge::expired;
pub use self::rebuild::rebuild_obstacles;
pub use self::replica_count::{ReplicaChange, replica_change};
pub use self::replica_safety::{
    needs_safety_check, planned_harm, removal_blocker, weakened_majority,
};
pub use self::split::{SplitPreparation, split_preparations};
pub use self::split_start::{SplitPlan, SplitSpace, plan_split};
pub use self::switch::{Drain, drains};
pub use self::wait::{awaits_members, logs, obstacles};
use crate::command::Command;
use crate::mutations::{Mutations, NoMutations};
use crate::observed::{Observed, Report, TabletLiveness};
use crate::placement::Conditions;
use crate::state::{State, Tablet};

/// Returns the next safe commands, to be proposed as one batch in this order. The result is empty if everything is in
/// the desired state or has to wait.
#[must_use]
pub fn plan(state: &State, observed: &Observed) -> Vec<Command> {
    plan_with::<NoMutations>(state, observed)
}

/// Like [`plan`], but with the deliberate bugs that `R` enables.
#[must_use]
pub fn plan_with<R: Mutations>(state: &State, observed: &Observed) -> Vec<Command> {
    plan_and_explain::<R>(state, observed).0
}

/// Returns the next safe commands, and a reason for each partition that is not served and gets no new leader.
#[must_use]
pub fn plan_and_explain<R: Mutations>(
    state: &State,
    observed: &Observed,
) -> (Vec<Command>, Vec<(PartitionKey, String)>) {
    let mut pass = Pass::new(state, observed);

    // Health comes first, because all later steps depend on which tablets will be online.
    pass.update_tablet_health();
    pass.elect::<R>();
    pass.confirm_fenced();
    pass.end_switches();

    pass.advance_ops();
    pass.advance_jobs();
    pass.start_split();
    pass.complete_replica_counts();
    pass.maintain();

    pass.commands.extend(locality_updates(state, observed));
    pass.purge_expired();
    pass.record_epoch_starts();
    pass.confirm_dropped();
    pass.confirm_removed();

    let mut open = std::mem::take(&mut pass.open);
    open.extend(pass.awaiting_members());
    open.sort_unstable();
    open.dedup();
    (pass.commands, wait::obstacles_of(state, observed, &open))
}

/// Returns the commands that record the failure domains which tablets report, from level 4 on.
#[must_use]
pub fn locality_updates(state: &State, observed: &Observed) -> Vec<Command> {
    if state.level < Level(4) {
        return Vec::new();
    }

    let mut updates = Vec::new();
    for (id, tablet) in &state.tablets {
        if let Some(reported) = observed.locality(state, *id)
            && *reported != tablet.locality
        {
            updates.push(Command::SetLocality {
                tablet: *id,
                incarnation: tablet.incarnation,
                locality: reported.clone(),
            });
        }
    }
    updates
}

/// The metadata and the observations of one tablet.
#[derive(Clone, Copy)]
struct TabletStatus<'a> {
    registered: &'a Tablet,
    /// The observations of the registered incarnation. Those of other incarnations are ignored.
    liveness: Option<&'a TabletLiveness>,
    /// Whether the tablet will be healthy once the commands planned so far are applied.
    healthy: bool,
}

/// One pass of the planner over the state.
struct Pass<'a> {
    state: &'a State,
    observed: &'a Observed,
    /// A pass looks up tablets for every partition, which would dominate its time with an ordered map.
    tablets: HashMap<TabletId, TabletStatus<'a>>,
    conditions: Conditions<'a>,
    /// The tablets that come back online with this batch.
    back_online: BTreeSet<TabletId>,
    /// The partitions that have no leader, or whose leader must be replaced or awaits fencing.
    open: Vec<PartitionKey>,
    commands: Vec<Command>,
}

impl<'a> Pass<'a> {
    fn new(state: &'a State, observed: &'a Observed) -> Self {
        let tablets = state.tablets.iter().map(|(id, registered)| {
            let liveness = observed.tablets.get(id);
            let liveness = liveness.filter(|seen| seen.incarnation == registered.incarnation);
            (*id, TabletStatus { registered, liveness, healthy: registered.healthy })
        });

        Self {
            state,
            observed,
            tablets: tablets.collect(),
            conditions: Conditions::new(state, observed),
            back_online: BTreeSet::new(),
            open: Vec::new(),
            commands: Vec::new(),
        }
    }

    fn registered(&self, id: TabletId) -> Option<&'a Tablet> {
        self.tablets.get(&id).map(|tablet| tablet.registered)
    }

    /// Returns the observations of the registered incarnation.
    fn liveness(&self, id: TabletId) -> Option<&'a TabletLiveness> {
        self.tablets.get(&id)?.liveness
    }

    /// Returns whether the tablet will be healthy once the commands planned so far are applied.
    fn will_be_healthy(&self, id: TabletId) -> bool {
        self.tablets.get(&id).is_some_and(|tablet| tablet.healthy)
    }

    /// Returns whether the tablet is healthy and its registered incarnation sent a heartbeat recently.
    fn is_alive(&self, id: TabletId) -> bool {
        self.tablets.get(&id).is_some_and(|tablet| {
            tablet.healthy && tablet.liveness.is_some_and(|liveness| liveness.alive)
        })
    }

    fn endpoint(&self, id: TabletId) -> String {
        self.state.tablets.get(&id).map_or_else(|| id.to_string(), |tablet| tablet.endpoint.clone())
    }

    fn update_tablet_health(&mut self) {
        for (id, tablet) in &self.state.tablets {
            let Some(status) = self.tablets.get_mut(id) else { continue };
            let Some(liveness) = status.liveness else { continue };
            let incarnation = tablet.incarnation;
            let seems_down =
                !liveness.alive && (liveness.silent || liveness.refused || liveness.suspected);

            if tablet.healthy && seems_down {
                status.healthy = false;
                self.commands.push(Command::Offline { tablet: *id, incarnation, auto: true });
            } else if !tablet.healthy && liveness.alive {
                status.healthy = true;
                self.back_online.insert(*id);
                self.commands.push(Command::Online { tablet: *id, incarnation });
            }
        }
    }

    /// Returns the replica's report, if it comes from the registered incarnation.
    fn report(&self, key: PartitionKey, id: TabletId) -> Option<&'a Report> {
        let tablet = self.registered(id)?;
        self.observed
            .replicas
            .get(&(key, id))
            .filter(|report| report.incarnation == tablet.incarnation)
    }

    fn is_quarantined(&self, key: PartitionKey, id: TabletId) -> bool {
        self.report(key, id).is_some_and(|report| report.quarantined)
    }

    /// Records, for display, where an epoch started once its leader serves (R10).
    fn record_epoch_starts(&mut self) {
        for (key, partition) in &self.state.partitions {
            if partition.history.last().is_none_or(|leadership| leadership.start.is_some()) {
                continue;
            }
            let Some(report) = self.observed.replicas.get(&(*key, partition.leader)) else {
                continue;
            };

            let of_this_epoch = report.incarnation == partition.leader_incarnation
                && report.epoch == partition.epoch;
            if of_this_epoch
                && report.serving
                && let Some(start) = report.start
            {
                self.commands.push(Command::Started { key: *key, epoch: partition.epoch, start });
            }
        }
    }

    /// Confirms dropped tables that tablets have deleted (R37).
    fn confirm_dropped(&mut self) {
        for (tid, tombstone) in &self.state.tombstones {
            let has_deleted =
                |tablet: &&TabletId| self.observed.dropped.contains(&(**tablet, *tid));
            let confirmed = tombstone.waiting.iter().filter(has_deleted);
            self.commands.extend(
                confirmed.map(|tablet| Command::ConfirmDropped { tid: *tid, tablet: *tablet }),
            );
        }
    }
}
