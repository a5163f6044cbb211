//! Runs the planner: updates the observations that depend on the time, and skips planning while nothing changes.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::command::Command;
use stela_meta_state::mutations::{Mutations, NoMutations};
use stela_meta_state::observed::TabletLiveness;
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_types::ids::{JobId, PartitionKey, TabletId};

use super::VolatileState;
use crate::host::{Mistake, makes};

/// A job that has made no progress for this long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Replicas and leaders are rebalanced only after no tablet has joined or left for this long.
pub(super) const REBALANCE_DELAY: Duration = Duration::from_secs(60);
/// The interval at which a balanced cluster is examined again. Sizes and loads change without waking the planner.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which the sizes of tablets and databases are summed.
pub(super) const ACCOUNTING_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a leaderless partition is logged. A normal election finishes sooner.
const LEADERLESS_LOG_DELAY: Duration = Duration::from_secs(5);
/// The interval at which a leaderless partition is logged again.
const LEADERLESS_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A partition without a leader.
#[derive(Debug)]
pub(super) struct Blocked {
    reason: String,
    /// The time when the partition is logged next.
    next_log_at: Millis,
}

/// The inputs of a plan, excluding statistics that only rank candidates.
#[derive(PartialEq, Debug)]
pub(super) struct PlanInputs {
    applied: u64,
    revision: u64,
    tablets: BTreeMap<TabletId, TabletLiveness>,
}

impl VolatileState {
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
            Command::SplitPartition(split) => !self.manual_elections.is_in_progress(split.key),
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
        self.split_preparations = plan::split_preparations(state, &self.observed);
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
        if !makes(Mistake::NoSuspicions) {
            self.suspicions.mark_suspected(&mut tablets);
        }
        if !makes(Mistake::NoMassFailure) {
            self.mass_failure.mask_silence(state, &mut tablets, self.timing.lease, now);
        }
        if !makes(Mistake::NoReachability) {
            self.reachability.mark_unreachable(&mut tablets);
        }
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

    /// Marks the stalled jobs, and returns the next time at which a job may stall.
    fn watch_jobs(&mut self, state: &State, now: Millis) -> Option<Millis> {
        self.observed.stalled_jobs.clear();
        self.op_timeouts.watch_replicas(state, &mut self.observed, now);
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
            if *last_progress != progress || progress.awaits_replica {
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

    /// Marks the tablets that are low on space or slow, and the partitions whose moves are paused. Returns the next
    /// time at which any of that may change.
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
        // Restarting the rebalance delay limits the harm of a move that always fails, and keeps leaders that left a
        // slow disk from moving back immediately.
        if events.disrupted || slow != self.observed.slow || flapping != self.observed.flapping {
            self.health.changed = now;
        }
        next_assessment.into_iter().chain(self.recent_operations.next_deadline()).min()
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
}
