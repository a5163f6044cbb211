//! The active controller's unreplicated state: tablet liveness, replica reports, and lease eligibility. A new
//! controller starts with an empty state, and the tablets report everything again.
//!
//! [`reports`] stores what the tablets report, and [`planning`] turns it into commands.
//!
//! **Invariants**
//! * A tablet gets no lease while a proposal to declare it offline or to replace it as leader is pending (R17). Leases
//!   are denied before the proposal is made, under the same lock that guards granting them. The same holds for a manual
//!   election, during which the planner elects no leader for that partition.
//! * A report is valid only for the incarnation that sent it.
//!
//! This module is pure: the time is an input.

mod planning;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::command::{ChangeInSync, Command, SILENT_MEMBERS_LEVEL};
use stela_meta_state::job::Job;
use stela_meta_state::observed::{Observed, Phase};
use stela_meta_state::order::Order;
use stela_meta_state::placement;
use stela_meta_state::plan::{self, Drain, Pending};
use stela_meta_state::state::State;
use stela_proto::heartbeat::HeartbeatUp;
use stela_types::ids::{Incarnation, JobId, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;

use self::planning::{ACCOUNTING_INTERVAL, Blocked, PlanInputs};
use super::clocks::Clocks;
use super::detectors::failure_detector::{FailureDetector, Timing};
use super::detectors::isolation::IsolationTimeouts;
use super::detectors::leader_timeout::LeaderTimeouts;
use super::detectors::mass_failure::MassFailure;
use super::detectors::reachability::Reachability;
use super::detectors::suspicion::Suspicions;
use super::health_history::HealthHistory;
use super::manual_election::ManualElections;
use super::op_timeouts::OpTimeouts;
use super::quotas::Quotas;
use super::recent_operations::RecentOperations;
use super::synced_logs::SyncedLogs;
use super::tablet_usage::TabletUsage;

/// The software that a tablet incarnation runs.
#[derive(Debug)]
struct ReportedVersion {
    incarnation: Incarnation,
    /// The highest supported format level.
    level: Level,
    version: String,
}

/// The active controller's unreplicated state.
#[derive(Debug)]
pub struct VolatileState {
    /// The liveness of the tablets.
    pub detector: FailureDetector,
    /// Detects silent tablets before their lease expires (R18b).
    pub suspicions: Suspicions,
    /// Detects tablets that accept no connections.
    pub reachability: Reachability,
    /// The source of the cluster time.
    pub clocks: Clocks,
    /// The durable log position of each tablet (R14).
    pub logs: SyncedLogs,
    /// The usage of the databases that have a quota.
    pub quotas: Quotas,
    mass_failure: MassFailure,
    timeouts: LeaderTimeouts,
    isolation: IsolationTimeouts,
    /// The planner's view of the tablets, also used for display. [`VolatileState::plan`] refreshes the liveness in it.
    observed: Observed,
    /// The highest supported format level and the software version of each tablet incarnation.
    versions: BTreeMap<TabletId, ReportedVersion>,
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
    /// The replicas that must prepare for a split, as of the last plan (S2).
    pub(super) split_preparations: Vec<plan::SplitPreparation>,
    /// The number of partitions that each joining or stopping tablet waited for in the last pass.
    pending_partitions: BTreeMap<TabletId, Pending>,
    /// The time of each tablet's last heartbeat.
    last_heard: BTreeMap<TabletId, Millis>,
    /// The time at which this nameserver became controller.
    started_at: Millis,
    timing: Timing,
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
            split_preparations: Vec::new(),
            pending_partitions: BTreeMap::new(),
            last_heard: BTreeMap::new(),
            started_at: now,
            timing,
        }
    }

    /// Returns what a tablet in this phase waits for, once the planner has counted it.
    pub(super) fn pending_partitions(&self, tablet: TabletId, phase: Phase) -> Option<Pending> {
        self.pending_partitions.get(&tablet).copied().filter(|pending| pending.phase == phase)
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

    /// Advances the time and detects pauses of this nameserver.
    pub fn tick(&mut self, now: Millis) {
        self.suspicions.tick(now);
        self.detector.tick(now);
    }

    /// Returns the reason why a replica that an operator's command would remove must stay, if there is one.
    #[must_use]
    pub fn removal_blocker(&self, state: &State, order: &Order) -> Option<String> {
        plan::removal_blocker(state, &self.observed, order)
    }

    /// Records the snapshots that a tablet is receiving.
    pub(super) fn record_snapshots(&mut self, heartbeat: &HeartbeatUp) {
        let snapshots = heartbeat.snapshots.iter().map(|snapshot| {
            (PartitionKey::new(snapshot.tid, snapshot.pid), snapshot.received_bytes)
        });
        self.observed.snapshots.insert(TabletId(heartbeat.tablet), snapshots.collect());
    }

    /// Returns the partition and the old leader's endpoint for each election in `commands` that replaces a leader that
    /// did not start serving in time (R23).
    #[must_use]
    pub fn passed_over(&self, state: &State, commands: &[Command]) -> Vec<(PartitionKey, String)> {
        let mut passed_over = Vec::new();
        for command in commands {
            if let Command::Elect(elect) = command
                && let Some(partition) = state.partitions.get(&elect.key)
                && self.observed.stalled.contains(&(elect.key, partition.epoch))
                && let Some(old_leader) = state.tablets.get(&partition.leader)
            {
                passed_over.push((elect.key, old_leader.endpoint.clone()));
            }
        }
        passed_over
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

    /// Returns the members that a proposal removes and that this nameserver has found silent too. Their lag does not
    /// suggest that the leader is isolated (R20b).
    #[must_use]
    pub fn silent_members(&self, state: &State, change: &ChangeInSync) -> Vec<TabletId> {
        if state.level < SILENT_MEMBERS_LEVEL {
            return Vec::new();
        }
        let Some(partition) = state.partitions.get(&change.key) else { return Vec::new() };

        let is_kept = |tablet| change.in_sync.iter().any(|member| member.tablet == tablet);
        let removed = partition.in_sync.iter().filter(|member| !is_kept(member.tablet));
        let silent = removed
            .filter(|member| self.suspicions.was_silent((member.tablet, member.incarnation)));
        silent.map(|member| member.tablet).collect()
    }

    /// Returns whether the tablet's registered incarnation has an open stream and a recent heartbeat.
    #[must_use]
    pub fn is_alive(&self, state: &State, tablet: TabletId, now: Millis) -> bool {
        state.tablets.get(&tablet).is_some_and(|registered| {
            self.detector.liveness_of(tablet, registered.incarnation, now).alive
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use stela_meta_state::command::{Batch, Elect, Proposal};
    use stela_meta_state::observed::Report;
    use stela_meta_state::op::OpKind;
    use stela_meta_state::state::{
        LEADERS_TOGETHER, Leadership, Partition, Replica, Setting, Tablet, Tombstone,
    };
    use stela_proto::heartbeat::HeartbeatUp;
    use stela_types::ids::{Epoch, Offset, TableId, Version};

    use super::planning::REBALANCE_DELAY;
    use super::*;
    use crate::control::detectors::failure_detector::StreamId;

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
                .map(|t| Replica {
                    tablet: t,
                    was_leader: false,
                    held: false,
                    doubt: None,
                    is_new: false,
                })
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
        assert_eq!(
            volatile.report_of(&state, KEY, TabletId(1)).map(|report| report.offset),
            Some(Offset(5))
        );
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
