//! The active controller's unreplicated state: tablet liveness, replica reports, and lease eligibility. A new
//! controller starts with an empty state, and the tablets report everything again.
//!
//! **Invariants**
//! * A tablet gets no lease while a proposal to declare it offline or to replace it as leader is pending (R17). Leases
//!   are denied before the proposal is made, under the same lock that guards granting them. The same holds for a manual
//!   election, during which the planner elects no leader for that partition.
//! * A report is valid only for the incarnation that sent it.
//!
//! This module is pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta_state::command::Command;
use stela_meta_state::job::Job;
use stela_meta_state::mutations::{Mutations, NoMutations};
use stela_meta_state::observed::{Observed, Phase, Report, TabletLiveness};
use stela_meta_state::order::Order;
use stela_meta_state::placement;
use stela_meta_state::plan::{self, Drain};
use stela_meta_state::state::State;
use stela_proto::heartbeat::HeartbeatUp;
use stela_types::ids::{Epoch, Incarnation, JobId, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::schema::Table;

use super::clocks::Clocks;
use super::failure_detector::{FailureDetector, Timing};
use super::health_history::HealthHistory;
use super::isolation::IsolationTimeouts;
use super::leader_timeout::LeaderTimeouts;
use super::manual_election::ManualElections;
use super::mass_failure::MassFailure;
use super::op_timeouts::OpTimeouts;
use super::quotas::Quotas;
use super::reachability::Reachability;
use super::recent_operations::RecentOperations;
use super::suspicion::Suspicions;
use super::synced_logs::SyncedLogs;
use super::tablet_usage::TabletUsage;

/// A job that has made no progress for this long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Replicas and leaders are rebalanced only after no tablet has joined or left for this long.
const REBALANCE_DELAY: Duration = Duration::from_secs(60);
/// The interval at which a balanced cluster is examined again. Sizes and loads change without waking the planner.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which the sizes of tablets and databases are summed.
const ACCOUNTING_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a leaderless partition is logged. A normal election finishes sooner.
const LEADERLESS_LOG_DELAY: Duration = Duration::from_secs(5);
/// The interval at which a leaderless partition is logged again.
const LEADERLESS_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The active controller's unreplicated state.
#[derive(Debug)]
pub struct VolatileState {
    /// The liveness of the tablets.
    pub detector: FailureDetector,
    /// Detects silent tablets before their lease expires (R18b).
    pub suspicions: Suspicions,
    /// Detects whether many silent tablets indicate a fault in this nameserver's own network (R19).
    pub mass_failure: MassFailure,
    /// Detects tablets that accept no connections.
    pub reachability: Reachability,
    /// The source of the cluster time.
    pub clocks: Clocks,
    /// The durable log position of each tablet (R14).
    pub logs: SyncedLogs,
    /// The usage of the databases that have a quota.
    pub quotas: Quotas,
    timeouts: LeaderTimeouts,
    isolation: IsolationTimeouts,
    /// The planner's view of the tablets, also used for display. [`VolatileState::plan`] refreshes the liveness in it.
    observed: Observed,
    /// The highest supported format level and the software version of each tablet incarnation.
    versions: BTreeMap<TabletId, (Incarnation, Level, String)>,
    /// Incremented by each report that may change a decision.
    revision: u64,
    /// The inputs of the last plan, if it produced no commands.
    idle: Option<PlanInputs>,
    /// The next time at which a timeout can change the plan, if any.
    next_deadline: Option<Millis>,
    /// Partitions without a leader for which no replica can be elected, as of the last plan.
    blocked: BTreeMap<PartitionKey, Blocked>,
    denied_leases: BTreeSet<TabletId>,
    manual_elections: ManualElections,
    usage: TabletUsage,
    recent_operations: RecentOperations,
    next_accounting_at: Millis,
    next_rebalance_at: Millis,
    /// The operation counter when the planner last found nothing to move.
    balanced_at_op: Option<u64>,
    pub(super) op_timeouts: OpTimeouts,
    /// The unfinished jobs, with their last progress and its time.
    jobs: BTreeMap<JobId, (plan::JobProgress, Millis)>,
    health: HealthHistory,
    drains: Vec<Drain>,
    /// The number of partitions that each joining or stopping tablet waited for in the last pass.
    pending_partitions: BTreeMap<TabletId, (Phase, u32)>,
    /// The time of each tablet's last heartbeat.
    last_heard: BTreeMap<TabletId, Millis>,
    /// The time at which this nameserver became controller.
    started_at: Millis,
    timing: Timing,
}

/// A partition without a leader.
#[derive(Debug)]
struct Blocked {
    reason: String,
    /// The time when the partition is logged next.
    next_log_at: Millis,
}

/// The inputs of a plan, excluding statistics that only rank candidates.
#[derive(PartialEq, Debug)]
struct PlanInputs {
    applied: u64,
    revision: u64,
    tablets: BTreeMap<TabletId, TabletLiveness>,
}

impl VolatileState {
    /// Creates the empty state of a nameserver that becomes controller at `now`.
    #[must_use]
    pub fn new(timing: Timing, now: Millis) -> Self {
        Self {
            detector: FailureDetector::new(timing, now),
            suspicions: Suspicions::new(timing, now),
            mass_failure: MassFailure::default(),
            reachability: Reachability::default(),
            clocks: Clocks::default(),
            logs: SyncedLogs::default(),
            timeouts: LeaderTimeouts::default(),
            isolation: IsolationTimeouts::default(),
            observed: Observed::default(),
            versions: BTreeMap::new(),
            revision: 0,
            idle: None,
            next_deadline: None,
            blocked: BTreeMap::new(),
            denied_leases: BTreeSet::new(),
            manual_elections: ManualElections::default(),
            quotas: Quotas::default(),
            usage: TabletUsage::default(),
            recent_operations: RecentOperations::default(),
            next_accounting_at: now.plus(ACCOUNTING_INTERVAL),
            next_rebalance_at: now,
            balanced_at_op: None,
            op_timeouts: OpTimeouts::default(),
            jobs: BTreeMap::new(),
            health: HealthHistory::default(),
            drains: Vec::new(),
            pending_partitions: BTreeMap::new(),
            last_heard: BTreeMap::new(),
            started_at: now,
            timing,
        }
    }

    /// Records that an incarnation has applied all decisions up to `index`. Returns whether the planner may have been
    /// waiting for that.
    pub fn record_applied_index(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        index: u64,
    ) -> bool {
        let previous = self.observed.known.insert(tablet, (incarnation, index));
        let is_first = previous.is_none_or(|(reported, _)| reported != incarnation);
        let awaited =
            is_first || (previous != Some((incarnation, index)) && !self.blocked.is_empty());
        self.revision += u64::from(awaited);
        awaited
    }

    /// Returns the index up to which a tablet has applied all decisions, or 0 if it has not reported one.
    #[must_use]
    pub fn applied_index_of(&self, tablet: TabletId) -> u64 {
        self.observed.known.get(&tablet).map_or(0, |(_, index)| *index)
    }

    /// Records the highest supported format level and the software version of an incarnation.
    pub fn record_version(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        level: Level,
        version: &str,
    ) {
        self.versions.insert(tablet, (incarnation, level, version.to_owned()));
    }

    /// Returns the highest format level that the incarnation supports, if it has reported one.
    #[must_use]
    pub fn level_of(&self, tablet: TabletId, incarnation: Incarnation) -> Option<Level> {
        self.versions
            .get(&tablet)
            .filter(|(reported, ..)| *reported == incarnation)
            .map(|(_, level, _)| *level)
    }

    /// Returns the software version of the incarnation, or an empty string if it has not reported one.
    #[must_use]
    pub fn version_of(&self, tablet: TabletId, incarnation: Incarnation) -> &str {
        let reported = self.versions.get(&tablet).filter(|(reported, ..)| *reported == incarnation);
        reported.map_or("", |(.., version)| version)
    }

    /// Records the failure domains that an incarnation reports. Returns whether they have changed.
    pub fn record_locality(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        locality: Locality,
    ) -> bool {
        let previous = self.observed.localities.insert(tablet, (incarnation, locality));
        let has_changed = previous.as_ref() != self.observed.localities.get(&tablet);
        self.revision += u64::from(has_changed);
        has_changed
    }

    /// Records whether a tablet is joining or stopping. Returns whether that has changed.
    pub(super) fn record_phase(&mut self, heartbeat: &HeartbeatUp) -> bool {
        let tablet = TabletId(heartbeat.tablet);
        let incarnation = Incarnation(heartbeat.incarnation);
        let phase = if heartbeat.stopping {
            Some((incarnation, Phase::Stopping))
        } else if heartbeat.joining {
            Some((incarnation, Phase::Joining))
        } else {
            None
        };

        let previous = match phase {
            Some(phase) => self.observed.phases.insert(tablet, phase),
            None => self.observed.phases.remove(&tablet),
        };
        if previous != phase {
            self.pending_partitions.remove(&tablet);
            self.revision += 1;
        }
        previous != phase
    }

    /// Records that a heartbeat has arrived, and the peers from which its tablet has received messages within half a
    /// lease.
    pub(super) fn record_links(&mut self, heartbeat: &HeartbeatUp, now: Millis) {
        self.last_heard.insert(TabletId(heartbeat.tablet), now);

        let max_silence = self.timing.lease / 2;
        let peers = heartbeat.peers.iter().filter(|peer| ms(peer.silence_ms.into()) < max_silence);
        let peers: BTreeSet<TabletId> = peers.map(|peer| TabletId(peer.tablet)).collect();

        let recorded_peers = self.observed.links.entry(TabletId(heartbeat.tablet)).or_default();
        self.revision += u64::from(*recorded_peers != peers);
        *recorded_peers = peers;
    }

    /// Returns the tablets that have sent a heartbeat within half a lease, with or without requesting one, and those
    /// that have not. A new controller gives the tablets a whole lease to connect.
    pub(super) fn heard_and_silent(
        &self,
        state: &State,
        now: Millis,
    ) -> (BTreeSet<TabletId>, BTreeSet<TabletId>) {
        let max_silence = self.timing.lease / 2;
        let tablets =
            state.tablets.iter().filter(|(_, tablet)| !tablet.is_displaced()).map(|(id, _)| *id);
        tablets.partition(|id| {
            let last_heard =
                self.last_heard.get(id).copied().unwrap_or(self.started_at.plus(max_silence));
            now.since(last_heard) <= max_silence
        })
    }

    /// Returns the number of partitions that a tablet in this phase waits for, once the planner has counted them.
    pub(super) fn pending_partitions(&self, tablet: TabletId, phase: Phase) -> Option<u32> {
        self.pending_partitions
            .get(&tablet)
            .filter(|(counted_phase, _)| *counted_phase == phase)
            .map(|(_, count)| *count)
    }

    /// Records the resources, load and write demand in a heartbeat. Returns whether leaders may have to move.
    pub(super) fn record_usage(&mut self, heartbeat: &HeartbeatUp, now: Millis) -> bool {
        self.quotas.record_demands(TabletId(heartbeat.tablet), &heartbeat.demands);
        let is_decisive = self.usage.record(&mut self.observed, heartbeat, now);
        self.revision += u64::from(is_decisive);
        is_decisive
    }

    /// Returns the planner's view of the tablets.
    #[must_use]
    pub fn observed(&self) -> &Observed {
        &self.observed
    }

    /// Returns the tablets for each partition of a new table, or `None` if there are too few.
    #[must_use]
    pub fn place_table(&self, state: &State, table: &Table) -> Option<Vec<Vec<TabletId>>> {
        placement::place(state, &self.observed, table)
    }

    /// Starts a planning pass on the local state. Returns whether there are commands, in which case the controller
    /// confirms its leadership and calls [`Self::confirm_pass`]. `wall` is the wall-clock time in ms.
    pub fn begin_pass(&mut self, state: &State, wall: u64, now: Millis) -> bool {
        if now >= self.next_accounting_at {
            self.next_accounting_at = now.plus(ACCOUNTING_INTERVAL);
            self.usage.update_data_bytes(state, &self.observed);
            self.quotas.update(state, &self.observed);
        }

        self.watch_dropped(state, wall, now);
        !self.plan(state, now).is_empty()
    }

    /// Plans again on the confirmed state, and denies the leases that conflict with the returned commands.
    pub fn confirm_pass(&mut self, state: &State, now: Millis) -> Vec<Command> {
        let commands = self.plan(state, now);
        self.deny_leases(state, &commands);
        commands
    }

    /// Finds the dropped tables whose retention period has expired. `wall` is this nameserver's wall-clock time in ms.
    pub fn watch_dropped(&mut self, state: &State, wall: u64, now: Millis) {
        let time = self.clocks.time(wall, now);
        let keep = self.timing.drop_keep.as_millis() as u64;
        let expired = plan::expired(state, time, keep, &self.usage.near_limit());
        if expired != self.observed.expired {
            self.observed.expired = expired;
            self.revision += 1;
        }
    }

    /// Advances the time and detects pauses of this nameserver.
    pub fn tick(&mut self, now: Millis) {
        self.suspicions.tick(now);
        if self.detector.tick(now) {
            self.mass_failure.reset();
        }
    }

    /// Stores an incarnation's replica reports, ignoring unknown partitions and replicas. Returns whether the planner
    /// may have work to do.
    pub fn report(
        &mut self,
        state: &State,
        tablet: TabletId,
        reports: impl IntoIterator<Item = (PartitionKey, Report)>,
    ) -> bool {
        let revision = self.revision;
        for (key, report) in reports {
            if state
                .partitions
                .get(&key)
                .is_none_or(|partition| partition.replica(tablet).is_none())
            {
                continue;
            }

            if report.commit_epoch != Epoch(0) {
                let committed = self.observed.committed.entry(key).or_default();
                *committed = (*committed).max((report.commit_epoch, report.commit));
            }

            // Offsets and sizes change constantly, and must not invalidate the last plan.
            let previous = self.observed.replicas.insert((key, tablet), report);
            let is_decisive =
                previous.is_none_or(|previous| may_change_decision(&previous, &report));
            self.revision += u64::from(is_decisive);
        }
        self.revision != revision
    }

    /// Records that a tablet has deleted all data of these dropped tables. Tables that are not waiting for this tablet
    /// are ignored.
    pub fn record_dropped(
        &mut self,
        state: &State,
        tablet: TabletId,
        tables: impl IntoIterator<Item = TableId>,
    ) {
        let is_awaited = |tid: &TableId| {
            state.tombstones.get(tid).is_some_and(|tombstone| tombstone.waiting.contains(&tablet))
        };
        for tid in tables.into_iter().filter(is_awaited) {
            self.revision += u64::from(self.observed.dropped.insert((tablet, tid)));
        }
    }

    /// Records that a tablet has deleted all data of these removed replicas.
    pub fn record_removed(
        &mut self,
        state: &State,
        tablet: TabletId,
        replicas: impl IntoIterator<Item = (PartitionKey, Version)>,
    ) {
        let is_awaited = |(key, version): &(PartitionKey, Version)| {
            let removal = state.removals.get(key).and_then(|removals| removals.get(&tablet));
            removal.is_some_and(|removal| removal.version == *version)
        };
        for (key, _) in replicas.into_iter().filter(is_awaited) {
            self.revision += u64::from(self.observed.removed.insert((key, tablet)));
        }
    }

    /// Forgets reports about partitions, replicas and tombstones that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.observed.replicas.retain(|(key, tablet), _| {
            state.partitions.get(key).is_some_and(|partition| partition.replica(*tablet).is_some())
        });
        self.observed.committed.retain(|key, _| state.partitions.contains_key(key));
        self.observed.removed.retain(|(key, tablet)| {
            state.removals.get(key).is_some_and(|removals| removals.contains_key(tablet))
        });
        self.observed.dropped.retain(|(_, tid)| state.tombstones.contains_key(tid));
    }

    /// Returns the commands that are safe to propose next. This is cheap if the last plan was empty and nothing has
    /// changed since.
    pub fn plan(&mut self, state: &State, now: Millis) -> Vec<Command> {
        self.plan_with::<NoMutations>(state, now)
    }

    /// Like [`Self::plan`], but with mutations that the simulation can use to inject bugs.
    pub fn plan_with<R: Mutations>(&mut self, state: &State, now: Millis) -> Vec<Command> {
        let mut commands = self.decide::<R>(state, now);
        commands.extend(self.logs.pending_command(state, now));
        commands
    }

    fn decide<R: Mutations>(&mut self, state: &State, now: Millis) -> Vec<Command> {
        // An empty plan stays valid until its inputs change or a timeout expires.
        let tablets = self.assess_liveness(state, now);
        let inputs = PlanInputs { applied: state.applied, revision: self.revision, tablets };
        if self.idle.as_ref() == Some(&inputs)
            && self.next_deadline.is_none_or(|deadline| now < deadline)
        {
            return Vec::new();
        }

        self.observed.tablets.clone_from(&inputs.tablets);
        self.next_deadline = self.watch_deadlines(state, now);

        // A partition with a manual election in progress gets no automatic one.
        let (mut commands, obstacles) = plan::plan_and_explain::<R>(state, &self.observed);
        commands.retain(|command| match command {
            Command::Elect(elect) => !self.manual_elections.is_in_progress(elect.key),
            _ => true,
        });

        // A balanced cluster is not examined again until the rebalance interval has passed.
        let is_balanced = commands.is_empty()
            && state.partitions.values().all(|partition| partition.queue.is_empty());
        if self.observed.settled && is_balanced {
            self.next_rebalance_at = now.plus(REBALANCE_INTERVAL);
            self.balanced_at_op = Some(state.counters.op);
        }

        self.drains = plan::drains(state, &self.observed);
        self.pending_partitions = plan::pending_partitions(state, &self.observed);
        self.update_blocked(obstacles, now);
        self.idle = commands.is_empty().then_some(inputs);
        commands
    }

    /// Combines the evidence of all detectors into the liveness of each tablet.
    fn assess_liveness(
        &mut self,
        state: &State,
        now: Millis,
    ) -> BTreeMap<TabletId, TabletLiveness> {
        self.detector.track_registered(state, now);
        let mut tablets = self.detector.seen(state, now);
        self.suspicions.mark_suspected(&mut tablets);
        self.mass_failure.mask_silence(state, &mut tablets, self.timing.lease, now);
        self.reachability.mark_unreachable(&mut tablets);
        tablets
    }

    /// Updates the observations that depend on the time, and returns the next time at which one may change.
    fn watch_deadlines(&mut self, state: &State, now: Millis) -> Option<Millis> {
        let usage = self.watch_usage(state, now);
        let ops = self.op_timeouts.watch(state, &mut self.observed, now);
        let timeouts = self.timeouts.watch(state, &mut self.observed, now);
        let isolation = self.isolation.watch(state, &mut self.observed, now);
        let jobs = self.watch_jobs(state, now);
        let health = self.watch_health(state, now);
        [ops, timeouts, isolation, jobs, health, usage].into_iter().flatten().min()
    }

    /// Replaces the leaderless partitions. One that was already leaderless keeps the time of its next warning.
    fn update_blocked(&mut self, obstacles: Vec<(PartitionKey, String)>, now: Millis) {
        let mut previous = std::mem::take(&mut self.blocked);
        let leaderless = obstacles.into_iter().map(|(key, reason)| {
            let next_log_at = previous
                .remove(&key)
                .map_or(now.plus(LEADERLESS_LOG_DELAY), |blocked| blocked.next_log_at);
            (key, Blocked { reason, next_log_at })
        });
        self.blocked = leaderless.collect();
    }

    /// Returns the reason why a replica that an operator's command would remove must stay, if there is one.
    #[must_use]
    pub fn removal_blocker(&self, state: &State, order: &Order) -> Option<String> {
        plan::removal_blocker(state, &self.observed, order)
    }

    /// Returns why the partition had no leader in the last plan, or `None` if it has one or one is being elected.
    #[must_use]
    pub fn leaderless_reason(&self, key: PartitionKey) -> Option<&str> {
        self.blocked.get(&key).map(|blocked| blocked.reason.as_str())
    }

    /// Returns the leaderless partitions that are due to be logged, as a count per reason.
    pub fn take_leaderless_warnings(&mut self, now: Millis) -> BTreeMap<String, usize> {
        let mut warnings = BTreeMap::new();
        for blocked in self.blocked.values_mut().filter(|blocked| blocked.next_log_at <= now) {
            blocked.next_log_at = now.plus(LEADERLESS_LOG_INTERVAL);
            *warnings.entry(blocked.reason.clone()).or_default() += 1;
        }
        warnings
    }

    /// Returns the partition and the old leader's endpoint for each election in `commands` that replaces a leader that
    /// did not start serving in time (R23).
    #[must_use]
    pub fn passed_over(&self, state: &State, commands: &[Command]) -> Vec<(PartitionKey, String)> {
        let stalled = |command: &Command| {
            let Command::Elect(elect) = command else { return None };
            let partition = state.partitions.get(&elect.key)?;
            self.observed.stalled.get(&(elect.key, partition.epoch))?;
            Some((elect.key, state.tablets.get(&partition.leader)?.endpoint.clone()))
        };
        commands.iter().filter_map(stalled).collect()
    }

    /// Describes the known log end of each replica, to be recorded with an unclean election.
    #[must_use]
    pub fn logs(&self, state: &State, key: PartitionKey) -> String {
        plan::logs(state, &self.observed, key)
    }

    /// Returns the leaders that must surrender because of the last plan or a manual election (R12).
    pub fn drains(&self) -> impl Iterator<Item = Drain> + '_ {
        self.drains.iter().copied().chain(self.manual_elections.drains())
    }

    /// Marks the stalled jobs, and returns the next time at which a job may stall.
    fn watch_jobs(&mut self, state: &State, now: Millis) -> Option<Millis> {
        self.observed.stalled_jobs.clear();
        let running: BTreeMap<JobId, plan::JobProgress> = state
            .jobs
            .iter()
            .filter(|(_, job)| !job.status.is_final())
            .map(|(id, job)| (*id, plan::progress(state, &self.observed, job)))
            .collect();
        self.jobs.retain(|id, _| running.contains_key(id));

        let mut next_deadline = None;
        for (id, progress) in running {
            let (last_progress, progressed_at) = self.jobs.entry(id).or_insert((progress, now));
            if *last_progress != progress {
                *last_progress = progress;
                *progressed_at = now;
            }

            let deadline = progressed_at.plus(STALLED_AFTER);
            if deadline <= now {
                self.observed.stalled_jobs.insert(id);
            } else {
                next_deadline =
                    Some(next_deadline.map_or(deadline, |next: Millis| next.min(deadline)));
            }
        }
        next_deadline
    }

    /// Marks the tablets that have been offline only briefly, or long enough to be replaced, and records whether the
    /// set of healthy tablets is stable. Returns the next time at which any of that may change.
    fn watch_health(&mut self, state: &State, now: Millis) -> Option<Millis> {
        self.health.update(state, now);
        let offline_deadline =
            self.health.mark_offline(&mut self.observed, self.timing.replace_after, now);

        let settled_at = self.health.changed.plus(REBALANCE_DELAY).max(self.next_rebalance_at);
        self.observed.settled = now >= settled_at;
        let rebalance_at = if now < settled_at { settled_at } else { now.plus(REBALANCE_INTERVAL) };
        offline_deadline.into_iter().chain([rebalance_at]).min()
    }

    /// Marks the tablets that are low on space or slow, and the partitions whose moves are paused. Returns the next time
    /// at which any of that may change.
    fn watch_usage(&mut self, state: &State, now: Millis) -> Option<Millis> {
        let has_reported = |id: &TabletId, incarnation| {
            self.observed.known.get(id).is_some_and(|(reported, _)| *reported == incarnation)
        };
        self.observed.awaits_reports = state
            .tablets
            .iter()
            .any(|(id, tablet)| tablet.healthy && !has_reported(id, tablet.incarnation));
        self.observed.at_rest = self.balanced_at_op == Some(state.counters.op);

        let events = self.recent_operations.update(state, &mut self.observed, now);
        if events.leader_moved {
            self.usage.record_leader_move(now);
        }

        let slow = std::mem::take(&mut self.observed.slow);
        let flapping = std::mem::take(&mut self.observed.flapping);
        let next_assessment = self.usage.assess(state, &mut self.observed, now);
        // Restarting the rebalance delay limits the harm of a move that always fails, and keeps leaders that left a slow
        // disk from moving back immediately.
        if events.disrupted || slow != self.observed.slow || flapping != self.observed.flapping {
            self.health.changed = now;
        }
        next_assessment.into_iter().chain(self.recent_operations.next_deadline()).min()
    }

    /// Returns the manual elections for modification, and invalidates the last plan.
    pub fn manual_elections_mut(&mut self) -> &mut ManualElections {
        self.revision += 1;
        &mut self.manual_elections
    }

    /// Returns the number of steps that a job has left.
    #[must_use]
    pub fn remaining(&self, state: &State, job: &Job) -> usize {
        plan::remaining(state, &self.observed, job)
    }

    /// Describes what an unfinished job is waiting for.
    #[must_use]
    pub fn waits_for(&self, state: &State, job: &Job) -> String {
        plan::waits_for(state, &self.observed, job)
    }

    /// Denies leases to the tablets that these commands declare offline or replace as leader.
    pub fn deny_leases(&mut self, state: &State, commands: &[Command]) {
        self.denied_leases.extend(commands.iter().filter_map(|command| match command {
            Command::Offline { tablet, .. } => Some(*tablet),
            Command::Elect(elect) => {
                state.partitions.get(&elect.key).map(|partition| partition.leader)
            }
            _ => None,
        }));
    }

    /// Lifts the lease denials once the proposal has been applied or definitely never will be.
    pub fn allow_leases(&mut self) {
        self.denied_leases.clear();
    }

    /// Returns the lease that may be granted to the incarnation now, if any. A stuck tablet gets none, because it
    /// counts as silent and its leases must therefore expire.
    #[must_use]
    pub fn lease(
        &self,
        state: &State,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> Option<Duration> {
        let registered =
            state.tablets.get(&tablet).is_some_and(|tablet| tablet.incarnation == incarnation);
        let denied =
            self.denied_leases.contains(&tablet) || self.manual_elections.denies_lease(tablet);
        (registered && !denied && !self.detector.is_stuck(tablet, now)).then_some(self.timing.lease)
    }

    /// Returns the last report of a replica, if it came from the registered incarnation.
    #[must_use]
    pub fn report_of(&self, state: &State, key: PartitionKey, tablet: TabletId) -> Option<&Report> {
        let registered = state.tablets.get(&tablet)?.incarnation;
        self.observed.replicas.get(&(key, tablet)).filter(|report| report.incarnation == registered)
    }

    /// Returns whether an incarnation is suspected while its lease may still be valid (R18b).
    #[must_use]
    pub fn is_suspected_with_lease(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> bool {
        self.suspicions.is_suspected((tablet, incarnation))
            && self.detector.liveness_of(tablet, incarnation, now).may_hold_lease()
    }

    /// Returns whether the tablet's registered incarnation has an open stream and a recent heartbeat.
    #[must_use]
    pub fn is_alive(&self, state: &State, tablet: TabletId, now: Millis) -> bool {
        state.tablets.get(&tablet).is_some_and(|registered| {
            self.detector.liveness_of(tablet, registered.incarnation, now).alive
        })
    }
}

/// Returns whether two reports differ in a field that can change a decision.
fn may_change_decision(a: &Report, b: &Report) -> bool {
    a.incarnation != b.incarnation
        || a.epoch != b.epoch
        || a.leading != b.leading
        || a.serving != b.serving
        || a.waits_for_others != b.waits_for_others
        || a.quarantined != b.quarantined
        || a.set_aside != b.set_aside
        || a.unproven != b.unproven
        || a.surrendered != b.surrendered
        || a.start != b.start
        || a.eligible_version != b.eligible_version
}

#[cfg(test)]
pub(crate) mod tests {
    use stela_meta_state::command::Elect;
    use stela_meta_state::op::OpKind;
    use stela_meta_state::state::{
        LEADERS_TOGETHER, Leadership, Partition, Replica, Setting, Tablet, Tombstone,
    };

    use stela_meta_state::command::{Batch, Proposal};
    use stela_types::ids::Offset;

    use super::*;
    use crate::control::failure_detector::StreamId;

    const TIMING: Timing = Timing::new(2000, 200);
    pub(crate) const KEY: PartitionKey =
        PartitionKey { tid: TableId(1), pid: stela_types::ids::PartitionId(0) };

    pub(in crate::control) fn tablet(n: u32) -> Tablet {
        Tablet {
            endpoint: format!("t:{n}"),
            incarnation: Incarnation(u64::from(n)),
            starts: vec![Incarnation(u64::from(n))],
            healthy: true,
            version: Version(1),
            ..Default::default()
        }
    }

    /// Two tablets with one partition, led by the first.
    pub(crate) fn state() -> State {
        let both = [TabletId(1), TabletId(2)];
        let member = |t: TabletId| stela_types::wire::Member {
            tablet: t,
            incarnation: Incarnation(t.0.into()),
            untrusted: false,
        };
        let began = Leadership { epoch: 1.into(), leader: both[0], ..Default::default() };
        let partition = Partition {
            replicas: both
                .map(|t| Replica { tablet: t, was_leader: false, held: false, doubt: None })
                .to_vec(),
            epoch: 1.into(),
            leader: both[0],
            leader_incarnation: Incarnation(1),
            in_sync: both.map(member).to_vec(),
            version: Version(1),
            history: vec![began],
            ..Default::default()
        };
        State {
            tablets: [(TabletId(1), tablet(1)), (TabletId(2), tablet(2))].into(),
            partitions: [(KEY, partition)].into(),
            ..State::default()
        }
    }

    fn volatile() -> VolatileState {
        let mut volatile = VolatileState::new(TIMING, Millis(0));
        for n in 1..=2 {
            volatile.detector.on_stream_opened(
                TabletId(n),
                Incarnation(n.into()),
                StreamId(n.into()),
                Millis(0),
            );
        }
        volatile
    }

    #[test]
    fn both_plans_of_a_pass_move_the_leaders_and_then_the_loads_are_measured_again() {
        let mut state = state();
        let second = state.partitions[&KEY].clone();
        let leader = TabletId(2);
        let leader_incarnation = Incarnation(2);
        let key = PartitionKey { pid: 1.into(), ..KEY };
        state.partitions.insert(key, Partition { leader, leader_incarnation, ..second });
        state.tables.insert(KEY.tid, Table { tid: KEY.tid, ..Table::new("t", 2, 2) });
        state.level = Level(3);
        let on = Setting { value: "true".into(), by: String::new(), at: 0 };
        state.config.insert(LEADERS_TOGETHER.into(), on);

        let mut volatile = volatile();
        volatile.plan(&state, Millis(0));
        let report_loads = |volatile: &mut VolatileState, load: u32, now: Millis| {
            for tablet in [1, 2] {
                volatile.detector.on_heartbeat(TabletId(tablet), StreamId(tablet.into()), now);
                volatile.record_usage(
                    &HeartbeatUp { tablet, load: load + 1, ..Default::default() },
                    now,
                );
            }
            volatile.observed.loads[&TabletId(1)]
        };

        let later = Millis(0).plus(REBALANCE_DELAY);
        for (n, key) in [(1, KEY), (2, key)] {
            let incarnation = Incarnation(n.into());
            let epoch = 1.into();
            let serves =
                Report { incarnation, epoch, leading: true, serving: true, ..Report::default() };
            volatile.report(&state, TabletId(n), [(key, serves)]);
            volatile.record_applied_index(TabletId(n), incarnation, 0);
        }
        report_loads(&mut volatile, 5, later);

        assert!(volatile.begin_pass(&state, 0, later));
        let planned = volatile.confirm_pass(&state, later);
        let [command @ Command::Maintain { work }] = &planned[..] else { panic!("{planned:?}") };
        assert_eq!(
            (work[0].kind, work[0].key, work[0].to),
            (OpKind::ChangeLeader, key, Some(TabletId(1)))
        );

        let proposal = Proposal { request: None, now: 1, command: command.clone() };
        state.apply(1, &Batch { commands: vec![proposal] });
        volatile.plan(&state, later);
        assert_eq!(
            report_loads(&mut volatile, 9, later),
            5,
            "the report covers the time before the move"
        );
        assert_eq!(report_loads(&mut volatile, 9, later.plus(REBALANCE_DELAY)), 9);
    }

    #[test]
    fn lease_is_denied_while_decision_against_tablet_is_pending() {
        let state = state();
        let mut volatile = volatile();
        let leases = |volatile: &VolatileState| {
            [1, 2].map(|n| volatile.lease(&state, TabletId(n), Incarnation(n.into()), Millis(0)))
        };
        assert_eq!(leases(&volatile), [Some(TIMING.lease), Some(TIMING.lease)]);

        let leader = TabletId(2);
        let incarnation = Incarnation(2);
        let elect = Elect::automatic(KEY, Version(1), (leader, incarnation));
        volatile.deny_leases(&state, &[Command::Elect(elect)]);
        assert_eq!(
            leases(&volatile),
            [None, Some(TIMING.lease)],
            "the leader that must be replaced"
        );

        volatile.allow_leases();
        volatile
            .deny_leases(&state, &[Command::Offline { tablet: leader, incarnation, auto: true }]);
        assert_eq!(leases(&volatile), [Some(TIMING.lease), None]);

        volatile.allow_leases();
        assert_eq!(leases(&volatile), [Some(TIMING.lease), Some(TIMING.lease)]);
        assert_eq!(
            volatile.lease(&state, TabletId(1), Incarnation(9), Millis(0)),
            None,
            "another run"
        );
    }

    #[test]
    fn failover_is_planned_as_soon_as_port_refuses() {
        let state = state();
        let mut volatile = volatile();
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        volatile.detector.on_stream_closed(TabletId(1), StreamId(1));
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        volatile.detector.on_probe_refused(TabletId(1), Incarnation(1), Millis(10));
        let commands = volatile.plan(&state, Millis(10));
        assert!(
            matches!(&commands[..], [Command::Offline { .. }, Command::Elect(e)] if e.leader == TabletId(2)),
            "{commands:?}"
        );
    }

    #[test]
    fn empty_plan_is_cached_until_inputs_change() {
        let mut state = state();
        let mut volatile = volatile();
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        assert!(volatile.idle.is_some());

        let report = Report {
            incarnation: Incarnation(1),
            epoch: Epoch(1),
            leading: true,
            ..Report::default()
        };
        assert!(volatile.report(&state, TabletId(1), [(KEY, report)]));
        assert_eq!(volatile.plan(&state, Millis(10)), []);

        let longer = Report { offset: Offset(9), ..report };
        let decisive = volatile.report(&state, TabletId(1), [(KEY, longer)]);
        assert!(!decisive, "an offset alone makes nothing to do");

        volatile.report(&state, TabletId(1), [(KEY, Report { quarantined: true, ..report })]);
        assert_eq!(volatile.plan(&state, Millis(10)).len(), 1);
        volatile.report(&state, TabletId(1), [(KEY, report)]);
        assert_eq!(volatile.plan(&state, Millis(10)), []);

        // Changes of the state and the passing of time also invalidate the plan.
        state.applied = 9;
        state.tablets.get_mut(&TabletId(2)).unwrap().healthy = false;
        assert_eq!(volatile.plan(&state, Millis(10)).len(), 1);
        state.applied = 10;
        state.tablets.get_mut(&TabletId(2)).unwrap().healthy = true;
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        assert_eq!(volatile.plan(&state, Millis(2201)).len(), 2);
    }

    #[test]
    fn reports_are_kept_only_for_existing_replicas() {
        let mut state = state();
        let mut volatile = volatile();
        let report = Report { incarnation: Incarnation(1), offset: Offset(5), ..Report::default() };
        let elsewhere = PartitionKey { tid: TableId(2), ..KEY };
        volatile.report(&state, TabletId(1), [(KEY, report), (elsewhere, report)]);
        volatile.report(&state, TabletId(3), [(KEY, report)]);
        assert_eq!(volatile.report_of(&state, KEY, TabletId(1)).map(|r| r.offset), Some(Offset(5)));
        assert_eq!(volatile.observed.replicas.len(), 1);

        state.partitions.clear();
        volatile.prune(&state);
        assert!(volatile.observed.replicas.is_empty());
    }

    #[test]
    fn only_pending_drops_are_confirmed_until_applied() {
        let mut state = state();
        let mut volatile = volatile();
        let tombstone =
            Tombstone { created_index: 1, waiting: [TabletId(1)].into(), version: Version(2) };
        state.tombstones.insert(TableId(7), tombstone);
        volatile.record_dropped(&state, TabletId(1), [TableId(7), TableId(8)]);
        volatile.record_dropped(&state, TabletId(2), [TableId(7)]);

        let confirm = [Command::ConfirmDropped { tid: TableId(7), tablet: TabletId(1) }];
        assert_eq!(volatile.plan(&state, Millis(10)), confirm);
        assert_eq!(volatile.plan(&state, Millis(10)), confirm);

        state.tombstones.clear();
        volatile.prune(&state);
        assert!(
            volatile.plan(&state, Millis(10)).is_empty() && volatile.observed.dropped.is_empty()
        );
    }
}
