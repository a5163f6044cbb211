//! The simulated cluster and its clock.
//!
//! Time advances in coarse steps. Copying and deleting a replica take at least one step. Messages and Raft proposals
//! take no time, so the controller and the tablets react to each other within a step until both are idle.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::command::{Batch, Command, Proposal};
use stela_meta_state::object::Changed;
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_types::ids::{PartitionKey, TabletId};

use super::controller::Controller;
use super::coverage::{Counter, Coverage};
use super::oracle::MoveOracle;
use super::tablet::{NEVER, Tablet};
use super::violation::{Invariant, Verdict, Violation};
use super::workload::{NOISE_INTERVAL_MS, Workload};

/// The simulated time that one step takes.
pub const STEP: Duration = Duration::from_secs(5);

/// The wall-clock time at which an execution starts, in ms since 1970.
const WALL_CLOCK_START_MS: u64 = 1_700_000_000_000;

/// A controller that needs more planning passes than this within one step is in a busy loop.
const MAX_PASSES_PER_STEP: usize = 1_000;

/// A cluster of one controller and any number of tablets.
pub struct Cluster {
    pub state: State,
    pub controller: Controller,
    pub tablets: BTreeMap<TabletId, Tablet>,
    /// The workload of each partition, without noise.
    pub workloads: BTreeMap<PartitionKey, Workload>,
    pub has_noise: bool,
    pub now: Millis,
    /// The last time at which something moved or was disturbed. It lies in the future while the controller is expected
    /// to hold back.
    pub active_until: Millis,
    pub coverage: Coverage,
    /// The oracle that judges every batch. Only the benchmark runs without it.
    pub oracle: Option<MoveOracle>,
    pub is_traced: bool,
}

impl Cluster {
    /// Returns a cluster without metadata.
    pub fn empty() -> Self {
        Self {
            state: State::default(),
            controller: Controller::new(Millis(0)),
            tablets: BTreeMap::new(),
            workloads: BTreeMap::new(),
            has_noise: true,
            now: Millis(0),
            active_until: Millis(0),
            coverage: Coverage::default(),
            oracle: Some(MoveOracle::default()),
            is_traced: false,
        }
    }

    pub fn wall_ms(&self) -> u64 {
        WALL_CLOCK_START_MS + self.now.0
    }

    pub fn tablet_mut(&mut self, id: TabletId) -> &mut Tablet {
        self.tablets.get_mut(&id).expect("every registered tablet is simulated")
    }

    /// Prints a line if the execution is traced.
    pub fn trace(&self, line: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:>6} s  {line}", self.now.0 / 1000);
        }
    }

    /// Returns a violation that includes a dump of the cluster.
    pub fn violation(&self, invariant: Invariant, description: String) -> Violation {
        Violation { invariant, description, dump: self.to_string() }
    }

    /// Records that the cluster cannot count as converged before `duration` has passed.
    pub fn stay_active_for(&mut self, duration: Duration) {
        self.active_until = self.active_until.max(self.now.plus(duration));
    }

    /// Applies the commands as one Raft entry, and lets the oracle judge the result.
    pub fn apply(&mut self, commands: &[Command]) -> Verdict<Vec<Reply>> {
        let now = self.wall_ms();
        let proposal =
            |command: &Command| Proposal { request: None, now, command: command.clone() };
        let batch = Batch { commands: commands.iter().map(proposal).collect() };

        let index = self.state.applied + 1;
        let mut changed = Changed::new();
        let replies = self.state.apply_tracked(index, &batch, &mut changed);
        for (command, reply) in commands.iter().zip(&replies) {
            self.trace(format_args!("{command:?} -> {reply:?}"));
            if let (Command::SplitPartition(split), Reply::Version(_)) = (command, reply) {
                self.divide_workload(split);
            }
        }
        self.controller.observe_changes(&self.state, &changed);

        // The oracle is taken out while it judges, because it borrows the entire cluster.
        if let Some(mut oracle) = self.oracle.take() {
            let movements = oracle.judge(self, &changed);
            self.oracle = Some(oracle);
            for movement in movements? {
                self.coverage.count(movement);
                self.stay_active_for(Duration::ZERO);
            }
        }
        Ok(replies)
    }

    /// Advances the time by one step, and runs the controller until it is idle.
    pub fn step(&mut self) -> Verdict {
        self.advance_time()?;
        self.run_controller()?;

        let awaits_return = |tablet: &Tablet| tablet.down_until.is_some_and(|until| until != NEVER);
        if self.has_open_work() || self.tablets.values().any(awaits_return) {
            self.stay_active_for(Duration::ZERO);
        }
        Ok(())
    }

    /// Runs as many steps as fit into `duration`.
    pub fn run_for(&mut self, duration: Duration) -> Verdict {
        (0..duration.as_secs() / STEP.as_secs()).try_for_each(|_| self.step())
    }

    /// Runs until the condition holds or the timeout expires. Returns whether the condition holds.
    pub fn run_until(
        &mut self,
        timeout: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Verdict<bool> {
        let deadline = self.now.plus(timeout);
        while !condition(self) {
            if self.now >= deadline {
                return Ok(false);
            }
            self.step()?;
        }
        Ok(true)
    }

    /// Advances the time by one step, in which the tablets work and report. The controller does not plan.
    pub fn advance_time(&mut self) -> Verdict {
        self.now = self.now.plus(STEP);
        self.coverage.count(Counter::Step);
        self.controller.volatile.tick(self.now);

        for tablet in self.tablets.values_mut() {
            tablet.down_until = tablet.down_until.filter(|until| *until > self.now);
        }
        if self.has_noise && self.now.0.is_multiple_of(NOISE_INTERVAL_MS) {
            self.vary_sizes();
        }

        self.follow_metadata();
        self.delete_removed_replicas();
        self.advance_copies();
        self.prepare_splits();

        for tablet in self.tablets.values_mut() {
            tablet.measure(self.now);
        }
        self.send_heartbeats(|_| true)?;
        self.propose_in_sync_changes()
    }

    /// Alternates between planning passes and the reactions of the tablets until neither changes anything.
    pub fn run_controller(&mut self) -> Verdict {
        for _ in 0..MAX_PASSES_PER_STEP {
            if !self.run_round()? {
                return Ok(());
            }
        }

        let description =
            format!("the controller is still busy after {MAX_PASSES_PER_STEP} passes");
        Err(self.violation(Invariant::Converges, description))
    }

    /// Runs one planning pass, and lets the tablets react to it. Returns whether anything changed.
    pub fn run_round(&mut self) -> Verdict<bool> {
        let has_applied = self.run_pass()?;
        if has_applied {
            self.follow_metadata();
        }

        let has_surrendered = self.obey_drains();
        if has_applied || has_surrendered {
            self.send_heartbeats(Tablet::has_unreported_changes)?;
        }
        Ok(has_applied || has_surrendered)
    }

    /// Returns whether an operation or a job is open.
    pub fn has_open_work(&self) -> bool {
        self.state.partitions.values().any(|partition| !partition.queue.is_empty())
            || self.state.jobs.values().any(|job| !job.status.is_final())
    }
}
