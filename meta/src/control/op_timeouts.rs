//! Detects operations that have timed out.
//!
//! An operation's timeout starts when this nameserver first sees it running, so it restarts with a new controller. The
//! timeout of a copy or a recovery also restarts whenever the replica makes progress (R19c).
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{Op, OpKind};
use stela_meta_state::state::State;
use stela_proto::heartbeat::HeartbeatUp;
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
    /// For each tablet, the received bytes of the snapshots that it is fetching.
    snapshots: BTreeMap<TabletId, BTreeMap<PartitionKey, u64>>,
}

/// How far a replica has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Progress {
    offset: Offset,
    snapshot_bytes: u64,
}

impl OpTimeouts {
    /// Records the snapshots that a tablet is receiving.
    pub(super) fn record_snapshots(&mut self, heartbeat: &HeartbeatUp) {
        let snapshots = heartbeat.snapshots.iter();
        let snapshots = snapshots.map(|snapshot| {
            (PartitionKey::new(snapshot.tid, snapshot.pid), snapshot.received_bytes)
        });
        self.snapshots.insert(TabletId(heartbeat.tablet), snapshots.collect());
    }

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
            // Only progress beyond the furthest point counts, so a transfer that keeps starting over times out.
            let current = self.progress_of(op, observed);
            let (previous, since) = previously_running.remove(&id).unwrap_or((current, now));
            let furthest = Progress {
                offset: previous.offset.max(current.offset),
                snapshot_bytes: previous.snapshot_bytes.max(current.snapshot_bytes),
            };
            let since = if furthest == previous { since } else { now };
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

    fn progress_of(&self, op: &Op, observed: &Observed) -> Progress {
        let recovered = (op.kind == OpKind::ReAddReplica).then_some(op.tablet);
        let Some(tablet) = op.copies_to().or(recovered) else { return Progress::default() };

        let report = observed.replicas.get(&(op.key, tablet));
        let received = self.snapshots.get(&tablet).and_then(|snapshots| snapshots.get(&op.key));
        Progress {
            offset: report.map_or(Offset(0), |report| report.offset),
            snapshot_bytes: received.copied().unwrap_or(0),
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
    use stela_proto::heartbeat::SnapshotProgress;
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
            let snapshots =
                vec![SnapshotProgress { tid: KEY.tid.0, pid: KEY.pid.0, received_bytes }];
            timeouts.record_snapshots(&HeartbeatUp {
                tablet: 3,
                snapshots,
                ..HeartbeatUp::default()
            });

            let mut observed = Observed::default();
            timeouts.watch(&state, &mut observed, Millis(hours * 3_600_000));
            !observed.overdue.is_empty()
        };

        assert!((0..10).all(|hour| !is_overdue(hour, 100 * hour)));
        assert!(!is_overdue(10, 0));
        assert!(is_overdue(11, 500), "the transfer has started over, and is not as far as it was");
    }
}
