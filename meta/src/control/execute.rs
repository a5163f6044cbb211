//! Operations that consist of an RPC to a tablet: `makesnapshot` and index backfill.
//!
//! Like the planner, this module is level-triggered: the tablet is called whenever the metadata shows the operation as
//! running and no call is in flight. Duplicate calls are harmless, because they only create another snapshot or find
//! all rows already indexed.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use stela_client::secure::{self, Channel};
use stela_common::failpoint;
use stela_meta_state::command::Command;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::state::State;
use stela_proto::common::Status;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::code::Refusal;
use stela_types::ids::{OpId, PartitionKey, TableId};
use stela_types::wire;
use tonic::transport::Endpoint;

use super::Control;
use super::failpoints::{self, When};

/// The timeout for connecting to a tablet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A large snapshot takes minutes. The operation fails after this timeout.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Backfilling the index of a large partition can take hours. The call is retried after this timeout.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The interval and the timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a leader that cannot backfill the index yet.
const BACKFILL_RETRY_DELAY: Duration = Duration::from_millis(300);
/// The maximum number of concurrent backfills on a tablet. Each backfill opens a connection and fetches its table's
/// routes, and hundreds at once overload the nameservers.
const MAX_BACKFILLS_PER_TABLET: usize = 8;
/// This limit leaves room for other tables, because one table's backfill can take hours.
const MAX_BACKFILLS_PER_SHARE: usize = MAX_BACKFILLS_PER_TABLET / 2;

/// The operations that have a call in flight.
#[derive(Default)]
pub(super) struct InFlightCalls(Mutex<BTreeSet<OpId>>);

/// The call that an operation needs.
enum Call {
    MakeSnapshot,
    /// Backfills the indexes of this table version.
    FillIndex(u32),
}

/// A running operation, and the call that performs it.
struct RequiredCall {
    op: OpId,
    key: PartitionKey,
    endpoint: String,
    call: Call,
    share: Share,
}

/// The backfills to which [`MAX_BACKFILLS_PER_SHARE`] applies together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Share {
    Table(TableId),
    /// All tables with a partition that accepts no writes. Their backfills hold a slot until a write times out.
    UnwritableTables,
}

/// The reason why a call to a tablet failed.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    InvalidEndpoint(#[from] tonic::transport::Error),
    #[error("{endpoint} does not answer")]
    Unreachable { endpoint: String },
    #[error("{}", .0.message())]
    Rpc(tonic::Status),
    #[error("{}", .0.text)]
    Rejected(Refusal),
}

/// Starts the required calls that are not already in flight.
///
/// Finding them examines every partition. `idle_at` holds the applied index of a state that required none, which is
/// therefore not examined again.
pub(super) fn execute(control: &Arc<Control>, idle_at: &mut Option<u64>) {
    let mut calls = control.group.store().read(|state| {
        if *idle_at == Some(state.applied) {
            return Vec::new();
        }
        let calls = required_calls(state);
        *idle_at = calls.is_empty().then_some(state.applied);
        calls
    });

    // In a fixed order, backfills that keep failing would take the same slots again, and starve the others.
    calls.shuffle(&mut rand::rng());

    let mut in_flight = control.calls.0.lock();
    for required in calls_to_start(calls, &in_flight) {
        in_flight.insert(required.op);
        tokio::spawn(perform_call(control.clone(), required));
    }
}

/// Selects the calls that are neither in flight nor beyond the limits on backfills.
fn calls_to_start(calls: Vec<RequiredCall>, in_flight: &BTreeSet<OpId>) -> Vec<RequiredCall> {
    let (running, mut waiting): (Vec<_>, Vec<_>) =
        calls.into_iter().partition(|required| in_flight.contains(&required.op));

    // Each tablet has one entry for each of its backfills.
    let mut backfills: BTreeMap<String, Vec<Share>> = BTreeMap::new();
    for required in running {
        if let Call::FillIndex(_) = required.call {
            backfills.entry(required.endpoint).or_default().push(required.share);
        }
    }

    waiting.retain(|required| {
        let Call::FillIndex(_) = required.call else { return true };
        let shares = backfills.entry(required.endpoint.clone()).or_default();
        let in_this_share = shares.iter().filter(|share| **share == required.share).count();
        let has_room =
            shares.len() < MAX_BACKFILLS_PER_TABLET && in_this_share < MAX_BACKFILLS_PER_SHARE;
        if has_room {
            shares.push(required.share);
        }
        has_room
    });
    waiting
}

/// Calls the tablet and records the outcome of the operation.
async fn perform_call(control: Arc<Control>, required: RequiredCall) {
    let RequiredCall { op, key, endpoint, call, .. } = required;
    let kind = match call {
        Call::MakeSnapshot => OpKind::MakeSnapshot,
        Call::FillIndex(_) => OpKind::AddIndex,
    };
    let pass_failpoint = |step: &str| failpoint::pass(|| Some(format!("{}.{step}", kind.word())));

    pass_failpoint("call.before");
    let cluster_id = control.group.store().read(|state| state.cluster_id().to_owned());
    let outcome = call_tablet(&endpoint, &cluster_id, key, &call).await;
    pass_failpoint("call.after");

    let (status, reason) = match outcome {
        Ok(()) => (OpStatus::Done, String::new()),
        Err(reason) if kind == OpKind::AddIndex => {
            // Retry with whichever tablet then leads, until the operation is cancelled.
            tracing::info!(%op, %key, why = %reason, "an index is not filled yet");
            tokio::time::sleep(BACKFILL_RETRY_DELAY).await;
            control.calls.0.lock().remove(&op);
            control.planner_wakeup.send_replace(());
            return;
        }
        Err(reason) => (OpStatus::Failed, reason.to_string()),
    };

    // If this is not proposed, or its outcome is unknown, the next pass calls again.
    let command = Command::EndOp { op, status, why: reason };
    let steps = failpoints::pass(&control.group, [&command], When::Before);
    let proposal = control.group.propose_batch(vec![command]).await;
    failpoints::pass_again(&steps, When::After);
    if let Err(error) = proposal {
        tracing::warn!(%op, %error, "the end of an operation was not recorded");
    }
    control.calls.0.lock().remove(&op);
}

/// Returns a call for each running operation that a tablet must perform.
fn required_calls(state: &State) -> Vec<RequiredCall> {
    let unwritable = LazyCell::new(|| unwritable_tables(state));
    let mut calls = Vec::new();
    for (key, partition) in &state.partitions {
        let Some((id, op)) = state.current_op(partition) else { continue };
        if op.status != OpStatus::Doing {
            continue;
        }

        let (call, tablet) = match op.kind {
            OpKind::MakeSnapshot => (Call::MakeSnapshot, op.tablet),
            OpKind::AddIndex => {
                let Some(table) = state.tables.get(&key.tid) else { continue };
                (Call::FillIndex(table.version()), partition.leader)
            }
            OpKind::ChangeLeader
            | OpKind::OfflineReplica
            | OpKind::ReAddReplica
            | OpKind::RecoverTable
            | OpKind::AddReplica
            | OpKind::DelReplica
            | OpKind::Migrate
            | OpKind::ReLoadTable
            | OpKind::UpdatePartitionStatus
            | OpKind::SplitPartition
            | OpKind::Backup => continue,
        };
        let share = if unwritable.contains(&key.tid) {
            Share::UnwritableTables
        } else {
            Share::Table(key.tid)
        };
        calls.push(RequiredCall {
            op: id,
            key: *key,
            endpoint: state.endpoint(tablet),
            call,
            share,
        });
    }
    calls
}

/// Returns the tables with a partition whose leader is offline, or has too few replicas in sync.
fn unwritable_tables(state: &State) -> BTreeSet<TableId> {
    let unwritable = state.partitions.iter().filter(|(key, partition)| {
        let members = partition.in_sync.iter().map(|member| member.tablet);
        !state.is_healthy(partition.leader) || !state.meets_minimums(**key, members)
    });
    unwritable.map(|(key, _)| key.tid).collect()
}

async fn call_tablet(
    endpoint: &str,
    cluster_id: &str,
    key: PartitionKey,
    call: &Call,
) -> Result<(), CallError> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?;
    let timeout = match call {
        Call::MakeSnapshot => SNAPSHOT_TIMEOUT,
        Call::FillIndex(_) => BACKFILL_TIMEOUT,
    };
    let address = address.connect_timeout(CONNECT_TIMEOUT).timeout(timeout);

    // The keep-alive aborts a call to a tablet that has disappeared.
    let address = address
        .http2_keep_alive_interval(KEEP_ALIVE_TIMEOUT)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);

    let channel = secure::connect(&address)
        .await
        .map_err(|_| CallError::Unreachable { endpoint: endpoint.to_owned() })?;
    let tablet = TabletClient::new(channel.for_cluster(cluster_id));
    let status = send_request(tablet, key, call).await.map_err(CallError::Rpc)?;
    wire::outcome(status.as_ref()).map_err(CallError::Rejected)
}

async fn send_request(
    mut tablet: TabletClient<Channel>,
    key: PartitionKey,
    call: &Call,
) -> Result<Option<Status>, tonic::Status> {
    let tid = key.tid.0;
    let pid = key.pid.0;

    Ok(match call {
        Call::MakeSnapshot => {
            tablet.make_snapshot(pb::MakeSnapshotRequest { tid, pid }).await?.into_inner().status
        }
        Call::FillIndex(version) => {
            let request = pb::FillIndexRequest { tid, pid, table_version: *version };
            tablet.fill_index(request).await?.into_inner().status
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(op: u32, tid: u32, endpoint: &str, call: Call) -> RequiredCall {
        RequiredCall {
            op: OpId(op.into()),
            key: PartitionKey::new(tid, op),
            endpoint: endpoint.to_owned(),
            call,
            share: Share::Table(TableId(tid)),
        }
    }

    fn started(calls: Vec<RequiredCall>, in_flight: &[u64]) -> Vec<u64> {
        let in_flight = in_flight.iter().copied().map(OpId).collect();
        calls_to_start(calls, &in_flight).iter().map(|required| required.op.0).collect()
    }

    #[test]
    fn backfills_are_limited_for_each_table_and_tablet() {
        let mut calls: Vec<_> =
            (0..10).map(|op| required(op, 1, "a:1", Call::FillIndex(1))).collect();
        calls.push(required(10, 1, "b:1", Call::FillIndex(1)));
        calls.extend((11..30).map(|op| required(op, op, "a:1", Call::FillIndex(1))));
        calls.push(required(30, 1, "a:1", Call::MakeSnapshot));

        assert_eq!(started(calls, &[1, 9, 29]), [0, 2, 10, 11, 12, 13, 30]);
    }

    #[test]
    fn unwritable_tables_leave_room_for_others() {
        let mut calls: Vec<_> =
            (0..12).map(|op| required(op, op, "a:1", Call::FillIndex(1))).collect();
        for required in &mut calls[..10] {
            required.share = Share::UnwritableTables;
        }

        assert_eq!(started(calls, &[]), [0, 1, 2, 3, 10, 11]);
    }
}
