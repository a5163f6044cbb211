//! Operator commands for snapshots: making one, merging its runs, pausing and resuming them, and waiting until a
//! follower has one.
//!
//! A pause is not persisted across restarts. While it lasts, the log entries after the last snapshot cannot be trimmed.

use std::sync::Arc;
use std::time::Duration;

use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey, TabletId};
use stela_types::wire;
use tokio::time::Instant;

use super::replica::{find, reply};
use crate::background::Maintenance;
use crate::node::{Address, Node};

/// The default and maximum time to wait for a follower.
const MAX_FOLLOWER_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn make(
    maintenance: &Arc<Maintenance>,
    request: pb::MakeSnapshotRequest,
) -> pb::MakeSnapshotReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let (status, offset) = match maintenance.make_snapshot(key).await {
        Ok(offset) => (wire::ok(), offset.0),
        Err(refusal) => (wire::refused(&refusal), 0),
    };
    pb::MakeSnapshotReply { status, offset }
}

pub(super) async fn merge_runs(
    maintenance: &Arc<Maintenance>,
    request: pb::ReplicaRequest,
) -> pb::MergeRunsReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let before = maintenance.run_totals(key);
    let merged = maintenance.merge_now(key).await;
    let after = maintenance.run_totals(key);

    pb::MergeRunsReply {
        status: merged.map_or_else(|refusal| wire::refused(&refusal), |()| wire::ok()),
        runs_before: before.runs,
        bytes_before: before.bytes,
        runs_after: after.runs,
        bytes_after: after.bytes,
    }
}

pub(super) fn pause(node: &Node, request: pb::ReplicaRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    reply(find(&mut node.shard(key), key).and_then(|replica| {
        if replica.snapshots.is_running() {
            return Err(Code::MakingSnapshot.into());
        }
        replica.snapshots.paused = true;
        Ok(())
    }))
}

pub(super) fn recover(node: &Node, request: pb::ReplicaRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    reply(find(&mut node.shard(key), key).map(|replica| replica.snapshots.paused = false))
}

/// Waits until a follower has all entries of the leader's last snapshot. Nothing is sent, because followers fetch
/// snapshots automatically.
pub(super) async fn send(node: &Node, request: pb::SendSnapshotRequest) -> pb::ReplicaReply {
    let requested = Duration::from_millis(request.wait_ms.into());
    let wait =
        if requested.is_zero() { MAX_FOLLOWER_WAIT } else { requested.min(MAX_FOLLOWER_WAIT) };
    let deadline = Instant::now() + wait;
    let key = PartitionKey::new(request.tid, request.pid);

    reply(loop {
        let (acked, base) = match follower_progress(node, key, &request.endpoint) {
            Ok(progress) => progress,
            Err(refusal) => break Err(refusal),
        };
        if acked >= base {
            break Ok(());
        }

        if Instant::now() >= deadline {
            let text = format!(
                "{} has acknowledged entries up to {acked}, the snapshot holds them up to {base}: it is on its way, ask again",
                request.endpoint
            );
            break Err(Refusal::new(Code::Behind, text));
        }
        tokio::select! {
            () = node.stop.cancelled() => break Err(Code::NotServing.into()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    })
}

/// Returns the last offset that a follower has acknowledged, and the last offset in the leader's snapshot.
fn follower_progress(
    node: &Node,
    key: PartitionKey,
    endpoint: &str,
) -> Result<(Offset, Offset), Refusal> {
    let id_at_endpoint =
        |(id, address): (&TabletId, &Address)| (address.endpoint == endpoint).then_some(*id);
    let peer = node.cluster.addresses.read().iter().find_map(id_at_endpoint);

    let mut shard = node.shard(key);
    let replica = find(&mut shard, key)?;
    if !replica.core.leads() {
        return Err(Code::TableIsFollower.into());
    }
    if !replica.snapshots.paused {
        return Err(Code::SnapshotNotPaused.into());
    }

    let replicas = replica.core.view().map_or(&[][..], |view| &view.replicas);
    let Some(follower) =
        peer.filter(|tablet| *tablet != node.tablet() && replicas.contains(tablet))
    else {
        let text = format!(
            "{endpoint} is not a follower of partition {key}: followers fetch snapshots themselves, add it with addreplica first"
        );
        return Err(Refusal::new(Code::InvalidParameter, text));
    };

    let progress = replica.core.followers().find(|status| status.tablet == follower);
    Ok((progress.map_or(Offset(0), |status| status.acked), replica.store.base()))
}
