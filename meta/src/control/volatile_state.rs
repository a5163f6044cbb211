//! The volatile state of the active controller: signs of life, reports, and which tablets may get a lease. None of it
//! is replicated. A nameserver that becomes controller begins with an empty one, and the tablets report everything
//! again.
//!
//! **Invariants**
//! * While a proposal to declare a tablet offline or to replace it as leader is open, the tablet gets no lease (R17).
//!   Leases are denied before the proposal is made, under the same lock under which they are granted. That also holds
//!   for an operator's election, and the planner elects nobody for that partition meanwhile.
//! * A report counts only for the run that made it.
//!
//! Pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::command::Command;
use stela_meta_state::job::Job;
use stela_meta_state::mutations::{Mutations, NoMutations};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::Order;
use stela_meta_state::plan::{self, Drain, Observed, Report, Seen};
use stela_meta_state::state::State;
use stela_types::ids::{
    Epoch, Incarnation, JobId, Offset, OpId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::level::Level;

use super::by_hand::ByHand;
use super::clocks::Clocks;
use super::failure_detector::{FailureDetector, Timing};
use super::leader_timeout::LeaderTimeouts;
use super::mass_failure::MassFailure;
use super::reachability::Reachability;
use super::synced_logs::SyncedLogs;

/// A planned switch is given up after this (R12).
const SWITCH_TAKES: Duration = Duration::from_secs(10);
/// A snapshot that an operator ordered is given up after this.
const SNAPSHOT_TAKES: Duration = Duration::from_secs(600);
/// A new replica that does not become in sync is given up after this (OpenMLDB's `name_server_op_execute_timeout`).
const COPY_TAKES: Duration = Duration::from_secs(7_200);
/// A job that has made no progress for this long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Leaders are spread again when no tablet has come or gone for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(60);
/// The load of a tablet counts again this long after leaders have moved. Tablets report what the last 10 s were like.
const LOADS_AGAIN: Duration = Duration::from_secs(15);
/// A difference of this much load may change a decision, in percent of the time of the threads.
const NEW_LOAD: u32 = 5;
/// A partition without a leader is logged after this. An ordinary election takes less.
const BLOCKED_SAID_AFTER: Duration = Duration::from_secs(5);
/// It is logged again after this.
const BLOCKED_SAID_AGAIN: Duration = Duration::from_secs(60);

/// Everything that the active controller knows and that is not replicated.
#[derive(Debug)]
pub struct VolatileState {
    /// Which tablets are alive.
    pub detector: FailureDetector,
    /// Whether many silent tablets are a fault of this nameserver's network (R19).
    pub mass_failure: MassFailure,
    /// Which tablets nobody can connect to.
    pub reachability: Reachability,
    /// The time that the cluster agrees on.
    pub clocks: Clocks,
    /// How far the logs of tablets are on disk (R14).
    pub logs: SyncedLogs,
    timeouts: LeaderTimeouts,
    /// What the planner sees of the tablets; also for display. [`VolatileState::plan`] updates which tablets are alive.
    observed: Observed,
    /// The highest format level that each run of a tablet knows, and its version.
    versions: BTreeMap<TabletId, (Incarnation, Level, String)>,
    /// Grows with each report that may change a decision.
    revision: u64,
    /// The inputs of the last plan, if it found nothing to do.
    idle: Option<Basis>,
    /// When the plan can change by time alone; `None`: never.
    due: Option<Millis>,
    /// Partitions without a leader for which no replica can be elected, as of the last plan.
    blocked: BTreeMap<PartitionKey, Blocked>,
    denied_leases: BTreeSet<TabletId>,
    by_hand: ByHand,
    /// The followers for whose disks the writes of each tablet wait.
    slow: BTreeMap<TabletId, BTreeSet<TabletId>>,
    /// From then on the loads of tablets count.
    loads_from: Millis,
    /// Tablets that lack memory or disk space.
    short: BTreeSet<TabletId>,
    /// Open operations, and since when this nameserver has known them.
    ops: BTreeMap<OpId, Millis>,
    /// Open jobs: their last progress, and when they made it.
    jobs: BTreeMap<JobId, (plan::JobProgress, Millis)>,
    health: Health,
    drains: Vec<Drain>,
    timing: Timing,
}

/// For how long the tablets have been as they are.
#[derive(Debug, Default)]
struct Health {
    /// The registered run of each tablet, and whether it is healthy.
    tablets: BTreeMap<TabletId, (Incarnation, bool)>,
    changed: Millis,
    /// When an operation last failed.
    failed: Option<Millis>,
    /// Since when each offline tablet is known to be offline.
    offline: BTreeMap<TabletId, Millis>,
}

/// A partition without a leader.
#[derive(Debug)]
struct Blocked {
    why: String,
    /// When it is logged next.
    says: Millis,
}

/// The inputs of a plan, except figures that only choose among candidates.
#[derive(PartialEq, Debug)]
struct Basis {
    applied: u64,
    revision: u64,
    tablets: BTreeMap<TabletId, Seen>,
}

impl VolatileState {
    /// The state of a nameserver that becomes controller at `now`.
    #[must_use]
    pub fn new(timing: Timing, now: Millis) -> Self {
        Self {
            detector: FailureDetector::new(timing, now),
            mass_failure: MassFailure::default(),
            reachability: Reachability::default(),
            clocks: Clocks::default(),
            logs: SyncedLogs::default(),
            timeouts: LeaderTimeouts::default(),
            observed: Observed::default(),
            versions: BTreeMap::new(),
            revision: 0,
            idle: None,
            due: None,
            blocked: BTreeMap::new(),
            denied_leases: BTreeSet::new(),
            by_hand: ByHand::default(),
            short: BTreeSet::new(),
            slow: BTreeMap::new(),
            loads_from: now,
            ops: BTreeMap::new(),
            jobs: BTreeMap::new(),
            health: Health::default(),
            drains: Vec::new(),
            timing,
        }
    }

    /// A run of a tablet has carried out all decisions up to that index. Returns whether the planner may have waited for
    /// that.
    pub fn carried_out(&mut self, tablet: TabletId, run: Incarnation, index: u64) -> bool {
        let before = self.observed.known.insert(tablet, (run, index));
        let awaited = before != Some((run, index)) && !self.blocked.is_empty();
        self.revision += u64::from(awaited);
        awaited
    }

    /// The index up to which a tablet has carried out all decisions; 0: it has reported none.
    #[must_use]
    pub fn known(&self, tablet: TabletId) -> u64 {
        self.observed.known.get(&tablet).map_or(0, |(_, index)| *index)
    }

    /// A run reports the highest format level that it knows, and its version.
    pub fn tells_version(
        &mut self,
        tablet: TabletId,
        run: Incarnation,
        level: Level,
        version: &str,
    ) {
        self.versions.insert(tablet, (run, level, version.to_owned()));
    }

    /// The highest format level that this run knows; `None`: it has not reported one.
    #[must_use]
    pub fn level_of(&self, tablet: TabletId, run: Incarnation) -> Option<Level> {
        self.versions.get(&tablet).filter(|(said, ..)| *said == run).map(|(_, level, _)| *level)
    }

    /// The version of this run; empty: it has not reported one.
    #[must_use]
    pub fn version_of(&self, tablet: TabletId, run: Incarnation) -> &str {
        let told = self.versions.get(&tablet).filter(|(said, ..)| *said == run);
        told.map_or("", |(.., version)| version)
    }

    /// Whether a tablet lacks memory or disk space.
    pub fn set_short(&mut self, tablet: TabletId, short: bool) {
        if short {
            self.short.insert(tablet)
        } else {
            self.short.remove(&tablet)
        };
    }

    /// A tablet reports for whose disks its writes wait. Returns whether that is new.
    pub fn set_slow(&mut self, by: TabletId, slow: BTreeSet<TabletId>, now: Millis) -> bool {
        let before = self.slow.get(&by);
        if before == Some(&slow) || (before.is_none() && slow.is_empty()) {
            return false;
        }
        self.slow.insert(by, slow);
        // What moves away does not come back at once.
        self.health.changed = now;
        self.revision += 1;
        true
    }

    /// A tablet reports its load and the number of its threads. Returns whether leaders may have to move.
    pub fn set_load(
        &mut self,
        state: &State,
        tablet: TabletId,
        load: u32,
        threads: u32,
        now: Millis,
    ) -> bool {
        if !state.leaders_together() || now < self.loads_from {
            return false;
        }
        let before = self.observed.loads.get(&tablet);
        let is_new = before.is_none_or(|before| before.abs_diff(load) >= NEW_LOAD);
        if is_new {
            self.observed.loads.insert(tablet, load);
            self.observed.threads.insert(tablet, threads);
            self.revision += 1;
        }
        is_new
    }

    /// Finds hidden tables that are not kept any longer. `wall` is the wall time of this nameserver, ms.
    pub fn watch_dropped(&mut self, state: &State, wall: u64, now: Millis) {
        let time = self.clocks.time(wall, now);
        let keep = self.timing.drop_keep.as_millis() as u64;
        let expired = plan::expired(state, time, keep, &self.short);
        if expired != self.observed.expired {
            self.observed.expired = expired;
            self.revision += 1;
        }
    }

    /// Notes the time, and pauses of this nameserver.
    pub fn tick(&mut self, now: Millis) {
        if self.detector.tick(now) {
            self.mass_failure.begin_again();
        }
    }

    /// Stores the reports of a run about its replicas. Reports about unknown partitions or replicas are dropped.
    /// Returns whether the planner may have something to do.
    pub fn report(
        &mut self,
        state: &State,
        tablet: TabletId,
        reports: impl IntoIterator<Item = (PartitionKey, Report)>,
    ) -> bool {
        let revision = self.revision;
        for (key, report) in reports {
            if state.partitions.get(&key).is_some_and(|p| p.replica(tablet).is_some()) {
                if report.commit_epoch != Epoch(0) {
                    let last = self.observed.committed.entry(key).or_default();
                    *last = (*last).max((report.commit_epoch, report.commit));
                }
                let before = self.observed.replicas.insert((key, tablet), report);
                self.revision += u64::from(before.map(decisive) != Some(decisive(report)));
            }
        }
        self.revision != revision
    }

    /// A tablet reports dropped tables of which it has deleted everything. Only tables that wait for this are noted.
    pub fn dropped(
        &mut self,
        state: &State,
        tablet: TabletId,
        tables: impl IntoIterator<Item = TableId>,
    ) {
        let waits =
            |tid: &TableId| state.tombstones.get(tid).is_some_and(|t| t.waiting.contains(&tablet));
        for tid in tables.into_iter().filter(waits) {
            self.revision += u64::from(self.observed.dropped.insert((tablet, tid)));
        }
    }

    /// A tablet reports removed replicas of which it has deleted everything.
    pub fn removed(
        &mut self,
        state: &State,
        tablet: TabletId,
        replicas: impl IntoIterator<Item = (PartitionKey, Version)>,
    ) {
        let waits = |(key, version): &(PartitionKey, Version)| {
            let removal = state.removals.get(key).and_then(|gone| gone.get(&tablet));
            removal.is_some_and(|r| r.version == *version)
        };
        for (key, _) in replicas.into_iter().filter(waits) {
            self.revision += u64::from(self.observed.removed.insert((key, tablet)));
        }
    }

    /// Forgets reports about partitions, replicas and tombstones that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.observed.replicas.retain(|(key, tablet), _| {
            state.partitions.get(key).is_some_and(|p| p.replica(*tablet).is_some())
        });
        self.observed.committed.retain(|key, _| state.partitions.contains_key(key));
        self.observed.removed.retain(|(key, tablet)| {
            state.removals.get(key).is_some_and(|g| g.contains_key(tablet))
        });
        self.observed.dropped.retain(|(_, tid)| state.tombstones.contains_key(tid));
    }

    /// The next safe commands. Cheap as long as nothing has changed since the last plan, if that found nothing to do.
    pub fn plan(&mut self, state: &State, now: Millis) -> Vec<Command> {
        self.plan_with::<NoMutations>(state, now)
    }

    /// [`Self::plan`] under rules that may have a planted mistake.
    pub fn plan_with<R: Mutations>(&mut self, state: &State, now: Millis) -> Vec<Command> {
        let mut commands = self.decide::<R>(state, now);
        commands.extend(self.logs.due(state, now));
        commands
    }

    fn decide<R: Mutations>(&mut self, state: &State, now: Millis) -> Vec<Command> {
        self.detector.acquaint(state, now);
        let mut tablets = self.detector.seen(state, now);
        self.mass_failure.weigh(state, &mut tablets, self.timing.lease, now);
        self.reachability.weigh(&mut tablets);
        let basis = Basis { applied: state.applied, revision: self.revision, tablets };
        if self.idle.as_ref() == Some(&basis) && self.due.is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.observed.tablets.clone_from(&basis.tablets);
        self.slow.retain(|by, _| state.is_healthy(*by));
        self.observed.slow = self.slow.values().flatten().copied().collect();
        let ops = self.watch_ops(state, now);
        let timeouts = self.timeouts.watch(state, &mut self.observed, now);
        let jobs = self.watch_jobs(state, now);
        let health = self.watch_health(state, now);
        self.due = ops.into_iter().chain(timeouts).chain(jobs).chain(health).min();
        let (mut commands, obstacles) = plan::plan_and_explain::<R>(state, &self.observed);
        commands.retain(|command| match command {
            Command::Elect(elect) => !self.by_hand.decides(elect.key),
            _ => true,
        });
        let moves_leaders = |command: &Command| match command {
            Command::Maintain { work } => work.iter().any(|w| w.kind == OpKind::ChangeLeader),
            _ => false,
        };
        if commands.iter().any(moves_leaders) {
            self.observed.loads.clear();
            self.observed.threads.clear();
            self.loads_from = now.plus(LOADS_AGAIN);
        }
        self.drains = plan::drains(state, &self.observed);
        self.note_blocked(obstacles, now);
        self.idle = commands.is_empty().then_some(basis);
        commands
    }

    fn note_blocked(&mut self, obstacles: Vec<(PartitionKey, String)>, now: Millis) {
        let mut before = std::mem::take(&mut self.blocked);
        let noted = obstacles.into_iter().map(|(key, why)| {
            let says = before.remove(&key).map_or(now.plus(BLOCKED_SAID_AFTER), |b| b.says);
            (key, Blocked { why, says })
        });
        self.blocked = noted.collect();
    }

    /// The reason why a copy that an operator's command would take away must stay.
    #[must_use]
    pub fn needed(&self, state: &State, order: &Order) -> Option<String> {
        plan::needed(state, &self.observed, order)
    }

    /// Why that partition has no leader, as of the last plan; `None`: it has one, or one is being elected.
    #[must_use]
    pub fn obstacle(&self, key: PartitionKey) -> Option<&str> {
        self.blocked.get(&key).map(|b| b.why.as_str())
    }

    /// Partitions without a leader that must be logged now: each reason, with the number of partitions.
    pub fn complaints(&mut self, now: Millis) -> BTreeMap<String, usize> {
        let mut complaints = BTreeMap::new();
        for blocked in self.blocked.values_mut().filter(|b| b.says <= now) {
            blocked.says = now.plus(BLOCKED_SAID_AGAIN);
            *complaints.entry(blocked.why.clone()).or_default() += 1;
        }
        complaints
    }

    /// R23: the partitions of these elections whose leader did not begin to serve in time, and that leader.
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

    /// The known log end of each replica, recorded with an election that may lose writes.
    #[must_use]
    pub fn logs(&self, state: &State, key: PartitionKey) -> String {
        plan::logs(state, &self.observed, key)
    }

    /// R12: the leaders that must surrender, as of the last plan or by an operator's decision.
    pub fn drains(&self) -> impl Iterator<Item = Drain> + '_ {
        self.drains.iter().copied().chain(self.by_hand.drains())
    }

    /// Finds operations that take too long. The time of an operation starts when this nameserver first sees it open, so
    /// it starts again with a new controller. Returns when the next one is overdue.
    fn watch_ops(&mut self, state: &State, now: Millis) -> Option<Millis> {
        let current = state.partitions.values().filter_map(|p| state.current_op(p));
        let going: BTreeMap<OpId, Duration> = current
            .filter(|(_, op)| op.status == OpStatus::Doing)
            .map(|(id, op)| {
                let time = match op.kind {
                    OpKind::MakeSnapshot => SNAPSHOT_TAKES,
                    kind if kind.is_switch() => SWITCH_TAKES,
                    _ => COPY_TAKES,
                };
                (id, time)
            })
            .collect();
        self.ops.retain(|op, _| going.contains_key(op));
        self.observed.overdue.clear();
        let mut next = None;
        for (id, time) in going {
            let until = self.ops.entry(id).or_insert(now).plus(time);
            if until <= now {
                self.observed.overdue.insert(id);
            } else {
                next = Some(next.map_or(until, |n: Millis| n.min(until)));
            }
        }
        next
    }

    /// Finds stalled jobs. Returns when the next one may be stalled.
    fn watch_jobs(&mut self, state: &State, now: Millis) -> Option<Millis> {
        self.observed.standing.clear();
        let going: BTreeMap<JobId, plan::JobProgress> = state
            .jobs
            .iter()
            .filter(|(_, job)| !job.status.is_final())
            .map(|(id, job)| (*id, plan::progress(state, &self.observed, job)))
            .collect();
        self.jobs.retain(|id, _| going.contains_key(id));
        let mut next = None;
        for (id, left) in going {
            let known = self.jobs.entry(id).or_insert((left, now));
            if known.0 != left {
                *known = (left, now);
            }
            let until = known.1.plus(STALLED_AFTER);
            if until <= now {
                self.observed.standing.insert(id);
            } else {
                next = Some(next.map_or(until, |n: Millis| n.min(until)));
            }
        }
        next
    }

    /// Finds tablets that have been offline for long, and notes whether no tablet has come or gone recently. Returns
    /// when that may change.
    fn watch_health(&mut self, state: &State, now: Millis) -> Option<Millis> {
        let tablets = state.tablets.iter().map(|(id, t)| (*id, (t.incarnation, t.healthy)));
        let tablets: BTreeMap<_, _> = tablets.collect();
        let Health { tablets: before, changed, failed, offline } = &mut self.health;
        if tablets != *before {
            (*before, *changed) = (tablets, now);
        }
        offline.retain(|id, _| before.get(id).is_some_and(|(_, healthy)| !healthy));
        for (id, _) in before.iter().filter(|(_, (_, healthy))| !healthy) {
            offline.entry(*id).or_insert(now);
        }
        let settled = changed.plus(SETTLED_AFTER);
        self.observed.settled = now >= settled;
        self.observed.failed = failed.is_some_and(|at| now.since(at) < SETTLED_AFTER);
        let replace = self.timing.replace_after;
        let gone = |since: &Millis| !replace.is_zero() && now.since(*since) >= replace;
        self.observed.gone = offline.iter().filter(|(_, at)| gone(at)).map(|(id, _)| *id).collect();
        let due = offline.values().filter(|since| !replace.is_zero() && !gone(since));
        let due = due.map(|since| since.plus(replace));
        due.chain((now < settled).then_some(settled)).min()
    }

    /// An operation has failed. Nothing is spread for some time, so that one that fails every time does little harm.
    pub fn unsettle(&mut self, now: Millis) {
        (self.health.changed, self.health.failed) = (now, Some(now));
        self.revision += 1;
    }

    /// Changes the elections that operators have ordered. The next plan takes them into account.
    pub fn by_hand(&mut self) -> &mut ByHand {
        self.revision += 1;
        &mut self.by_hand
    }

    /// How many steps of a job are left.
    #[must_use]
    pub fn remaining(&self, state: &State, job: &Job) -> usize {
        plan::remaining(state, &self.observed, job)
    }

    /// What an open job waits for, in words.
    #[must_use]
    pub fn waits_for(&self, state: &State, job: &Job) -> String {
        plan::waits_for(state, &self.observed, job)
    }

    /// Denies leases to the tablets that these commands declare offline or replace as leader.
    pub fn deny_leases(&mut self, state: &State, commands: &[Command]) {
        self.denied_leases.extend(commands.iter().filter_map(|command| match command {
            Command::Offline { tablet, .. } => Some(*tablet),
            Command::Elect(elect) => state.partitions.get(&elect.key).map(|p| p.leader),
            _ => None,
        }));
    }

    /// Grants leases again: the proposal is applied, or certainly never will be.
    pub fn allow_leases(&mut self) {
        self.denied_leases.clear();
    }

    /// The lease that a run may get now, ms; `None`: none. One that is stuck gets none: it counts as silent, so its
    /// leases have to end.
    #[must_use]
    pub fn lease(
        &self,
        state: &State,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> Option<Duration> {
        let registered = state.tablets.get(&tablet).is_some_and(|t| t.incarnation == incarnation);
        let denied = self.denied_leases.contains(&tablet) || self.by_hand.denies(tablet);
        (registered && !denied && !self.detector.is_stuck(tablet, now)).then_some(self.timing.lease)
    }

    /// The last report of a replica, if the registered run made it.
    #[must_use]
    pub fn report_of(&self, state: &State, key: PartitionKey, tablet: TabletId) -> Option<&Report> {
        let registered = state.tablets.get(&tablet)?.incarnation;
        self.observed.replicas.get(&(key, tablet)).filter(|r| r.incarnation == registered)
    }

    /// Returns whether the registered run of that tablet has an open stream and was heard recently.
    #[must_use]
    pub fn is_alive(&self, state: &State, tablet: TabletId, now: Millis) -> bool {
        state
            .tablets
            .get(&tablet)
            .is_some_and(|t| self.detector.seen_as(tablet, t.incarnation, now).alive)
    }
}

/// The part of a report that can change a decision.
fn decisive(report: Report) -> (Incarnation, Epoch, [bool; 6], Epoch, Option<Offset>) {
    let Report { incarnation, epoch, leading, serving, surrendered, start, .. } = report;
    let Report { waits_for_others, quarantined, set_aside, unproven, .. } = report;
    let flags = [leading, serving, waits_for_others, quarantined, set_aside, unproven];
    (incarnation, epoch, flags, surrendered, start)
}

#[cfg(test)]
pub(crate) mod tests {
    use stela_meta_state::command::Elect;
    use stela_meta_state::state::{
        LEADERS_TOGETHER, Leadership, Partition, Replica, Setting, Tablet, Tombstone,
    };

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
            volatile.detector.opened(
                TabletId(n),
                Incarnation(n.into()),
                StreamId(n.into()),
                Millis(0),
            );
        }
        volatile
    }

    #[test]
    fn after_leaders_have_moved_the_loads_are_measured_again() {
        let mut state = state();
        let second = state.partitions[&KEY].clone();
        let (leader, leader_incarnation) = (TabletId(2), Incarnation(2));
        let key = PartitionKey { pid: 1.into(), ..KEY };
        state.partitions.insert(key, Partition { leader, leader_incarnation, ..second });
        state.level = Level(3);
        let mut volatile = volatile();
        volatile.plan(&state, Millis(0));
        let later = Millis(0).plus(SETTLED_AFTER);
        for (n, key) in [(1, KEY), (2, key)] {
            volatile.detector.heard(TabletId(n), StreamId(n.into()), later);
            let (incarnation, epoch) = (Incarnation(n.into()), 1.into());
            let serves =
                Report { incarnation, epoch, leading: true, serving: true, ..Report::default() };
            volatile.report(&state, TabletId(n), [(key, serves)]);
            assert!(!volatile.set_load(&state, TabletId(n), 5, 2, later), "nobody asks for that");
        }
        let on = Setting { value: "true".into(), by: String::new(), at: 0 };
        state.config.insert(LEADERS_TOGETHER.into(), on);
        assert_eq!(volatile.plan(&state, later), []);
        let told = |volatile: &mut VolatileState, now: Millis| {
            [1, 2].map(|n| volatile.set_load(&state, TabletId(n), 5, 2, now))
        };
        assert_eq!(told(&mut volatile, later), [true; 2]);
        assert_eq!(told(&mut volatile, later), [false; 2], "it is as before");
        let planned = volatile.plan(&state, later);
        let [Command::Maintain { work }] = &planned[..] else { panic!("{planned:?}") };
        assert_eq!(
            (work[0].kind, work[0].key, work[0].to),
            (OpKind::ChangeLeader, key, Some(TabletId(1)))
        );
        assert_eq!(told(&mut volatile, later), [false; 2], "a part of that time was before");
        assert_eq!(told(&mut volatile, later.plus(LOADS_AGAIN)), [true; 2]);
    }

    #[test]
    fn whoever_a_decision_is_directed_against_gets_no_lease_until_it_is_settled() {
        let (state, mut volatile) = (state(), volatile());
        let leases = |volatile: &VolatileState| {
            [1, 2].map(|n| volatile.lease(&state, TabletId(n), Incarnation(n.into()), Millis(0)))
        };
        assert_eq!(leases(&volatile), [Some(TIMING.lease), Some(TIMING.lease)]);
        let (leader, incarnation) = (TabletId(2), Incarnation(2));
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
    fn a_dead_leader_is_planned_for_as_soon_as_its_port_refuses() {
        let (state, mut volatile) = (state(), volatile());
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        volatile.detector.closed(TabletId(1), StreamId(1));
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        volatile.detector.refused(TabletId(1), Incarnation(1), Millis(10));
        let commands = volatile.plan(&state, Millis(10));
        assert!(
            matches!(&commands[..], [Command::Offline { .. }, Command::Elect(e)] if e.leader == TabletId(2)),
            "{commands:?}"
        );
    }

    #[test]
    fn what_leaves_nothing_to_do_is_not_looked_at_twice_and_what_changes_that_is_seen() {
        let (mut state, mut volatile) = (state(), volatile());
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
        // Changes of the state and of the time count, too.
        (state.applied, state.tablets.get_mut(&TabletId(2)).unwrap().healthy) = (9, false);
        assert_eq!(volatile.plan(&state, Millis(10)).len(), 1);
        (state.applied, state.tablets.get_mut(&TabletId(2)).unwrap().healthy) = (10, true);
        assert_eq!(volatile.plan(&state, Millis(10)), []);
        assert_eq!(volatile.plan(&state, Millis(2201)).len(), 2);
    }

    #[test]
    fn reports_are_kept_of_replicas_that_there_are() {
        let (mut state, mut volatile) = (state(), volatile());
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
    fn only_drops_that_are_waited_for_are_confirmed_and_each_until_it_is_known() {
        let (mut state, mut volatile) = (state(), volatile());
        let tombstone =
            Tombstone { created_index: 1, waiting: [TabletId(1)].into(), version: Version(2) };
        state.tombstones.insert(TableId(7), tombstone);
        volatile.dropped(&state, TabletId(1), [TableId(7), TableId(8)]);
        volatile.dropped(&state, TabletId(2), [TableId(7)]);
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
