//! Notices how operations end, so that the planner neither repeats a move that failed or that an operator canceled, nor
//! reverses one that relieved a tablet.
//!
//! A *pause* is the time during which the planner avoids such a move. A tablet *sheds* a leader when the leadership of
//! a partition is moved away from it under high load.
//!
//! Everything follows from the applied state. Planning itself has no effects, because the controller plans twice per
//! pass and may never propose the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{CANCELED_BY_OPERATOR, Op, OpKind, OpStatus};
use stela_meta_state::placement::SHED_LOAD_PERCENT;
use stela_meta_state::state::State;
use stela_types::ids::{OpId, PartitionKey, TabletId};

/// The cluster leaves a partition alone for this long after an operator has canceled its move.
const CANCELED_MOVE_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Urgent leader moves are suspended for this long after one has failed, because each attempt delays writes.
const FAILED_SWITCH_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A tablet that ran out of space during a copy gets no new copy of that partition for this long.
const FAILED_COPY_RETRY_DELAY: Duration = Duration::from_secs(120);

/// A tablet does not get back a leader that it has shed for this long, unless its load falls below `IDLE_LOAD_PERCENT`.
const SHED_RETURN_DELAY: Duration = Duration::from_secs(3_600);
/// The load below which a tablet may lead again what it has shed.
const IDLE_LOAD_PERCENT: u32 = 25;

/// The operations that this controller has seen.
#[derive(Debug, Default)]
pub(super) struct RecentOperations {
    /// The highest operation id so far, or `None` before the first update.
    newest: Option<u64>,
    /// The operations whose final status has not been seen yet.
    open: BTreeSet<OpId>,
    /// The end of the pause of each partition.
    paused: BTreeMap<PartitionKey, Millis>,
    /// The end of the pause of each tablet that has shed a partition.
    shed: BTreeMap<(PartitionKey, TabletId), Millis>,
    /// The end of the pause of each target of a failed copy.
    failed_copies: BTreeMap<(PartitionKey, TabletId), Millis>,
    switches_resume_at: Option<Millis>,
}

/// The events since the previous update.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct OperationEvents {
    /// Whether a leader has moved or is moving.
    pub(super) leader_moved: bool,
    /// Whether an operation has failed, or a move was canceled.
    pub(super) disrupted: bool,
}

impl RecentOperations {
    /// Examines the new and the open operations, and marks the paused partitions.
    pub(super) fn update(
        &mut self,
        state: &State,
        observed: &mut Observed,
        now: Millis,
    ) -> OperationEvents {
        // The first update starts from the queued operations. Later ones add every operation created since, including
        // those that have already ended.
        match self.newest.replace(state.counters.op) {
            Some(newest) => {
                self.open.extend(state.ops.range(OpId(newest + 1)..).map(|(id, _)| *id))
            }
            None => {
                self.open.extend(state.partitions.values().flat_map(|partition| &partition.queue))
            }
        }

        // An operation stays open until it has been examined with its final status.
        let mut events = OperationEvents::default();
        for id in std::mem::take(&mut self.open) {
            let Some(op) = state.ops.get(&id) else { continue };
            events.leader_moved |= op.kind == OpKind::ChangeLeader && op.status != OpStatus::Inited;
            events.disrupted |= op.status == OpStatus::Failed || is_canceled_move(op);
            self.start_pauses(state, observed, op, now);
            if !op.status.is_final() {
                self.open.insert(id);
            }
        }

        self.expire_pauses(observed, now);
        observed.shed = self.shed.keys().copied().collect();
        observed.failed_copies = self.failed_copies.keys().copied().collect();
        observed.paused = self.paused.keys().copied().collect();
        observed.switch_failed = self.switches_resume_at.is_some();
        events
    }

    /// Starts the pauses that follow from the outcome of an operation.
    fn start_pauses(&mut self, state: &State, observed: &Observed, op: &Op, now: Millis) {
        if is_canceled_move(op) {
            self.paused.insert(op.key, now.plus(CANCELED_MOVE_RETRY_DELAY));
        }

        if op.status == OpStatus::Failed
            && let Some(to) = op.copies_to()
            && observed.low_on_space.contains(&to)
        {
            self.failed_copies.insert((op.key, to), now.plus(FAILED_COPY_RETRY_DELAY));
        }

        // A busy tablet that has shed a leader must not get it back immediately.
        let is_switch = op.kind == OpKind::ChangeLeader;
        if is_switch
            && op.maintains
            && op.status == OpStatus::Done
            && let Some(from) = state
                .partitions
                .get(&op.key)
                .and_then(|partition| partition.history.last()?.surrendered)
            && observed.loads.get(&from).is_some_and(|load| *load >= SHED_LOAD_PERCENT)
        {
            self.shed.insert((op.key, from), now.plus(SHED_RETURN_DELAY));
        }

        // A switch to a replica that was never copied fails without having delayed anything.
        let had_target = || {
            state
                .partitions
                .get(&op.key)
                .is_some_and(|partition| partition.replica(op.tablet).is_some())
        };
        if is_switch && op.status == OpStatus::Failed && op.job.is_none() && had_target() {
            self.switches_resume_at = Some(now.plus(FAILED_SWITCH_RETRY_DELAY));
        }
    }

    /// Ends the pauses that have expired, and those of tablets that have become idle since they shed a leader.
    fn expire_pauses(&mut self, observed: &Observed, now: Millis) {
        self.paused.retain(|_, until| now < *until);
        let is_busy = |tablet: &TabletId| {
            observed.loads.get(tablet).is_some_and(|load| *load >= IDLE_LOAD_PERCENT)
        };
        self.shed.retain(|(_, tablet), until| now < *until && is_busy(tablet));
        self.failed_copies.retain(|_, until| now < *until);
        self.switches_resume_at.take_if(|resume_at| *resume_at <= now);
    }

    /// Returns the time at which the next pause ends.
    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.paused
            .values()
            .chain(self.failed_copies.values())
            .copied()
            .chain(self.switches_resume_at)
            .min()
    }
}

/// Returns whether this is an automatic move that an operator has canceled.
fn is_canceled_move(op: &Op) -> bool {
    op.status == OpStatus::Canceled && op.is_automatic_move() && op.reason == CANCELED_BY_OPERATOR
}
