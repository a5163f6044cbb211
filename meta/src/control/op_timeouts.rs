//! Detects operations that have timed out, and replicas that make progress.
//!
//! An operation's timeout starts when this nameserver first sees it running, so it restarts with a new controller. The
//! timeout of a copy or a recovery also restarts whenever the replica makes progress (R19c). A job does not stall
//! while a replica that it needs makes progress by the same measure.
//!
//! This module is pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{Op, OpKind};
use stela_meta_state::state::State;
use stela_types::ids::{Offset, OpId, PartitionKey, TabletId};

/// The timeout of a planned leader switch (R12).
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a snapshot that an operator requested.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a replica that is catching up may make no progress (OpenMLDB's `name_server_op_execute_timeout`).
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(7_200);

/// Tracks the running operations.
#[derive(Debug, Default)]
pub(super) struct OpTimeouts {
    /// The furthest progress of each operation, and the time when it was reached.
    running: BTreeMap<OpId, (Progress, Millis)>,
    /// The same for the replicas that are loading or catching up while a job is open.
    replicas: BTreeMap<(PartitionKey, TabletId), (Progress, Millis)>,
}

/// How far a replica has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Progress {
    offset: Offset,
    snapshot_bytes: u64,
}

impl Progress {
    fn of_replica(observed: &Observed, key: PartitionKey, tablet: TabletId) -> Self {
        let report = observed.replicas.get(&(key, tablet));
        Self {
            offset: report.map_or(Offset(0), |report| report.offset),
            snapshot_bytes: observed.snapshot_bytes(key, tablet).unwrap_or(0),
        }
    }

    fn of_op(observed: &Observed, op: &Op) -> Self {
        let recovered = (op.kind == OpKind::ReAddReplica).then_some(op.tablet);
        let tablet = op.copies_to().or(recovered);
        tablet.map_or_else(Self::default, |tablet| Self::of_replica(observed, op.key, tablet))
    }

    /// Returns the furthest progress and its time, given the earlier ones. Only progress beyond the furthest point
    /// counts, so a transfer that keeps starting over times out.
    fn after(self, earlier: Option<(Self, Millis)>, now: Millis) -> (Self, Millis) {
        let (previous, since) = earlier.unwrap_or((self, now));
        let furthest = Self {
            offset: previous.offset.max(self.offset),
            snapshot_bytes: previous.snapshot_bytes.max(self.snapshot_bytes),
        };
        (furthest, if furthest == previous { since } else { now })
    }
}

impl OpTimeouts {
    /// Marks the operations that have timed out, and returns the next deadline.
    pub(super) fn watch(
        &mut self,
        state: &State,
        observed: &mut Observed,
        now: Millis,
    ) -> Option<Millis> {
        let mut previously_running = std::mem::take(&mut self.running);
        let mut deadlines = Vec::new();
        observed.overdue.clear();

        for (id, op) in state.partitions.values().flat_map(|partition| state.running_ops(partition))
        {
            let current = Progress::of_op(observed, op);
            let (furthest, since) = current.after(previously_running.remove(&id), now);
            self.running.insert(id, (furthest, since));

            let deadline = since.plus(timeout_of(op.kind));
            if deadline <= now {
                observed.overdue.insert(id);
            } else {
                deadlines.push(deadline);
            }
        }
        deadlines.into_iter().min()
    }

    /// Marks the partitions with a replica that has advanced since the last call. A replica that is loading or fetching
    /// a snapshot may show no progress for a long time, and counts for as long as a copy would.
    pub(super) fn watch_replicas(&mut self, state: &State, observed: &mut Observed, now: Millis) {
        let mut previous = std::mem::take(&mut self.replicas);
        observed.catching_up.clear();
        if state.jobs.values().all(|job| job.status.is_final()) {
            return;
        }

        let loading = observed.replicas.iter().filter(|(_, report)| report.loading);
        let loading: BTreeSet<(PartitionKey, TabletId)> =
            loading.map(|(replica, _)| *replica).filter(|(_, id)| state.is_healthy(*id)).collect();
        let recovering = state.partitions.iter().flat_map(|(key, partition)| {
            state.recovering_replicas(partition).map(|tablet| (*key, tablet))
        });

        for (key, tablet) in recovering.chain(loading.iter().copied()).collect::<BTreeSet<_>>() {
            let earlier = previous.remove(&(key, tablet));
            let (furthest, since) = Progress::of_replica(observed, key, tablet).after(earlier, now);
            self.replicas.insert((key, tablet), (furthest, since));

            let has_advanced = earlier.is_some_and(|(progress, _)| progress != furthest);
            let is_busy =
                loading.contains(&(key, tablet)) || observed.snapshot_bytes(key, tablet).is_some();
            if has_advanced || (is_busy && now < since.plus(CATCH_UP_TIMEOUT)) {
                observed.catching_up.insert(key);
            }
        }
    }
}

fn timeout_of(kind: OpKind) -> Duration {
    match kind {
        OpKind::MakeSnapshot => SNAPSHOT_TIMEOUT,
        kind if kind.is_switch() => SWITCH_TIMEOUT,
        _ => CATCH_UP_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::command::{Batch, Command, Proposal};
    use stela_meta_state::order::{Order, TableRef};
    use stela_types::schema::Table;

    use super::*;
    use crate::control::volatile_state::tests::{KEY, state, tablet};

    /// Returns a state in which the partition is being copied to tablet 3.
    fn copying() -> State {
        let mut state = state();
        state.tables.insert(KEY.tid, Table { tid: KEY.tid, ..Table::new("t", 1, 2) });
        state.tablets.insert(TabletId(3), tablet(3));

        let order = Order::AddReplica {
            table: TableRef::Id(KEY.tid),
            pids: vec![0],
            endpoint: "t:3".into(),
        };
        let commands = [Command::Order(order), Command::StartOp { op: OpId(1) }];
        let commands = commands.map(|command| Proposal { request: None, now: 1, command }).to_vec();
        state.apply(1, &Batch { commands });
        state
    }

    #[test]
    fn a_copy_times_out_only_without_progress() {
        let state = copying();
        let mut timeouts = OpTimeouts::default();
        let mut is_overdue = |hours: u64, received_bytes: u64| {
            let mut observed = Observed::default();
            observed.snapshots.insert(TabletId(3), BTreeMap::from([(KEY, received_bytes)]));

            timeouts.watch(&state, &mut observed, Millis(hours * 3_600_000));
            !observed.overdue.is_empty()
        };

        assert!((0..10).all(|hour| !is_overdue(hour, 100 * hour)));
        assert!(!is_overdue(10, 0));
        assert!(is_overdue(11, 500), "the transfer has started over, and is not as far as it was");
    }
}
