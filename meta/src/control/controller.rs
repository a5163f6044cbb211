//! The lifecycle of the active controller: acquiring the role, running planning passes, and losing the role.
//!
//! **Invariants**
//! * The role starts with an empty volatile state once the controller epoch is committed. No tablet is declared offline
//!   for missing heartbeats during the first 1.1 lease periods (R17).
//! * A pass that produces commands first confirms Raft leadership, and then plans again on the confirmed state.
//! * The role ends when leadership moves, and also when the outcome of a proposal is unknown. The command that
//!   reacquires the role follows that proposal in the log, which resolves its outcome.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::clock::{Millis, wall_ms};
use stela_meta_state::command::{Command, Elect};
use stela_meta_state::object::Key;
use stela_meta_state::op::OpStatus;
use stela_meta_state::reply::Reply;
use stela_types::ids::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::detectors::{handover, reachability};
use super::failpoints::{self, When};
use super::{ActiveController, Control, TICK_INTERVAL, backups, execute, level, timeline};
use crate::group::Committed;
use crate::group::{Leadership, ProposeError};

/// The maximum number of commands in one log entry.
const MAX_BATCH_COMMANDS: usize = 2_000;
/// After a pass that takes longer than this, the planner sleeps for `THROTTLE_FACTOR` times the duration of the pass,
/// up to `MAX_THROTTLE_DELAY`.
const THROTTLE_THRESHOLD: Duration = Duration::from_millis(1);
const THROTTLE_FACTOR: u32 = 3;
const MAX_THROTTLE_DELAY: Duration = Duration::from_millis(50);

/// Signals that the outcome of a proposal is unknown, which ends the controller role even if this nameserver is still
/// the Raft leader.
#[derive(Debug)]
struct OutcomeUnknown;

/// Acquires the controller role whenever this nameserver becomes the Raft leader, until the process stops.
pub(super) async fn run(control: Arc<Control>) {
    let stop = control.group.stop();
    let mut leadership = control.group.leadership();
    let mut previous_leader = None;

    loop {
        let elected_term = tokio::select! {
            () = stop.cancelled() => return,
            term = wait_until_elected(&mut leadership, &mut previous_leader) => term,
        };
        let Some(term) = elected_term else { return };

        let cause = timeline::takeover_cause(&control.group, previous_leader.as_deref());
        previous_leader = Some(control.group.endpoint().to_owned());
        tokio::select! {
            () = stop.cancelled() => {}
            () = wait_until_deposed(&mut leadership, term) => {}
            OutcomeUnknown = run_as_controller(&control, &cause) => {}
        }

        control.active.send_replace(None);
        control.reset_volatile_state();
    }
}

/// Waits until this nameserver leads, and returns its term, or `None` if the process is stopping. Every other leader
/// that is seen meanwhile is stored in `previous_leader`.
async fn wait_until_elected(
    leadership: &mut watch::Receiver<Leadership>,
    previous_leader: &mut Option<String>,
) -> Option<u64> {
    let elected = leadership.wait_for(|current| {
        if !current.here && current.leader.is_some() {
            previous_leader.clone_from(&current.leader);
        }
        current.here
    });
    elected.await.ok().map(|current| current.term)
}

async fn wait_until_deposed(leadership: &mut watch::Receiver<Leadership>, term: u64) {
    // An error means that the process is stopping.
    let _ = leadership.wait_for(|current| !current.here || current.term != term).await;
}

/// Takes over as the active controller, and runs its loops until the outcome of a proposal is unknown.
async fn run_as_controller(control: &Arc<Control>, cause: &str) -> OutcomeUnknown {
    crate::initial_access::commit(&control.group).await;
    let epoch = take_over(control, cause).await;
    control.reset_volatile_state();
    control.active.send_replace(Some(ActiveController { epoch }));
    tracing::info!(epoch, "became controller");

    // Background tasks are aborted when the role ends, and never delay a tick.
    let mut background = JoinSet::new();
    background.spawn(backups::run_schedule(control.clone()));
    background.spawn(backups::run_test_restores(control.clone()));
    background.spawn(super::standby::run(control.clone()));
    background.spawn(handover::run(control.clone()));
    background.spawn(timeline::watch_nameservers(control.clone()));

    tokio::select! {
        () = tick_loop(control) => OutcomeUnknown,
        outcome_unknown = planning_loop(control) => outcome_unknown,
        () = level::raise_level_loop(control) => OutcomeUnknown,
        () = reachability::probe_loop(control) => OutcomeUnknown,
    }
}

/// Commits a new controller epoch. By then, every proposal of an earlier controller has either been applied or never
/// will be.
async fn take_over(control: &Control, cause: &str) -> u64 {
    loop {
        let node = control.group.node().unwrap_or(NodeId(0));
        let level = control.group.store().read(|state| state.level);
        let command = Command::TakeOver { node }.explained(Some(cause.to_owned()), level);
        match control.group.propose_batch(vec![command]).await {
            Ok(Committed { reply: replies, .. }) => match replies.first() {
                Some(Reply::Controller(epoch)) => return *epoch,
                other => tracing::error!(?other, "unexpected reply to taking over as controller"),
            },
            Err(e) => tracing::warn!(error = %e, "cannot take over as controller yet"),
        }

        // This nameserver has lost leadership or its quorum. The caller detects that and cancels this loop.
        tokio::time::sleep(TICK_INTERVAL).await;
    }
}

/// Checks timeouts and probes suspected tablets again. This loop is separate from the planning passes, so that it keeps
/// running while a pass waits for Raft. A gap between ticks therefore means that the entire process was paused.
async fn tick_loop(control: &Arc<Control>) {
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = Millis::now();
        let (suspects, blocked) = {
            let mut volatile = control.volatile.lock();
            volatile.tick(now);
            (volatile.detector.suspects(), volatile.take_leaderless_warnings(now))
        };

        for (tablet, incarnation) in suspects {
            control.probe_suspect(tablet, incarnation);
        }
        for (reason, partitions) in blocked {
            tracing::warn!(partitions, why = reason, "partitions have no leader");
        }
        control.planner_wakeup.send_replace(());
    }
}

/// Runs a planning pass whenever a tablet reports a change, a timeout expires, or relevant metadata changes.
async fn planning_loop(control: &Arc<Control>) -> OutcomeUnknown {
    let mut wakeup = control.planner_wakeup.subscribe();
    let mut applied = control.group.store().watch();
    let mut checked_index = *applied.borrow_and_update();
    let mut idle_at = None;

    loop {
        let planning_time = match run_pass(control).await {
            Ok(planning_time) => planning_time,
            Err(outcome_unknown) => return outcome_unknown,
        };
        execute::execute(control, &mut idle_at);

        // With thousands of partitions a pass takes milliseconds, so a burst of events is coalesced into one pass.
        if planning_time > THROTTLE_THRESHOLD {
            tokio::time::sleep((planning_time * THROTTLE_FACTOR).min(MAX_THROTTLE_DELAY)).await;
        }

        // Metadata that does not affect planning starts no new pass.
        loop {
            tokio::select! {
                _ = wakeup.changed() => break,
                _ = applied.changed() => {}
            }
            let since = std::mem::replace(&mut checked_index, *applied.borrow_and_update());
            if has_relevant_changes(control, since) {
                break;
            }
        }
    }
}

/// Returns whether any metadata that affects planning has changed after index `since`. Also prunes the volatile state
/// of dropped objects.
fn has_relevant_changes(control: &Control, since: u64) -> bool {
    let Some(keys) = control.group.store().changed_since(since) else {
        control.update_volatile(|volatile, state| volatile.prune(state));
        return true;
    };

    control.update_volatile(|volatile, state| {
        let is_deletion = |key: &Key| match key {
            Key::Table(tid) => !state.tables.contains_key(tid),
            Key::Tombstone(_) | Key::Removal(_) => true,
            _ => false,
        };
        if keys.iter().any(is_deletion) {
            volatile.prune(state);
        }
    });

    keys.iter().any(|key| {
        matches!(
            key,
            Key::Partition(_)
                | Key::Tablet(_)
                | Key::Tombstone(_)
                | Key::Removal(_)
                | Key::Op(_)
                | Key::Job(_)
                | Key::Config(_)
        )
    })
}

/// Runs one planning pass and returns how long planning took. A pass without commands only reads local state and needs
/// no Raft round.
async fn run_pass(control: &Arc<Control>) -> Result<Duration, OutcomeUnknown> {
    let started_at = Instant::now();
    let (has_commands, has_orders) = control.update_volatile(|volatile, state| {
        let has_commands = volatile.begin_pass(state, wall_ms(), Millis::now());
        (
            has_commands,
            volatile.drains().next().is_some() || !volatile.split_preparations.is_empty(),
        )
    });
    let planning_time = started_at.elapsed();

    if has_orders {
        control.drain_wakeup.send_replace(());
    }
    if !has_commands || control.group.confirm().await.is_err() {
        return Ok(planning_time);
    }

    // The leases that conflict with the commands stay denied until the outcome of the proposal is known (R17).
    let commands = control.update_volatile(|volatile, state| {
        let commands = volatile.confirm_pass(state, Millis::now());
        for (partition, leader) in volatile.passed_over(state, &commands) {
            tracing::warn!(%partition, leader, "the leader did not start serving in time; electing another one");
        }
        commands
    });
    propose_commands(control, &commands).await?;
    control.volatile.lock().allow_leases();
    Ok(planning_time)
}

/// Proposes the commands in order, in as few entries as possible. Commands that were definitely not proposed are left
/// to the next pass.
async fn propose_commands(
    control: &Control,
    mut commands: &[Command],
) -> Result<(), OutcomeUnknown> {
    let mut batch_size = MAX_BATCH_COMMANDS;
    while !commands.is_empty() {
        let (batch, rest) = commands.split_at(batch_size.min(commands.len()));
        let steps = failpoints::pass(&control.group, batch, When::Before);
        match control.group.propose_batch(control.explain(batch)).await {
            Ok(Committed { reply: replies, index }) => {
                failpoints::pass_again(&steps, When::After);
                log_outcomes(control, batch, &replies, index);
                commands = rest;
            }
            Err(ProposeError::TooLarge { .. }) if batch.len() > 1 => batch_size = batch.len() / 2,
            Err(ProposeError::Unknown) => {
                tracing::warn!(
                    commands = commands.len(),
                    "the outcome of a proposal is unknown: taking over as controller again"
                );
                return Err(OutcomeUnknown);
            }
            Err(e) => {
                tracing::warn!(error = %e, commands = commands.len(), "commands were not proposed");
                return Ok(());
            }
        }
    }
    Ok(())
}

fn log_outcomes(control: &Control, commands: &[Command], replies: &[Reply], index: u64) {
    for (command, reply) in commands.iter().zip(replies) {
        match (command, reply.refusal()) {
            (_, Some(refusal)) => {
                tracing::debug!(index, ?command, %refusal, "command rejected because the state changed after it was planned")
            }
            (Command::Offline { tablet, .. }, None) => {
                let incarnation = control.incarnation_of(*tablet);
                let reason =
                    timeline::silence_cause(&control.volatile.lock(), *tablet, incarnation);
                tracing::warn!(index, %tablet, endpoint = control.endpoint_of(*tablet), why = reason, "tablet is offline");
            }
            (Command::Online { tablet, .. }, None) => {
                let silence_timeout = control.volatile.lock().suspicions.min_timeout();
                tracing::info!(index, %tablet, endpoint = control.endpoint_of(*tablet), ?silence_timeout, "tablet is online again");
            }
            (Command::Elect(Elect { key, leader, unclean: Some(shown), .. }), None) => {
                let leader = control.endpoint_of(*leader);
                tracing::warn!(index, partition = %key, leader, shown, "elected; its last writes may be lost");
            }
            (Command::Elect(elect), None) => {
                tracing::info!(index, partition = %elect.key, leader = control.endpoint_of(elect.leader), "elected");
            }
            (Command::SplitPartition(split), None) => {
                tracing::info!(index, partition = %split.key, child = %split.point.child, "a partition has split");
            }
            (Command::EndOp { op, status: OpStatus::Failed, why: reason }, None) => {
                tracing::warn!(index, %op, why = reason, "an operation has failed");
            }
            (Command::EndOp { op, status: OpStatus::Canceled, why: reason }, None) => {
                tracing::info!(index, %op, why = reason, "a replica move was canceled");
            }
            (Command::EndJob { job, status, why: reason }, None) => {
                tracing::info!(index, %job, status = status.word(), why = reason, "a job has ended");
            }
            (Command::EndSwitch { key, why: reason, .. }, None) => {
                tracing::warn!(index, partition = %key, why = reason, "a planned switch was aborted");
            }
            _ => {}
        }
    }
}
